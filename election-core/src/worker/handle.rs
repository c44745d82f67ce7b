//! [`Worker`]: the handle to a worker in the background.

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::status::WorkerStatus;
use super::warn_if_dropped;
use crate::candidate::{Candidate, ElectionName};
use crate::elector::Coordinator;
use crate::error::{Error, Operation, Result};
use crate::runtime::task_stopped;
use crate::shutdown::{ShutdownNotice, is_signalled, shutdown_signal, signalled};

/// A task that campaigns in the background, and runs the leader's work whenever it is elected.
///
/// | the work runs | start it with | it gets |
/// | --- | --- | --- |
/// | in one process | [`coordinator.spawn(name, work)`](Coordinator#method.spawn) | a [`LeadershipHandle`](crate::LeadershipHandle) |
/// | in your own tasks, which ask whether they lead | [`coordinator.spawn_flag(name)`](Coordinator#method.spawn_flag) | |
/// | once per tick (feature `schedule`) | `coordinator.job(name, schedule)?.spawn(work)` | a `Run` |
/// | in one process per shard | [`coordinator.shard_group(name, shards)?.spawn(work)`](crate::shards::ShardGroup::spawn) | the shard and a `LeadershipHandle` |
///
/// ```no_run
/// # use election_core::{Coordinator, LeadershipHandle, Result};
/// # async fn work(_: LeadershipHandle) -> Result<()> { Ok(()) }
/// # async fn run(coordinator: &dyn Coordinator) -> Result<()> {
/// let worker = coordinator.spawn("billing", work)?;
/// worker.stopping().await; // or pass it to your server's graceful shutdown
/// worker.shutdown().await
/// # }
/// ```
///
/// It dereferences to its [`WorkerStatus`], which says whether it leads.
///
/// # Work that does not stop
/// A worker does not resign while its work runs or a [guard](WorkerStatus::leadership) is held, because the next leader would
/// run beside them. It waits, and warns every ten seconds. Only a watchdog gives up the leadership meanwhile: one that
/// [you have set](crate::LeadershipHandle::restart_watchdog), or that of a flag, job or shard group whose runtime hangs.
///
/// The *stop timeout* is five minutes, plus the timeout of the watchdog or of a job's tick, which by default has no limit. It
/// applies to the work at a shutdown, unless that blocks its task, and again to guards whenever the work has ended. When it
/// expires, or at another Ctrl-C, the worker fails: [`stopping`](Self::stopping) completes, and [`shutdown`](Self::shutdown)
/// returns an error. The work is not dropped, and the process keeps the leadership. So exit, and do not close the coordinator.
/// If the work and the guards end while the runtime still runs, the worker resigns after all.
///
/// # Dropping it
/// Call [`shutdown`](Self::shutdown) before `main` returns. Dropping the handle instead drops the work at its current
/// `await`, resigns in the background, and logs a warning: if the process exits first, the next leader waits for a TTL.
#[must_use = "dropping a worker stops it: keep it, and await its `shutdown` before the process exits"]
pub struct Worker {
    status: WorkerStatus,
    /// Sent when the loop ends. The task then waits until the records are removed.
    outcome: oneshot::Receiver<Result<()>>,
    task: JoinHandle<()>,
    coordinator: Arc<dyn Coordinator>,
    election: ElectionName,
    /// Whether a future of [`stopping_on`](Self::stopping_on) has completed.
    is_exiting: Arc<AtomicBool>,
    /// Outlasts the loop, so that the other members of an embedded group keep the quorum until this one has closed.
    _notice: Arc<ShutdownNotice>,
}

impl Worker {
    /// Calls `lead` with the new status, the shutdown future and the candidate, and spawns the loop that it returns.
    pub(crate) fn spawn(
        coordinator: Arc<dyn Coordinator>,
        election: ElectionName,
        candidate: Candidate,
        lead: impl FnOnce(WorkerStatus, BoxFuture<'static, ()>, Candidate) -> BoxFuture<'static, Result<()>>,
    ) -> Result<Self> {
        let profile = coordinator.profile()?;
        let runtime = Handle::try_current().map_err(|_| {
            Error::invalid_config(
                "a worker needs a tokio runtime: spawn it in async code, or after Runtime::enter",
            )
        })?;
        let status = WorkerStatus::new(candidate.health().cloned());
        let candidate = candidate.with_tracker(status.candidacies.clone());
        let notice = Arc::new(coordinator.elector(election.as_str())?.status().shutdown_notice());
        let shutdown = stop_on(status.clone(), signalled()).map({
            let notice = notice.clone();
            move |()| notice.give()
        });
        let lead = lead(status.clone(), shutdown.boxed(), candidate);
        let running = Running { status: status.clone(), _in_use: profile.in_use.upgrade() };
        let (report, outcome) = oneshot::channel();
        let task = run(lead, running, report, election.clone(), profile.timeout);
        let task = runtime.spawn(warn_if_dropped(election.clone(), task));
        Ok(Self { status, outcome, task, coordinator, election, is_exiting: Arc::default(), _notice: notice })
    }

    /// Returns a view of this worker that can be cloned, and moved into other tasks.
    #[must_use]
    pub fn status(&self) -> WorkerStatus {
        self.status.subscribe()
    }

    /// Completes when the process should stop: on Ctrl-C or SIGTERM, or when the worker has ended, as after an error that
    /// no retry can fix. Then call [`shutdown`](Self::shutdown), which returns that error.
    ///
    /// From this call on, the library handles those signals: see [`shutdown_signal`]. At a signal, all workers of the
    /// process begin to stop, so the next leader does not wait until your server has closed its connections.
    ///
    /// # Panics
    /// If a signal handler cannot be installed.
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub fn stopping(&self) -> impl Future<Output = ()> + Send + use<> {
        self.stopping_on(shutdown_signal())
    }

    /// Like [`stopping`](Self::stopping), for an application that handles the signals itself: `shutdown` completes when the
    /// process is to exit, and this worker begins to stop then. This installs no signal handler.
    ///
    /// With two workers, `first.stopping_on(second.stopping())` also completes if either one fails. Shut both down before
    /// you return the error of one.
    ///
    /// # Cancel safety
    /// Dropping the future drops `shutdown`, and the worker keeps running.
    pub fn stopping_on<S: Future>(&self, shutdown: S) -> impl Future<Output = ()> + use<S> {
        let is_exiting = self.is_exiting.clone();
        stop_on(self.status(), shutdown).map(move |()| is_exiting.store(true, Ordering::SeqCst))
    }

    /// Stops the worker, and waits until it has resigned or left the queue. The process may exit when this has returned.
    ///
    /// The work is told to stop, and the worker resigns once the work has returned and every
    /// [guard](WorkerStatus::leadership) is dropped. This waits until the [stop timeout](Self#work-that-does-not-stop).
    ///
    /// After a signal, or when [`stopping`](Self::stopping) or [`stopping_on`](Self::stopping_on) has completed, the
    /// process is about to exit. This then also [closes](Coordinator::close) the coordinator, unless another worker,
    /// campaign or leadership still uses it. At any other time the coordinator stays open. A member of a Raft or Paxos group
    /// must then close it before it exits.
    ///
    /// # Errors
    /// The error that has ended the worker, or that occurs while it stops: those of
    /// [`lead_until`](crate::ElectorExt::lead_until), or of the job's or the shard group's. Exit the process with it. An
    /// unconfirmed resignation is only logged, because the session then expires.
    ///
    /// # Cancel safety
    /// Dropping the future [drops the worker](Self#dropping-it).
    pub async fn shutdown(mut self) -> Result<()> {
        self.status.stop();
        let outcome = tokio::select! {
            biased;
            outcome = &mut self.outcome => {
                self.leave().await;
                outcome.unwrap_or_else(|_| Err(task_stopped().during(Operation::Lead)))
            }
            () = self.status.timed_out() => Ok(()),
        };
        self.status.timeout_error().map_or(outcome, Err)
    }

    /// Waits until the records are removed. The last worker of a process that exits closes the coordinator.
    async fn leave(&mut self) {
        let is_exiting = is_signalled() || self.is_exiting.load(Ordering::SeqCst);
        if is_exiting
            && self.coordinator.profile().is_ok_and(|profile| profile.in_use.strong_count() == 1)
            && let Err(error) = self.coordinator.close().await
        {
            tracing::warn!(%error, "the session is left to expire");
        }
        // After the close, so that in an outage their timeouts do not add up.
        let _ = (&mut self.task).await;
    }
}

/// Waits until the worker is stopping. If `shutdown` completes first, tells it to stop.
async fn stop_on(status: WorkerStatus, shutdown: impl Future) {
    tokio::select! {
        () = status.stop_requested() => {}
        _ = shutdown => status.stop(),
    }
}

/// The worker's task.
async fn run(
    lead: BoxFuture<'static, Result<()>>,
    running: Running,
    report: oneshot::Sender<Result<()>>,
    election: ElectionName,
    request_timeout: Duration,
) {
    let outcome = lead.await;
    if let Err(error) = &outcome {
        tracing::error!(%election, %error, "the worker has failed, and campaigns no more");
    }
    let candidacies = running.status.candidacies.clone();
    drop(running);
    let _ = report.send(outcome);
    // A waiting record that outlives its process would hold up the candidates behind it.
    if timeout(request_timeout, candidacies.withdrawn()).await.is_err() {
        tracing::warn!(%election, "leaving the queue is not confirmed: the next leader may wait for a TTL");
    }
}

/// Held while the loop runs. Ends the status also if the task panics, or its runtime shuts down.
struct Running {
    status: WorkerStatus,
    _in_use: Option<Arc<()>>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.status.end();
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // After the stop timeout the task stays, to resign if the work ends before the process does.
        if self.status.timeout_error().is_none() {
            self.task.abort();
        }
        self.status.end();
    }
}

impl Deref for Worker {
    type Target = WorkerStatus;

    fn deref(&self) -> &WorkerStatus {
        &self.status
    }
}

impl DerefMut for Worker {
    fn deref_mut(&mut self) -> &mut WorkerStatus {
        &mut self.status
    }
}

impl fmt::Debug for Worker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Worker").field("election", &self.election).field("status", &self.status).finish()
    }
}
