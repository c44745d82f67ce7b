//! Tells a machine that has stalled from a backend that is wrong.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use election_core::backend::Mutex;
use election_core::clock::Instant;
use election_core::{LeadershipHandle, Loss};

/// Call this after a rival has won, and before reporting that: a win shows nothing if the leader's time was over.
///
/// # Panics
/// If the leadership has expired, with a message that begins with `TIMING`.
#[track_caller]
pub fn assert_not_expired(leader: &LeadershipHandle) {
    let has_expired = matches!(leader.check(), Err(Loss::Unproven | Loss::SessionExpired));
    assert!(!has_expired, "TIMING: the leadership has expired: {leader:?}");
}

/// Notices when this process stands still. It has a thread of its own, so code that blocks is not taken for a stall.
pub struct Stalls(Arc<Mutex<Pulse>>);

struct Pulse {
    last: Instant,
    longest_gap: Duration,
}

impl Pulse {
    fn beat(&mut self) -> Duration {
        let now = Instant::now();
        self.longest_gap = self.longest_gap.max(now.saturating_duration_since(self.last));
        self.last = now;
        self.longest_gap
    }
}

impl Stalls {
    /// Watches until it is dropped.
    #[must_use]
    pub fn watch() -> Self {
        let pulse = Arc::new(Mutex::new(Pulse { last: Instant::now(), longest_gap: Duration::ZERO }));
        let watched = Arc::downgrade(&pulse);
        thread::spawn(move || {
            while let Some(pulse) = watched.upgrade() {
                pulse.lock().beat();
                thread::sleep(Duration::from_millis(20));
            }
        });
        Self(pulse)
    }

    /// Asserts that every stall so far was shorter than `limit`.
    ///
    /// # Panics
    /// If one was not, with a message that begins with `TIMING`.
    #[track_caller]
    pub fn assert_below(&self, limit: Duration) {
        let longest = self.0.lock().beat();
        assert!(longest < limit, "TIMING: this process stood still for {longest:?}");
    }
}
