//! [`LeaderStatus`] and [`LeadershipGuard`]: how other tasks, such as request handlers, act under a worker's leadership.

use std::collections::HashMap;
use std::fmt;
use std::future::pending;
use std::ops::Deref;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use tokio::sync::watch;

use crate::candidate::{Candidate, ElectionName};
use crate::error::Result;
use crate::fencing::FencingToken;
use crate::leader::Leader;
use crate::leadership::{Leadership, LeadershipHandle};
use crate::log_throttle::warn_while_waiting;
use crate::mutex::Mutex;
use crate::shutdown::{ShutdownNotice, Shutdowns};
use crate::stop_reason::StopReason;

/// A shared view of whether this process leads an election. Returned by [`Elector::status`](crate::Elector::status).
///
/// It reflects every [`Worker`](crate::Worker), [`lead`](crate::ElectorExt::lead) and [`lead_until`](crate::ElectorExt::lead_until)
/// in that election on the same coordinator, also those that began before the view was created. It does not reflect a
/// [`Leadership`] returned by `campaign`: you own that one, so a [`LeadershipGuard`] could not delay its resignation.
#[derive(Clone)]
pub struct LeaderStatus(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// One for each worker whose work runs. At most one is valid; the others have yet to notice their loss.
    guards: Vec<LeadershipGuard>,
    /// The value of the latest candidate.
    value: Bytes,
    /// The token of the latest leadership, also after its end.
    token: Option<FencingToken>,
    /// Where workers report their shutdowns, if the backend asks for that.
    shutdowns: Option<watch::Sender<Shutdowns>>,
}

impl LeaderStatus {
    /// Returns `true` if this process leads at the moment of the call. To act as the leader, use
    /// [`leadership`](Self::leadership) instead.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.0.lock().guards.iter().any(|guard| guard.check().is_ok())
    }

    /// Returns a guard for the current leadership, or `None` if this process does not lead.
    ///
    /// The worker does not resign until all guards are dropped, even if its work panics or it is dropped itself. So the
    /// next leader does not start in the middle of a request. A guard cannot prevent the loss of the leadership: call
    /// [`check`](LeadershipHandle::check) before every action.
    #[must_use]
    pub fn leadership(&self) -> Option<LeadershipGuard> {
        self.0.lock().guards.iter().find(|guard| guard.check().is_ok()).cloned()
    }

    /// Returns `true` if `leader` is this process: if it has the token of this process's latest leadership, or the same
    /// non-empty value as this process's latest candidate.
    ///
    /// Use this to avoid redirecting a client back to the process that has just refused it. Observers can see a process
    /// as the leader before its work starts and after it stops, and may see its record from before a restart.
    #[must_use]
    pub fn is_self(&self, leader: &Leader) -> bool {
        let state = self.0.lock();
        state.token == Some(leader.token) || (!state.value.is_empty() && state.value == leader.value)
    }

    pub(crate) fn set_candidate(&self, candidate: &Candidate) {
        self.0.lock().value = candidate.value().clone();
    }

    /// For a worker of your own: prepares the notice to the backend that the worker shuts down.
    #[doc(hidden)]
    #[must_use]
    pub fn shutdown_notice(&self) -> ShutdownNotice {
        ShutdownNotice::new(self.0.lock().shutdowns.clone())
    }

    /// Issues guards for `leadership` from now on. Also returns the first one.
    pub(crate) fn publish(&self, leadership: Leadership) -> (PublishedLeadership, LeadershipGuard) {
        let handle = leadership.handle();
        let leadership = Arc::new(Mutex::new(Some(leadership)));
        let (guards, held) = watch::channel(());
        let mut state = self.0.lock();
        let before = state.token.replace(handle.token());
        let guard = LeadershipGuard { handle: handle.clone(), leadership: leadership.clone(), _held: held };
        state.guards.push(guard.clone());
        drop(state);
        if let Some(before) = before.filter(|before| *before > handle.token()) {
            tracing::error!(
                election = %handle.election(), token = %handle.token(), %before,
                "the token is lower than this process's last: the service was re-created or restored from a backup, and \
                 resources that have seen the higher token refuse this one"
            );
        }
        (PublishedLeadership { status: self.clone(), handle, leadership, guards }, guard)
    }
}

impl fmt::Debug for LeaderStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("LeaderStatus").field(&self.0.lock().guards).finish()
    }
}

/// A coordinator's statuses, one for each election that is in use.
#[derive(Default)]
pub(crate) struct Statuses(Mutex<HashMap<ElectionName, Weak<Mutex<State>>>>);

impl Statuses {
    pub(crate) fn of(
        &self,
        election: &ElectionName,
        shutdowns: Option<&watch::Sender<Shutdowns>>,
    ) -> LeaderStatus {
        let mut statuses = self.0.lock();
        if let Some(state) = statuses.get(election).and_then(Weak::upgrade) {
            return LeaderStatus(state);
        }
        // Forget unused elections before the map grows. The spare room makes this amortised constant time.
        if statuses.len() == statuses.capacity() {
            statuses.retain(|_, state| state.strong_count() > 0);
            let used = statuses.len();
            statuses.reserve(used);
        }
        let state = Arc::new(Mutex::new(State { shutdowns: shutdowns.cloned(), ..State::default() }));
        statuses.insert(election.clone(), Arc::downgrade(&state));
        LeaderStatus(state)
    }
}

/// A [`LeadershipHandle`] that delays the worker's resignation until it is dropped. See [`LeaderStatus::leadership`].
#[derive(Clone)]
pub struct LeadershipGuard {
    handle: LeadershipHandle,
    /// Keeps the leadership if the worker is dropped: the last guard then resigns by dropping it.
    leadership: Arc<Mutex<Option<Leadership>>>,
    /// The channel closes when the last guard is dropped.
    _held: watch::Receiver<()>,
}

impl LeadershipGuard {
    /// Runs `work` to completion, or drops it when the leadership is lost, as [`lead`](crate::ElectorExt::lead) does. A
    /// request to stop, as at a shutdown, lets it finish. So end what never finishes by itself, such as the loop of a
    /// WebSocket, when [`lost`](LeadershipHandle::lost) returns instead.
    ///
    /// # Errors
    /// [`SessionLost`](crate::Kind::SessionLost) if the leadership was lost, [`Closed`](crate::Kind::Closed) if its coordinator was closed. The work may
    /// be partly done.
    ///
    /// # Cancel safety
    /// Dropping the future drops the work.
    pub async fn run_until_lost<F: Future>(&self, work: F) -> Result<F::Output> {
        self.run_while_leading(work).await
    }
}

impl Deref for LeadershipGuard {
    type Target = LeadershipHandle;

    fn deref(&self) -> &LeadershipHandle {
        &self.handle
    }
}

impl fmt::Debug for LeadershipGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.handle.fmt(f)
    }
}

/// A worker's leadership, shared with its guards.
pub(crate) struct PublishedLeadership {
    status: LeaderStatus,
    handle: LeadershipHandle,
    leadership: Arc<Mutex<Option<Leadership>>>,
    /// Has a receiver in each guard.
    guards: watch::Sender<()>,
}

impl PublishedLeadership {
    pub(crate) fn handle(&self) -> &LeadershipHandle {
        &self.handle
    }

    /// Makes checks fail, and stops issuing guards.
    pub(crate) fn withdraw(&self) {
        self.handle.stop(StopReason::Ended);
        self.status.0.lock().guards.retain(|guard| !Arc::ptr_eq(&guard.leadership, &self.leadership));
        if !self.guards.is_closed() {
            let (election, released) = (self.handle.election().clone(), self.released());
            let what = "waiting for leadership guards to be dropped before resigning";
            // The guards may outlast the worker.
            self.handle
                .wait_in_background(async move { warn_while_waiting(&election, what, released).await });
        }
    }

    /// Waits until all guards are dropped. Call [`withdraw`](Self::withdraw) first.
    pub(crate) fn released(&self) -> impl Future<Output = ()> + use<> {
        let guards = self.guards.clone();
        async move { guards.closed().await }
    }

    /// From now on, dropping this and the guards does not resign. When `main` returns, tokio drops all tasks, and only then
    /// waits for the threads that they have started.
    pub(crate) fn keep(&self) {
        let leadership = self.leadership.clone();
        self.handle.wait_in_background(async move {
            let _kept = leadership;
            pending().await
        });
    }

    /// Takes the leadership away from the guards that are left.
    pub(crate) fn into_leadership(self) -> Leadership {
        let leadership = self.leadership.lock().take();
        leadership.expect("it is taken only here")
    }
}

impl Drop for PublishedLeadership {
    fn drop(&mut self) {
        self.withdraw();
    }
}
