//! The worker's loop: campaign, run the work, stop it, resign.

pub(crate) mod handle;
mod spawn;
pub(crate) mod status;
mod stop_timeout;
#[cfg(test)]
mod tests;

use std::any::Any;
use std::convert::Infallible;
use std::future::{pending, poll_fn};
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures::{FutureExt, StreamExt, TryFutureExt};
use tokio::task::unconstrained;
use tracing::Instrument;

use self::status::WorkerStatus;
use self::stop_timeout::StopTimeout;
use crate::backoff::Backoff;
use crate::candidate::{Candidate, ElectionName};
use crate::clock::rounded;
use crate::deadline::Loss;
use crate::elector::{Elector, LeaderEvent};
use crate::error::{Error, Kind, Result};
use crate::failure::{BoxError, Failure, lost_at_shutdown};
use crate::leadership::{Leadership, LeadershipHandle};
use crate::log_throttle::{log_due, warn_while_waiting};
use crate::stop_reason::StopReason;

/// The maximum backoff after repeated failures of the work.
pub(crate) const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// The pauses before work that has ended by itself starts again.
pub(crate) const WORK_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), MAX_BACKOFF);

/// How late the leader's task may be without a warning.
const LATE: Duration = Duration::from_millis(300);

/// How one run of work has ended.
pub(crate) enum Exit<T> {
    Returned(T),
    Panicked(Box<dyn Any + Send>),
    /// The leadership has ended, and the work was dropped.
    Lost(Error),
}

/// Implements [`ElectorExt::lead_until`](crate::ElectorExt::lead_until). At a shutdown or a request to step down, the
/// work is told to stop once `drain` has completed. Each campaign waits for `pause`. A worker in the background passes
/// its `status`.
pub(crate) async fn lead_until<L, F, E, D, P>(
    elector: &L,
    status: Option<&WorkerStatus>,
    shutdown: impl Future + Send,
    candidate: Candidate,
    mut work: impl FnMut(LeadershipHandle) -> F + Send,
    drain: impl Fn(StopReason) -> D + Sync,
    pause: impl Fn() -> P + Sync,
) -> Result<()>
where
    L: Elector + ?Sized,
    F: Future<Output = Result<(), E>> + Send,
    E: Into<BoxError>,
    D: Future<Output = ()> + Send,
    P: Future<Output = ()> + Send,
{
    let election = elector.election();
    let mut backoff = WORK_BACKOFF;
    let notice = elector.status().shutdown_notice();
    let shutdown = shutdown.map(|_| notice.give()).shared();
    loop {
        let leadership = tokio::select! {
            biased;
            () = shutdown.clone() => return Ok(()),
            elected = pause().then(|()| campaign_until_elected(elector, candidate.clone())) => elected?,
        };
        let began = tokio::time::Instant::now();
        let handle = leadership.handle();
        let stop = async {
            let why = tokio::select! {
                biased;
                () = shutdown.clone() => StopReason::Shutdown,
                why = handle.step_down_requested() => StopReason::StepDown(why),
            };
            // A shutdown that begins while the leader steps down must be noticed too.
            tokio::join!(drain(why).map(|()| handle.stop(why)), shutdown.clone());
            pending().await
        };
        let work = &mut work;
        let work = |handle| async move {
            tokio::select! {
                biased;
                returned = work(handle).map_err(Failure::new) => returned,
                // Work that is always ready uses up the task's budget, and `stop` would never be seen to complete.
                never = unconstrained(stop) => never,
            }
        };
        let exit = work_and_resign(elector, status, leadership, work).await;
        let was_shutting_down = shutdown.peek().is_some();
        // Work that watches the same signal, or the same request, returns before it is told to stop.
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
            never = follow_connection(elector, status) => match never {},
        }
    }
}

/// Tells `status` whether the service is reachable, while the worker has no record that would show it.
async fn follow_connection<L: Elector + ?Sized>(elector: &L, status: Option<&WorkerStatus>) -> Infallible {
    let Some(status) = status else { return pending().await };
    loop {
        // Most backoffs are over by then.
        tokio::time::sleep(Duration::from_secs(1)).await;
        let mut events = elector.observe();
        while let Some(event) = events.next().await {
            status
                .candidacies
                .set_connected(matches!(event, Ok(LeaderEvent::Elected(_) | LeaderEvent::Vacant)));
        }
    }
}

/// Campaigns, and retries what is retryable.
pub(crate) async fn campaign_until_elected<E: Elector + ?Sized>(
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

/// Runs the work under a leadership, then resigns. To end the work early, [stop](LeadershipHandle::stop) a handle of the
/// leadership.
pub(crate) async fn work_and_resign<L, W, F, T>(
    elector: &L,
    status: Option<&WorkerStatus>,
    leadership: Leadership,
    work: W,
) -> Exit<T>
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
    let claim = handle.claim();
    let (published, guard) = elector.status().publish(leadership);
    let mut stop_timeout = StopTimeout::new(status);
    let done = {
        let _leading = status.map(|status| status.publish(guard));
        // The span tags the work's log lines with the election and the token.
        let span = tracing::info_span!("leadership", %election, %token);
        let work = async { work(handle.clone()).await }.instrument(span);
        let work = AssertUnwindSafe(warn_if_late(&claim, handle.run_while_leading(work))).catch_unwind();
        tokio::pin!(work);
        tokio::select! {
            biased;
            done = &mut work => done,
            Loss::Stopped(why) = handle.lost() => {
                tracing::info!(%election, %token, "{why}: telling the work to stop");
                let what = format!("{why}: still waiting for the work, which must return when leadership.check() fails");
                tokio::select! {
                    biased;
                    never = stop_timeout.for_work(&published, why) => match never {},
                    done = warn_while_waiting(election, &what, work) => done,
                }
            }
        }
    };
    published.withdraw();
    tokio::select! {
        biased;
        _ = claim.lost() => {}
        () = published.released() => {}
        never = stop_timeout.for_guards(&published) => match never {},
    }
    match elector.resign(published.into_leadership()).await {
        Ok(()) => tracing::info!(%election, %token, "resigned"),
        Err(error) if error.kind() == Kind::NotLeader => {
            // The error speaks of a resignation that the application has not asked for.
            let loss = claim.check().err().filter(|loss| *loss != Loss::Resigned).unwrap_or(Loss::Deposed);
            tracing::warn!(%election, %token, error = %loss, "leadership was lost");
        }
        Err(error) => tracing::warn!(%election, %token, %error, "resignation not confirmed"),
    }
    match done {
        Ok(Ok(returned)) => Exit::Returned(returned),
        Ok(Err(loss)) => Exit::Lost(loss),
        Err(panic) => Exit::Panicked(panic),
    }
}

/// Awaits a worker's loop, and warns if it is dropped before its end, as when `main` returns.
pub(crate) fn warn_if_dropped<F: Future>(
    election: ElectionName,
    worker: F,
) -> impl Future<Output = F::Output> {
    struct Warning(Option<ElectionName>);

    impl Drop for Warning {
        fn drop(&mut self) {
            let Some(election) = &self.0 else { return };
            tracing::warn!(
                %election,
                "the worker was dropped, which stops its work. If the process exits now, the next leader may wait for a \
                 TTL: keep the worker, and await its shutdown"
            );
        }
    }

    let mut warning = Warning(Some(election));
    worker.inspect(move |_| drop(warning.0.take()))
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
        deadline = handle.valid_until().ok();
        polled
    })
    .await
}
