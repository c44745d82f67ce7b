//! [`Worker`]: the handle to a worker in the background.

use std::fmt;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::context::{Trigger, WorkerContext};
use super::registry::{Phase, Progress, Registry};
use super::signals::shutdown_signal;
use super::status::LeaderStatus;
use crate::candidate::{Candidate, CandidateExt, ElectionName};
use crate::elector::{Elector, LeaderEvent};
use crate::error::{Error, ErrorExt, Operation, Result};
use crate::session::shutdowns::ShutdownNotice;
use crate::util::runtime::task_stopped;

/// How long `first_verdict` waits for this worker's campaign to return, after it has observed a leader with
/// this worker's candidate id.
const CAMPAIGN_LAG: Duration = Duration::from_secs(1);

/// A task that campaigns in the background, and runs the leader's work whenever it is elected.
///
/// Start a worker with [`Coordinator::spawn`](crate::Coordinator::spawn). Use a
/// [`WorkerBuilder`](crate::WorkerBuilder) for more settings, or for a worker that only provides a leadership
/// flag. Recipes, such as scheduled jobs and shard groups, also return this type.
///
/// ```no_run
/// # use election_core::{Coordinator, LeadershipHandle, Result};
/// # async fn work(_: LeadershipHandle) -> Result<()> { Ok(()) }
/// # async fn run(coordinator: Coordinator) -> Result<()> {
/// let worker = coordinator.spawn("billing", work)?;
/// worker.stopping_on_signal().await; // or pass it to your server's graceful shutdown
/// worker.shutdown().await?;
/// coordinator.close().await.ok(); // if this fails, the session expires by itself
/// Ok(())
/// # }
/// ```
///
/// # Work that does not stop
/// A worker does not resign while its work is running or a [guard](LeaderStatus::leadership) is held, because
/// the next leader would then run concurrently with them. Instead, the worker waits, and logs a warning every
/// ten seconds. During this wait, only a watchdog can give up the leadership: either a watchdog that
/// [you have set](crate::LeadershipHandle::restart_watchdog), or the built-in watchdog of a `spawn_flag`
/// worker or a recipe, which fires if the runtime hangs.
///
/// The wait is limited by the *stop timeout*, which is five minutes plus the watchdog's timeout. A recipe may
/// make the watchdog's timeout unlimited. The stop timeout applies separately to two waits:
///
/// - The wait for the work to return at a shutdown. The timeout cannot fire while the work blocks its task.
/// - The wait for guards to be dropped, whenever the work has ended.
///
/// If the stop timeout expires, or the user presses Ctrl-C again, the worker fails:
/// [`stopping`](Self::stopping) completes, and [`shutdown`](Self::shutdown) returns an error. Exit the
/// process in that case. The work is not dropped, and the process keeps the leadership even if you close the
/// coordinator. If the work and the guards do finish while the runtime is still running, the worker resigns.
///
/// # Dropping a worker
/// Call [`shutdown`](Self::shutdown) before `main` returns. If you drop the worker instead, it drops the work
/// at its current `await`, resigns in the background after the [linger](crate::Timing::linger), and logs a warning. If
/// the process exits before the resignation completes, the next leader has to wait for one TTL.
#[must_use = "dropping a worker stops it: keep it, and await its `shutdown` before the process exits"]
pub struct Worker {
    elector: Arc<dyn Elector>,
    candidate: Candidate,
    status: LeaderStatus,
    progress: Progress,
    /// Receives the result when the worker's loop ends. The task then waits until the records are removed.
    outcome: oneshot::Receiver<Result<()>>,
    task: JoinHandle<()>,
    /// Polls the future passed to `stop_on`, even after the worker has failed, in case it has side effects.
    trigger: JoinHandle<()>,
    runtime: Handle,
    /// Tells the other members of an embedded Raft or Paxos group that this process is shutting down. It is
    /// kept after the worker's loop ends, so that they maintain the quorum until this member has closed.
    _notice: Arc<ShutdownNotice>,
}

impl Worker {
    /// Spawns the future that `main` returns.
    pub(super) fn spawn<F>(
        context: WorkerContext,
        trigger: Trigger,
        main: impl FnOnce(WorkerContext) -> Result<F>,
    ) -> Result<Self>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let runtime = Handle::try_current().map_err(|_| {
            Error::invalid_config(
                "a worker needs a tokio runtime: spawn it in async code, or after `Runtime::enter`",
            )
        })?;
        let WorkerContext { elector, candidate, status, registry, notice, .. } = context.clone();
        let progress = context.registration.progress.clone();
        let (report, outcome) = oneshot::channel();
        let election = elector.election().clone();
        let task = run(main(context)?, Running(status.clone()), registry, report, election.clone());
        let task = runtime.spawn(warn_if_dropped(Some(election), task));
        let stopper = progress.clone();
        let trigger = runtime.spawn(trigger.map(move |()| stopper.stop()));
        Ok(Self { elector, candidate, status, progress, outcome, task, trigger, runtime, _notice: notice })
    }

    /// Returns a [`LeaderStatus`] that tells whether this worker leads. The status can be cloned and moved
    /// into other tasks.
    #[must_use]
    pub fn status(&self) -> LeaderStatus {
        self.status.clone()
    }

    /// Returns the elector with which this worker campaigns, for example to [observe](Elector::observe) the
    /// leader. For a shard group, this is the elector of the group's membership.
    #[must_use]
    pub fn elector(&self) -> Arc<dyn Elector> {
        self.elector.clone()
    }

    /// Waits until this worker has become the leader or a standby for the first time, and returns whether it leads.
    ///
    /// Right after a worker starts, [`is_leader`](LeaderStatus::is_leader) is `false` even if the worker is
    /// about to be elected. Await this method first if that matters, for example before the first run of a
    /// periodic task.
    ///
    /// The worker is a standby if another candidate leads, if the worker is [unfit](crate::Health), or if the
    /// worker has ended. A crashed leader counts as leading until its session ends, so a standby may be
    /// elected a moment later.
    ///
    /// This method waits for as long as the service is unreachable. If the leader has the same id as this
    /// worker's candidate, it waits up to one more second for this worker's campaign to return. For a recipe
    /// with several leaderships, use [`LeaderStatus::changed`] instead.
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub async fn first_verdict(&self) -> bool {
        let another_leads = async {
            let mut events = self.elector.observe();
            while let Some(event) = events.next().await {
                match event {
                    Ok(LeaderEvent::Elected(leader)) if leader.id != self.candidate.id().as_str() => return,
                    Ok(LeaderEvent::Elected(_)) => return sleep(CAMPAIGN_LAG).await,
                    _ => {}
                }
            }
            pending().await
        };
        let mut status = self.status();
        if !status.has_led() {
            tokio::select! {
                biased;
                _ = status.changed() => {}
                _ = self.candidate.unfit() => {}
                () = another_leads => {}
            }
        }
        status.is_leader()
    }

    /// Completes when the worker has been told to stop, or has failed with an error that no retry can fix. Then call
    /// [`shutdown`](Self::shutdown), which returns that error.
    ///
    /// This method installs no signal handler. If your application has its own shutdown token, connect the
    /// token and the worker in both directions:
    ///
    /// ```
    /// # use election_core::{Coordinator, LeadershipHandle, Result};
    /// # use tokio_util::sync::CancellationToken;
    /// # async fn work(_: LeadershipHandle) -> Result<()> { Ok(()) }
    /// # async fn run(coordinator: Coordinator, token: CancellationToken) -> Result<()> {
    /// let worker = coordinator.worker("billing").stop_on(token.clone().cancelled_owned()).spawn(work)?;
    /// worker.stopping().await;
    /// token.cancel(); // if the worker has failed, the rest of the application stops too
    /// worker.shutdown().await
    /// # }
    /// ```
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub fn stopping(&self) -> impl Future<Output = ()> + Send + use<> {
        self.progress.reached(Phase::Stopping)
    }

    /// Installs handlers for Ctrl-C and SIGTERM, makes this worker stop at either signal, and returns [`stopping`](Self::stopping).
    ///
    /// The worker begins to stop when the signal arrives, whether or not the future is polled. The next
    /// leader therefore does not have to wait until your server has closed its connections. See
    /// [`shutdown_signal`] for details of the handlers.
    ///
    /// # Panics
    /// If a signal handler cannot be installed.
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub fn stopping_on_signal(&self) -> impl Future<Output = ()> + Send + use<> {
        let (signal, progress) = (shutdown_signal(), self.progress.clone());
        self.runtime.spawn(async move {
            tokio::select! {
                () = progress.reached(Phase::Stopping) => {}
                () = signal => progress.stop(),
            }
        });
        self.stopping()
    }

    /// Stops the worker, and waits until it has resigned or left the queue.
    ///
    /// The work is told to stop, and the worker resigns once the work has returned and every
    /// [guard](LeaderStatus::leadership) is dropped. The wait is limited by the
    /// [stop timeout](Self#work-that-does-not-stop).
    ///
    /// The coordinator stays open. [Close](crate::Coordinator::close) it before the process exits. Closing
    /// ends the session, and lets a member of a Raft or Paxos group leave without breaking the quorum for
    /// other members that are still shutting down.
    ///
    /// # Errors
    /// Returns the error that ended the worker, or an error that occurs while the worker stops. Exit the
    /// process on such an error. Otherwise the process would keep running and never lead again.
    ///
    /// - The non-retryable errors of [`campaign`](Elector::campaign), and those of the worker's recipe.
    /// - [`Unexpected`](crate::ErrorKind::Unexpected) if the stop timeout expires, or if the work fails or
    ///   panics during the shutdown, for example in its final flush. Returning the error of
    ///   `leadership.check()?` does not count as a failure. Neither does an error that has that
    ///   [`Loss`](crate::Loss) as a cause or includes its message.
    /// - [`SessionLost`](crate::ErrorKind::SessionLost) if the leadership is lost during the shutdown, for example while the work's
    ///   last save waits for an unreachable service.
    ///
    /// An unconfirmed resignation is only logged, because the session then expires.
    ///
    /// # Cancel safety
    /// Dropping the future [drops the worker](Self#dropping-a-worker).
    pub async fn shutdown(mut self) -> Result<()> {
        self.progress.stop();
        let outcome = tokio::select! {
            biased;
            outcome = &mut self.outcome => {
                let _ = (&mut self.task).await;
                outcome.unwrap_or_else(|_| Err(task_stopped().during(Operation::Lead)))
            }
            error = self.progress.timed_out() => Err(error),
        };
        self.progress.timeout_error().map_or(outcome, Err)
    }

    /// Waits until the worker is [stopping](Self::stopping), and then [shuts it down](Self::shutdown).
    ///
    /// # Errors
    /// Those of [`shutdown`](Self::shutdown).
    ///
    /// # Cancel safety
    /// Dropping the future [drops the worker](Self#dropping-a-worker).
    pub async fn join(self) -> Result<()> {
        self.stopping().await;
        self.shutdown().await
    }
}

/// Runs the worker's loop, reports its result, and then waits until the worker's records are removed.
async fn run(
    main: impl Future<Output = Result<()>>,
    running: Running,
    registry: Arc<Registry>,
    report: oneshot::Sender<Result<()>>,
    election: ElectionName,
) {
    let outcome = main.await;
    if let Err(error) = &outcome {
        tracing::error!(%election, %error, "the worker has failed and will not campaign again");
    }
    drop(running);
    let _ = report.send(outcome);
    // Wait until this process's records have left the queue. If the process exited first, they would block
    // the candidates behind them until the session expires.
    if timeout(registry.timeout, registry.withdrawals.finished()).await.is_err() {
        tracing::warn!(%election, "the service did not confirm that this candidate left the queue: the next leader may wait for a TTL");
    }
}

/// A guard that marks the status as ended when the loop ends, even if the task panics or its runtime shuts
/// down.
struct Running(LeaderStatus);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.end();
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // If the stop timeout has expired, leave the task running, so that it can still resign if the work
        // ends before the process exits.
        if self.progress.timeout_error().is_none() {
            self.task.abort();
        }
        self.trigger.abort();
        self.status.end();
    }
}

impl fmt::Debug for Worker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Worker")
            .field("election", self.elector.election())
            .field("status", &self.status)
            .finish()
    }
}

/// Awaits a worker's loop, and logs a warning if the future is dropped before it completes, for example
/// because the application's `main` returns.
pub(super) fn warn_if_dropped<F: Future>(
    election: Option<ElectionName>,
    worker: F,
) -> impl Future<Output = F::Output> {
    struct Warning(Option<ElectionName>);

    impl Drop for Warning {
        fn drop(&mut self) {
            let Some(election) = &self.0 else { return };
            tracing::warn!(
                %election,
                "the worker was dropped, which stops its work. If the process exits now, the next leader may wait for a \
                 TTL: keep the `Worker`, and await `shutdown()` before exiting"
            );
        }
    }

    let mut warning = Warning(election);
    worker.inspect(move |_| drop(warning.0.take()))
}
