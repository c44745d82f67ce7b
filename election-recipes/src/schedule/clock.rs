//! [`WallClock`]: the clock that determines when a tick is due.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use election_core::recipe::Mutex;
use tokio::time::Instant;

/// The wall clock of a [`Job`](super::Job): either the system clock, or a simulated clock for tests.
///
/// ```
/// # use std::time::Duration;
/// # use election_recipes::schedule::{Tick, WallClock};
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> election_core::Result<()> {
/// let clock = WallClock::starting_at("2027-03-28T00:00:00Z".parse::<Tick>()?.time());
/// tokio::time::sleep(Duration::from_hours(2)).await; // in paused time
/// clock.step_back(Duration::from_hours(1));
/// assert_eq!(clock.now(), "2027-03-28T01:00:00Z".parse::<Tick>()?.time());
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Default)]
pub struct WallClock {
    /// The simulated clock's start time, and tokio's time at that moment. `None` for the system clock.
    origin: Option<(SystemTime, Instant)>,
    steps: Arc<Mutex<Steps>>,
}

#[derive(Debug, Default)]
struct Steps {
    forward: Duration,
    back: Duration,
}

impl WallClock {
    /// Returns the system clock, which is the default.
    #[must_use]
    pub fn system() -> Self {
        Self::default()
    }

    /// Creates a clock for tests. The clock starts at `start` and advances with tokio's clock, including in
    /// paused time.
    #[must_use]
    pub fn starting_at(start: SystemTime) -> Self {
        Self { origin: Some((start, Instant::now())), steps: Arc::default() }
    }

    pub(super) fn is_system(&self) -> bool {
        self.origin.is_none()
    }

    /// Returns the current time.
    #[must_use]
    #[expect(clippy::disallowed_methods, reason = "a schedule names instants of the wall clock")]
    pub fn now(&self) -> SystemTime {
        let steps = self.steps.lock();
        self.origin.map_or_else(SystemTime::now, |(start, at)| start + at.elapsed()) + steps.forward
            - steps.back
    }

    /// Steps this clock and its clones forward, as NTP or an administrator could. The machine's clock is not changed.
    pub fn step_forward(&self, by: Duration) {
        self.steps.lock().forward += by;
    }

    /// Steps this clock and its clones back.
    pub fn step_back(&self, by: Duration) {
        self.steps.lock().back += by;
    }
}
