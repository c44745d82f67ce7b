//! [`Latency`]: a latency estimate that ignores outliers.

use std::time::Duration;

use election_core::backend::{align_nearest, should_log};
use election_core::clock::rounded;
use tokio::time::sleep;

/// A latency estimate: the minimum of the last three samples, so that a single pause or retransmission does
/// not affect it. The estimate is zero until there are three samples.
#[derive(Debug, Clone, Copy, Default)]
pub struct Latency([Duration; 3]);

impl Latency {
    /// Adds a sample.
    pub fn record(&mut self, took: Duration) {
        self.0 = [self.0[1], self.0[2], took];
    }

    /// Returns the current estimate.
    pub fn get(self) -> Duration {
        self.0.into_iter().min().unwrap_or_default()
    }
}

/// Polls `measure` about once a second, and calls `warn` with the result whenever it rises above `limit`. The
/// warnings are rate limited per `topic`. Never returns.
pub async fn warn_while_slow(
    topic: &str,
    limit: Duration,
    measure: impl Fn() -> Duration,
    warn: impl Fn(Duration),
) {
    let mut was_slow = false;
    loop {
        sleep(align_nearest(Duration::from_secs(1))).await;
        let took = rounded(measure());
        if took > limit && !was_slow && should_log(topic) {
            warn(took);
        }
        was_slow = took > limit;
    }
}
