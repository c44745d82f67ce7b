//! The clock of all measurements: `CLOCK_MONOTONIC`.
//!
//! All processes of a machine share it, so times taken in different processes can be subtracted. The library's
//! deadlines use the suspend-aware clock instead; a benchmark needs the one that other programs also read.

use std::time::Duration;

/// The current `CLOCK_MONOTONIC` time in nanoseconds.
#[must_use]
pub fn now_ns() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    // Neither field is negative: the kernel counts from boot.
    now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64
}

/// The time elapsed since `start`; zero if that is in the future.
#[must_use]
pub fn since(start: u64) -> Duration {
    Duration::from_nanos(now_ns().saturating_sub(start))
}

/// The wall clock in seconds since 1970. Used only to date results.
#[must_use]
pub fn unix_seconds() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Realtime);
    u64::try_from(now.tv_sec).unwrap_or_default()
}
