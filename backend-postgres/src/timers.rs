//! [`Timers`]: how long a session must still wait before it may expire another session, or end the pause in
//! elections that follows a database failover ("open the epoch").
//!
//! Processes share no clock, so each process measures a wait on its own clock. It stores the remaining time in the
//! database, and the next process continues from there. This lets a wait finish even if every process lives for
//! less than a TTL.

use std::collections::HashMap;
use std::time::Duration;

use election_core::backend::{pad_for_drift, time_left};
use election_core::clock::RawInstant;

use crate::config::millis;
use crate::row::literal;

pub(crate) struct Timers {
    drift: f64,
    /// When elections may resume after a database failover, or `None` if they are not paused.
    pub(crate) opens_epoch_at: Option<RawInstant>,
    /// The expiry timers of the monitored sessions, by session id.
    sessions: HashMap<i64, Timer>,
}

struct Timer {
    renewals: i64,
    expires: RawInstant,
}

impl Timers {
    /// Creates the timers. `closed_for_ms` is the remaining wait before elections may resume after a database
    /// failover, according to a response that has just been received.
    pub(crate) fn new(drift: f64, closed_for_ms: Option<u64>) -> Self {
        let wait = closed_for_ms.map(|left_ms| pad_for_drift(Duration::from_millis(left_ms), drift));
        Self { drift, opens_epoch_at: wait.map(|wait| RawInstant::now() + wait), sessions: HashMap::new() }
    }

    /// Records a session's renewal counter and remaining TTL from a response. Returns when that session expires if
    /// its counter does not change.
    pub(crate) fn time(
        &mut self,
        session: i64,
        renewals: i64,
        left_ms: u64,
        received: RawInstant,
    ) -> RawInstant {
        let running = self.sessions.get(&session).filter(|timer| timer.renewals == renewals);
        let latest = received + pad_for_drift(Duration::from_millis(left_ms), self.drift);
        let expires = running.map_or(latest, |timer| timer.expires.min(latest));
        self.sessions.insert(session, Timer { renewals, expires });
        expires
    }

    pub(crate) fn retain(&mut self, is_watched: impl Fn(i64) -> bool) {
        self.sessions.retain(|session, _| is_watched(*session));
    }

    /// Returns the SQL call of `save_timers` that stores the running timers, or `None` if no timer is running.
    pub(crate) fn save(&self, epoch: i64) -> Option<String> {
        let now = RawInstant::now();
        let left_ms = |at: RawInstant| millis(time_left(at, now, self.drift));
        let running: Vec<_> = self.sessions.iter().filter(|(_, timer)| timer.expires > now).collect();
        if running.is_empty() && self.opens_epoch_at.is_none() {
            return None;
        }
        let sessions: Vec<_> = running.iter().map(|(session, _)| session).collect();
        let counters: Vec<_> = running.iter().map(|(_, timer)| timer.renewals).collect();
        let left: Vec<_> = running.iter().map(|(_, timer)| left_ms(timer.expires)).collect();
        let epoch_left = literal(self.opens_epoch_at.map(left_ms));
        Some(format!(
            "save_timers({epoch}, {epoch_left}, \
             ARRAY{sessions:?}::bigint[], ARRAY{counters:?}::bigint[], ARRAY{left:?}::bigint[])"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timer_is_only_shortened_until_the_counter_changes() {
        let mut timers = Timers::new(0.0, None);
        let at = |seconds: u64| RawInstant::from_nanos(seconds * 1_000_000_000);
        assert_eq!(timers.time(7, 1, 5000, at(10)), at(15));
        assert_eq!(timers.time(7, 1, 5000, at(11)), at(15));
        assert_eq!(timers.time(7, 1, 1000, at(12)), at(13));
        assert_eq!(timers.time(7, 2, 5000, at(12)), at(17));
        assert_eq!(timers.time(8, 2, 5000, at(13)), at(18));
    }
}
