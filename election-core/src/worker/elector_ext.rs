//! [`ElectorExt`]: campaigns, runs the leader's work once and resigns, in the safe order.

use std::panic::resume_unwind;
use std::sync::Arc;

use super::lead::{Exit, campaign_until_elected, work_and_resign};
use crate::candidate::Candidate;
use crate::elector::Elector;
use crate::error::Result;
use crate::leadership::LeadershipHandle;

/// A convenience method for every [`Elector`].
pub trait ElectorExt: Elector {
    /// Campaigns until elected, runs `work` with a [`LeadershipHandle`], and resigns when the work returns.
    ///
    /// Retryable campaign errors (the service is not up yet, the session was lost while waiting) are logged and retried
    /// indefinitely, with backoff. If the leadership is lost or the coordinator is closed, the work is dropped
    /// immediately, because another process may already lead. The exception is a close while a
    /// [guard](LeadershipHandle::guard) is held: the work is first told to stop, and `lead` returns its output if it
    /// returns before the close completes. Make that output show whether the work is complete.
    ///
    /// Two processes never run the work at the same time, provided that:
    ///
    /// - The work does not outlive its future. Tasks, threads and request handlers that act as the leader
    ///   must either finish before the work returns, or hold a [guard](LeadershipHandle::guard). A [`JoinSet`]
    ///   helps with tasks. Once the work returns, `lead` resigns and the next leader starts within
    ///   milliseconds, even if a [`check`](LeadershipHandle::check) has just succeeded in this process.
    /// - No administrator deletes the leader's record or session. Otherwise the next leader could start
    ///   before this process notices the deletion.
    /// - The work is not in the middle of a step when the leadership ends. Work that was paused, or that
    ///   blocks its thread, runs until its next `await` while the successor already leads. Only a
    ///   [fence](crate::fencing) can reject its writes during that time.
    ///
    /// [`LeadershipGuard`]: crate::LeadershipGuard
    /// [`JoinSet`]: https://docs.rs/tokio/1/tokio/task/struct.JoinSet.html
    ///
    /// ```
    /// # use election_core::{memory, Candidate, ElectorExt};
    /// # tokio::runtime::Runtime::new().unwrap().block_on(async {
    /// let elector = memory::Service::default().connect().elector("billing")?;
    /// let imported = elector
    ///     .lead(Candidate::new("worker-1")?, |leadership| async move {
    ///         let mut imported = 0;
    ///         while imported < 3 && leadership.check().is_ok() {
    ///             imported += 1; // import a file, in one fenced transaction
    ///         }
    ///         imported
    ///     })
    ///     .await?;
    /// assert_eq!(imported, 3);
    /// # Ok::<(), election_core::Error>(()) }).unwrap();
    /// ```
    ///
    /// # Errors
    /// - [`SessionLost`](crate::ErrorKind::SessionLost) if the leadership was lost before the work had returned and
    ///   all its guards were dropped.
    /// - [`Closed`](crate::ErrorKind::Closed) if the coordinator was closed before then.
    /// - The non-retryable errors of [`campaign`](Elector::campaign).
    ///
    /// An unconfirmed resignation is only logged, because the work has completed.
    ///
    /// # Panics
    /// If the work panics, `lead` waits until every [`LeadershipGuard`] is dropped, resigns after the
    /// [linger](crate::SessionOptions::lock_linger), and then resumes the panic.
    ///
    /// # Cancel safety
    /// Dropping the future drops the work, and checks fail from then on. The leadership is resigned in the background,
    /// once every [`LeadershipGuard`] is dropped and the linger has passed.
    fn lead<W, F, T>(
        self: &Arc<Self>,
        candidate: Candidate,
        work: W,
    ) -> impl Future<Output = Result<T>> + Send + use<Self, W, F, T>
    where
        W: FnOnce(LeadershipHandle) -> F + Send,
        F: Future<Output = T> + Send,
        T: Send,
    {
        let elector = self.clone();
        let work = Box::new(work);
        let work = |leadership| Box::pin(work(leadership));
        async move {
            let leadership = campaign_until_elected(&*elector, candidate).await?;
            match work_and_resign(&*elector, None, leadership, work, |_| false).await {
                Exit::Returned(returned) => Ok(returned),
                Exit::Lost(loss) => Err(loss),
                Exit::Panicked(panic) => resume_unwind(panic),
            }
        }
    }
}

impl<E: Elector + ?Sized> ElectorExt for E {}

#[cfg(test)]
mod tests;
