//! [`WorkerContext`]: the internal state of a running worker, and the worker's loop.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, Shared};
use futures::{FutureExt, StreamExt};
use tokio::task::unconstrained;

use super::failure::{Failure, lost_at_shutdown};
use super::lead::{Exit, campaign_until_elected, work_and_resign};
use super::registry::{Phase, Registration, Registry};
use super::signals::force_stop_requested;
use super::status::LeaderStatus;
use crate::candidate::Candidate;
use crate::elector::{Elector, LeaderEvent};
use crate::error::{Error, Result};
use crate::leadership::ext::LeadershipExt;
use crate::leadership::{Leadership, LeadershipHandle};
use crate::session::shutdowns::ShutdownNotice;
use crate::stop_reason::StopReason;
use crate::util::backoff::Backoff;

/// The maximum backoff after repeated failures of the work.
pub const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// The backoff before the worker campaigns again, after the work has ended without being told to stop.
pub const WORK_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), MAX_BACKOFF);

/// A future that tells a worker to stop.
pub(super) type Trigger = Shared<BoxFuture<'static, ()>>;

/// The election in which a worker campaigns, and the registry of that election's coordinator.
#[derive(Clone)]
pub(crate) struct Election {
    pub(crate) elector: Arc<dyn Elector>,
    pub(crate) registry: Arc<Registry>,
}

/// The context that a recipe's main function receives when its worker [starts](Self::spawn). The coordinator
/// cannot close until all clones of the context are dropped.
#[derive(Clone)]
pub struct WorkerContext {
    pub(super) elector: Arc<dyn Elector>,
    pub(super) candidate: Candidate,
    pub(super) status: LeaderStatus,
    pub(super) registry: Arc<Registry>,
    pub(super) registration: Arc<Registration>,
    pub(super) notice: Arc<ShutdownNotice>,
    stop: Trigger,
}

impl WorkerContext {
    /// Registers a new worker, which stops when `trigger` completes.
    pub(super) fn new(election: Election, candidate: Candidate, trigger: Trigger) -> Result<Self> {
        let Election { elector, registry } = election;
        let registration = registry.register(elector.election().clone())?;
        let notice = Arc::new(registry.shutdown_notice());
        let progress = registration.progress.clone();
        let shared_notice = notice.clone();
        let name = elector.election();
        let status =
            LeaderStatus::new(name.clone(), candidate.clone(), progress.clone(), registry.tracker(name));
        let stop = async move {
            tokio::select! {
                () = progress.reached(Phase::Stopping) => {}
                () = trigger => progress.stop(),
            }
            shared_notice.notify();
        };
        Ok(Self { elector, candidate, status, registry, registration, notice, stop: stop.boxed().shared() })
    }

    /// Returns the worker's candidate.
    #[must_use]
    pub fn candidate(&self) -> &Candidate {
        &self.candidate
    }

    /// Replaces the candidate for later campaigns.
    pub fn set_candidate(&mut self, candidate: Candidate) {
        self.candidate = candidate;
    }

    /// Completes when the worker is told to stop.
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub fn stop_requested(&self) -> impl Future<Output = ()> + Send + use<> {
        self.stop.clone()
    }

    /// Completes on Ctrl-C or on a second signal, which indicate that the process should stop without waiting
    /// for work to finish. This requires the library's [signal handlers](crate::shutdown_signal) to be
    /// installed.
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub async fn force_stop_requested() {
        force_stop_requested().await;
    }

    /// Runs `work` once under a leadership that the recipe has won from `elector`, and then resigns. While
    /// the work runs, the worker's status reflects the leadership.
    ///
    /// Returns an error if the work failed or panicked, or if the leadership was lost for a retryable reason.
    /// A non-retryable loss, such as [`Loss::Closed`](crate::Loss::Closed), returns `None`.
    ///
    /// The error is the one that a worker ends with if the failure or loss happens during its shutdown. A
    /// failure or panic of the work is also logged.
    ///
    /// # Cancel safety
    /// As [`lead`](crate::ElectorExt::lead).
    pub async fn work_and_resign<F>(
        &self,
        elector: &dyn Elector,
        leadership: Leadership,
        work: impl FnOnce(LeadershipHandle) -> F + Send,
    ) -> Option<Error>
    where
        F: Future<Output = Option<Failure>> + Send,
    {
        let failure = match work_and_resign(
            elector,
            Some((&self.status, &self.registration)),
            leadership,
            work,
            Option::is_some,
        )
        .await
        {
            Exit::Returned(failure) => failure?,
            Exit::Lost(loss) => return loss.is_retryable().then(|| lost_at_shutdown(loss)),
            Exit::Panicked(panic) => Failure::of_panic(&*panic),
        };
        failure.log(elector.election());
        Some(failure.at_shutdown(elector.election()))
    }

    /// Runs `work` each time this process is elected, until the worker is told to stop or `done` completes.
    ///
    /// At a shutdown or a request to step down, the worker awaits `drain`, and then tells the work to stop.
    ///
    /// # Errors
    /// Those of [`Worker::shutdown`](crate::Worker::shutdown).
    ///
    /// # Cancel safety
    /// As [`lead`](crate::ElectorExt::lead).
    pub async fn lead<F, D>(
        &self,
        done: impl Future<Output = ()> + Send,
        mut work: impl FnMut(LeadershipHandle) -> F + Send,
        drain: impl Fn(StopReason) -> D + Sync,
    ) -> Result<()>
    where
        F: Future<Output = Result<(), Failure>> + Send,
        D: Future<Output = ()> + Send,
    {
        let Self { elector, candidate, .. } = self;
        let (elector, election) = (&**elector, elector.election());
        let mut backoff = WORK_BACKOFF;
        let shutdown = async {
            tokio::select! {
                biased;
                () = self.stop_requested() => {}
                () = done => self.notice.notify(),
            }
        };
        let shutdown = shutdown.shared();
        loop {
            let leadership = tokio::select! {
                biased;
                () = shutdown.clone() => return Ok(()),
                elected = campaign_until_elected(elector, candidate.clone()) => elected?,
            };
            let began = tokio::time::Instant::now();
            let handle = leadership.handle();
            let stop = async {
                let why = tokio::select! {
                    biased;
                    () = shutdown.clone() => StopReason::Shutdown,
                    why = handle.step_down_requested() => StopReason::StepDown(why),
                };
                // Keep polling `shutdown`, to notice a shutdown that begins while the leader is stepping
                // down.
                tokio::join!(drain(why).map(|()| handle.stop(why)), shutdown.clone());
                pending().await
            };
            let work = &mut work;
            let work = |handle| async move {
                tokio::select! {
                    biased;
                    returned = work(handle) => returned,
                    // Work that is always ready exhausts the task's coop budget, which would starve `stop`.
                    never = unconstrained(stop) => never,
                }
            };
            let has_failed =
                |returned: &Result<(), Failure>| returned.as_ref().is_err_and(Failure::may_have_cut_off);
            let worker = Some((&self.status, &self.registration));
            let exit = work_and_resign(elector, worker, leadership, work, has_failed).await;
            let was_shutting_down = shutdown.peek().is_some();
            // Check again why the work may have returned. If the work itself waits for the same signal or
            // step-down request, it can return before the worker has told it to stop.
            let asked = match unconstrained(shutdown.clone()).now_or_never() {
                Some(()) => Some(StopReason::Shutdown),
                None => handle.step_down().map(StopReason::StepDown),
            };
            let failure = match exit {
                Exit::Returned(Ok(())) => None,
                Exit::Returned(Err(error)) if asked.is_some() && error.is_stop() => None,
                Exit::Returned(Err(error)) => Some(error),
                Exit::Panicked(panic) => Some(Failure::of_panic(&*panic)),
                Exit::Lost(loss) if loss.is_retryable() && was_shutting_down => {
                    return Err(lost_at_shutdown(loss));
                }
                Exit::Lost(loss) if loss.is_retryable() || asked == Some(StopReason::Shutdown) => continue,
                Exit::Lost(loss) => return Err(loss),
            };
            match (failure, asked) {
                (None, Some(_)) => continue,
                (None, None) => backoff.reset(),
                (Some(error), _) => {
                    error.log(election);
                    if asked == Some(StopReason::Shutdown) && !error.is_declined() {
                        return Err(error.at_shutdown(election));
                    }
                }
            }
            if began.elapsed() > MAX_BACKOFF {
                backoff.reset();
            }
            tokio::select! {
                () = shutdown.clone() => return Ok(()),
                () = tokio::time::sleep(backoff.next_delay()) => {}
                never = self.follow_connection() => never,
            }
        }
    }

    /// Observes the election during a backoff, to keep `LeaderStatus::is_ready` up to date. Normally the session
    /// of the worker's record shows whether the service is reachable, but during a backoff there is no record.
    async fn follow_connection(&self) -> ! {
        loop {
            // Most backoffs end within a second, and then need no observer.
            tokio::time::sleep(Duration::from_secs(1)).await;
            let mut events = self.elector.observe();
            while let Some(event) = events.next().await {
                let is_connected = matches!(event, Ok(LeaderEvent::Elected(_) | LeaderEvent::Vacant));
                self.status.set_connected(is_connected);
            }
        }
    }
}
