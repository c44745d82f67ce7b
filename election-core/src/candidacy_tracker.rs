//! [`CandidacyTracker`]: which records one candidate has in the service.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::watch;

use crate::deadline::SessionState;

/// Follows each candidacy of a candidate, from the start of its campaign until its record is gone.
#[derive(Debug, Clone, Default)]
pub(crate) struct CandidacyTracker(watch::Sender<State>);

#[derive(Debug, Default)]
struct State {
    /// Each has its session once the service has confirmed its record.
    candidacies: BTreeMap<u64, Option<Arc<SessionState>>>,
    next_key: u64,
    /// What holds while there is no record: whether the last candidacy had joined the queue and still had its session, or
    /// what an observer has seen since.
    last_was_connected: bool,
}

impl CandidacyTracker {
    /// Counts a candidacy until the result is dropped.
    pub(crate) fn track(&self) -> TrackedCandidacy {
        let mut key = 0;
        self.0.send_modify(|state| {
            key = state.next_key;
            state.next_key += 1;
            state.candidacies.insert(key, None);
        });
        TrackedCandidacy { tracker: self.clone(), key }
    }

    /// Whether the candidate has a record on a valid session. While it has none, as after a resignation, the answer
    /// stays as it was, until a campaign fails. Otherwise it would flicker at each transfer and each restart of the work.
    ///
    /// A valid session alone shows nothing, because some backends open one without a request.
    pub(crate) fn is_connected(&self) -> bool {
        let state = self.0.borrow();
        let mut sessions = state.candidacies.values().flatten().peekable();
        match sessions.peek() {
            Some(_) => sessions.any(|session| session.valid().is_ok()),
            None => state.last_was_connected,
        }
    }

    /// Sets the answer of [`is_connected`](Self::is_connected) for the time without a record.
    pub(crate) fn set_connected(&self, is_connected: bool) {
        self.0.send_modify(|state| state.last_was_connected = is_connected);
    }

    /// Waits until every record has been removed, or is left to expire with its session.
    pub(crate) async fn withdrawn(&self) {
        let _ = self.0.subscribe().wait_for(|state| state.candidacies.is_empty()).await;
    }
}

/// One candidacy of a [`CandidacyTracker`].
pub(crate) struct TrackedCandidacy {
    tracker: CandidacyTracker,
    key: u64,
}

impl TrackedCandidacy {
    /// Notes that the service has confirmed the record.
    pub(crate) fn joined(&self, session: Arc<SessionState>) {
        self.tracker.0.send_modify(|state| drop(state.candidacies.insert(self.key, Some(session))));
    }
}

impl Drop for TrackedCandidacy {
    fn drop(&mut self) {
        self.tracker.0.send_modify(|state| {
            let session = state.candidacies.remove(&self.key).flatten();
            state.last_was_connected = session.is_some_and(|session| session.valid().is_ok());
        });
    }
}
