//! The clock of all measurements: `CLOCK_MONOTONIC`.
//!
//! All processes of a machine share this clock, so timestamps from different processes can be subtracted. The
//! library's deadlines use a suspend-aware clock instead, but a benchmark needs the clock that other programs
//! read.

use std::time::Duration;

/// Returns the current `CLOCK_MONOTONIC` time in nanoseconds.
pub fn now_ns() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    // Neither field is negative: the kernel counts from boot.
    now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64
}

/// Returns the time elapsed since `start`, or zero if `start` is in the future.
pub fn since(start: u64) -> Duration {
    Duration::from_nanos(now_ns().saturating_sub(start))
}
