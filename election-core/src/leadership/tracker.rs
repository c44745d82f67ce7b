//! [`CandidacyTracker`]: which records a coordinator has in one election.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use tokio::sync::watch;

use crate::session::deadline::SessionState;
use crate::util::mutex::Mutex;

/// Follows each candidacy from the start of its campaign until its record is gone.
#[derive(Default)]
pub(crate) struct CandidacyTracker(Mutex<State>);

#[derive(Default)]
struct State {
    /// The session of each candidacy whose record the service has confirmed.
    sessions: Vec<Arc<SessionState>>,
    /// What holds while there is no record: whether the last candidacy had joined the queue and still had its session, or
    /// what an observer has seen since.
    last_was_connected: bool,
}

impl State {
    fn has_record(&self) -> bool {
        self.sessions.iter().any(|session| session.valid().is_ok())
    }
}

impl CandidacyTracker {
    /// Counts a candidacy until the result is dropped.
    pub(super) fn track(self: &Arc<Self>, withdrawals: &Withdrawals) -> TrackedCandidacy {
        let (session, withdrawal) = (OnceLock::new(), OnceLock::new());
        TrackedCandidacy { tracker: self.clone(), session, withdrawals: withdrawals.clone(), withdrawal }
    }

    /// Whether there is a record on a valid session. A valid session alone shows nothing, because some backends open one
    /// without a request.
    pub(super) fn has_record(&self) -> bool {
        self.0.lock().has_record()
    }

    /// Like [`has_record`](Self::has_record). But while there is no record, as after a resignation, the answer stays as it
    /// was, until a campaign fails. Otherwise it would flicker at each transfer and each restart of the work.
    pub(super) fn is_connected(&self) -> bool {
        let state = self.0.lock();
        state.has_record() || (state.sessions.is_empty() && state.last_was_connected)
    }

    /// Sets the answer of [`is_connected`](Self::is_connected) for the time without a record.
    pub(crate) fn set_connected(&self, is_connected: bool) {
        self.0.lock().last_was_connected = is_connected;
    }
}

/// A coordinator's candidacies that have ended, but whose records may still exist. They are numbered in order.
#[derive(Clone, Default)]
pub(crate) struct Withdrawals(watch::Sender<(u64, BTreeSet<u64>)>);

impl Withdrawals {
    /// Waits until the record of every candidacy that has ended so far is removed, or is left to expire with its session.
    pub(crate) fn finished(&self) -> impl Future<Output = ()> + use<> {
        let mut changes = self.0.subscribe();
        let latest = changes.borrow().0;
        async move {
            drop(changes.wait_for(|(_, pending)| pending.first().is_none_or(|first| *first > latest)).await)
        }
    }
}

/// One candidacy of a [`CandidacyTracker`].
pub(crate) struct TrackedCandidacy {
    tracker: Arc<CandidacyTracker>,
    session: OnceLock<Arc<SessionState>>,
    withdrawals: Withdrawals,
    /// Its number among the withdrawals.
    withdrawal: OnceLock<u64>,
}

impl TrackedCandidacy {
    /// Notes that the service has confirmed the record.
    pub(crate) fn joined(&self, session: Arc<SessionState>) {
        if self.session.set(session.clone()).is_ok() {
            self.tracker.0.lock().sessions.push(session);
        }
    }

    /// Notes that the candidacy has ended, and only its removal is left.
    pub(crate) fn withdraw(&self) {
        self.withdrawals.0.send_modify(|(latest, pending)| {
            if self.withdrawal.set(*latest + 1).is_ok() {
                *latest += 1;
                pending.insert(*latest);
            }
        });
    }
}

impl Drop for TrackedCandidacy {
    fn drop(&mut self) {
        let mut state = self.tracker.0.lock();
        let own = self.session.get();
        if let Some(index) =
            own.and_then(|own| state.sessions.iter().position(|session| Arc::ptr_eq(session, own)))
        {
            state.sessions.swap_remove(index);
        }
        state.last_was_connected = own.is_some_and(|session| session.valid().is_ok());
        drop(state);
        if let Some(number) = self.withdrawal.get() {
            self.withdrawals.0.send_modify(|(_, pending)| _ = pending.remove(number));
        }
    }
}
