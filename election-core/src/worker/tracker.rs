//! [`CandidacyTracker`]: which records a coordinator has in one election, and what has worked there.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::candidate::ElectionName;
use crate::error::{Error, ErrorKind, Operation};
use crate::fencing::FencingToken;
use crate::leadership::LeadershipHandle;
use crate::session::deadline::SessionState;
use crate::util::mutex::Mutex;
use crate::util::weak_map::Entry;

/// Tracks each candidacy from the start of its campaign until its record is removed.
pub(crate) struct CandidacyTracker {
    state: Mutex<State>,
    _entry: Entry<ElectionName, Self>,
}

#[derive(Default)]
struct State {
    /// The session of each candidacy whose record the service has confirmed.
    sessions: Vec<Arc<SessionState>>,
    /// What `is_connected` returns while there is no record. Dropping a candidacy sets this to `true` if the
    /// candidacy had joined the queue and its session was still valid, and to `false` otherwise. While a
    /// worker waits between campaigns, it observes the election to keep this flag up to date.
    last_was_connected: bool,
    /// The token of the latest leadership.
    token: Option<FencingToken>,
    first_joined: Option<Instant>,
    has_saved: bool,
    has_observed: bool,
}

impl CandidacyTracker {
    pub(super) fn new(entry: Entry<ElectionName, Self>) -> Arc<Self> {
        Arc::new(Self { state: Mutex::default(), _entry: entry })
    }

    /// Tracks a candidacy until the returned value is dropped.
    pub(super) fn track(self: &Arc<Self>, withdrawals: &Withdrawals) -> TrackedCandidacy {
        let (session, withdrawal) = (OnceLock::new(), OnceLock::new());
        TrackedCandidacy { tracker: self.clone(), session, withdrawals: withdrawals.clone(), withdrawal }
    }

    /// Returns whether a confirmed record exists whose session is still valid. A valid session alone does not
    /// prove that the service is reachable, because some backends open a session without sending a request.
    ///
    /// While there is no record (for example after a resignation), the previous result is kept until a
    /// campaign fails. Otherwise readiness would flap at every transfer and every restart of the work.
    pub(super) fn is_connected(&self) -> bool {
        let state = self.state.lock();
        let has_record = state.sessions.iter().any(|session| session.valid().is_ok());
        has_record || (state.sessions.is_empty() && state.last_was_connected)
    }

    /// Sets what [`is_connected`](Self::is_connected) returns while there is no record.
    pub(super) fn set_connected(&self, is_connected: bool) {
        self.state.lock().last_was_connected = is_connected;
    }

    /// Returns whether the election has been used in a way that rules out a wrong configuration as the cause of
    /// `error`. `startup` is how long after the first join the process counts as starting.
    pub(crate) fn has_worked(&self, error: &Error, startup: Duration) -> bool {
        let state = self.state.lock();
        match (error.operation(), error.kind()) {
            // The checkpoint can have permissions of its own. If the service denies it right after accepting the
            // first join, the permission was never granted.
            (Operation::Checkpoint, ErrorKind::PermissionDenied) => {
                state.has_saved || state.first_joined.is_some_and(|joined| joined.elapsed() >= startup)
            }
            // Observing says nothing about writes, because the process may be allowed only to read.
            (Operation::Observe, _) if state.has_observed => true,
            _ => state.first_joined.is_some(),
        }
    }

    /// Notes that an observer has received the election's state.
    pub(crate) fn observed(&self) {
        self.state.lock().has_observed = true;
    }

    /// Notes that a campaign has won, and logs an error if an earlier campaign won a higher token.
    pub(crate) fn won(&self, leadership: &LeadershipHandle) {
        let token = leadership.token();
        let before = self.state.lock().token.replace(token);
        let Some(before) = before.filter(|before| *before > token) else { return };
        // Log under a watchdog, because logging blocks if the stderr pipe is full.
        leadership.under_watchdog(|| {
            tracing::error!(
                election = %leadership.election(), %token, %before,
                "the fencing token is lower than this process's previous token: the service was re-created or restored from \
                 a backup, and resources that have seen the higher token will reject this leader"
            );
        });
    }
}

/// A coordinator's candidacies that have ended, but whose records may still exist. The channel holds the
/// latest sequence number issued, and the sequence numbers of the withdrawals that are still pending.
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
    /// The candidacy's sequence number in `withdrawals`, set when it is withdrawn.
    withdrawal: OnceLock<u64>,
}

impl TrackedCandidacy {
    /// Notes that the service has confirmed the record.
    pub(crate) fn joined(&self, session: Arc<SessionState>) {
        if self.session.set(session.clone()).is_ok() {
            let mut state = self.tracker.state.lock();
            // Most elections have one candidacy, but `push` would allocate room for four.
            state.sessions.reserve_exact(1);
            state.sessions.push(session);
            state.first_joined.get_or_insert_with(Instant::now);
        }
    }

    /// Notes that the service has accepted a checkpoint.
    pub(crate) fn saved(&self) {
        self.tracker.state.lock().has_saved = true;
    }

    /// Notes that the candidacy has ended, and that its record has yet to be removed.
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
        let mut state = self.tracker.state.lock();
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

#[cfg(test)]
mod tests {
    use super::CandidacyTracker;
    use crate::util::{test_log, weak_map::WeakMap};
    use crate::{Candidate, Result, memory};

    #[tokio::test]
    async fn a_token_that_is_lower_than_the_previous_one_is_logged() -> Result<()> {
        test_log::start();
        let old = memory::Service::default().connect().elector("e")?;
        let recreated = memory::Service::default().connect().elector("e")?;
        let tracker = WeakMap::default().get_or_create(old.election(), |_| true, CandidacyTracker::new);
        for (elector, is_lower) in [(&old, false), (&old, false), (&recreated, true)] {
            let leadership = elector.campaign(Candidate::default()).await?;
            tracker.won(&leadership);
            assert_eq!(test_log::text().contains("the fencing token is lower"), is_lower);
            leadership.resign().await?;
        }
        Ok(())
    }
}
