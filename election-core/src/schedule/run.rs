//! [`Run`]: one attempt at one tick, as the work sees it.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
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
///             None => {
///                 run.complete();
///                 break;
///             }
///         }
///     }
///     Ok(()) // if it is not complete, the next attempt goes on from the cursor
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
    has_ended: AtomicBool,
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
            has_ended: false.into(),
        }))
    }

    /// Ends the attempt. Returns whether the work has said that it is complete.
    pub(super) fn end(&self) -> bool {
        self.0.has_ended.store(true, SeqCst);
        self.0.is_complete.load(SeqCst)
    }

    /// Returns the tick, which is the idempotency key of the work.
    #[must_use]
    pub fn tick(&self) -> Tick {
        self.0.started.tick
    }

    /// Returns how often this tick has been started, by any process: 1 in the first attempt.
    #[must_use]
    pub fn attempt(&self) -> u32 {
        self.0.started.attempts
    }

    /// Returns the leadership. The work may restart its watchdog, which is reset after the attempt. It must not save the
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
            return Err(Stop::TimedOut);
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
            () = timed_out => Stop::TimedOut,
            loss = self.leadership().lost() => Stop::Leadership(loss),
        }
    }

    /// Says that the tick is done.
    ///
    /// Work that returns `Ok` after [`check`](Self::check) has begun to fail may have stopped half way. So without this
    /// call it counts as interrupted, or as failed after a timeout. Work that returns `Err` has never succeeded.
    pub fn complete(&self) {
        self.0.is_complete.store(true, SeqCst);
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
            if self.0.has_ended.load(SeqCst) {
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
