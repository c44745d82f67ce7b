//! [`Candidacy`]: the guard that removes a candidate's record, however its campaign or leadership ends.

use std::any::Any;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, pending, ready};
use tokio::sync::{Notify, oneshot};
use tokio::time::sleep;

use super::shared::Shared;
use super::yielding::Negotiator;
use crate::backend::{Backend, CandidateRecord, RequestPermit};
use crate::candidate::{Candidate, ElectionName};
use crate::checkpoint::Checkpoint;
use crate::error::{Error, ErrorExt, ErrorKind, Operation, Result};
use crate::fencing::FencingToken;
use crate::leadership::{Hold, LeaderRecord, Leadership, Removed};
use crate::session::deadline::{Loss, SessionState};
use crate::stop_reason::StepDown;
use crate::util::backoff::Backoff;
use crate::util::mutex::Mutex;
use crate::util::runtime::run_on;
use crate::worker::registry::Phase;
use crate::worker::tracker::TrackedCandidacy;

/// Waits for a permit from the record's limiter for `operation`. Returns `None` if there is no such limiter.
pub(super) async fn acquire(
    record: &impl CandidateRecord,
    operation: Operation,
    timeout: Duration,
) -> Result<Option<RequestPermit<'_>>> {
    match record.limiter(operation) {
        Some(limiter) => limiter.acquire(timeout).await.map(Some),
        None => Ok(None),
    }
}

/// A guard that removes a candidate's record from the service.
///
/// Create it **before** sending the request that creates the record. The record is removed when the guard is dropped,
/// or when the leadership returned by [`win`](Self::win) ends. Removal is retried in the background, with backoff,
/// until it is confirmed or the session ends, which removes all its records.
pub(super) struct Candidacy<B: Backend> {
    /// Taken when the removal begins.
    record: Option<Arc<B::Record>>,
    context: Arc<Context<B>>,
    /// The candidacy's status entry. The removal task holds a clone until it finishes.
    tracked: Arc<TrackedCandidacy>,
}

/// The state that a candidacy shares with the tasks that run its requests.
struct Context<B: Backend> {
    session: Arc<SessionState>,
    election: ElectionName,
    /// How long a resignation waits for confirmation, not counting the wait for a permit.
    timeout: Duration,
    /// Serialises requests for the value and the checkpoint, so that a cancelled call cannot overtake the
    /// next.
    writing: tokio::sync::Mutex<()>,
    /// Keeps the coordinator alive, because dropping the coordinator would close the session.
    coordinator: Arc<Shared<B>>,
}

impl<B: Backend> Context<B> {
    fn annotate(&self, error: Error, operation: Operation) -> Error {
        match error.kind() {
            ErrorKind::NotLeader => error.within(B::BACKEND, operation, self.election.as_str()),
            _ => self.coordinator.classify(error, operation, Some(&self.election)),
        }
    }
}

impl<B: Backend> Candidacy<B> {
    /// Creates the guard. From now on, dropping the guard removes `record`.
    pub(super) fn arm(
        coordinator: &Arc<Shared<B>>,
        session: Arc<SessionState>,
        election: ElectionName,
        record: Arc<B::Record>,
        tracked: Arc<TrackedCandidacy>,
    ) -> Self {
        let context = Context {
            session,
            election,
            timeout: coordinator.backend.options().timeout,
            writing: tokio::sync::Mutex::default(),
            coordinator: coordinator.clone(),
        };
        Self { record: Some(record), context: Arc::new(context), tracked }
    }

    pub(super) fn record(&self) -> &Arc<B::Record> {
        self.record.as_ref().expect("the record is taken only when the candidacy ends")
    }

    /// Converts the candidacy into a leadership. Fails if the session has ended.
    pub(super) fn win(self, candidate: Candidate, token: FencingToken) -> Result<Leadership> {
        let Context { election, session, .. } = &*self.context;
        Leadership::new(election.clone(), candidate, token, session.clone(), Box::new(self))
    }

    /// Returns the [`Negotiator`] that sends and answers this candidacy's requests to step down or requeue.
    /// Call this only after the join has succeeded.
    pub(super) fn negotiator(&self) -> Negotiator<B> {
        Negotiator::new(&self.context.coordinator, &self.context.election, self.record())
    }

    /// Makes one attempt at a value or checkpoint request, on the backend's runtime.
    fn request<T: Send + 'static, F: Future<Output = Result<T>> + Send + 'static>(
        &self,
        operation: Operation,
        attempt: impl FnOnce(Arc<B::Record>) -> F + Send + 'static,
    ) -> BoxFuture<'static, Result<T>> {
        let record = self.record().clone();
        let context = self.context.clone();
        let runtime = context.session.runtime();
        let request = async move {
            let _writing = context.writing.lock().await;
            let answer = async {
                let permit = acquire(&*record, operation, context.timeout).await?;
                attempt(record.clone()).await.inspect(|_| permit.map_or((), RequestPermit::answered))
            };
            answer.await.map_err(|error| context.annotate(error, operation))
        };
        Box::pin(async move { run_on(&runtime, request).await })
    }

    fn remove_in_background(&mut self, confirm: Option<oneshot::Sender<Result<()>>>) {
        // If the session has ended, send nothing: the service removes its records with it.
        if let Some(record) = self.record.take()
            && self.context.session.valid().is_ok()
        {
            // Registered before the spawn, so that a `close` right after this call waits for the removal.
            let removing = self.context.session.removing();
            let (context, tracked) = (self.context.clone(), self.tracked.clone());
            tracked.withdraw();
            self.context.session.spawn(async move {
                remove(&context, &*record, confirm).await;
                drop((record, removing, tracked));
            });
        }
    }
}

impl<B: Backend> LeaderRecord for Candidacy<B> {
    fn set_value(&self, value: Bytes) -> BoxFuture<'static, Result<()>> {
        self.request(Operation::SetValue, |record| async move { record.set_value(value).await })
    }

    fn load_checkpoint(&self) -> BoxFuture<'static, Result<Checkpoint>> {
        self.request(Operation::Checkpoint, |record| async move { record.load_checkpoint().await })
    }

    fn save_checkpoint(
        &self,
        token: FencingToken,
        sequence: u64,
        value: Bytes,
    ) -> BoxFuture<'static, Result<()>> {
        let tracked = self.tracked.clone();
        self.request(Operation::Checkpoint, move |record| async move {
            record.save_checkpoint(token, sequence, value).await.inspect(|()| tracked.saved())
        })
    }

    fn check_durable(&self) -> BoxFuture<'static, Result<()>> {
        if self.context.coordinator.backend.options().accept_data_loss {
            return Box::pin(ready(Ok(())));
        }
        let volatility =
            self.request(Operation::Checkpoint, |record| async move { record.volatility().await });
        Box::pin(async move {
            let Some(why) = volatility.await? else { return Ok(()) };
            let message = format!(
                "refusing to keep progress in a service that can lose it, because the work would then be repeated. \
                 {why}. If the work may be repeated, add `accept_data_loss=yes` to the URL"
            );
            Err(Error::invalid_config(message).with_backend(B::BACKEND))
        })
    }

    fn delay_close(&self) -> Result<BoxFuture<'static, Arc<Hold>>> {
        let registration = self.context.coordinator.registry.register(self.context.election.clone())?;
        Ok(Box::pin(async move {
            registration.progress.reached(Phase::Stopping).await;
            registration as Arc<Hold>
        }))
    }

    fn step_down_requested(&self) -> BoxFuture<'static, StepDown> {
        Box::pin(self.negotiator().step_down_requested())
    }

    fn as_any(&self) -> Arc<dyn Any + Send + Sync> {
        self.record().clone()
    }

    fn removal_pending(&self) {
        self.tracked.withdraw();
    }

    fn remove(mut self: Box<Self>) -> Removed {
        let (confirm, confirmed) = oneshot::channel();
        self.remove_in_background(Some(confirm));
        confirmed
    }
}

impl<B: Backend> Drop for Candidacy<B> {
    fn drop(&mut self) {
        self.remove_in_background(None);
    }
}

/// Removes a record, retrying until that succeeds or the session ends.
async fn remove<B: Backend>(
    context: &Context<B>,
    record: &impl CandidateRecord,
    confirm: Option<oneshot::Sender<Result<()>>>,
) {
    let Context { ref session, timeout, .. } = *context;
    let last = Mutex::new(None);
    let admitted = Notify::new();
    let removed = async {
        let mut backoff = Backoff::default();
        loop {
            let permit = acquire(record, Operation::Resign, timeout).await;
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
            *last.lock() = Some(error);
            sleep(backoff.next_delay()).await;
        }
    };
    // Completes when the session ends, unless the reason is that the coordinator was closed. `close` waits
    // for removals that are already in progress, so this removal can still be confirmed.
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
        let last = || last.lock().take();
        let outcome = outcome.unwrap_or_else(|| Err(last().unwrap_or_else(unconfirmed)));
        // The caller may have dropped the receiver.
        let _ = confirm.send(outcome.map_err(|error| context.annotate(error, Operation::Resign)));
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
    Error::new(ErrorKind::Timeout, Operation::Resign).with_message(
        "the service has not confirmed the resignation: it takes effect at the latest when the session expires",
    )
}
