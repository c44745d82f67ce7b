//! [`LeadershipGuard`]: how other tasks, such as request handlers, act under a worker's leadership.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use tokio::sync::watch;

use super::{Leadership, LeadershipHandle};
use crate::error::Result;
use crate::util::mutex::Mutex;

/// A [`LeadershipHandle`] that prevents the worker from resigning until the guard is dropped.
///
/// Returned by [`LeaderStatus::leadership`](crate::LeaderStatus::leadership).
#[derive(Clone)]
pub struct LeadershipGuard {
    pub(crate) handle: LeadershipHandle,
    /// Keeps the leadership alive if the worker is dropped. Dropping the last guard then resigns.
    pub(crate) _leadership: Arc<Mutex<Option<Leadership>>>,
    /// The channel closes when the last guard is dropped.
    pub(crate) _held: watch::Receiver<()>,
}

impl LeadershipGuard {
    /// Runs `work` to completion, or drops it if the leadership is lost, as [`lead`](crate::ElectorExt::lead)
    /// does.
    ///
    /// A request to stop, for example at a shutdown, does not interrupt `work`. For work that never finishes
    /// by itself, such as a WebSocket loop, wait for [`cancelled`](LeadershipHandle::cancelled) instead, and
    /// end the work when it returns.
    ///
    /// # Errors
    /// [`SessionLost`](crate::ErrorKind::SessionLost) if the leadership was lost, or
    /// [`Closed`](crate::ErrorKind::Closed) if its coordinator was closed. The work may be partly done.
    ///
    /// # Cancel safety
    /// Dropping the future drops the work.
    pub async fn run_until_lost<F: Future>(&self, work: F) -> Result<F::Output> {
        self.run_while_leading(work).await
    }
}

impl Deref for LeadershipGuard {
    type Target = LeadershipHandle;

    fn deref(&self) -> &LeadershipHandle {
        &self.handle
    }
}

impl fmt::Debug for LeadershipGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.handle.fmt(f)
    }
}
