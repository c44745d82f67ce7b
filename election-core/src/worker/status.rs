//! [`LeaderStatus`]: reports whether a worker leads, and whether it is ready to lead.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::Arc;

use futures::future::OptionFuture;
use tokio::sync::Notify;

use super::guard::LeadershipGuard;
use super::registry::{Phase, Progress};
use super::tracker::CandidacyTracker;
use crate::candidate::health::Health;
use crate::candidate::{Candidate, CandidateExt, ElectionName};
use crate::fencing::FencingToken;
use crate::leadership::LeadershipHandle;
use crate::leadership::ext::LeadershipExt;
use crate::leadership::leader::Leader;
use crate::stop_reason::StopReason;
use crate::util::mutex::Mutex;

/// A cloneable view of whether a [`Worker`](crate::Worker) leads, for request handlers and other tasks. Get it
/// from [`Worker::status`](crate::Worker::status).
///
/// Holding a status does not keep the worker or its coordinator running, and none of its methods sends a
/// request. A status follows only its own worker, so it never leads again once that worker has ended.
#[derive(Clone)]
pub struct LeaderStatus {
    worker: Arc<WorkerView>,
    /// All of the worker's leaderships, or those in [one election](Self::in_election).
    leaderships: Arc<Leaderships>,
    /// Identifies the period of leading (`State::term`) that [`changed`](Self::changed) last reported. `None`
    /// unless the latest result of `changed` was `true`.
    seen: Option<u64>,
}

/// The state that all statuses of one worker share.
struct WorkerView {
    /// The election in which the worker campaigns.
    election: ElectionName,
    candidate: Candidate,
    progress: Progress,
    candidacies: Arc<CandidacyTracker>,
    all: Arc<Leaderships>,
    /// The same leaderships, by election. A recipe's worker can lead in several elections.
    by_election: Mutex<HashMap<ElectionName, Arc<Leaderships>>>,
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
    /// The token of the latest leadership. Kept after the leadership has ended.
    token: Option<FencingToken>,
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
        self.leaderships.state.lock().valid().is_some()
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
    /// The worker of a shard group has several leaderships, and this method returns a guard for any one of
    /// them. To get a guard for a particular shard, use the status that `ShardGroup::status` returns.
    #[must_use]
    pub fn leadership(&self) -> Option<LeadershipGuard> {
        self.leaderships.state.lock().valid().cloned()
    }

    /// Returns `true` if this process leads or could take over. Use this for a readiness probe.
    ///
    /// The result is `false`:
    ///
    /// - until the service has accepted the first campaign;
    /// - while the service is unreachable, which takes up to one TTL to notice;
    /// - while the candidate is [unfit](crate::Health);
    /// - once the worker is stopping or has failed.
    ///
    /// Readiness does not depend on whether the work succeeds. It stays `true` during the backoff of up to
    /// 30 s that follows a failure of the work. This method does not attempt a write either: a service that
    /// still renews sessions counts as reachable.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        let WorkerView { progress, candidate, candidacies, .. } = &*self.worker;
        progress.phase() == Phase::Running
            && candidate.health().and_then(Health::unfit_reason).is_none()
            && candidacies.is_connected()
    }

    /// Waits until [`is_leader`](Self::is_leader) changes, and returns the new value. Returns `None`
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
            let changed = this.leaderships.changed.notified();
            let leadership = {
                let state = this.leaderships.state.lock();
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

    /// Returns `true` if `leader` is this process. That is the case if `leader` has the token of the
    /// worker's latest leadership, or the same non-empty value as the worker's candidate.
    ///
    /// Use this method to avoid redirecting a client back to the process that has just refused its request.
    /// Observers can see a process as the leader before its work starts and after its work stops. They may
    /// also see a record that the process created before it restarted.
    #[must_use]
    pub fn is_self(&self, leader: &Leader) -> bool {
        let has_token = self.leaderships.state.lock().token == Some(leader.token);
        has_token || (!leader.value.is_empty() && *self.worker.candidate.value() == leader.value)
    }

    /// Returns the election in which the worker campaigns. For a shard group, that is the election of its
    /// members, `NAME.shards`.
    #[must_use]
    pub fn election(&self) -> &ElectionName {
        &self.worker.election
    }

    /// Creates the status of a new worker, whose records `candidacies` tracks.
    pub(super) fn new(
        election: ElectionName,
        candidate: Candidate,
        progress: Progress,
        candidacies: Arc<CandidacyTracker>,
    ) -> Self {
        candidacies.set_connected(false);
        let all = Arc::<Leaderships>::default();
        let worker = WorkerView {
            election,
            candidate,
            progress,
            candidacies,
            all: all.clone(),
            by_election: Mutex::default(),
        };
        Self { worker: Arc::new(worker), leaderships: all, seen: None }
    }

    /// Returns a status of the same worker that reflects only its leaderships in `election`.
    pub(crate) fn in_election(&self, election: &ElectionName) -> Self {
        let leaderships = self.worker.by_election.lock().entry(election.clone()).or_default().clone();
        Self { worker: self.worker.clone(), leaderships, seen: None }
    }

    fn has_ended(&self) -> bool {
        self.worker.progress.phase() == Phase::Ended
    }

    /// Returns whether this status has ever had a leadership.
    pub(super) fn has_led(&self) -> bool {
        self.leaderships.state.lock().term > 0
    }

    /// Records whether the service is reachable, while the worker has no record.
    pub(super) fn set_connected(&self, is_connected: bool) {
        self.worker.candidacies.set_connected(is_connected);
    }

    /// Marks the worker as ended. Checks fail immediately, even if the worker's task has not been dropped
    /// yet.
    pub(super) fn end(&self) {
        let WorkerView { progress, all, by_election, .. } = &*self.worker;
        progress.advance(Phase::Ended);
        all.state.lock().guards.values().for_each(|guard| guard.stop(StopReason::Ended));
        all.changed.notify_waiters();
        by_election.lock().values().for_each(|leaderships| leaderships.changed.notify_waiters());
    }

    /// Makes a leadership visible through the worker's statuses until the returned values are dropped.
    pub(super) fn show(&self, guard: &LeadershipGuard) -> [Shown; 2] {
        [self.worker.all.clone(), self.in_election(guard.election()).leaderships].map(|leaderships| {
            let mut state = leaderships.state.lock();
            if self.has_ended() {
                guard.stop(StopReason::Ended);
            }
            state.term += u64::from(state.valid().is_none());
            state.token = Some(guard.token());
            state.serials += 1;
            let serial = state.serials;
            state.guards.insert(serial, guard.clone());
            drop(state);
            leaderships.changed.notify_waiters();
            Shown { leaderships, serial }
        })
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
pub(super) struct Shown {
    leaderships: Arc<Leaderships>,
    serial: u64,
}

impl Drop for Shown {
    fn drop(&mut self) {
        let guard = self.leaderships.state.lock().guards.remove(&self.serial);
        drop(guard);
        self.leaderships.changed.notify_waiters();
    }
}
