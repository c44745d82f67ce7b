//! [`Latency`]: how long something takes when nothing disturbs it.

use std::time::Duration;

/// The shortest of the last three samples, so that a pause or a retransmission does not count. Zero before the third.
#[derive(Debug, Clone, Copy, Default)]
pub struct Latency([Duration; 3]);

impl Latency {
    /// Adds a sample.
    pub fn record(&mut self, took: Duration) {
        self.0 = [self.0[1], self.0[2], took];
    }

    /// The current estimate.
    pub fn get(self) -> Duration {
        self.0.into_iter().min().unwrap_or_default()
    }
}
