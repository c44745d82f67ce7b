//! [`LeaderStatus`]: reports whether this process leads, and whether it is ready to lead.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures::future::OptionFuture;
use tokio::sync::Notify;

use super::LeadershipHandle;
use super::guard::LeadershipGuard;
use super::leader::Leader;
use super::registry::{Phase, Progress, Registry};
use super::tracker::{CandidacyTracker, TrackedCandidacy};
use crate::candidate::health::Health;
use crate::candidate::{Candidate, ElectionName};
use crate::fencing::FencingToken;
use crate::leadership::ext::LeadershipExt;
use crate::stop_reason::StopReason;
use crate::util::mutex::Mutex;

/// A cloneable view of whether this process leads, for request handlers and other tasks.
///
/// Holding a status does not keep a worker or a coordinator running, and none of its methods sends a request.
/// There are two ways to get a status:
///
/// - [`Worker::status`](crate::Worker::status) reflects one worker.
/// - [`Elector::status`](crate::Elector::status) reflects every worker and every call of
///   [`lead`](crate::ElectorExt::lead) in that election on the same coordinator, including any that start
///   later.
///
/// Neither reflects a [`Leadership`](crate::Leadership) returned by `campaign`. The caller owns such a
/// leadership, so a [`LeadershipGuard`] could not delay its resignation.
#[derive(Clone)]
pub struct LeaderStatus {
    pub(crate) election: Arc<Election>,
    /// `None` in the status of an elector.
    worker: Option<Arc<WorkerView>>,
    /// Identifies the period of leading (`State::term`) that [`changed`](Self::changed) last reported. `None`
    /// unless the latest result of `changed` was `true`.
    seen: Option<u64>,
}

/// A coordinator's local state for one election.
pub(crate) struct Election {
    pub(crate) registry: Arc<Registry>,
    pub(crate) candidacies: Arc<CandidacyTracker>,
    leaderships: Leaderships,
    /// The value of this coordinator's latest candidate in the election.
    value: Mutex<Bytes>,
    /// The token of the latest leadership. Kept after the leadership has ended.
    pub(crate) token: Mutex<Option<FencingToken>>,
}

struct WorkerView {
    /// A recipe's worker can have leaderships in several elections.
    leaderships: Leaderships,
    progress: Progress,
    health: Option<Health>,
}

/// The leaderships for which work is currently running.
#[derive(Default)]
struct Leaderships {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    /// One guard for each leadership, keyed by a serial number.
    guards: BTreeMap<u64, LeadershipGuard>,
    serials: u64,
    /// The number of transitions from not leading to leading.
    term: u64,
}

impl State {
    fn valid(&self) -> Option<&LeadershipGuard> {
        self.guards.values().find(|guard| guard.check().is_ok())
    }
}

impl LeaderStatus {
    /// Returns `true` if this process leads at the moment of the call, and its work has not been told to
    /// stop. For a worker with several leaderships, one such leadership is enough.
    ///
    /// Like [`check`](LeadershipHandle::check), this method compares the deadline with the clock, so the
    /// result is correct even if the process was just paused. To act as the leader, get a guard from
    /// [`leadership`](Self::leadership).
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.leaderships().state.lock().valid().is_some()
    }

    /// Returns a guard that provides the fencing token, or `None` if this process does not
    /// [lead](Self::is_leader).
    ///
    /// The worker does not resign until all guards are dropped, even if its work panics or the worker is
    /// dropped. The next leader therefore does not start while this process is in the middle of a request.
    /// The worker [fails](crate::Worker#work-that-does-not-stop) if it has to wait for more than five
    /// minutes.
    ///
    /// A guard cannot prevent the loss of the leadership, so call [`check`](LeadershipHandle::check) before
    /// each unit of work.
    ///
    /// If a worker has several leaderships, this method returns a guard for any one of them. To get a guard
    /// for a particular election, use the status of that election's elector.
    #[must_use]
    pub fn leadership(&self) -> Option<LeadershipGuard> {
        self.leaderships().state.lock().valid().cloned()
    }

    /// Returns `true` if this process leads or could take over. Use a worker's status for a readiness probe.
    ///
    /// The result is `false`:
    ///
    /// - until the service has accepted the first campaign;
    /// - while the service is unreachable, which takes up to one TTL to notice;
    /// - in a worker's status, also while the candidate is [unfit](crate::Health), and once the worker is stopping or has failed;
    /// - in an elector's status, whenever this process has no record in the election, even briefly between two campaigns.
    ///
    /// Readiness does not depend on whether the work succeeds. It stays `true` during the backoff of up to
    /// 30 s that follows a failure of the work. This method does not attempt a write either: a service that
    /// still renews sessions counts as reachable.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        let candidacies = &self.election.candidacies;
        let Some(worker) = &self.worker else { return candidacies.has_record() };
        worker.progress.phase() == Phase::Running
            && worker.health.as_ref().and_then(Health::unfit_reason).is_none()
            && candidacies.is_connected()
    }

    /// Waits until [`is_leader`](Self::is_leader) changes, and returns the new value. A worker's status returns `None`
    /// when the worker has ended.
    ///
    /// The returned values alternate, beginning with `true`. The first call returns immediately if the worker
    /// already leads. Once a leadership has been reported, its end is always reported too, even if the worker
    /// has been re-elected in the meantime.
    ///
    /// ```
    /// # async fn follow(worker: &election_core::Worker) {
    /// let mut status = worker.status();
    /// while let Some(is_leader) = status.changed().await {
    ///     println!("leading: {is_leader}");
    /// }
    /// # }
    /// ```
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub async fn changed(&mut self) -> Option<bool> {
        let this = self.clone();
        loop {
            let changed = this.leaderships().changed.notified();
            let leadership = {
                let state = this.leaderships().state.lock();
                // Clone the handle, not the guard: holding a guard while waiting would delay the resignation.
                let leadership = state.valid().map(|guard| LeadershipHandle::clone(guard));
                let term = leadership.is_some().then_some(state.term);
                if term != self.seen {
                    self.seen = term.filter(|_| self.seen.is_none());
                    return Some(self.seen.is_some());
                }
                leadership
            };
            if leadership.is_none() && this.has_ended() {
                return None;
            }
            tokio::select! {
                () = changed => {}
                Some(_) = OptionFuture::from(leadership.as_ref().map(LeadershipHandle::cancelled)) => {}
            }
        }
    }

    /// Returns `true` if `leader` is this process. That is the case if `leader` has the token of this
    /// process's latest leadership, or the same non-empty value as this process's latest candidate.
    ///
    /// Use this method to avoid redirecting a client back to the process that has just refused its request.
    /// Observers can see a process as the leader before its work starts and after its work stops. They may
    /// also see a record that the process created before it restarted.
    #[must_use]
    pub fn is_self(&self, leader: &Leader) -> bool {
        let has_token = *self.election.token.lock() == Some(leader.token);
        has_token || (!leader.value.is_empty() && *self.election.value.lock() == leader.value)
    }

    fn leaderships(&self) -> &Leaderships {
        self.worker.as_ref().map_or(&self.election.leaderships, |worker| &worker.leaderships)
    }

    fn has_ended(&self) -> bool {
        self.worker.as_ref().is_some_and(|worker| worker.progress.phase() == Phase::Ended)
    }

    /// Returns whether this status has ever had a leadership.
    pub(crate) fn has_led(&self) -> bool {
        self.leaderships().state.lock().term > 0
    }

    pub(crate) fn set_candidate(&self, candidate: &Candidate) {
        *self.election.value.lock() = candidate.value().clone();
    }

    /// Returns the status of a new worker in this election.
    pub(crate) fn for_worker(&self, progress: Progress, health: Option<Health>) -> Self {
        self.election.candidacies.set_connected(false);
        let worker = WorkerView { leaderships: Leaderships::default(), progress, health };
        Self { election: self.election.clone(), worker: Some(Arc::new(worker)), seen: None }
    }

    /// Marks the worker as ended. Checks fail immediately, even if the worker's task has not been dropped
    /// yet.
    pub(crate) fn end(&self) {
        self.worker.iter().for_each(|worker| worker.progress.advance(Phase::Ended));
        self.leaderships().state.lock().guards.values().for_each(|guard| guard.stop(StopReason::Ended));
        self.leaderships().changed.notify_waiters();
    }

    /// Makes a leadership visible through this status until the returned value is dropped.
    pub(crate) fn show(&self, guard: LeadershipGuard) -> Shown {
        let mut state = self.leaderships().state.lock();
        if self.has_ended() {
            guard.stop(StopReason::Ended);
        }
        state.term += u64::from(state.valid().is_none());
        state.serials += 1;
        let serial = state.serials;
        state.guards.insert(serial, guard);
        drop(state);
        self.leaderships().changed.notify_waiters();
        Shown { status: self.clone(), serial }
    }
}

impl fmt::Debug for LeaderStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaderStatus")
            .field("is_leader", &self.is_leader())
            .field("is_ready", &self.is_ready())
            .finish()
    }
}

/// Keeps a leadership visible in a [`LeaderStatus`], and removes it on drop.
pub(crate) struct Shown {
    status: LeaderStatus,
    serial: u64,
}

impl Drop for Shown {
    fn drop(&mut self) {
        let guard = self.status.leaderships().state.lock().guards.remove(&self.serial);
        drop(guard);
        self.status.leaderships().changed.notify_waiters();
    }
}

/// A coordinator's statuses, one for each election that is in use.
pub(crate) struct Statuses {
    pub(crate) registry: Arc<Registry>,
    elections: Mutex<HashMap<ElectionName, Weak<Election>>>,
}

impl Statuses {
    pub(crate) fn new(registry: Registry) -> Self {
        Self { registry: Arc::new(registry), elections: Mutex::default() }
    }

    pub(crate) fn of(&self, name: &ElectionName) -> LeaderStatus {
        let mut elections = self.elections.lock();
        let election = elections.get(name).and_then(Weak::upgrade).unwrap_or_else(|| {
            // Remove unused elections before the map would grow. Reserving extra capacity afterwards keeps
            // the amortised cost constant.
            if elections.len() == elections.capacity() {
                elections.retain(|_, election| election.strong_count() > 0);
                let used = elections.len();
                elections.reserve(used);
            }
            let (candidacies, leaderships, value, token) = Default::default();
            let election = Arc::new(Election {
                registry: self.registry.clone(),
                candidacies,
                leaderships,
                value,
                token,
            });
            elections.insert(name.clone(), Arc::downgrade(&election));
            election
        });
        LeaderStatus { election, worker: None, seen: None }
    }

    /// Tracks a candidacy in the election `name` until the returned value is dropped.
    pub(crate) fn track(&self, name: &ElectionName) -> Arc<TrackedCandidacy> {
        Arc::new(self.of(name).election.candidacies.track(&self.registry.withdrawals))
    }
}
