//! [`Latency`]: how long something takes when nothing disturbs it.

use std::time::Duration;

use election_core::backend::{about, log_due};
use election_core::clock::rounded;
use tokio::time::sleep;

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

/// Calls `warn` with the result of `measure` whenever that rises above `limit`, unless it has just done so for `topic`.
/// Never returns.
pub async fn warn_while_slow(
    topic: &str,
    limit: Duration,
    measure: impl Fn() -> Duration,
    warn: impl Fn(Duration),
) {
    let mut was_slow = false;
    loop {
        sleep(about(Duration::from_secs(1))).await;
        let took = rounded(measure());
        if took > limit && !was_slow && log_due(topic) {
            warn(took);
        }
        was_slow = took > limit;
    }
}
