//! Distinguishes failures caused by a stalled machine from failures caused by a faulty backend.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use election_core::backend::Mutex;
use election_core::clock::Instant;
use election_core::{LeadershipHandle, Loss};

/// Asserts that `leader` has not expired. Call this when a rival has won unexpectedly, before reporting a
/// safety violation: the rival's win is legitimate if the leadership had already expired.
///
/// # Panics
/// If the leadership has expired, with a message that begins with `TIMING`.
#[track_caller]
pub fn assert_not_expired(leader: &LeadershipHandle) {
    let has_expired = matches!(leader.check(), Err(Loss::Unproven | Loss::SessionExpired));
    assert!(!has_expired, "TIMING: the leadership has expired: {leader:?}");
}

/// Detects stalls of this process, such as pauses on an overloaded machine. The detector runs on its own
/// thread, so code that merely blocks a thread is not mistaken for a stall.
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
    /// Starts detecting stalls, until the returned value is dropped.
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
    /// If a stall lasted for `limit` or longer, with a message that begins with `TIMING`.
    #[track_caller]
    pub fn assert_below(&self, limit: Duration) {
        let longest = self.0.lock().beat();
        assert!(longest < limit, "TIMING: this process stood still for {longest:?}");
    }
}
