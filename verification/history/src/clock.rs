//! Real timestamps, even in a process whose clocks are faked.
//!
//! All processes and network namespaces of a host share `CLOCK_MONOTONIC` and `CLOCK_BOOTTIME`. libfaketime
//! replaces libc's clock functions, but rustix bypasses libc and calls the kernel's vDSO directly. The
//! library's deadlines must see the faked time, so the testkit's `faketime` feature makes the rustix version
//! in [`election_core::clock`] go through libc. This module uses a different major version of rustix, whose
//! features cargo resolves separately, so it still reads the real time.
//!
//! To verify that its clock is real, every recorder compares it with `/proc/uptime` once a second, and fails
//! if the two differ.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rustix_true::time::{ClockId, clock_gettime};

/// `/proc/uptime` has a resolution of 10 ms, and the process may be interrupted between the reads.
const UPTIME_TOLERANCE: Duration = Duration::from_millis(40);

/// A timestamp on both clocks of the host, in nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    /// `CLOCK_MONOTONIC`, used to order events across processes.
    pub mono_ns: u64,
    /// `CLOCK_BOOTTIME`, which also counts time in suspend.
    pub boot_ns: u64,
}

impl Stamp {
    /// The current time.
    pub fn now() -> Self {
        Self { mono_ns: read(ClockId::Monotonic), boot_ns: read(ClockId::Boottime) }
    }
}

fn read(id: ClockId) -> u64 {
    let time = clock_gettime(id);
    // Neither field is negative: the kernel counts from boot.
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Nanoseconds since 1970 as libc reports them, which libfaketime may fake. Never used to order events.
pub fn wall_ns() -> u64 {
    #[expect(clippy::disallowed_methods, reason = "it is recorded to show that nothing else depends on it")]
    let now = std::time::SystemTime::now();
    now.duration_since(std::time::UNIX_EPOCH).map_or(0, |since| since.as_nanos() as u64)
}

/// Fails if `CLOCK_BOOTTIME` disagrees with `/proc/uptime`.
pub(super) fn verify_unfaked() -> Result<()> {
    let tolerance = UPTIME_TOLERANCE.as_nanos() as u64;
    let mut last = (0, 0, 0);
    // A pause between the reads only widens the interval. The retries cover a read right at a 10 ms tick.
    for _ in 0..3 {
        let before = Stamp::now().boot_ns;
        let uptime = uptime()?;
        let after = Stamp::now().boot_ns;
        if uptime + tolerance >= before && uptime <= after + tolerance {
            return Ok(());
        }
        last = (before, uptime, after);
    }
    bail!(
        "the clocks of this process are faked: CLOCK_BOOTTIME, /proc/uptime and CLOCK_BOOTTIME read {last:?} ns; \
         timestamps must be real, so rustix 0.38 must not be built with use-libc"
    )
}

fn uptime() -> Result<u64> {
    let text = fs::read_to_string("/proc/uptime").context("cannot read /proc/uptime")?;
    let seconds = text.split(' ').next().unwrap_or_default();
    let (whole, hundredths) = seconds.split_once('.').context("/proc/uptime has no number")?;
    Ok(whole.parse::<u64>()? * 1_000_000_000 + hundredths.parse::<u64>()? * 10_000_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_match_the_kernel_and_never_decrease() {
        verify_unfaked().unwrap();
        let (a, b) = (Stamp::now(), Stamp::now());
        assert!(a.mono_ns <= b.mono_ns && a.boot_ns <= b.boot_ns);
    }
}
