//! One leadership of a worker: campaign, run the work, stop it, resign.

use std::any::Any;
use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tracing::Instrument;

use super::published::PublishedLeadership;
use super::registry::Registration;
use super::status::LeaderStatus;
use super::stop_timeout::StopTimeout;
use crate::candidate::Candidate;
use crate::clock::rounded;
use crate::elector::Elector;
use crate::error::{Error, ErrorExt, ErrorKind, Result};
use crate::leadership::ext::LeadershipExt;
use crate::leadership::{Leadership, LeadershipHandle};
use crate::session::deadline::Loss;
use crate::util::backoff::Backoff;
use crate::util::log_throttle::{should_log, warn_while_waiting};

/// How long the leader's task may be delayed before a warning is logged.
const LATE: Duration = Duration::from_millis(300);

/// How one run of work has ended.
pub(crate) enum Exit<T> {
    Returned(T),
    Panicked(Box<dyn Any + Send>),
    /// The leadership ended before the work and its guards had finished.
    Lost(Error),
}

/// Campaigns until elected, and retries retryable errors with backoff.
pub(super) async fn campaign_until_elected<E: Elector + ?Sized>(
    elector: &E,
    candidate: Candidate,
) -> Result<Leadership> {
    tracing::info!(election = %elector.election(), candidate = %candidate.id(), "campaigning");
    let mut backoff = Backoff::default();
    loop {
        match elector.campaign(candidate.clone()).await {
            Err(error) if error.is_retryable() => {
                let delay = backoff.next_delay();
                // Rate-limited by reason, not by election: an outage affects all elections.
                if should_log(&error.reason()) {
                    let retry_in = rounded(delay);
                    tracing::warn!(election = %elector.election(), %error, ?retry_in, "campaign failed, retrying");
                }
                tokio::time::sleep(delay).await;
            }
            result => return result,
        }
    }
}

/// Runs the work under a leadership, then resigns. To end the work early, call `stop` on a handle of the
/// leadership.
///
/// If the work panics, or `has_failed` holds for its output, the next leader waits for the linger.
pub(crate) async fn work_and_resign<L, W, F, T>(
    elector: &L,
    worker: Option<(&LeaderStatus, &Arc<Registration>)>,
    leadership: Leadership,
    work: W,
    has_failed: fn(&T) -> bool,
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
    handle.set_has_work(true);
    // Log under a watchdog, because logging blocks if the stderr pipe has filled up during the campaign.
    handle.under_watchdog(
        || tracing::info!(%election, %token, candidate = %leadership.candidate().id(), "elected"),
    );
    let claim = handle.ignoring_stop();
    let mut published = PublishedLeadership::new(leadership, worker);
    let mut stop_timeout = StopTimeout::new(worker.map(|(_, registration)| &registration.progress));
    let done = {
        // The span tags the work's log lines with the election and the token.
        let span = tracing::info_span!("leadership", %election, %token);
        let work = async { work(handle.clone()).await }.instrument(span);
        let work = AssertUnwindSafe(warn_if_late(&claim, handle.run_while_leading(work))).catch_unwind();
        tokio::pin!(work);
        tokio::select! {
            biased;
            done = &mut work => done,
            Loss::Stopped(why) = handle.cancelled() => {
                tracing::info!(%election, %token, "{why}: telling the work to stop");
                let what = format!("{why}: still waiting for the work, which must return when `leadership.check()` fails");
                tokio::select! {
                    biased;
                    never = stop_timeout.for_work(&published, why) => never,
                    done = warn_while_waiting(election, &what, work) => done,
                }
            }
        }
    };
    published.withdraw();
    tokio::select! {
        biased;
        _ = claim.ended() => {}
        () = published.released() => {}
        never = stop_timeout.for_guards(&published) => never,
    }
    let exit = match (done, claim.check()) {
        (Err(panic), _) => Exit::Panicked(panic),
        (Ok(Err(loss)), _) => Exit::Lost(loss),
        // The work, or a task that holds a guard, may have ended early because of the loss.
        (Ok(Ok(returned)), Err(loss)) if !has_failed(&returned) => {
            Exit::Lost(Error::from(loss).with_election(election))
        }
        (Ok(Ok(returned)), _) => Exit::Returned(returned),
    };
    if !matches!(&exit, Exit::Returned(returned) if !has_failed(returned)) {
        handle.delay_handover(handle.timing().linger);
    }
    match elector.resign(published.into_leadership()).await {
        Ok(()) => tracing::info!(%election, %token, "resigned"),
        Err(error) if error.kind() == ErrorKind::NotLeader => {
            // Log the loss instead of `error`, which describes a resignation that the application never
            // requested.
            let loss = claim.check().err().filter(|loss| *loss != Loss::Resigned).unwrap_or(Loss::Deposed);
            tracing::warn!(%election, %token, error = %loss, "leadership was lost");
        }
        Err(error) => {
            tracing::warn!(%election, %token, %error, "resignation not confirmed: the next leader may wait for a TTL")
        }
    }
    exit
}

/// Awaits `future`, which must wake at the leadership's deadline. Logs a warning if a single poll blocks the
/// thread, or if the task is not polled until well after the deadline.
async fn warn_if_late<F: Future>(handle: &LeadershipHandle, future: F) -> F::Output {
    tokio::pin!(future);
    let mut deadline = None;
    poll_fn(|context| {
        let began = handle.now();
        let polled = future.as_mut().poll(context);
        let late = handle.now().saturating_duration_since(deadline.unwrap_or(began).min(began));
        if late > LATE && should_log("busy runtime") {
            tracing::warn!(
                // A separate target lets binaries filter this warning out if their users cannot change the
                // code.
                target: "election_core::blocking",
                election = %handle.election(),
                "the runtime was busy for {:?}, or the process was paused. Such a delay can keep the work running after the \
                 leadership is lost: move blocking work to `tokio::task::spawn_blocking`",
                rounded(late)
            );
        }
        deadline = handle.valid_until().ok();
        polled
    })
    .await
}
