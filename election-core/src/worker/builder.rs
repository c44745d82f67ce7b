//! [`WorkerBuilder`]: the settings of a worker, and the ways to start it.

use std::fmt;
use std::future::{pending, ready};
use std::sync::Arc;
use std::time::Duration;

use futures::future::select;
use futures::{FutureExt, TryFutureExt};
use tokio::time::timeout;

use super::context::{Election, Trigger, WorkerContext};
use super::failure::{BoxError, Failure};
use super::handle::{Worker, warn_if_dropped};
use crate::candidate::Candidate;
use crate::elector::Elector;
use crate::error::Result;
use crate::leadership::LeadershipHandle;
use crate::leadership::ext::LeadershipExt;
use crate::util::boxed::boxed_work;

/// The watchdog timeout of a worker started by `spawn_flag`. [`WorkerBuilder::flag_pause`] is added to it.
const FLAG_WATCHDOG: Duration = Duration::from_secs(30);

/// The settings of a [`Worker`]. Get a builder from [`Coordinator::worker`](crate::Coordinator::worker).
///
/// ```no_run
/// # use election_core::{Candidate, Coordinator, LeadershipHandle, Result, shutdown_signal};
/// # async fn work(_: LeadershipHandle) -> Result<()> { Ok(()) }
/// # async fn run(coordinator: Coordinator) -> Result<()> {
/// let me = Candidate::new("worker-1")?.with_value("10.0.0.7:8080")?;
/// coordinator.worker("billing").candidate(me).stop_on(shutdown_signal()).run(work).await?;
/// coordinator.close().await.ok(); // if this fails, the session expires by itself
/// Ok(())
/// # }
/// ```
///
/// | to run the work | use |
/// | --- | --- |
/// | in a background task | [`spawn`](Self::spawn) |
/// | in the caller's task, so that the work can borrow local data | [`run`](Self::run) |
/// | in your own tasks, which check whether the process leads | [`spawn_flag`](Self::spawn_flag) |
#[derive(Clone)]
#[must_use]
pub struct WorkerBuilder {
    election: Result<Election>,
    candidate: Candidate,
    trigger: Trigger,
    flag_pause: Duration,
}

impl WorkerBuilder {
    pub(crate) fn new(election: Result<Election>) -> Self {
        Self {
            election,
            candidate: Candidate::default(),
            trigger: pending().boxed().shared(),
            flag_pause: Duration::from_secs(1),
        }
    }

    /// Sets the candidate, with its id, value, priority and health. The default is [`Candidate::default`].
    pub fn candidate(self, candidate: Candidate) -> Self {
        Self { candidate, ..self }
    }

    /// Makes the worker stop when `future` completes, for example [`shutdown_signal`](crate::shutdown_signal) or a
    /// cancellation token. If called several times, the worker stops as soon as any of the futures completes.
    ///
    /// The future only stops the worker. To stop the application when the worker fails, await [`Worker::stopping`].
    pub fn stop_on(self, future: impl Future + Send + 'static) -> Self {
        let either = select(self.trigger, Box::pin(future).map(drop));
        Self { trigger: either.map(drop).boxed().shared(), ..self }
    }

    /// Sets how long a worker started by [`spawn_flag`](Self::spawn_flag) waits before it resigns, after
    /// [`is_leader`](crate::LeaderStatus::is_leader) has turned `false`. The default is one second.
    ///
    /// The pause lets an action that has just checked `is_leader` finish. No process leads during the pause,
    /// so pass zero if every action holds a [guard](crate::LeaderStatus::leadership) instead.
    pub fn flag_pause(self, flag_pause: Duration) -> Self {
        Self { flag_pause, ..self }
    }

    /// Makes the worker campaign, resign and observe through a [decorator](Elector#implementing) of its elector.
    ///
    /// `decorate` receives the worker's elector, and is called immediately unless the election's name is invalid.
    /// The decorator must delegate to that elector. If this method is called again, the new decorator wraps the
    /// previous one.
    pub fn decorate<D: Elector + 'static>(mut self, decorate: impl FnOnce(Arc<dyn Elector>) -> D) -> Self {
        if let Ok(election) = &mut self.election {
            election.elector = Arc::new(decorate(election.elector.clone()));
        }
        self
    }

    /// Spawns a [`Worker`] on the current runtime. The worker runs `work` each time this process is elected.
    ///
    /// The worker campaigns, runs `work`, resigns, and campaigns again. The next campaign starts immediately
    /// after a lost leadership, and within 100 ms after the work has returned. If the work keeps failing, the
    /// delay grows to 30 s. Errors and lost leaderships are logged. The work must meet the requirements
    /// listed for [`lead`](crate::ElectorExt::lead).
    ///
    /// After an error other than [`Loss::Stopped`](crate::Loss::Stopped), a request of the work may still be in
    /// flight, so the next leader starts only after the [linger](crate::SessionOptions::lock_linger).
    ///
    /// # Stopping the work
    /// At a shutdown, or when the leader is [asked to step down](LeadershipHandle::step_down_requested), the
    /// worker tells the work to stop: [`check`](LeadershipHandle::check) fails and
    /// [`cancelled`](LeadershipHandle::cancelled) returns, both with [`Loss::Stopped`](crate::Loss::Stopped).
    /// The worker resigns once the work has returned and every [`LeadershipGuard`](crate::LeadershipGuard) is
    /// dropped. After stepping down, the worker campaigns again from the back of the queue.
    ///
    /// If the leadership is lost, the worker does not wait for the work, but drops its future.
    ///
    /// # If the work panics
    /// A panic counts as a failure, so `work` is called again. Any state that it shares with earlier calls
    /// may be partly updated. With `panic = "abort"`, the process ends instead, and the next leader starts
    /// when the session expires.
    ///
    /// # Errors
    /// - [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if the election's name is
    ///   [invalid](crate::ElectionName), or if called outside a tokio runtime.
    /// - [`Closed`](crate::ErrorKind::Closed) if the coordinator has begun to close.
    ///
    /// Errors that occur after the worker has started are returned by [`Worker::shutdown`].
    pub fn spawn<W, F, E>(self, work: W) -> Result<Worker>
    where
        W: FnMut(LeadershipHandle) -> F + Send + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<BoxError> + 'static,
    {
        let work = boxed_work(work);
        WorkerContext::spawn(self, |context| Ok(lead(context, work)))
    }

    /// Runs the worker in the caller's task, until the worker is [told to stop](Self::stop_on) or the
    /// coordinator closes. In all other respects, this method behaves like [`spawn`](Self::spawn).
    ///
    /// [Close](crate::Coordinator::close) the coordinator before the process exits. Otherwise the next leader
    /// may have to wait for one TTL.
    ///
    /// # Errors
    /// The errors of [`spawn`](Self::spawn) and [`Worker::shutdown`]. If the
    /// [stop timeout](Worker#work-that-does-not-stop) expires, the work is dropped, and the process keeps the
    /// leadership until it exits.
    ///
    /// # Cancel safety
    /// Dropping the future has the same effect as [dropping a worker](Worker#dropping-a-worker).
    pub fn run<W, F, E>(self, work: W) -> impl Future<Output = Result<()>> + Send
    where
        W: FnMut(LeadershipHandle) -> F + Send,
        F: Future<Output = Result<(), E>> + Send,
        E: Into<BoxError>,
    {
        let work = boxed_work(work);
        WorkerContext::run(self, |context| lead(context, work))
    }

    /// Starts a [`Worker`] that holds the leadership but runs no work. Its [status](Worker::status) serves as
    /// a flag, which your own tasks check to find out whether this process leads.
    ///
    /// ```
    /// # tokio::runtime::Runtime::new().unwrap().block_on(async {
    /// # let coordinator = election_core::memory::Service::default().connect();
    /// # async fn refresh_cache() {}
    /// let worker = coordinator.worker("billing").spawn_flag()?;
    /// worker.first_verdict().await;
    /// let status = worker.status();
    /// if status.is_leader() {
    ///     println!("a short action");
    /// }
    /// if let Some(_guard) = status.leadership() {
    ///     refresh_cache().await; // a longer action, which the next leader waits for
    /// }
    /// worker.shutdown().await
    /// # }).unwrap();
    /// ```
    ///
    /// At a shutdown or a transfer, [`is_leader`](crate::LeaderStatus::is_leader) turns `false` first. The
    /// worker resigns after a [pause](Self::flag_pause), which lets an action that has just begun finish. To
    /// protect a longer action, hold a [guard](crate::LeaderStatus::leadership). There is no pause if the
    /// leadership is lost.
    ///
    /// The worker sets a [watchdog](LeadershipHandle::restart_watchdog) of 30 s plus the pause, which gives
    /// up the leadership if the runtime hangs. This watchdog does not limit how long the worker waits for
    /// guards. To set such a limit, call `restart_watchdog` on a guard. All guards share one watchdog, so use
    /// the same timeout everywhere.
    ///
    /// # Errors
    /// As [`spawn`](Self::spawn).
    pub fn spawn_flag(self) -> Result<Worker> {
        let runtime = self.election.clone()?.registry.runtime.clone();
        let pause = self.flag_pause;
        self.spawn(move |leadership| {
            // Implement the pause by holding a guard on the library's runtime. The pause then applies even if
            // the worker or the application's runtime is dropped.
            if let Ok(guard) = leadership.guard() {
                runtime.spawn(async move {
                    guard.cancelled().await;
                    let _ = timeout(pause, guard.ended()).await;
                });
            }
            leadership.restart_internal_watchdog(FLAG_WATCHDOG.saturating_add(pause));
            async move {
                let _ = leadership.idle(pending::<()>()).await;
                Ok::<(), BoxError>(())
            }
        })
    }
}

/// Runs `work` whenever the candidate is elected, until the worker stops. Scheduled jobs and shard groups
/// replace this loop with their own.
async fn lead<W, F, E>(context: WorkerContext, mut work: W) -> Result<()>
where
    W: FnMut(LeadershipHandle) -> F + Send,
    F: Future<Output = Result<(), E>> + Send,
    E: Into<BoxError>,
{
    let work = move |leadership| work(leadership).map_err(Failure::new);
    context.lead(pending(), work, |_| ready(())).await
}

impl WorkerContext {
    /// Starts a [`Worker`] with the settings of `builder`. The worker's task runs the future that `main`
    /// returns.
    ///
    /// # Errors
    /// Those of [`WorkerBuilder::spawn`] and `main`.
    pub fn spawn<F>(builder: WorkerBuilder, main: impl FnOnce(Self) -> Result<F>) -> Result<Worker>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let context = Self::new(builder.election?, builder.candidate, builder.trigger.clone())?;
        Worker::spawn(context, builder.trigger, |context| {
            Ok(noticing(context.stop_requested(), Box::pin(main(context)?)))
        })
    }

    /// Like [`spawn`](Self::spawn), but runs the worker in the caller's task.
    ///
    /// # Errors
    /// As [`WorkerBuilder::run`].
    ///
    /// # Cancel safety
    /// As [`WorkerBuilder::run`].
    pub fn run<T: Send, F>(
        builder: WorkerBuilder,
        main: impl FnOnce(Self) -> F + Send,
    ) -> impl Future<Output = Result<T>> + Send
    where
        F: Future<Output = Result<T>> + Send,
    {
        let election = builder.election.as_ref().ok().map(|election| election.elector.election().clone());
        warn_if_dropped(election, async move {
            let context = Self::new(builder.election?, builder.candidate, builder.trigger)?;
            let progress = context.registration.progress.clone();
            let outcome = tokio::select! {
                biased;
                outcome = noticing(context.stop_requested(), Box::pin(main(context))) => outcome,
                error = progress.timed_out() => Err(error),
            };
            progress.timeout_error().map_or(outcome, Err)
        })
    }
}

/// Runs `main`, and polls `stop` concurrently.
///
/// A stop request must start the stop timeout and reach the backend even while `main` is not checking for
/// stop requests, for example while `main` waits for guards. Callers should box a large `main`, because an
/// `async fn` stores its argument twice.
async fn noticing<T>(stop: impl Future<Output = ()>, main: impl Future<Output = T>) -> T {
    tokio::select! {
        biased;
        output = main => output,
        never = stop.then(|()| pending()) => never,
    }
}

impl fmt::Debug for WorkerBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WorkerBuilder")
            .field("elector", &self.election.as_ref().map(|election| &election.elector))
            .field("candidate", &self.candidate)
            .finish()
    }
}
