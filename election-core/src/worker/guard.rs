//! [`LeadershipGuard`]: how other tasks, such as request handlers, act under the leadership of a worker or of `lead`.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use crate::error::{Error, ErrorKind, Operation, Result};
use crate::leadership::{Hold, LeadershipHandle};
use crate::session::deadline::Loss;
use crate::stop_reason::StopReason;

/// A [`LeadershipHandle`] that prevents a worker, or [`lead`](crate::ElectorExt::lead), from resigning until the
/// guard is dropped.
///
/// Returned by [`LeaderStatus::leadership`](crate::LeaderStatus::leadership) and [`LeadershipHandle::guard`].
#[derive(Clone)]
pub struct LeadershipGuard {
    pub(super) handle: LeadershipHandle,
    pub(super) _hold: Arc<Hold>,
}

impl LeadershipHandle {
    /// Returns a guard for a task or thread that may outlive the work. The worker, or
    /// [`lead`](crate::ElectorExt::lead), does not resign until all guards are dropped.
    ///
    /// The guard's [`check`](Self::check) behaves like this handle's, so it normally fails once the work has
    /// returned. Finish the current action then, and drop the guard.
    ///
    /// A worker [fails](crate::Worker#work-that-does-not-stop) if it has to wait for more than five
    /// minutes. `lead` keeps waiting, and logs a warning every ten seconds.
    /// [`Coordinator::close`](crate::Coordinator::close) also tells the guards to stop, and waits for them.
    ///
    /// To get a guard for a cleanup after the work was told to stop, use [`ignoring_stop`](Self::ignoring_stop).
    ///
    /// ```
    /// # use election_core::{memory, Candidate, ElectorExt, Error, LeadershipHandle};
    /// # tokio::runtime::Runtime::new().unwrap().block_on(async {
    /// # let elector = memory::Service::default().connect().elector("billing")?;
    /// # fn export(_: election_core::FencingToken) {}
    /// let work = async |leadership: LeadershipHandle| {
    ///     let guard = leadership.guard()?;
    ///     // The next leader waits for this thread, even if the future of `lead` is dropped.
    ///     tokio::task::spawn_blocking(move || export(guard.token())).await.unwrap();
    ///     Ok::<_, Error>(())
    /// };
    /// elector.lead(Candidate::default(), work).await?
    /// # }).unwrap();
    /// ```
    ///
    /// # Errors
    /// - The [`Loss`] that [`check`](Self::check) returns, converted to an [`Error`].
    /// - [`Closed`](ErrorKind::Closed) if the work has ended, or under `lead` if the coordinator is closing.
    /// - [`InvalidConfig`](ErrorKind::InvalidConfig) if the leadership came from
    ///   [`campaign`](crate::Elector::campaign). Its owner decides when to resign, so a guard could not delay that.
    pub fn guard(&self) -> Result<LeadershipGuard> {
        let Some(issuer) = self.issuer() else {
            return Err(Error::new(ErrorKind::InvalidConfig, Operation::Lead).with_election(self.election()).with_message(
                "a leadership from `campaign` has no guards: keep the `Leadership` until your tasks have finished, or use \
                 `lead` or a worker",
            ));
        };
        let issuer = self.check().and_then(|_| issuer.upgrade().ok_or(Loss::Stopped(StopReason::Ended)));
        let issue = issuer.map_err(|loss| Error::from(loss).with_election(self.election()))?;
        Ok(LeadershipGuard { handle: self.clone(), _hold: issue()? })
    }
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
    pub fn run_until_lost<F: Future>(&self, work: F) -> impl Future<Output = Result<F::Output>> {
        self.run_while_leading(Box::pin(work))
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
