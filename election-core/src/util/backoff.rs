//! Exponential backoff with jitter.

use std::time::Duration;

use crate::util::random::random;

/// Exponential backoff with jitter.
///
/// Each delay is a random duration between half of the current ceiling and the full ceiling. The ceiling
/// starts at `min`, doubles up to `max`, and never exceeds one day. The jitter prevents processes that lost
/// their connections at the same time from all reconnecting at the same time.
#[derive(Debug, Clone)]
pub struct Backoff {
    min: Duration,
    max: Duration,
    next: Duration,
    has_jitter: bool,
}

impl Backoff {
    /// Creates a backoff whose ceiling grows from `min` to `max`.
    #[must_use]
    pub const fn new(min: Duration, max: Duration) -> Self {
        Self { min, max, next: min, has_jitter: true }
    }

    /// Creates a backoff that always waits for `delay`, or one day if that is less, without jitter.
    #[must_use]
    pub const fn constant(delay: Duration) -> Self {
        Self { has_jitter: false, ..Self::new(delay, delay) }
    }

    /// Returns the delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        let ceiling = self.next.min(Duration::from_hours(24));
        self.next = (ceiling * 2).min(self.max);
        if self.has_jitter { ceiling.mul_f64(0.5 + random() as f64 / u64::MAX as f64 / 2.0) } else { ceiling }
    }

    /// Resets the ceiling to `min`. Call this after a success.
    pub fn reset(&mut self) {
        self.next = self.min;
    }
}

/// Creates a backoff that grows from 20 ms to 1 s.
impl Default for Backoff {
    fn default() -> Self {
        Self::new(Duration::from_millis(20), Duration::from_secs(1))
    }
}
