//! [`Run`]: the work's handle to one attempt at one tick.

use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use election_core::recipe::LeadershipExt;
use election_core::{Error, ErrorKind, FencingToken, LeadershipHandle, Loss, Operation, Result, StopReason};
use tokio::sync::SetOnce;
use tokio::time::{Instant, sleep_until};

use super::job::Job;
use super::state::{LastRun, LastTick, MAX_CURSOR_BYTES, State};
use super::store::Store;
use super::tick::Tick;

/// The stop reason that a run reports once the job's timeout has elapsed.
pub(super) const TIMED_OUT: Loss = Loss::Stopped(StopReason::TimedOut);

/// A handle to one attempt at one tick, which is passed to the job's work. Clones refer to the same attempt.
///
/// Long-running work should call [`check`](Self::check) once before each unit of work, and save its progress after
/// the unit. The process can die between the two, so the next attempt may repeat one unit. Give each unit an
/// idempotency key that is derived from [`key`](Self::key):
///
/// ```
/// # use election_recipes::schedule::Run;
/// # async fn customer_after(cursor: &[u8]) -> Option<String> { None }
/// # async fn charge(customer: &str, idempotency_key: &str) {}
/// async fn bill(run: Run) -> election_core::Result<()> {
///     // The cursor is empty at the start of each tick.
///     while let Some(customer) = customer_after(&run.cursor()).await {
///         run.check()?; // if this fails, the next attempt resumes from the cursor
///         charge(&customer, &format!("{}/{customer}", run.key())).await;
///         run.save_cursor(customer).await?;
///     }
///     Ok(())
/// }
/// ```
#[derive(Debug, Clone)]
pub struct Run(Arc<Attempt>);

#[derive(Debug)]
struct Attempt {
    store: Arc<Store>,
    /// A child handle with its own stop signal, so that the attempt's result depends only on whether this
    /// attempt's work saw a request to stop.
    leadership: LeadershipHandle,
    started: LastTick,
    time: String,
    key: String,
    keeps_cursor: bool,
    /// Set when the work asks for the cursor although the service can lose it.
    cursor_refusal: SetOnce<Error>,
    began: Instant,
    /// The summary of this run that was saved when the attempt started.
    summary: Option<LastRun>,
    took: OnceLock<Duration>,
    exit_code: OnceLock<u8>,
    times_out: Option<Instant>,
    is_complete: AtomicBool,
    /// Whether a method has returned [`TIMED_OUT`].
    is_timeout_reported: AtomicBool,
    ending: OnceLock<Ending>,
    /// Whether everything about this attempt that needs saving has been saved.
    is_settled: AtomicBool,
}

/// How the work has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    Finished,
    Failed,
    /// A supervisor killed the work, and it is unknown how far the work got.
    Abandoned,
    /// The work was told to stop, and returned. `has_advanced` is true if the work changed the cursor.
    Stopped {
        has_advanced: bool,
    },
}

impl Run {
    pub(super) fn new(store: Arc<Store>, started: LastTick, time: String, key: String, job: &Job) -> Self {
        let times_out = Instant::now().checked_add(job.timeout);
        Self(Arc::new(Attempt {
            leadership: store.leadership.child(),
            summary: store.state().last_run,
            store,
            started,
            time,
            key,
            keeps_cursor: job.keeps_cursor,
            cursor_refusal: SetOnce::new(),
            began: Instant::now(),
            took: OnceLock::new(),
            exit_code: OnceLock::new(),
            times_out,
            is_complete: false.into(),
            is_timeout_reported: false.into(),
            ending: OnceLock::new(),
            is_settled: false.into(),
        }))
    }

    pub(super) fn started(&self) -> LastTick {
        self.0.started
    }

    /// Returns the job's state as last saved under this run's leadership. If the run succeeded, but its
    /// outcome was saved only after this process was re-elected, that outcome is added to the returned state.
    pub(super) fn saved_state(&self) -> State {
        let mut state = self.0.store.state();
        let is_saved = self.is_settled() && self.ending() == Some(Ending::Finished);
        if is_saved && state.unfinished() == Some(self.started()) {
            state.conclude(self.started(), Ok(()));
        }
        state
    }

    /// Returns the stop reason that the work has seen, through a method of this run or of its leadership.
    pub(super) fn reported_stop(&self) -> Option<Loss> {
        let timeout = self.0.is_timeout_reported.load(SeqCst).then_some(TIMED_OUT);
        timeout.or_else(|| self.leadership().reported())
    }

    pub(super) fn end(&self, ending: Ending) {
        self.0.ending.get_or_init(|| ending);
        self.0.took.get_or_init(|| self.0.began.elapsed());
    }

    /// Adds this run's duration and exit code to `saved`, unless `saved` describes a different run.
    pub(super) fn complete_summary(&self, saved: &mut Option<LastRun>) {
        if let Some(saved) = saved.as_mut().filter(|saved| Some(&**saved) == self.0.summary.as_ref()) {
            saved.duration_ms = self.0.took.get().and_then(|took| took.as_millis().try_into().ok());
            saved.exit_code = self.0.exit_code.get().copied();
        }
    }

    /// Returns how the work ended. While the work is running, or if it was dropped, this returns `None`
    /// unless the work has called [`complete`](Self::complete).
    pub(super) fn ending(&self) -> Option<Ending> {
        self.0.ending.get().copied().or(self.0.is_complete.load(SeqCst).then_some(Ending::Finished))
    }

    pub(super) fn is_settled(&self) -> bool {
        self.0.is_settled.load(SeqCst)
    }

    pub(super) fn mark_settled(&self) {
        self.0.is_settled.store(true, SeqCst);
    }

    pub(super) fn saved_cursor(&self) -> Bytes {
        self.0.store.state().cursor_for(self.time(), self.0.keeps_cursor)
    }

    pub(super) async fn cursor_refused(&self) {
        self.0.cursor_refusal.wait().await;
    }

    pub(super) fn cursor_refusal(&self) -> Option<Error> {
        self.0.cursor_refusal.get().cloned()
    }

    fn report_timeout(&self) -> Loss {
        self.0.is_timeout_reported.store(true, SeqCst);
        TIMED_OUT
    }

    async fn timed_out(&self) -> Loss {
        let Some(at) = self.0.times_out else { return pending().await };
        sleep_until(at).await;
        self.report_timeout()
    }

    /// Returns the tick. Other jobs can have the same tick, so use [`key`](Self::key) as an idempotency key.
    #[must_use]
    pub fn tick(&self) -> Tick {
        self.0.started.tick
    }

    /// Returns the tick as text, as in `2027-01-05T03:00:00Z`.
    ///
    /// A [manual run](super::Job::run_manually) outside the schedule gets a time that differs from every tick:
    /// its start time with a fraction of a second, as in `2027-01-05T09:30:10.250913Z`.
    #[must_use]
    pub fn time(&self) -> &str {
        &self.0.time
    }

    /// Returns an idempotency key that is the same for all attempts at this tick, and differs from the keys of other
    /// ticks and other jobs. It consists of the job's name and the [time](Self::time), as in
    /// `report@2027-01-05T03:00:00Z`.
    ///
    /// A tick keeps the key with which it was first started. If a release whose keys had no job name started it, the
    /// key is only the time.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.0.key
    }

    /// Returns the number of this attempt at the tick, counted from 1 across all processes. Only the latest tick's
    /// count is stored, so this is 1 in a rerun of an older tick.
    #[must_use]
    pub fn attempt(&self) -> u32 {
        self.0.started.attempts
    }

    /// Returns the leadership under which this attempt runs. Pass it, or its election and token, to a
    /// [fence](election_core::fencing).
    ///
    /// The handle is told to stop when the attempt ends, but not at the job's timeout. Calling
    /// `save_checkpoint` on the handle fails, because the checkpoint holds the schedule's state: use
    /// [`save_cursor`](Self::save_cursor) instead.
    #[must_use]
    pub fn leadership(&self) -> &LeadershipHandle {
        &self.0.leadership
    }

    /// Checks that the work may continue, and returns the fencing token. Unlike [`LeadershipHandle::check`],
    /// this also fails with [`StopReason::TimedOut`] after the job's [timeout](super::Job::timeout).
    ///
    /// # Errors
    /// The reason the work should stop, such as [`Loss::Stopped`] at a shutdown or a transfer. If the work returns that
    /// error, the attempt counts as stopped rather than failed. After the timeout it counts as failed.
    pub fn check(&self) -> Result<FencingToken, Loss> {
        if self.0.times_out.is_some_and(|at| Instant::now() >= at) {
            return Err(self.report_timeout());
        }
        self.leadership().check()
    }

    /// Waits until the work should stop. Unlike [`LeadershipHandle::cancelled`], this also returns at the
    /// job's timeout.
    ///
    /// # Cancel safety
    /// Cancel safe: it holds no state.
    pub async fn cancelled(&self) -> Loss {
        tokio::select! {
            biased;
            loss = self.timed_out() => loss,
            loss = self.leadership().cancelled() => loss,
        }
    }

    /// Sleeps for `duration`, like [`LeadershipHandle::sleep`], but also returns early at the job's timeout.
    ///
    /// # Errors
    /// The same errors as [`check`](Self::check).
    ///
    /// # Cancel safety
    /// Cancel safe: the watchdog continues with the time that it had left.
    pub async fn sleep(&self, duration: Duration) -> Result<(), Loss> {
        tokio::select! {
            biased;
            loss = self.timed_out() => Err(loss),
            slept = self.leadership().sleep(duration) => slept,
        }
    }

    /// Returns the leadership's fencing token. See [`LeadershipHandle::token`].
    #[must_use]
    pub fn token(&self) -> FencingToken {
        self.leadership().token()
    }

    /// Restarts the watchdog, like [`LeadershipHandle::restart_watchdog`]. This has no effect once the
    /// attempt has ended. All clones of a run count as one handle.
    pub fn restart_watchdog(&self, timeout: Duration) {
        if self.0.ending.get().is_none() {
            self.leadership().restart_watchdog(timeout);
        }
    }

    /// Marks the tick as finished, even though the work has been told to stop.
    ///
    /// Normally, returning `Ok` is enough. But once a method of this run or its leadership has told the work
    /// to stop, `Ok` could mean that the work returned early. The attempt then counts as stopped, or as
    /// failed after a timeout. Call this method if the work did finish. The call takes effect even if the
    /// work is dropped afterwards.
    ///
    /// Work that returns `Err` never counts as finished. So return an error if the work ends early for a reason that
    /// the scheduler cannot see, such as the application's own shutdown signal.
    pub fn complete(&self) {
        self.0.is_complete.store(true, SeqCst);
    }

    /// Records an exit code in [`LastRun`], for work that runs a child process. Only the first call has an
    /// effect, and the exit code does not change the tick's outcome.
    pub fn set_exit_code(&self, code: u8) {
        self.0.exit_code.get_or_init(|| code);
    }

    /// Makes the attempt count as crashed, whatever the work returns. A supervisor calls this if it had to
    /// kill the work.
    pub fn abandon(&self) {
        self.end(Ending::Abandoned);
    }

    /// Returns the cursor: the progress that this attempt, or an earlier attempt at the same tick, saved last.
    ///
    /// Each tick, and each [manual run](Job::run_manually), starts with an empty cursor. The rerun of an unfinished
    /// tick resumes from that tick's cursor, unless another run has saved a cursor since. With
    /// [`keep_cursor`](Job::keep_cursor), every run starts from the cursor that was saved last.
    ///
    /// # Panics
    /// On a service that [can lose the cursor](election_core::SessionOptions::accept_data_loss), because the work would
    /// otherwise repeat its first unit in every attempt. The attempt fails, and the log names the remedy.
    #[must_use]
    pub fn cursor(&self) -> Bytes {
        self.try_cursor().unwrap_or_else(|error| {
            // The caller may be a spawned task, whose panic alone would not end the attempt.
            let _ = self.0.cursor_refusal.set(error.clone());
            self.leadership().stop(StopReason::Ended);
            panic!("{error}")
        })
    }

    /// Like [`cursor`](Self::cursor), but returns an error instead of panicking.
    ///
    /// # Errors
    /// [`InvalidConfig`](ErrorKind::InvalidConfig) if the service
    /// [can lose the cursor](election_core::SessionOptions::accept_data_loss).
    pub fn try_cursor(&self) -> Result<Bytes> {
        self.0.store.allows_cursor.clone().map(|()| self.saved_cursor())
    }

    /// Returns whether a newer cursor
    /// [may have been saved and then lost](election_core::Checkpoint::may_be_stale). The result stays true
    /// for later leaders and ticks, until the cursor is saved again.
    #[must_use]
    pub fn cursor_may_be_stale(&self) -> bool {
        self.0.store.state().cursor_may_be_stale
    }

    /// Saves the [cursor](Self::cursor), from which the next attempt resumes. Saving is still allowed after the
    /// work has been told to stop.
    ///
    /// # Errors
    /// - [`InvalidConfig`](ErrorKind::InvalidConfig) if the cursor exceeds [`MAX_CURSOR_BYTES`], or if the service
    ///   [can lose it](election_core::SessionOptions::accept_data_loss).
    /// - [`Refused`](ErrorKind::Refused) if the attempt has ended.
    /// - The errors of [`save_checkpoint`](LeadershipHandle::save_checkpoint) that are not retryable.
    ///
    /// # Cancel safety
    /// If the future is dropped, later attempts may find the old or the new cursor.
    pub async fn save_cursor(&self, cursor: impl Into<Bytes>) -> Result<()> {
        self.0.store.allows_cursor.clone()?;
        let cursor = cursor.into();
        if cursor.len() > MAX_CURSOR_BYTES {
            return Err(self.error(ErrorKind::InvalidConfig).with_message(format!(
                "the cursor was not saved: it has {} bytes, the limit is {MAX_CURSOR_BYTES}; store the data \
                 elsewhere and save a reference to it",
                cursor.len()
            )));
        }
        let saved = self.0.store.update(|state| {
            if self.0.ending.get().is_some() {
                return Err(self.error(ErrorKind::Refused).with_message(format!(
                    "cannot save the cursor because the attempt at the tick {} has ended: save it before the work returns",
                    self.tick()
                )));
            }
            state.cursor = cursor;
            state.cursor_key = Some(self.time().to_owned());
            state.cursor_may_be_stale = false;
            Ok(())
        });
        // If the save failed because the leadership has ended, the work learns of the loss from this error.
        // Call `check` only for its side effect: it records that the work has seen the loss.
        saved.await.inspect_err(|_| _ = self.leadership().ignoring_stop().check())
    }

    fn error(&self, kind: ErrorKind) -> Error {
        Error::new(kind, Operation::Checkpoint).with_election(self.leadership().election())
    }
}
