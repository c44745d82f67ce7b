//! [`ElectorExt`]: helpers that campaign, run the leader's work and resign, in the safe order.

use std::panic::resume_unwind;
use std::sync::Arc;

use futures::StreamExt;

use crate::candidate::Candidate;
use crate::elector::{Elector, LeaderEvent};
use crate::error::{Error, Kind, Operation, Result};
use crate::failure::BoxError;
use crate::leader::Leader;
use crate::leadership::LeadershipHandle;
use crate::worker::{self, Exit, campaign_until_elected, warn_if_dropped, work_and_resign};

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
        async move {
            let leadership = campaign_until_elected(&*elector, candidate).await?;
            match work_and_resign(&*elector, None, leadership, work).await {
                Exit::Returned(returned) => Ok(returned),
                Exit::Lost(loss) => Err(loss),
                Exit::Panicked(panic) => resume_unwind(panic),
            }
        }
    }

    /// Runs `work` each time this process is elected, until `shutdown` completes.
    ///
    /// This is the loop of a [`Worker`](crate::Worker), which most programs should use instead. Call it yourself if the
    /// work borrows from its caller. Before the process exits, await it to its end and [close](crate::Coordinator::close) the
    /// coordinator.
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
    /// When `shutdown` completes, a waiting process leaves the queue. A leader tells its work to stop:
    /// [`check`](LeadershipHandle::check) fails and [`lost`](LeadershipHandle::lost) returns, with
    /// [`Loss::Stopped`](crate::Loss::Stopped). It resigns once the work
    /// has returned and every [`LeadershipGuard`] is dropped, however long that takes. If the process is killed before
    /// then, the next leader starts when the session expires. Only a worker has a
    /// [stop timeout](crate::Worker#work-that-does-not-stop).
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
    /// elector.lead_until(shutdown, Candidate::default(), charge_invoices).await?;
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
    /// As [`lead`](Self::lead). It also logs a warning, because the process may exit before it has resigned.
    fn lead_until<S, W, F, E>(
        self: &Arc<Self>,
        shutdown: S,
        candidate: Candidate,
        work: W,
    ) -> impl Future<Output = Result<()>> + Send + use<Self, S, W, F, E>
    where
        S: Future + Send,
        W: FnMut(LeadershipHandle) -> F + Send,
        F: Future<Output = Result<(), E>> + Send,
        E: Into<BoxError>,
    {
        let elector = self.clone();
        warn_if_dropped(self.election().clone(), async move {
            worker::lead_until(&*elector, None, shutdown, candidate, work, |_| async {}, || async {}).await
        })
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

#[cfg(test)]
mod tests;
