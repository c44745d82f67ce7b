//! The clocks of deadlines and of expiry timers.
//!
//! A leader's deadline must never be late, so it is an [`Instant`] on [`BootClock`], which keeps counting while the
//! machine is suspended. [`std::time::Instant`] stops during suspend on Linux and macOS, so a machine that slept for an
//! hour would wake up with an expired leadership that still looks valid.
//!
//! A timer that expires another process's session must never be early, so it is a [`RawInstant`], on a clock that NTP
//! cannot speed up. Neither depends on the wall clock, which can be stepped in either direction.

use std::fmt;
use std::ops::{Add, Sub};
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

macro_rules! instant {
    ($(#[$doc:meta])* $name:ident, $now:ident) => {
        $(#[$doc])*
        ///
        /// Instants of different clocks, or of different machines, must not be compared.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(u64);

        impl $name {
            #[doc = concat!("Returns [`Clock::", stringify!($now), "`] of [`BootClock`].")]
            #[must_use]
            pub fn now() -> Self {
                BootClock.$now()
            }

            /// Creates the instant `nanos` nanoseconds after the clock's origin.
            #[must_use]
            pub const fn from_nanos(nanos: u64) -> Self {
                Self(nanos)
            }

            /// Returns the nanoseconds since the clock's origin (for [`BootClock`] on Unix: since boot).
            #[must_use]
            pub const fn as_nanos(self) -> u64 {
                self.0
            }

            /// Returns the time from `earlier` to `self`, or zero if `earlier` is later.
            #[must_use]
            pub const fn saturating_duration_since(self, earlier: Self) -> Duration {
                Duration::from_nanos(self.0.saturating_sub(earlier.0))
            }
        }

        impl Add<Duration> for $name {
            type Output = Self;

            fn add(self, rhs: Duration) -> Self {
                Self(self.0.saturating_add(u64::try_from(rhs.as_nanos()).unwrap_or(u64::MAX)))
            }
        }

        impl Sub<Duration> for $name {
            type Output = Self;

            fn sub(self, rhs: Duration) -> Self {
                Self(self.0.saturating_sub(u64::try_from(rhs.as_nanos()).unwrap_or(u64::MAX)))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:?} after the clock's origin", Duration::from_nanos(self.0))
            }
        }
    };
}

instant! {
    /// A point in time on a [`Clock`], in nanoseconds since that clock's origin.
    Instant, now
}

instant! {
    /// A point in time on a clock that is never slewed, but may stop during suspend: `CLOCK_MONOTONIC_RAW` on Linux.
    /// Backends use it to wait until another process's session has expired.
    RawInstant, raw_now
}

/// Rounds a duration for display in logs and messages: `1.4s`, `350ms`, `87ms`.
#[must_use]
pub fn rounded(duration: Duration) -> Duration {
    let millis = duration.as_nanos().div_ceil(1_000_000);
    let step = match millis {
        0..100 => 1,
        100..1_000 => 10,
        1_000..10_000 => 100,
        _ => 1_000,
    };
    Duration::from_millis(u64::try_from(millis / step * step).unwrap_or(u64::MAX))
}

/// Returns the microseconds since 1970 on the wall clock. No deadline may depend on this.
#[expect(clippy::disallowed_methods, reason = "only the wall clock continues across a reboot")]
#[must_use]
pub fn unix_micros() -> u64 {
    let elapsed = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(elapsed.as_micros()).unwrap_or_default()
}

/// The first reading of a clock that has no natural origin. It is one hour, so that `now() - ttl` does not
/// saturate.
const START: Instant = Instant(3600 * 1_000_000_000);

/// A monotonic clock that includes the time spent in suspend.
///
/// Production code uses [`BootClock`]. Tests can use [`TokioClock`] (paused time) or [`ManualClock`].
pub trait Clock: fmt::Debug + Send + Sync {
    /// Returns the current time.
    fn now(&self) -> Instant;

    /// Returns the current time without the adjustments of NTP. By default, this is the same reading as
    /// [`now`](Self::now).
    fn raw_now(&self) -> RawInstant {
        RawInstant(self.now().0)
    }
}

/// The system's monotonic clock that keeps counting while the machine is suspended.
///
/// - Linux and Android: `CLOCK_BOOTTIME`, read through the vDSO, without a system call.
/// - macOS: `CLOCK_MONOTONIC`, which keeps counting during sleep according to Apple's clock_gettime(3).
/// - Windows: `QueryPerformanceCounter`, which includes standby and hibernation according to Microsoft's "Acquiring
///   high-resolution time stamps". Each process has its own origin.
/// - Other systems, such as FreeBSD: `CLOCK_MONOTONIC`, which may stop during suspend. On these systems,
///   never suspend a machine that runs a candidate.
#[derive(Debug, Clone, Copy, Default)]
pub struct BootClock;

impl Clock for BootClock {
    #[cfg(windows)]
    #[expect(clippy::disallowed_methods, reason = "std documents it as QueryPerformanceCounter on Windows")]
    fn now(&self) -> Instant {
        static FIRST_READING: std::sync::LazyLock<std::time::Instant> =
            std::sync::LazyLock::new(std::time::Instant::now);
        START + FIRST_READING.elapsed()
    }

    #[cfg(unix)]
    fn now(&self) -> Instant {
        #[cfg(any(target_os = "linux", target_os = "android"))]
        const ID: rustix::time::ClockId = rustix::time::ClockId::Boottime;
        #[cfg(not(any(target_os = "linux", target_os = "android")))]
        const ID: rustix::time::ClockId = rustix::time::ClockId::Monotonic;
        Instant(nanos(ID))
    }

    #[cfg(any(target_os = "linux", target_os = "android"))]
    fn raw_now(&self) -> RawInstant {
        RawInstant(nanos(rustix::time::ClockId::MonotonicRaw))
    }
}

#[cfg(unix)]
#[inline]
fn nanos(clock: rustix::time::ClockId) -> u64 {
    let time = rustix::time::clock_gettime(clock);
    // Neither field is negative: the kernel counts from boot.
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Tokio's clock, for tests that pause and advance it.
///
/// Do not use this clock in production: it is based on `CLOCK_MONOTONIC`, which stops during suspend.
#[derive(Debug, Clone, Copy)]
pub struct TokioClock {
    origin: tokio::time::Instant,
}

impl TokioClock {
    /// Creates a clock whose origin is one hour before tokio's current time.
    #[must_use]
    pub fn new() -> Self {
        Self { origin: tokio::time::Instant::now() }
    }
}

impl Default for TokioClock {
    fn default() -> Self {
        Self::new()
    }
}

impl Clock for TokioClock {
    fn now(&self) -> Instant {
        START + self.origin.elapsed()
    }
}

/// A clock for tests that moves only when it is [advanced](Self::advance).
#[derive(Debug)]
pub struct ManualClock {
    nanos: std::sync::atomic::AtomicU64,
}

impl ManualClock {
    /// Creates a clock set to `start`.
    #[must_use]
    pub const fn new(start: Instant) -> Self {
        Self { nanos: std::sync::atomic::AtomicU64::new(start.0) }
    }

    /// Moves the clock forward.
    pub fn advance(&self, by: Duration) {
        let _ = self.nanos.try_update(SeqCst, SeqCst, |nanos| Some((Instant(nanos) + by).0));
    }
}

impl Clock for ManualClock {
    fn now(&self) -> Instant {
        Instant(self.nanos.load(SeqCst))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    #[test]
    fn the_boot_clock_advances_and_agrees_with_the_kernel() {
        let a = Instant::now();
        let uptime: f64 =
            std::fs::read_to_string("/proc/uptime").unwrap().split(' ').next().unwrap().parse().unwrap();
        let b = Instant::now();
        assert!(a < b);
        // /proc/uptime is CLOCK_BOOTTIME in hundredths of a second.
        assert!((uptime - a.as_nanos() as f64 / 1e9).abs() < 1.0);
    }

    #[test]
    fn the_boot_clock_keeps_pace_with_a_sleeping_thread() {
        let before = Instant::now();
        std::thread::sleep(Duration::from_millis(50));
        // Windows may end a sleep one tick early.
        assert!(Instant::now() >= before + Duration::from_millis(30));
        assert!(before - Duration::from_secs(1) < before);
    }

    #[test]
    fn durations_are_rounded_for_display() {
        for (exact, shown) in [
            (Duration::ZERO, "0ns"),
            (Duration::from_nanos(1), "1ms"),
            (Duration::from_micros(86_500), "87ms"),
            (Duration::from_millis(357), "350ms"),
            (Duration::from_micros(999_500), "1s"),
            (Duration::from_millis(1_449), "1.4s"),
            (Duration::from_millis(9_999), "9.9s"),
            (Duration::from_millis(61_900), "61s"),
            (Duration::from_hours(1), "3600s"),
        ] {
            assert_eq!(format!("{:?}", rounded(exact)), shown, "{exact:?}");
        }
    }

    #[test]
    fn arithmetic_saturates_at_both_ends() {
        assert_eq!(Instant(5) - Duration::from_secs(1), Instant(0));
        assert_eq!(Instant(5) + Duration::MAX, Instant(u64::MAX));
        assert_eq!(Instant(5).saturating_duration_since(Instant(9)), Duration::ZERO);
    }
}
