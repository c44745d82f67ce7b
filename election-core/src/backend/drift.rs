//! Allows for clock drift when waiting for another process's session to expire: the local clock may run fast.

use std::time::Duration;

use crate::clock::RawInstant;

/// Returns how long to wait, on the local clock, until `time` has certainly passed.
pub fn pad_for_drift(time: Duration, drift: f64) -> Duration {
    time.mul_f64(1.0 + drift)
}

/// Returns the time from `now` to `until` without the drift allowance that [`pad_for_drift`] added. Another process
/// can then continue the wait with its own allowance.
pub fn time_left(until: RawInstant, now: RawInstant, drift: f64) -> Duration {
    until.saturating_duration_since(now).div_f64(1.0 + drift)
}
