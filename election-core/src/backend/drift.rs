//! The allowance for clock drift when waiting for another process to expire: the local clock may be fast.

use std::time::Duration;

use crate::clock::Instant;

/// Returns how long to wait, on the local clock, until `time` has certainly passed.
pub fn outlast(time: Duration, drift: f64) -> Duration {
    time.mul_f64(1.0 + drift)
}

/// Reverses [`outlast`] for the rest of a wait, so that another process can continue it with its own drift.
pub fn time_left(until: Instant, now: Instant, drift: f64) -> Duration {
    until.saturating_duration_since(now).div_f64(1.0 + drift)
}
