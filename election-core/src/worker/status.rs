//! [`WorkerStatus`]: whether a worker leads, and whether it could.

use std::collections::BTreeMap;
use std::fmt;

use futures::future::OptionFuture;
use tokio::sync::watch;

use crate::candidacy_tracker::CandidacyTracker;
use crate::error::Error;
use crate::health::Health;
use crate::leader_status::LeadershipGuard;
use crate::leadership::LeadershipHandle;
use crate::stop_reason::StopReason;

/// A cloneable view of a [`Worker`](crate::Worker), for request handlers and other tasks. It does not keep the worker
/// running, and none of its methods sends a request.
#[derive(Clone)]
pub struct WorkerStatus {
    state: watch::Sender<State>,
    pub(super) candidacies: CandidacyTracker,
    health: Option<Health>,
    /// The term that [`changed`](Self::changed) has last reported, unless it has reported its end too.
    seen: Option<u64>,
}

/// A worker goes through these in order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    #[default]
    Running,
    /// It campaigns no more, and waits for its work to return.
    Stopping,
    /// It has shut down, failed or was dropped.
    Ended,
}

#[derive(Default)]
struct State {
    phase: Phase,
    /// The leaderships under which work runs, by serial number.
    guards: BTreeMap<u64, LeadershipGuard>,
    serials: u64,
    /// Counts how often the worker has gone from no valid leadership to one.
    term: u64,
    /// The number of leaderships that are neither resigned nor past their stop timeout.
    awaited: usize,
    /// The error of the first one that has passed it.
    timeout_error: Option<Error>,
}

impl State {
    fn valid(&self) -> Option<&LeadershipGuard> {
        self.guards.values().find(|guard| guard.check().is_ok())
    }
}

impl WorkerStatus {
    pub(super) fn new(health: Option<Health>) -> Self {
        Self { state: watch::Sender::default(), candidacies: CandidacyTracker::default(), health, seen: None }
    }

    /// Returns `true` if the worker leads at the moment of the call, and its work has not been told to stop. The member of
    /// a shard group leads if that holds for any shard.
    ///
    /// Like [`check`](LeadershipHandle::check), this compares the deadline with the clock, so it is right also after a
    /// pause of the process. To act as the leader, take a guard from [`leadership`](Self::leadership).
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.state.borrow().valid().is_some()
    }

    /// Returns a guard, which has the fencing token, or `None` unless the worker [leads](Self::is_leader).
    ///
    /// The worker waits for all guards before it resigns, and [fails](crate::Worker#work-that-does-not-stop) if that takes
    /// more than five minutes. A guard cannot prevent the loss of the leadership, as by a
    /// [watchdog](LeadershipHandle::restart_watchdog) that you have set: call [`check`](LeadershipHandle::check) before every action.
    ///
    /// In a shard group this is the guard of any shard. For a certain one, use `group.elector(shard)?.status()`.
    #[must_use]
    pub fn leadership(&self) -> Option<LeadershipGuard> {
        self.state.borrow().valid().cloned()
    }

    /// Returns `true` if the worker leads or could take over. Use it for a readiness probe.
    ///
    /// It is `false`:
    ///
    /// - until the service has accepted the first campaign;
    /// - while the service is unreachable, which takes up to one TTL to notice;
    /// - while the candidate is [unfit](crate::Health);
    /// - once the worker is stopping or has failed.
    ///
    /// It does not judge the work: it stays `true` through the delay of up to 30 s before work that has failed campaigns
    /// again. Nor does it try a write: a service that still renews sessions counts as reachable.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.phase() == Phase::Running
            && self.candidacies.is_connected()
            && self.health.as_ref().and_then(Health::unfit_reason).is_none()
    }

    /// Waits until [`is_leader`](Self::is_leader) changes, and returns the new value. Returns `None` when the worker has ended.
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
        let mut states = self.state.subscribe();
        loop {
            let leadership = {
                let state = states.borrow_and_update();
                // Not the guard, which would delay the resignation.
                let leadership = state.valid().map(|guard| LeadershipHandle::clone(guard));
                let term = leadership.is_some().then_some(state.term);
                if term != self.seen {
                    self.seen = term.filter(|_| self.seen.is_none());
                    return Some(self.seen.is_some());
                }
                if state.phase == Phase::Ended && term.is_none() {
                    return None;
                }
                leadership
            };
            tokio::select! {
                _ = states.changed() => {}
                Some(_) = OptionFuture::from(leadership.as_ref().map(LeadershipHandle::lost)) => {}
            }
        }
    }

    /// Returns a view that has reported no change yet.
    pub(super) fn subscribe(&self) -> Self {
        Self { seen: None, ..self.clone() }
    }

    fn phase(&self) -> Phase {
        self.state.borrow().phase
    }

    /// Tells the worker to stop.
    pub(super) fn stop(&self) {
        self.state.send_modify(|state| state.phase = state.phase.max(Phase::Stopping));
    }

    /// Waits until the worker is stopping or has ended.
    pub(super) async fn stop_requested(&self) {
        let _ = self.state.subscribe().wait_for(|state| state.phase > Phase::Running).await;
    }

    /// Delays [`timed_out`](Self::timed_out) until the result is dropped.
    pub(super) fn awaited(&self) -> Awaited<'_> {
        self.state.send_modify(|state| state.awaited += 1);
        Awaited(self)
    }

    /// Stops the worker, because a leadership has passed its stop timeout.
    pub(super) fn time_out(&self, error: Error) {
        self.state.send_modify(|state| _ = state.timeout_error.get_or_insert(error));
        self.stop();
    }

    pub(super) fn timeout_error(&self) -> Option<Error> {
        self.state.borrow().timeout_error.clone()
    }

    /// Waits until a leadership has passed its stop timeout, and all others have too, or are resigned.
    pub(super) async fn timed_out(&self) {
        let _ = self
            .state
            .subscribe()
            .wait_for(|state| state.timeout_error.is_some() && state.awaited == 0)
            .await;
    }

    /// Marks the worker as ended. Checks fail at once, also if its task has yet to be dropped.
    pub(super) fn end(&self) {
        self.state.send_modify(|state| {
            state.phase = Phase::Ended;
            state.guards.values().for_each(|guard| guard.stop(StopReason::Ended));
        });
    }

    /// Shows a leadership until the result is dropped.
    pub(super) fn publish(&self, guard: LeadershipGuard) -> Leading<'_> {
        let mut serial = 0;
        self.state.send_modify(|state| {
            if state.phase == Phase::Ended {
                guard.stop(StopReason::Ended);
            }
            state.term += u64::from(state.valid().is_none());
            state.serials += 1;
            serial = state.serials;
            state.guards.insert(serial, guard);
        });
        Leading { status: self, serial }
    }
}

impl fmt::Debug for WorkerStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WorkerStatus")
            .field("phase", &self.phase())
            .field("is_leader", &self.is_leader())
            .field("is_ready", &self.is_ready())
            .finish()
    }
}

/// A leadership that a [`WorkerStatus`] shows.
pub(super) struct Leading<'a> {
    status: &'a WorkerStatus,
    serial: u64,
}

impl Drop for Leading<'_> {
    fn drop(&mut self) {
        self.status.state.send_modify(|state| drop(state.guards.remove(&self.serial)));
    }
}

/// A leadership for whose resignation the shutdown waits.
pub(super) struct Awaited<'a>(&'a WorkerStatus);

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        self.0.state.send_modify(|state| state.awaited -= 1);
    }
}
