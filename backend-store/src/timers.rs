//! [`Timers`]: when the sessions of other processes expire, on this process's clock.

use std::collections::HashMap;
use std::time::Duration;

use election_core::backend::{pad_for_drift, time_left};
use election_core::clock::RawInstant;

use crate::cells::{SessionId, StoredTimers, millis};
use crate::store::Version;

pub(crate) struct Timers {
    drift: f64,
    running: HashMap<SessionId, Timer>,
    /// The sessions that are known to have ended. The value is the time after which the entry may be removed.
    ended: HashMap<SessionId, RawInstant>,
    has_listed: bool,
}

struct Timer {
    version: Version,
    expires: RawInstant,
    /// Whether the session was opened or renewed after our first listing. If not, it may have died long ago.
    was_seen_alive: bool,
}

impl Timers {
    pub(crate) fn new(drift: f64) -> Self {
        Self { drift, running: HashMap::new(), ended: HashMap::new(), has_listed: false }
    }

    /// Records the version of a session's cell, and restarts the session's timer if the version is new. The
    /// timer starts at `received`, the time of the response, because the response may reflect a renewal that
    /// was sent after our request.
    pub(crate) fn saw(&mut self, session: SessionId, version: Version, received: RawInstant) {
        if self.running.get(&session).is_none_or(|timer| timer.version != version) {
            let expires = received + pad_for_drift(session.ttl(), self.drift);
            self.running.insert(session, Timer { version, expires, was_seen_alive: self.has_listed });
        }
    }

    /// Records a listing. A session that is missing from the listing counts as unknown rather than ended,
    /// because it may have been opened since.
    pub(crate) fn listed(&mut self, sessions: HashMap<SessionId, Version>, received: RawInstant) {
        self.running.retain(|session, _| sessions.contains_key(session));
        self.ended.retain(|_, until| received < *until);
        for (session, version) in sessions {
            self.saw(session, version, received);
        }
        self.has_listed = true;
    }

    pub(crate) fn end(&mut self, session: &SessionId, now: RawInstant) {
        self.forget(session);
        self.ended.insert(session.clone(), now + session.ttl());
    }

    pub(crate) fn forget(&mut self, session: &SessionId) {
        self.running.remove(session);
    }

    /// Returns whether the session has ended, or `None` if the session is unknown.
    pub(crate) fn has_ended(&self, session: &SessionId) -> Option<bool> {
        if self.ended.contains_key(session) { Some(true) } else { self.running.get(session).map(|_| false) }
    }

    pub(crate) fn was_seen_alive(&self, session: &SessionId) -> bool {
        self.running.get(session).is_some_and(|timer| timer.was_seen_alive)
    }

    /// Returns whether any session has not been seen alive yet, and so may have died before our first
    /// listing.
    pub(crate) fn any_in_doubt(&self) -> bool {
        self.running.values().any(|timer| !timer.was_seen_alive)
    }

    pub(crate) fn next_expiry(&self) -> Option<RawInstant> {
        self.running.values().map(|timer| timer.expires).min()
    }

    /// Returns the sessions whose timers have run out, with the cell version for which each timer ran. A
    /// session has expired only if its cell still has that version.
    pub(crate) fn expired(&self, now: RawInstant) -> Vec<(SessionId, Version)> {
        let expired = self.running.iter().filter(|(_, timer)| now >= timer.expires);
        expired.map(|(session, timer)| (session.clone(), timer.version.clone())).collect()
    }

    /// Returns the remaining time of each session that may be dead, so that another process can resume the
    /// timers.
    pub(crate) fn store(&self, now: RawInstant) -> StoredTimers {
        let suspect = |(session, timer): (&SessionId, &Timer)| {
            let is_overdue = timer.expires < now + session.ttl() / 2;
            let stored = (timer.version.as_str().into(), millis(time_left(timer.expires, now, self.drift)));
            (is_overdue || !timer.was_seen_alive).then(|| (session.clone(), stored))
        };
        self.running.iter().filter_map(suspect).collect()
    }

    /// Resumes the timers that another process has stored. A stored timer replaces our own timer only if both
    /// are for the same version of the session's cell, and the stored timer expires sooner.
    pub(crate) fn resume(&mut self, stored: &StoredTimers, received: RawInstant) {
        for (session, (version, left_ms)) in stored {
            if let Some(timer) =
                self.running.get_mut(session).filter(|timer| timer.version.as_str() == version)
            {
                let left = Duration::from_millis((*left_ms).into());
                timer.expires = timer.expires.min(received + pad_for_drift(left, self.drift));
            }
        }
    }
}
