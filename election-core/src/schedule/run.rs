//! [`Run`]: one attempt at one tick, as the work sees it.

use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep_until};

use super::state::{LastTick, MAX_CURSOR_BYTES};
use super::store::Store;
use super::tick::Tick;
use crate::deadline::Loss;
use crate::error::{Error, Kind, Operation, Result};
use crate::fencing::FencingToken;
use crate::leadership::LeadershipHandle;

/// One attempt at one tick. Clones refer to the same attempt.
///
/// Long work should [`check`](Self::check) before each step, and save its progress:
///
/// ```
/// # use election_core::schedule::Run;
/// # async fn export_page_after(cursor: &[u8]) -> Option<Vec<u8>> { None }
/// async fn export(run: Run) -> election_core::Result<()> {
///     while run.check().is_ok() {
///         match export_page_after(&run.cursor()).await {
///             Some(cursor) => run.save_cursor(cursor).await?,
///             None => break,
///         }
///     }
///     Ok(()) // if a check has failed, the next attempt goes on from the cursor
/// }
/// ```
#[derive(Debug, Clone)]
pub struct Run(Arc<Attempt>);

#[derive(Debug)]
struct Attempt {
    store: Arc<Store>,
    started: LastTick,
    times_out: Option<Instant>,
    is_complete: AtomicBool,
    has_heard_timeout: AtomicBool,
    is_draining: AtomicBool,
    ending: OnceLock<Ending>,
    /// Whether nothing about it is left to save.
    is_settled: AtomicBool,
}

/// How the work has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    Finished,
    Failed,
    /// It was killed, and it is unknown how far it got.
    Abandoned,
    /// It was told to stop, and has. The flag says whether it has changed the cursor.
    Stopped {
        has_advanced: bool,
    },
}

/// Why the work should stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Stop {
    /// The attempt has exceeded its [timeout](super::Job::with_timeout).
    #[error("the attempt has exceeded its timeout")]
    TimedOut,
    /// The leadership has ended, or is ending: [`Loss::Closed`] at a shutdown or a transfer.
    #[error(transparent)]
    Leadership(Loss),
}

impl Run {
    pub(super) fn new(store: Arc<Store>, started: LastTick, timeout: Duration) -> Self {
        let times_out = Instant::now().checked_add(timeout);
        Self(Arc::new(Attempt {
            store,
            started,
            times_out,
            is_complete: false.into(),
            has_heard_timeout: false.into(),
            is_draining: false.into(),
            ending: OnceLock::new(),
            is_settled: false.into(),
        }))
    }

    pub(super) fn started(&self) -> LastTick {
        self.0.started
    }

    /// The stop that a call on this run or its leadership has reported.
    pub(super) fn heard(&self) -> Option<Stop> {
        let timeout = self.0.has_heard_timeout.load(SeqCst).then_some(Stop::TimedOut);
        timeout.or_else(|| self.leadership().reported().map(Stop::Leadership))
    }

    /// Makes this the last attempt of its leadership. Returns `false` if it has already ended.
    pub(super) fn stop_leadership_at_end(&self) -> bool {
        self.0.is_draining.store(true, SeqCst);
        self.0.ending.get().is_none()
    }

    pub(super) fn end(&self, ending: Ending) {
        self.0.ending.get_or_init(|| ending);
        if self.0.is_draining.load(SeqCst) {
            self.leadership().stop();
        }
    }

    /// `None` while the work runs, or if it was dropped, unless it has said that it is complete.
    pub(super) fn ending(&self) -> Option<Ending> {
        self.0.ending.get().copied().or(self.0.is_complete.load(SeqCst).then_some(Ending::Finished))
    }

    pub(super) fn is_settled(&self) -> bool {
        self.0.is_settled.load(SeqCst)
    }

    pub(super) fn mark_settled(&self) {
        self.0.is_settled.store(true, SeqCst);
    }

    fn report_timeout(&self) -> Stop {
        self.0.has_heard_timeout.store(true, SeqCst);
        Stop::TimedOut
    }

    /// Returns the tick, which is the idempotency key of the work.
    #[must_use]
    pub fn tick(&self) -> Tick {
        self.0.started.tick
    }

    /// Returns how often this tick has been started, by any process: 1 in the first attempt, and in the rerun of any
    /// but the latest tick.
    #[must_use]
    pub fn attempt(&self) -> u32 {
        self.0.started.attempts
    }

    /// Returns the leadership. The work may restart its watchdog, which is reset after the attempt. It cannot save the
    /// checkpoint, which is the schedule's: use [`save_cursor`](Self::save_cursor).
    #[must_use]
    pub fn leadership(&self) -> &LeadershipHandle {
        &self.0.store.leadership
    }

    /// As [`LeadershipHandle::check`], but also fails after the timeout.
    ///
    /// # Errors
    /// Why the work should stop.
    pub fn check(&self) -> Result<FencingToken, Stop> {
        if self.0.times_out.is_some_and(|at| Instant::now() >= at) {
            return Err(self.report_timeout());
        }
        self.leadership().check().map_err(Stop::Leadership)
    }

    /// Waits until the work should stop.
    ///
    /// # Cancel safety
    /// Cancel safe: it holds no state.
    pub async fn stopped(&self) -> Stop {
        let timed_out = async {
            match self.0.times_out {
                Some(at) => sleep_until(at).await,
                None => pending().await,
            }
        };
        tokio::select! {
            biased;
            () = timed_out => self.report_timeout(),
            loss = self.leadership().lost() => Stop::Leadership(loss),
        }
    }

    /// Says that the tick is done, although the work has heard that it should stop.
    ///
    /// Work that returns `Ok` has finished, unless a call on this run or its leadership has reported a stop: then it may be
    /// half done, and counts as stopped, or as failed after a timeout. This call overrides that, and also holds if the work
    /// is dropped afterwards. Work that returns `Err` has never succeeded: return one if it ends early for a reason of its
    /// own, such as the application's own shutdown signal.
    pub fn complete(&self) {
        self.0.is_complete.store(true, SeqCst);
    }

    /// For a supervisor that has had to kill the work: the attempt counts as one that has crashed, whatever it returns.
    #[doc(hidden)]
    pub fn abandon(&self) {
        self.end(Ending::Abandoned);
    }

    /// Returns the job's own cursor, as last saved by any attempt at any tick. It is empty at first.
    #[must_use]
    pub fn cursor(&self) -> Bytes {
        self.0.store.state().cursor
    }

    /// Saves the job's own cursor, for later attempts and ticks. It also works while the work is being stopped.
    ///
    /// # Errors
    /// - [`InvalidConfig`](Kind::InvalidConfig) if the cursor exceeds [`MAX_CURSOR_BYTES`].
    /// - [`Refused`](Kind::Refused) if the attempt has ended.
    /// - The errors of [`save_checkpoint`](LeadershipHandle::save_checkpoint) that are not retryable.
    ///
    /// # Cancel safety
    /// If the future is dropped, later attempts may find the old or the new cursor.
    pub async fn save_cursor(&self, cursor: impl Into<Bytes>) -> Result<()> {
        let cursor = cursor.into();
        let error =
            |kind| Error::new(kind, Operation::Checkpoint).with_election(self.leadership().election());
        if cursor.len() > MAX_CURSOR_BYTES {
            return Err(error(Kind::InvalidConfig).with_message(format!(
                "the cursor has {} bytes, the limit is {MAX_CURSOR_BYTES}, and the saved one is unchanged: store the \
                 data elsewhere and save its address",
                cursor.len()
            )));
        }
        let saved = self.0.store.update(|state| {
            if self.0.ending.get().is_some() {
                return Err(error(Kind::Refused).with_message(format!(
                    "the attempt at {} has ended: save the cursor before the work returns",
                    self.tick()
                )));
            }
            state.cursor = cursor;
            Ok(())
        });
        saved.await
    }
}
