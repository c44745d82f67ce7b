//! [`Timers`]: when the sessions of other processes expire, on this process's clock.

use std::collections::HashMap;
use std::time::Duration;

use election_core::backend::{outlast, time_left};
use election_core::clock::Instant;

use crate::cells::{SessionId, StoredTimers, millis};
use crate::store::Version;

pub(crate) struct Timers {
    drift: f64,
    running: HashMap<SessionId, Timer>,
    /// The sessions that are known to have ended, each with the time at which that may be forgotten.
    ended: HashMap<SessionId, Instant>,
    has_listed: bool,
}

struct Timer {
    version: Version,
    expires: Instant,
    /// Whether it was opened or renewed after the first listing. Otherwise it may have been dead for long.
    was_seen_alive: bool,
}

impl Timers {
    pub(crate) fn new(drift: f64) -> Self {
        Self { drift, running: HashMap::new(), ended: HashMap::new(), has_listed: false }
    }

    /// Notes a version of a session's cell. `received` is when the answer arrived: it may show a renewal that was sent
    /// after the request.
    pub(crate) fn saw(&mut self, session: SessionId, version: Version, received: Instant) {
        if self.running.get(&session).is_none_or(|timer| timer.version != version) {
            let expires = received + outlast(session.ttl(), self.drift);
            self.running.insert(session, Timer { version, expires, was_seen_alive: self.has_listed });
        }
    }

    /// Notes a listing. A session that it lacks is unknown, and not ended: it may have been opened since.
    pub(crate) fn listed(&mut self, sessions: HashMap<SessionId, Version>, received: Instant) {
        self.running.retain(|session, _| sessions.contains_key(session));
        self.ended.retain(|_, until| received < *until);
        for (session, version) in sessions {
            self.saw(session, version, received);
        }
        self.has_listed = true;
    }

    pub(crate) fn end(&mut self, session: &SessionId, now: Instant) {
        self.forget(session);
        self.ended.insert(session.clone(), now + session.ttl());
    }

    pub(crate) fn forget(&mut self, session: &SessionId) {
        self.running.remove(session);
    }

    /// Returns `None` if the session is unknown.
    pub(crate) fn has_ended(&self, session: &SessionId) -> Option<bool> {
        if self.ended.contains_key(session) { Some(true) } else { self.running.get(session).map(|_| false) }
    }

    pub(crate) fn was_seen_alive(&self, session: &SessionId) -> bool {
        self.running.get(session).is_some_and(|timer| timer.was_seen_alive)
    }

    /// Returns whether a session may have been dead since before this process began to time it.
    pub(crate) fn any_in_doubt(&self) -> bool {
        self.running.values().any(|timer| !timer.was_seen_alive)
    }

    pub(crate) fn next_expiry(&self) -> Option<Instant> {
        self.running.values().map(|timer| timer.expires).min()
    }

    /// Returns the sessions that have expired, if their cells still have these versions.
    pub(crate) fn expired(&self, now: Instant) -> Vec<(SessionId, Version)> {
        let expired = self.running.iter().filter(|(_, timer)| now >= timer.expires);
        expired.map(|(session, timer)| (session.clone(), timer.version.clone())).collect()
    }

    /// Returns what is left of the timers whose sessions may be dead, for another process to continue.
    pub(crate) fn store(&self, now: Instant) -> StoredTimers {
        let suspect = |(session, timer): (&SessionId, &Timer)| {
            let is_overdue = timer.expires < now + session.ttl() / 2;
            let stored = (timer.version.as_str().into(), millis(time_left(timer.expires, now, self.drift)));
            (is_overdue || !timer.was_seen_alive).then(|| (session.clone(), stored))
        };
        self.running.iter().filter_map(suspect).collect()
    }

    /// Continues the timers of another process, where they are for the same version and end sooner.
    pub(crate) fn resume(&mut self, stored: &StoredTimers, received: Instant) {
        for (session, (version, left_ms)) in stored {
            if let Some(timer) =
                self.running.get_mut(session).filter(|timer| timer.version.as_str() == version)
            {
                let left = Duration::from_millis((*left_ms).into());
                timer.expires = timer.expires.min(received + outlast(left, self.drift));
            }
        }
    }
}
