//! [`Candidacy`]: a guard that removes a candidate's record, however its campaign or leadership ends.

use std::fmt;
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, pending};
use tokio::sync::{Notify, oneshot};
use tokio::time::sleep;

use super::RequestLimiter;
use crate::backoff::Backoff;
use crate::candidate::{Candidate, ElectionName};
use crate::deadline::{Loss, SessionState};
use crate::error::{Error, Kind, Operation, Result};
use crate::fencing::FencingToken;
use crate::leadership::{LeaderRecord, Leadership, Removed};

/// The requests that update and remove a candidate's record in the coordination service.
pub trait CandidateRecord: Send + Sync + 'static {
    /// Replaces the record's value. [`LeadershipHandle::set_value`](crate::LeadershipHandle::set_value) retries it
    /// after a retryable error.
    ///
    /// The request must be conditional on the record's identity, so that it neither changes a successor's record nor
    /// recreates a removed one. A delayed request must not overwrite a later one.
    ///
    /// # Errors
    /// [`Kind::NotLeader`] if the record is gone.
    fn set_value(&self, value: Bytes) -> impl Future<Output = Result<()>> + Send;

    /// Makes one attempt to remove the record, **only if it still belongs to this candidacy**.
    ///
    /// If the request that creates the record is still in flight, wait for its outcome first. Otherwise the record
    /// could appear after its removal.
    ///
    /// Return [`Break`](ControlFlow::Break) when done: the record is gone, is certain to expire with its session, or
    /// was already gone ([`Kind::NotLeader`]). Return [`Continue`](ControlFlow::Continue) to be called again.
    fn remove(&self) -> impl Future<Output = ControlFlow<Result<()>, Error>> + Send;

    /// Returns the limiter for removals, if any. It keeps thousands of concurrent removals from starving renewals.
    fn limiter(&self) -> Option<&RequestLimiter> {
        None
    }
}

/// A guard that removes a candidate's record from the service.
///
/// Create it **before** sending the request that creates the record. The record is removed when the guard is dropped,
/// or when the leadership returned by [`win`](Self::win) ends. Removal is retried in the background, with backoff,
/// until it is confirmed or the session ends, which removes all its records.
pub struct Candidacy<R: CandidateRecord> {
    session: Arc<SessionState>,
    record: Option<Arc<R>>,
    timeout: Duration,
}

impl<R: CandidateRecord> Candidacy<R> {
    /// Arms the removal of `record`.
    ///
    /// `timeout` bounds how long a resignation waits for confirmation, not counting the wait for the
    /// [limiter](CandidateRecord::limiter).
    #[must_use]
    pub fn new(session: Arc<SessionState>, timeout: Duration, record: R) -> Self {
        Self { session, record: Some(Arc::new(record)), timeout }
    }

    /// Returns the record.
    #[must_use]
    pub fn record(&self) -> &Arc<R> {
        self.record.as_ref().expect("the record is taken only when the candidacy ends")
    }

    /// Converts the candidacy into a leadership. Call this only after one read, at a single revision, has shown that
    /// the record exists and is first in the queue.
    ///
    /// # Errors
    /// If the session has ended.
    pub fn win(
        self,
        election: ElectionName,
        candidate: Candidate,
        token: FencingToken,
    ) -> Result<Leadership> {
        Leadership::new(election, candidate, token, self.session.clone(), Box::new(self))
    }

    fn remove_in_background(&mut self, confirm: Option<oneshot::Sender<Result<()>>>) {
        // If the session has ended, send nothing: the service removes its records with it.
        if let Some(record) = self.record.take()
            && self.session.valid().is_ok()
        {
            // Registered before the spawn, so that a `close` right after this call waits for the removal.
            let removing = self.session.removing();
            let (session, timeout) = (self.session.clone(), self.timeout);
            self.session.spawn(async move {
                remove(&session, &*record, timeout, confirm).await;
                drop((record, removing));
            });
        }
    }
}

impl<R: CandidateRecord> LeaderRecord for Candidacy<R> {
    fn set_value(&self, value: Bytes) -> BoxFuture<'static, Result<()>> {
        let record = self.record().clone();
        Box::pin(async move { record.set_value(value).await })
    }

    fn remove(mut self: Box<Self>) -> Removed {
        let (confirm, confirmed) = oneshot::channel();
        self.remove_in_background(Some(confirm));
        confirmed
    }
}

impl<R: CandidateRecord> Drop for Candidacy<R> {
    fn drop(&mut self) {
        self.remove_in_background(None);
    }
}

impl<R: CandidateRecord> fmt::Debug for Candidacy<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Candidacy").field("session", &self.session).finish_non_exhaustive()
    }
}

/// Removes a record, retrying until that succeeds or the session ends.
async fn remove(
    session: &SessionState,
    record: &impl CandidateRecord,
    timeout: Duration,
    confirm: Option<oneshot::Sender<Result<()>>>,
) {
    let (last, admitted) = (Mutex::new(None), Notify::new());
    let removed = async {
        let mut backoff = Backoff::default();
        loop {
            let permit = match record.limiter() {
                Some(limiter) => limiter.acquire(timeout).await.map(Some),
                None => Ok(None),
            };
            admitted.notify_one();
            let error = match permit {
                Ok(permit) => match record.remove().await {
                    ControlFlow::Break(outcome) => {
                        if let Some(permit) = permit {
                            permit.answered();
                        }
                        return outcome;
                    }
                    ControlFlow::Continue(error) => error,
                },
                Err(error) => error,
            };
            *last.lock().unwrap_or_else(PoisonError::into_inner) = Some(error);
            sleep(backoff.next_delay()).await;
        }
    };
    // Completes when the session ends, unless the coordinator was closed: `close` waits for the removals that began
    // before it, so this one can still be confirmed.
    let lost = async {
        if session.ended().await == Loss::Closed {
            pending::<()>().await;
        }
    };
    tokio::pin!(removed, lost);
    if let Some(confirm) = confirm {
        let outcome = tokio::select! {
            biased;
            outcome = &mut removed => Some(outcome),
            () = &mut lost => None,
            () = async { admitted.notified().await; sleep(timeout).await } => None,
        };
        let is_removed = outcome.is_some();
        let last = || last.lock().unwrap_or_else(PoisonError::into_inner).take();
        // The caller may have dropped the receiver.
        let _ = confirm.send(outcome.unwrap_or_else(|| Err(last().unwrap_or_else(unconfirmed))));
        if is_removed {
            return;
        }
    }
    // Keep trying, even if the caller was told of a timeout: the record would otherwise live as long as the session.
    tokio::select! {
        _ = removed => {}
        _ = session.ended() => {}
    }
}

fn unconfirmed() -> Error {
    Error::new(Kind::Timeout, Operation::Resign).with_message(
        "the removal of the record is not confirmed; it is removed at the latest when the session expires",
    )
}

#[cfg(test)]
mod tests;
