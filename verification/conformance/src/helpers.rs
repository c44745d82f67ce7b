//! Helpers for the laws: setup, waiting with timeouts, background campaigns, and dropping futures at each await point.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::thread;
use std::time::Duration;

use election_core::backend::Retry;
use election_core::{Candidate, ElectionName, Elector, Error, Leadership, LeadershipHandle, Loss, Result};
use futures::future::{FutureExt, join_all};
use tokio::runtime::{Builder, Handle, RuntimeFlavor};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::fixture::{Fixture, Process};
use super::stalls::assert_not_expired;
use crate::assert_safe;

/// The timeout for operations without a specified time bound. Only a hang should exceed this timeout.
pub(super) const HANG_TIMEOUT: Duration = Duration::from_secs(30);

/// A future that is not woken for this long is considered idle.
pub(super) const QUIET: Duration = Duration::from_millis(60);

/// An upper bound on the polls that any future needs to complete or become idle.
pub(super) const MAX_POLLS: usize = 10_000;

/// Starts `N` processes, and returns them with an election name.
pub(super) async fn setup<const N: usize>(fixture: &dyn Fixture) -> ([Box<dyn Process>; N], ElectionName) {
    let processes = join_all((0..N).map(|_| fixture.process())).await;
    (processes.try_into().ok().expect("one for each"), fixture.election("e"))
}

pub(super) fn name(name: &str) -> ElectionName {
    ElectionName::new(name).expect("a valid name")
}

pub(super) fn candidate(id: &str) -> Candidate {
    Candidate::new(id).expect("a valid id")
}

pub(super) fn elector(process: &dyn Process, election: &ElectionName) -> Arc<dyn Elector> {
    process.coordinator().elector(election.as_str()).expect("a valid name")
}

/// Awaits `future`, and panics with `what` if that takes longer than `bound`. The panic message contains
/// "timed out", which makes `cargo xtask test` retry the test.
pub(super) async fn within<T>(bound: Duration, what: &str, future: impl Future<Output = T>) -> T {
    match timeout(bound, future).await {
        Ok(output) => output,
        Err(_) => panic!("timed out after {bound:?} waiting for {what}"),
    }
}

/// Waits for a leadership to end at its deadline. A busy machine cannot delay the deadline, so a timeout here
/// is a safety violation and the test is not retried.
pub(super) async fn expires(bound: Duration, leadership: &LeadershipHandle) -> Loss {
    timeout(bound, leadership.ended())
        .await
        .unwrap_or_else(|_| panic!("SAFETY BROKEN: not lost after {bound:?}: {leadership:?}"))
}

/// Polls `condition` until it holds, and panics with `what` if that takes longer than `bound`.
pub(super) async fn eventually<F: Future<Output = bool>>(
    bound: Duration,
    what: &str,
    condition: impl FnMut() -> F,
) {
    within(bound, what, poll_until(condition)).await;
}

async fn poll_until<F: Future<Output = bool>>(mut condition: impl FnMut() -> F) {
    while !condition().await {
        sleep(Duration::from_millis(3)).await;
    }
}

/// Retries a request after the retryable errors that a busy service or an earlier fault can cause.
pub(super) async fn retrying<T, F: Future<Output = Result<T>>>(
    what: &str,
    request: impl Fn() -> F,
) -> Result<T> {
    let pause = Duration::from_millis(10);
    let retry = Retry::forever().with_backoff(pause, pause).retry_if(Error::is_retryable);
    within(HANG_TIMEOUT, what, retry.run(request)).await
}

/// Waits until the service holds `count` records for the election.
pub(super) async fn records(fixture: &dyn Fixture, election: &ElectionName, count: usize, bound: Duration) {
    let reached = || async { fixture.records(election).await == count };
    if timeout(bound, poll_until(reached)).await.is_ok() {
        return;
    }
    let late = timeout(HANG_TIMEOUT, poll_until(reached)).await.is_ok();
    let found = fixture.records(election).await;
    // The wording matters. `cargo xtask test` retries a "TIMING" failure, which a busy machine can cause, but
    // never retries a "LEFT BEHIND" failure, which means that a record was leaked.
    let verdict = if !late && found > count { "LEFT BEHIND" } else { "TIMING" };
    let hint = if found < count { "; a session may have expired while the service stalled" } else { "" };
    panic!(
        "{verdict}: election {election} did not have {count} records within {bound:?}, and now has {found}{hint}"
    );
}

/// Waits for the service to remove a crashed leader's record. Some services never remove a record while no
/// process watches it.
///
/// Returns the panic message to use if the crashed leader is then reported as alive. If the record still
/// exists, the message is marked "TIMING", which makes the test runner retry. A late removal need not be a
/// bug, because the service extends all sessions whenever its own servers elect a new leader.
pub(super) async fn unwatched_expiry(fixture: &dyn Fixture, election: &ElectionName) -> &'static str {
    let is_gone = || async {
        sleep(QUIET).await;
        fixture.records(election).await == 0
    };
    match timeout(fixture.failover_bound(), poll_until(is_gone)).await {
        Ok(()) => "a crashed leader is reported as alive, although its record has been removed",
        Err(_) => "TIMING: a crashed leader is still reported as alive after the takeover bound",
    }
}

/// Campaigns and expects to win. Use this for uncontested elections without earlier faults.
pub(super) async fn lead(process: &dyn Process, election: &ElectionName) -> Leadership {
    Campaign::start(process, election).wins(HANG_TIMEOUT).await
}

/// Wins the election once, and resigns.
pub(super) async fn cycle(process: &dyn Process, election: &ElectionName) {
    lead(process, election).await.resign().await.expect("confirmed");
}

/// Like [`lead`], but retries the retryable errors that an earlier fault can cause.
pub(super) async fn lead_retrying(process: &dyn Process, election: &ElectionName) -> Leadership {
    Campaign::start_retrying(process, election).wins(HANG_TIMEOUT).await
}

/// Waits until a renewal has extended the deadline.
pub(super) async fn renewed(leadership: &LeadershipHandle) {
    let until = leadership.valid_until().expect("valid");
    let moved = || async { leadership.valid_until().expect("a renewed leadership is valid") > until };
    eventually(HANG_TIMEOUT, "a renewal", moved).await;
}

/// A campaign that runs on its own task. Dropping this value aborts the task.
pub(super) struct Campaign(JoinHandle<Result<Leadership>>);

impl Campaign {
    pub(super) fn start(process: &dyn Process, election: &ElectionName) -> Self {
        Self::of(process, election, candidate("candidate"))
    }

    pub(super) fn of(process: &dyn Process, election: &ElectionName, candidate: Candidate) -> Self {
        let elector = elector(process, election);
        Self(tokio::spawn(async move { elector.campaign(candidate).await }))
    }

    /// Like `start`, but retries the retryable errors that an earlier fault can cause.
    pub(super) fn start_retrying(process: &dyn Process, election: &ElectionName) -> Self {
        let elector = elector(process, election);
        Self(tokio::spawn(async move {
            loop {
                match elector.campaign(candidate("candidate")).await {
                    Err(error) if error.is_retryable() => sleep(Duration::from_millis(10)).await,
                    result => return result,
                }
            }
        }))
    }

    /// Like `queued`, but retries the retryable errors that an earlier fault can cause.
    pub(super) async fn queued_retrying(
        fixture: &dyn Fixture,
        process: &dyn Process,
        election: &ElectionName,
        place: usize,
    ) -> Self {
        Self::start_retrying(process, election).wait_for_place(fixture, election, place).await
    }

    /// Starts a campaign, and waits until its record is number `place` in the queue.
    pub(super) async fn queued(
        fixture: &dyn Fixture,
        process: &dyn Process,
        election: &ElectionName,
        place: usize,
    ) -> Self {
        Self::start(process, election).wait_for_place(fixture, election, place).await
    }

    /// Waits until the campaign's record is number `place` in the queue.
    pub(super) async fn wait_for_place(
        mut self,
        fixture: &dyn Fixture,
        election: &ElectionName,
        place: usize,
    ) -> Self {
        tokio::select! {
            biased;
            () = records(fixture, election, place, HANG_TIMEOUT) => return self,
            result = &mut self.0 => {
                let result = result.expect("a campaign does not panic");
                let leadership = result.expect("a campaign that takes its place in the queue");
                // The candidate is already elected, but still verify its record. Also watch for a loss: if
                // the service stalls for a TTL, the record is removed, and a timeout would hide that cause.
                tokio::select! {
                    biased;
                    () = records(fixture, election, place, HANG_TIMEOUT) => {}
                    loss = leadership.ended() => panic!("TIMING: the leadership ended before its record was seen: {loss:?}"),
                }
                self.0 = tokio::spawn(async move { Ok(leadership) });
            }
        }
        self
    }

    pub(super) fn is_finished(&self) -> bool {
        self.0.is_finished()
    }

    pub(super) async fn result(&mut self, bound: Duration, what: &str) -> Result<Leadership> {
        within(bound, what, &mut self.0).await.expect("a campaign does not panic")
    }

    pub(super) async fn wins(mut self, bound: Duration) -> Leadership {
        self.result(bound, "the election of the next candidate").await.expect("elected")
    }

    pub(super) async fn fails(mut self, bound: Duration) -> Error {
        self.result(bound, "the failure of a campaign").await.expect_err("a campaign that cannot be won")
    }

    /// Panics if the campaign completes within [`QUIET`].
    pub(super) async fn keeps_waiting(&mut self, leader: &LeadershipHandle) {
        if let Ok(result) = timeout(QUIET, &mut self.0).await {
            ended_early(result.expect("a campaign does not panic"), leader);
        }
    }
}

impl Drop for Campaign {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Panics because a campaign ended although it should still be waiting behind `leader`.
#[track_caller]
pub(super) fn ended_early(result: Result<Leadership>, leader: &LeadershipHandle) -> ! {
    let won = result.expect("a campaign behind a leader keeps waiting");
    assert_not_expired(leader);
    panic!("SAFETY BROKEN: {won:?} was elected while {leader:?} was still the leader")
}

/// Runs a future on a temporary runtime that is dropped afterwards, as synchronous code would.
pub(super) async fn on_temporary_runtime<T: Send + 'static>(
    future: impl Future<Output = T> + Send + 'static,
) -> T {
    let run = move || Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(future);
    // Use a plain thread, because `spawn_blocking` would stop paused time from advancing. The short blocking
    // sleep below keeps paused time from running far ahead of the thread.
    let thread = thread::spawn(run);
    let has_finished = || async {
        thread::sleep(Duration::from_millis(1));
        thread.is_finished()
    };
    eventually(HANG_TIMEOUT, "a future on a temporary runtime", has_finished).await;
    thread.join().expect("no panic")
}

/// How far a future got before [`drop_at_poll`] dropped it.
pub(super) enum PollOutcome<T> {
    /// The future completed.
    Done(T),
    /// The future was still pending after its last allowed poll.
    Dropped,
    /// The future became idle before using all its polls.
    Waiting,
}

/// Drops a future after `polls` polls. Called with increasing counts, this drops it at each of its await points.
///
/// A future that has not finished after `rest` is considered idle. Pass [`QUIET`] if the future is expected
/// to block, and [`HANG_TIMEOUT`] otherwise.
pub(super) async fn drop_at_poll<F: Future>(
    future: F,
    polls: usize,
    rest: Duration,
) -> PollOutcome<F::Output> {
    let mut granted = polls;
    let mut future = pin!(future);
    let limited = poll_fn(|context| {
        if granted == 0 {
            return Poll::Ready(PollOutcome::Dropped);
        }
        granted -= 1;
        match future.as_mut().poll(context) {
            Poll::Ready(output) => Poll::Ready(PollOutcome::Done(output)),
            Poll::Pending if granted == 0 => Poll::Ready(PollOutcome::Dropped),
            Poll::Pending => Poll::Pending,
        }
    });
    timeout(rest, limited).await.unwrap_or(PollOutcome::Waiting)
}

/// Checks a leadership in a tight loop on its own thread, to find the time of its last successful check.
pub(super) struct LastClaim(oneshot::Receiver<Instant>, LeadershipHandle);

impl LastClaim {
    pub(super) fn watch(handle: LeadershipHandle) -> Self {
        let (sender, receiver) = oneshot::channel();
        // Read the clock before the check. A pause of this thread then cannot make the check seem later than
        // it was, which would look like an overlap with the next leader.
        let mut last = Instant::now();
        handle.check().expect("valid when the watching begins");
        let claim = Self(receiver, handle.clone());
        // A current-thread runtime may use paused time, which does not wait for other threads. Use a task
        // there.
        let is_task = Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread;
        let checks = async move {
            // Stop if the law has already failed.
            while !sender.is_closed() {
                let before = Instant::now();
                if handle.check().is_err() {
                    break;
                }
                last = before;
                let pause = Duration::from_micros(200);
                if is_task { sleep(pause).await } else { thread::sleep(pause) }
            }
            let _ = sender.send(last);
        };
        if is_task {
            tokio::spawn(checks);
        } else {
            thread::spawn(|| checks.now_or_never());
        }
        claim
    }

    /// Waits until the leadership ends, and returns a time just before its last successful check.
    pub(super) async fn at(self, bound: Duration) -> Instant {
        let Ok(last) = timeout(bound, self.0).await else {
            assert_safe!(self.1.check().is_err(), "the leader's check still succeeds after {bound:?}");
            panic!("timed out after {bound:?} waiting for the thread that checks a leadership");
        };
        last.expect("the thread sends its result")
    }
}

/// Returns the time of a successor's first successful `check`. Call this immediately after its election.
pub(super) fn first_claim(successor: &Leadership) -> Instant {
    successor.check().expect("the successor leads");
    // Read the clock after the check. A pause then cannot make the check seem earlier than it was, which
    // would look like an overlap with the previous leader.
    Instant::now()
}

/// Panics if the old leader's last successful `check` was later than the successor's first.
pub(super) fn assert_no_overlap(last: Instant, first: Instant) {
    let overlap = last.saturating_duration_since(first);
    // `cargo xtask test` never retries a failure with this marker.
    assert_safe!(
        overlap.is_zero(),
        "the old leader's check still succeeded {overlap:?} after the successor's"
    );
}

/// Awaits `future` while holding a buffer of 256 KiB, as an application's work may do.
pub async fn large<F: Future>(future: F) -> F::Output {
    let buffer = [0_u8; 256 * 1024];
    let output = future.await;
    std::hint::black_box(&buffer);
    output
}
