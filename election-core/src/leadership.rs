//! [`Leadership`], the result of a successful campaign, and [`LeadershipHandle`], its cloneable view.
//!
//! The module distinguishes two kinds of state. The *claim* (`Claim`) records whether this process leads, and
//! all handles of a leadership share it. A *stop request* (`Stop`) tells one run of the work to finish while
//! the claim is still valid. Only a handle and its clones share a stop request.

mod claim;
pub(crate) mod ext;
mod handle;
pub(crate) mod leader;
mod requests;
mod watchdog;

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use claim::Claim;
pub(crate) use claim::{Hold, IssueHold, LeaderRecord, Removed};
pub use handle::{LeadershipHandle, depose, until_renewed};
pub use requests::next_save_sequence;
use requests::not_leader;

use crate::candidate::{Candidate, ElectionName};
use crate::error::{Error, ErrorKind, Operation, Result};
use crate::fencing::FencingToken;
use crate::session::deadline::{Loss, SessionState};

/// The result of a successful campaign. Its owner leads as long as [`check`](LeadershipHandle::check) succeeds.
///
/// The leadership can be lost while you hold this value. Call [`resign`](Self::resign) when the work has finished, and
/// the next leader starts at once. Dropping the value also ends the leadership, but the work may then have been cut
/// off, so the next leader starts only after the [linger](crate::SessionOptions::lock_linger), 1 s by default.
///
/// A `Leadership` cannot be cloned, but it dereferences to a cloneable [`LeadershipHandle`].
#[must_use = "dropping a leadership resigns it"]
pub struct Leadership {
    handle: LeadershipHandle,
}

impl Leadership {
    /// Creates a leadership that is valid as long as `session` is. Fails if the session has already ended, in
    /// which case the record is removed with the session.
    pub(crate) fn new(
        election: ElectionName,
        candidate: Candidate,
        token: FencingToken,
        session: Arc<SessionState>,
        record: Box<dyn LeaderRecord>,
    ) -> Result<Self> {
        let claim = Claim::new(election, candidate, token, session, record);
        let leadership = Self { handle: LeadershipHandle::new(Arc::new(claim)) };
        match leadership.check() {
            Ok(_) => Ok(leadership),
            Err(loss) => Err(loss.during(Operation::Campaign).with_election(leadership.election())),
        }
    }

    /// Resigns a leadership that was never used, and records [`Loss::Stalled`] as the reason it ended.
    pub(crate) fn give_up(self) {
        self.handle.claim.end(Loss::Stalled);
        drop(self.handle.claim.remove_record(None));
    }

    /// Returns a handle for the tasks that do the leader's work.
    #[must_use]
    pub fn handle(&self) -> LeadershipHandle {
        self.handle.clone()
    }

    /// Ends the leadership. The leadership ends even if this method returns an error.
    ///
    /// Checks fail from the moment of the call, before the record is removed. Stop the work before you resign;
    /// [`ElectorExt::lead`](crate::ElectorExt::lead) does both in the right order.
    ///
    /// # Errors
    /// - [`ErrorKind::NotLeader`], with the [`Loss`] as its cause, if the leadership had already ended. A
    ///   successor's record is never affected.
    /// - Any other error means that the service did not confirm the removal of the record. The record is then
    ///   removed in the background, at the latest when the session expires.
    ///
    /// # Cancel safety
    /// Dropping the future does not cancel the resignation; only the confirmation is lost.
    pub fn resign(self) -> impl Future<Output = Result<()>> + Send + 'static {
        let lost = self.handle.claim.valid().err();
        self.handle.claim.end(Loss::Resigned);
        let removed = self.handle.claim.remove_record(lost);
        async move { self.resigned(lost, removed).await }
    }

    async fn resigned(self, lost: Option<Loss>, removed: Option<Removed>) -> Result<()> {
        if let Some(loss) = lost {
            return Err(not_leader(loss, Operation::Resign).with_election(self.election()));
        }
        match removed {
            Some(outcome) => outcome.await.unwrap_or_else(|_| {
                Err(Error::new(ErrorKind::Unavailable, Operation::Resign).with_election(self.election()).with_message(
                    "the coordinator stopped before the service confirmed the resignation: the next leader may have to wait for one TTL",
                ))
            }),
            None => Ok(()),
        }
    }
}

impl Deref for Leadership {
    type Target = LeadershipHandle;

    fn deref(&self) -> &LeadershipHandle {
        &self.handle
    }
}

impl Drop for Leadership {
    fn drop(&mut self) {
        let lost = self.handle.claim.valid().err();
        if lost.is_none() {
            self.handle.claim.delay_handover(self.handle.claim.linger());
        }
        self.handle.claim.end(Loss::Resigned);
        // `Drop` cannot report the outcome.
        drop(self.handle.claim.remove_record(lost));
    }
}

impl fmt::Debug for Leadership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Leadership").field(&self.handle).finish()
    }
}

#[cfg(test)]
mod tests;
