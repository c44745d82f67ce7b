//! Reads the date, elapsed time and CPU time. No other module of xtask reads a clock.
#![allow(
    clippy::disallowed_methods,
    reason = "durations on a developer's screen; no leadership depends on them"
)]

use std::time::{Duration, Instant, SystemTime};

/// Measures the time since its creation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stopwatch(Instant);

impl Stopwatch {
    pub(crate) fn start() -> Self {
        Self(Instant::now())
    }

    pub(crate) fn elapsed(self) -> Duration {
        self.0.elapsed()
    }
}

/// Returns the time of the wall clock, which file timestamps also use.
pub(crate) fn wall_time() -> SystemTime {
    SystemTime::now()
}

/// How long all processors of the machine have been busy; zero on other systems than Linux. The time of our children
/// would lack the servers that end with a test program, because nobody waits for them.
pub(crate) fn processor_time() -> Duration {
    // `cpu USER NICE SYSTEM …`, in hundredths of a second: see proc_stat(5).
    let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    let ticks: u64 = stat.split_whitespace().skip(1).take(3).flat_map(str::parse::<u64>).sum();
    Duration::from_millis(10 * ticks)
}
