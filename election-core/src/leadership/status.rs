//! [`LeaderStatus`]: whether this process leads, and whether it could.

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

/// A cloneable view of whether this process leads, for request handlers and other tasks. It keeps nothing running, and none
/// of its methods sends a request.
///
/// [`Worker::status`](crate::Worker::status) shows one worker. [`Elector::status`](crate::Elector::status) shows every worker
/// and every [`lead`](crate::ElectorExt::lead) in that election on the same coordinator, including those that start later.
/// Neither shows a [`Leadership`](crate::Leadership) returned by `campaign`: you own that, so a [`LeadershipGuard`] could
/// not delay its resignation.
#[derive(Clone)]
pub struct LeaderStatus {
    pub(crate) election: Arc<Election>,
    /// `None` in the status of an elector.
    worker: Option<Arc<WorkerView>>,
    /// The term that [`changed`](Self::changed) has last reported, unless it has reported its end too.
    seen: Option<u64>,
}

/// What a coordinator knows about its own part in one election.
pub(crate) struct Election {
    pub(crate) registry: Arc<Registry>,
    pub(crate) candidacies: Arc<CandidacyTracker>,
    leaderships: Leaderships,
    /// The value of the latest candidate.
    value: Mutex<Bytes>,
    /// The token of the latest leadership, also after its end.
    pub(crate) token: Mutex<Option<FencingToken>>,
}

struct WorkerView {
    /// A recipe's worker can have leaderships in several elections.
    leaderships: Leaderships,
    progress: Progress,
    health: Option<Health>,
}

/// The leaderships under which work runs.
#[derive(Default)]
struct Leaderships {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    /// By serial number.
    guards: BTreeMap<u64, LeadershipGuard>,
    serials: u64,
    /// Counts the changes from no valid leadership to one.
    term: u64,
}

impl State {
    fn valid(&self) -> Option<&LeadershipGuard> {
        self.guards.values().find(|guard| guard.check().is_ok())
    }
}

impl LeaderStatus {
    /// Returns `true` if this process leads at the moment of the call, and its work has not been told to stop. A worker with
    /// several leaderships leads if that holds for any of them.
    ///
    /// Like [`check`](LeadershipHandle::check), this compares the deadline with the clock, so it is right also after a
    /// pause of the process. To act as the leader, take a guard from [`leadership`](Self::leadership).
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.leaderships().state.lock().valid().is_some()
    }

    /// Returns a guard, which has the fencing token, or `None` unless this process [leads](Self::is_leader).
    ///
    /// The worker does not resign until all guards are dropped, even if its work panics or it is dropped itself. So the next
    /// leader does not start in the middle of a request. The worker [fails](crate::Worker#work-that-does-not-stop) if that
    /// takes more than five minutes. A guard cannot prevent the loss of the leadership: call
    /// [`check`](LeadershipHandle::check) before every action.
    ///
    /// If a worker has several leaderships, this returns the guard of any of them. For a particular election, use the
    /// status of its elector.
    #[must_use]
    pub fn leadership(&self) -> Option<LeadershipGuard> {
        self.leaderships().state.lock().valid().cloned()
    }

    /// Returns `true` if this process leads or could take over. Use a worker's status for a readiness probe.
    ///
    /// It is `false`:
    ///
    /// - until the service has accepted the first campaign;
    /// - while the service is unreachable, which takes up to one TTL to notice;
    /// - in a worker's status, also while the candidate is [unfit](crate::Health), and once the worker is stopping or has failed;
    /// - in an elector's status, whenever this process has no record in the election, even briefly between two campaigns.
    ///
    /// It does not judge the work: it stays `true` through the delay of up to 30 s before work that has failed campaigns
    /// again. Nor does it try a write: a service that still renews sessions counts as reachable.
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
    /// The values alternate, beginning with `true`, which comes at once if the worker already leads. The end of a
    /// leadership that was reported is never skipped, even if the worker has been elected again since.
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
                // Not the guard, which would delay the resignation.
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

    /// Returns `true` if `leader` is this process: if it has the token of this process's latest leadership, or the same
    /// non-empty value as this process's latest candidate.
    ///
    /// Use this to avoid redirecting a client back to the process that has just refused it. Observers can see a process
    /// as the leader before its work starts and after it stops, and may see its record from before a restart.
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

    /// Whether it has shown a leadership.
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

    /// Marks the worker as ended. Checks fail at once, also if its task has yet to be dropped.
    pub(crate) fn end(&self) {
        self.worker.iter().for_each(|worker| worker.progress.advance(Phase::Ended));
        self.leaderships().state.lock().guards.values().for_each(|guard| guard.stop(StopReason::Ended));
        self.leaderships().changed.notify_waiters();
    }

    /// Shows a leadership until the result is dropped.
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

/// A leadership that a [`LeaderStatus`] shows.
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
            // Forget unused elections before the map grows. The spare room makes this amortised constant time.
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

    /// Counts a candidacy in the election `name` until the result is dropped.
    pub(crate) fn track(&self, name: &ElectionName) -> Arc<TrackedCandidacy> {
        Arc::new(self.of(name).election.candidacies.track(&self.registry.withdrawals))
    }
}
