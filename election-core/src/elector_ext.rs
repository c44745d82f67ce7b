//! [`ElectorExt`]: helpers that campaign, run the leader's work and resign, in the safe order.

use std::future::{pending, poll_fn, ready};
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::time::Duration;

use futures::{FutureExt, StreamExt, TryFutureExt};
use tracing::Instrument;

use crate::backoff::Backoff;
use crate::candidate::{Candidate, ElectionName};
use crate::clock::rounded;
use crate::elector::{Elector, LeaderEvent};
use crate::error::{Error, Kind, Operation, Result};
use crate::failure::{BoxError, Failure, lost_at_shutdown};
use crate::leader::Leader;
use crate::leadership::{Leadership, LeadershipHandle};
use crate::log_throttle::log_due;
use crate::shutdown::ShutdownNotice;

/// The maximum backoff after repeated failures of the work.
pub(crate) const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// The pauses before work that has ended by itself starts again.
pub(crate) const WORK_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), MAX_BACKOFF);

/// How late the leader's task may be without a warning.
const LATE: Duration = Duration::from_millis(300);

/// Convenience methods for every [`Elector`].
pub trait ElectorExt: Elector {
    /// Campaigns until elected, runs `work` with a [`LeadershipHandle`], and resigns when the work returns.
    ///
    /// Retryable campaign errors (the service is not up yet, the session was lost while waiting) are logged and retried
    /// indefinitely, with backoff. If the leadership is lost or the coordinator is closed, the work is dropped
    /// immediately, because another process may already lead.
    ///
    /// Two processes never run the work at the same time, provided that:
    ///
    /// - The work does not outlive its future. Tasks, threads and request handlers that act as the leader must finish
    ///   before the work returns, or hold a guard from [`Elector::status`]; keep tasks in a [`JoinSet`]. `lead` then
    ///   resigns, and the next leader starts within milliseconds, even if a
    ///   [`check`](LeadershipHandle::check) has just succeeded here.
    /// - No administrator deletes the leader's record or session. The next leader could start before this process
    ///   notices.
    /// - The work is not in the middle of a step when the leadership ends. A process that was paused, or that blocks
    ///   its thread, continues to its next `await` while its successor leads. Only a [fence](crate::fencing) can reject
    ///   what it writes in that time.
    ///
    /// [`LeadershipGuard`]: crate::LeadershipGuard
    /// [`JoinSet`]: https://docs.rs/tokio/1/tokio/task/struct.JoinSet.html
    ///
    /// ```
    /// # use election_core::{memory, Candidate, Coordinator, ElectorExt};
    /// # tokio::runtime::Runtime::new().unwrap().block_on(async {
    /// let elector = memory::Service::default().connect().elector("billing")?;
    /// let charged = elector
    ///     .lead(Candidate::new("worker-1")?, |leadership| async move {
    ///         let mut charged = 0;
    ///         while charged < 3 && leadership.check().is_ok() {
    ///             charged += 1; // charge an invoice, write it back through a fence
    ///         }
    ///         charged
    ///     })
    ///     .await?;
    /// assert_eq!(charged, 3);
    /// # Ok::<(), election_core::Error>(()) }).unwrap();
    /// ```
    ///
    /// # Errors
    /// [`Kind::SessionLost`] if the leadership was lost before the work returned, [`Kind::Closed`] if the coordinator
    /// was closed, and the non-retryable errors of [`campaign`](Elector::campaign). An unconfirmed resignation is only
    /// logged, because the work has completed.
    ///
    /// # Panics
    /// If the work panics. The panic continues after the resignation, which waits for every [`LeadershipGuard`].
    ///
    /// # Cancel safety
    /// Dropping the future drops the work, and checks fail from then on. The leadership is resigned in the background,
    /// once every [`LeadershipGuard`] is dropped.
    fn lead<W, F, T>(&self, candidate: Candidate, work: W) -> impl Future<Output = Result<T>> + Send
    where
        W: FnOnce(LeadershipHandle) -> F + Send,
        F: Future<Output = T> + Send,
        T: Send,
    {
        async move {
            let leadership = campaign_until_elected(self, candidate).await?;
            let done = work_and_resign(self, leadership, work, pending::<()>()).await;
            done.unwrap_or_else(|panic| resume_unwind(panic))
        }
    }

    /// Runs `work` each time this process is elected, until `shutdown` completes. This is the main loop of a worker.
    ///
    /// It campaigns, runs `work`, resigns, and campaigns again: immediately after a lost leadership, and within 100 ms
    /// after the work has returned. If the work keeps failing, the delay grows to 30 s. Errors and losses are logged.
    /// The requirements on the work are those of [`lead`](Self::lead).
    ///
    /// # A panic of the work
    /// A panic counts as a failure: it is logged, the process resigns once every [`LeadershipGuard`] is dropped, and it
    /// campaigns again after the delay. So `work` is called again, and state that it shares with earlier calls may be
    /// half updated. With `panic = "abort"` the process ends instead, and the next leader starts when the session
    /// expires.
    ///
    /// # Shutdown
    /// When `shutdown` completes, a waiting process leaves the queue. A leader signals its work to stop:
    /// [`check`](LeadershipHandle::check) fails and [`lost`](LeadershipHandle::lost) returns. It resigns once the work
    /// has returned and every [`LeadershipGuard`] is dropped, however long that takes. If the process is killed before
    /// then, the next leader starts when the session expires.
    ///
    /// # Stepping down
    /// When it is [asked to step down](LeadershipHandle::step_down_requested), the work is stopped in the same way. The
    /// process then campaigns again, at the back of the queue.
    ///
    /// [`LeadershipGuard`]: crate::LeadershipGuard
    ///
    /// ```no_run
    /// # use election_core::{Candidate, Coordinator, ElectorExt, LeadershipHandle, Result};
    /// # async fn charge_next_invoice() -> std::io::Result<()> { Ok(()) }
    /// # async fn run(coordinator: &dyn Coordinator, shutdown: impl Future<Output = ()> + Send) -> Result<()> {
    /// let elector = coordinator.elector("billing")?;
    /// elector.lead_until(shutdown, Candidate::new("worker-1")?, charge_invoices).await?;
    /// coordinator.close().await
    /// # }
    ///
    /// async fn charge_invoices(leadership: LeadershipHandle) -> std::io::Result<()> {
    ///     while leadership.check().is_ok() {
    ///         leadership.restart_watchdog(std::time::Duration::from_secs(30));
    ///         charge_next_invoice().await?;
    ///     }
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// The non-retryable errors of [`campaign`](Elector::campaign). Exit the process on error; otherwise it would keep
    /// running and never lead again.
    ///
    /// Two more errors can occur during the shutdown:
    ///
    /// - [`Kind::Unexpected`] if the work fails or panics, for example in its last flush. Returning the error of
    ///   `leadership.check()?` is not a failure, nor is any error that has that [`Loss`](crate::Loss) as a cause or
    ///   includes its message.
    /// - [`Kind::SessionLost`] if the leadership is lost before the work has returned, for example while its last save
    ///   waits for an unreachable service.
    ///
    /// # Cancel safety
    /// As [`lead`](Self::lead).
    fn lead_until<S, W, F, E>(
        &self,
        shutdown: S,
        candidate: Candidate,
        work: W,
    ) -> impl Future<Output = Result<()>> + Send
    where
        S: Future + Send,
        W: FnMut(LeadershipHandle) -> F + Send,
        F: Future<Output = Result<(), E>> + Send,
        E: Into<BoxError>,
    {
        lead_and_drain(self, shutdown, candidate, work, |_| ready(()))
    }

    /// Returns the current leader, or `None` if there is none.
    ///
    /// Each call queries the service. To route requests or display the leader, keep one
    /// [`observe`](Elector::observe) stream open instead.
    ///
    /// # Errors
    /// [`Kind::Unavailable`] if the service cannot be reached, and the errors of
    /// [`observe`](Elector::observe).
    ///
    /// # Cancel safety
    /// Cancel safe.
    fn leader(&self) -> impl Future<Output = Result<Option<Leader>>> + Send {
        async move {
            match self.observe().next().await {
                Some(Ok(LeaderEvent::Elected(leader))) => Ok(Some(leader)),
                Some(Ok(LeaderEvent::Vacant)) => Ok(None),
                Some(Err(error)) => Err(error),
                Some(Ok(LeaderEvent::Disconnected { .. })) | None => {
                    Err(Error::new(Kind::Unavailable, Operation::Observe).with_election(self.election()))
                }
            }
        }
    }
}

impl<E: Elector + ?Sized> ElectorExt for E {}

/// As [`ElectorExt::lead_until`], but each time the work is to be stopped, `drain` is awaited first.
pub(crate) async fn lead_and_drain<L, F, E, D>(
    elector: &L,
    shutdown: impl Future + Send,
    candidate: Candidate,
    mut work: impl FnMut(LeadershipHandle) -> F + Send,
    drain: impl Fn(LeadershipHandle) -> D + Send + Sync,
) -> Result<()>
where
    L: Elector + ?Sized,
    F: Future<Output = Result<(), E>> + Send,
    E: Into<BoxError>,
    D: Future<Output = ()> + Send,
{
    let election = elector.election();
    let mut backoff = WORK_BACKOFF;
    let notice = ShutdownNotice::new(elector);
    let shutdown = shutdown.map(|_| notice.give()).shared();
    loop {
        let leadership = tokio::select! {
            biased;
            () = shutdown.clone() => return Ok(()),
            elected = campaign_until_elected(elector, candidate.clone()) => elected?,
        };
        let began = tokio::time::Instant::now();
        let handle = leadership.handle();
        let stop = async {
            tokio::select! {
                biased;
                () = shutdown.clone() => {}
                _ = handle.until_step_down() => {}
            }
            tokio::select! {
                () = drain(handle.clone()) => {}
                // A signal may cut the drain short, and is seen only if this is polled.
                () = shutdown.clone().then(|()| pending()) => {}
            }
        };
        let work = |leadership| work(leadership).map_err(Failure::new);
        let done = work_and_resign(elector, leadership, work, stop).await;
        let was_shutting_down = shutdown.peek().is_some();
        // Polled, because work that watches the same signal returns before `stop` has seen it.
        let is_shutdown = tokio::task::unconstrained(shutdown.clone()).now_or_never().is_some();
        let is_stopping = is_shutdown || handle.step_down().is_some();
        let failure = match done {
            Err(panic) => Some(Failure::of_panic(&*panic)),
            Ok(Ok(returned)) => returned.err().filter(|error| !(is_stopping && error.is_stop())),
            Ok(Err(loss)) if was_shutting_down && loss.is_retryable() => return Err(lost_at_shutdown(loss)),
            Ok(Err(loss)) if is_shutdown || loss.is_retryable() => continue,
            Ok(Err(loss)) => return Err(loss),
        };
        match failure {
            None if is_stopping => continue,
            None => backoff.reset(),
            Some(error) => {
                error.log(election);
                if is_shutdown && !error.is_declined() {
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
        }
    }
}

async fn campaign_until_elected<E: Elector + ?Sized>(
    elector: &E,
    candidate: Candidate,
) -> Result<Leadership> {
    tracing::info!(election = %elector.election(), candidate = %candidate.id(), "campaigning");
    elector.status().set_candidate(&candidate);
    let mut backoff = Backoff::default();
    loop {
        match elector.campaign(candidate.clone()).await {
            Err(error) if error.is_retryable() => {
                let delay = backoff.next_delay();
                // Rate-limited by reason, not by election: an outage affects all elections.
                if log_due(&error.reason()) {
                    let retry_in = rounded(delay);
                    tracing::warn!(election = %elector.election(), %error, ?retry_in, "campaign failed, retrying");
                }
                tokio::time::sleep(delay).await;
            }
            result => return result,
        }
    }
}

/// Runs the work under a leadership, then resigns. `stop` signals the work to stop. The outer error is a panic of
/// the work, the inner one the loss of the leadership.
pub(crate) async fn work_and_resign<L, W, F, T>(
    elector: &L,
    leadership: Leadership,
    work: W,
    stop: impl Future + Send,
) -> std::thread::Result<Result<T>>
where
    L: Elector + ?Sized,
    W: FnOnce(LeadershipHandle) -> F + Send,
    F: Future<Output = T> + Send,
    T: Send,
{
    let handle = leadership.handle();
    let election = handle.election();
    let token = handle.token();
    // Logging blocks if the standard error has filled up during the wait.
    handle.under_watchdog(
        || tracing::info!(%election, %token, candidate = %leadership.candidate().id(), "elected"),
    );
    let mut published = elector.status().publish(leadership);
    let done = {
        // The span tags the work's log lines with the election and the token.
        let span = tracing::info_span!("leadership", %election, %token);
        let work = async { work(handle.clone()).await }.instrument(span);
        let work = AssertUnwindSafe(warn_if_late(&handle, handle.run_while_leading(work))).catch_unwind();
        tokio::pin!(work);
        tokio::select! {
            biased;
            done = &mut work => done,
            // Work that is always ready uses up the task's budget, and `stop` would never be seen to complete.
            _ = tokio::task::unconstrained(stop) => {
                let why = handle.step_down().map_or("shutting down".into(), |why| format!("stepping down ({why})"));
                tracing::info!(%election, %token, "{why}: signalling the work to stop");
                handle.stop();
                warn_while_waiting(election, &format!("{why}: still waiting for the work to return"), work).await
            }
        }
    };
    published.withdraw();
    let holders = published.released();
    tokio::select! {
        biased;
        _ = handle.ended() => {}
        () = warn_while_waiting(election, "waiting for leadership guards to be dropped before resigning", holders) => {}
    }
    match elector.resign(published.into_leadership()).await {
        Ok(()) => tracing::info!(%election, %token, "resigned"),
        Err(error) if error.kind() == Kind::NotLeader => {
            tracing::warn!(%election, %token, %error, "leadership was lost");
        }
        Err(error) => tracing::warn!(%election, %token, %error, "resignation not confirmed"),
    }
    done
}

/// Awaits `future`, and logs `what` every ten seconds until it completes.
async fn warn_while_waiting<F: Future>(election: &ElectionName, what: &str, future: F) -> F::Output {
    tokio::pin!(future);
    loop {
        tokio::select! {
            biased;
            done = &mut future => return done,
            () = tokio::time::sleep(Duration::from_secs(10)) => tracing::warn!(%election, "{what}"),
        }
    }
}

/// Awaits `future`, which wakes at the leadership's deadline. Warns if one poll blocks the thread, or if the task runs
/// only well after that deadline.
async fn warn_if_late<F: Future>(handle: &LeadershipHandle, future: F) -> F::Output {
    tokio::pin!(future);
    let mut deadline = None;
    poll_fn(|context| {
        let began = handle.now();
        let polled = future.as_mut().poll(context);
        let late = handle.now().saturating_duration_since(deadline.unwrap_or(began).min(began));
        if late > LATE && log_due("busy runtime") {
            tracing::warn!(
                // A target of its own, for programs whose users cannot change the code.
                target: "election_core::blocking",
                election = %handle.election(),
                "the runtime was busy for {:?}, or the process was paused: the work may notice a lost leadership that \
                 late. Move blocking work to tokio::task::spawn_blocking",
                rounded(late)
            );
        }
        deadline = handle.still_valid().ok();
        polled
    })
    .await
}

#[cfg(test)]
mod tests;
