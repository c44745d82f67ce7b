//! [`Sessions`]: the session life cycle shared by all backends.

use std::convert::Infallible;
use std::fmt;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tokio::sync::{Notify, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{self, Instant, sleep, timeout_at};

use super::grant::Grants;
use super::handle_store::{HandleStore, LOG_TARGET};
use super::outage::Outage;
use super::retry::Retry;
use crate::clock::rounded;
use crate::error::{Error, ErrorExt, ErrorKind, Operation, Result};
use crate::session::deadline::{Loss, SessionState};
use crate::session::shutdowns::Shutdowns;
use crate::util::backoff::Backoff;
use crate::util::log_throttle::should_log;
use crate::util::mutex::Mutex;
use crate::util::runtime::Process;
use crate::util::timer_slots::align_down;

/// The maximum number of ended sessions that a coordinator keeps trying to remove. Any further sessions are
/// left to expire with their TTL. Keeping the oldest is enough: in a long outage, only the first sessions
/// have records.
const MAX_UNREMOVED: usize = 8;

/// The requests that open, renew and close a backend's sessions. [`Sessions`] decides when to send them.
pub trait SessionService: Send + Sync + 'static {
    /// The name of the backend, for errors and logs.
    const BACKEND: &'static str;

    /// If `true`, a session without candidacies is closed instead of renewed. The next campaign opens a new one.
    const CLOSES_WHEN_IDLE: bool = false;

    /// The backend's session: a [`SessionState`], plus data such as the lease id.
    type Session: AsRef<Arc<SessionState>> + Send + Sync + 'static;

    /// Opens a session, or fails within a bounded time.
    ///
    /// # Errors
    /// A retryable error is retried with backoff. Any other error fails the waiting campaigns immediately, and the next
    /// campaign triggers a new attempt. After [`ErrorKind::Closed`] there are no further attempts.
    fn open(&self) -> impl Future<Output = Result<Self::Session>> + Send;

    /// Makes one attempt to renew the session.
    ///
    /// If the service confirms the renewal in a way that a stale or partitioned server could not, call
    /// [`prove`](SessionState::prove) with the instant before the request was sent. If the service reports
    /// that the session is gone, call [`end`](SessionState::end).
    ///
    /// # Errors
    /// If the attempt failed. It is retried with backoff until the session ends.
    fn renew(&self, session: &Self::Session) -> impl Future<Output = Result<()>> + Send;

    /// Runs concurrently with the renewals, to handle the service's notifications about the session. If it returns,
    /// renewal stops; leaders stay valid until the deadline.
    fn watch(&self, session: &Arc<Self::Session>) -> impl Future<Output = ()> + Send {
        let _ = session;
        pending()
    }

    /// Removes an ended session and its records from the service, so that other candidates need not wait for the TTL.
    ///
    /// # Errors
    /// If the service does not confirm it within a bounded time. The next session then [revokes](Self::revoke) this session.
    fn close(&self, session: Arc<Self::Session>) -> impl Future<Output = Result<()>> + Send;

    /// Removes the session with this [`handle`](Self::handle), using the connection of the `current` session,
    /// and returns whether the session existed. The handle identifies either an ended session of this
    /// process, or the session of a dead process on this host, which may have used another cluster. See
    /// [`Revoke::end_if_exists`](super::Revoke::end_if_exists).
    ///
    /// # Errors
    /// The coordinator retries a retryable error.
    fn revoke(&self, current: &Self::Session, handle: &str) -> impl Future<Output = Result<bool>> + Send;

    /// Returns whether maintenance of the service, such as a late rotation of credentials, can cause this
    /// non-retryable error. Once the service has accepted the coordinator, such errors are treated as
    /// retryable.
    ///
    /// Return `false` if the error is about a permission that `connect` does not test, such as access to one
    /// election. The process may never have had that permission.
    fn is_temporary_refusal(&self, error: &Error) -> bool {
        error.kind() == ErrorKind::PermissionDenied
    }

    /// Returns the channel on which workers report their shutdowns. Only a backend that embeds the service in
    /// the process needs one.
    fn shutdowns(&self) -> Option<&watch::Sender<Shutdowns>> {
        None
    }

    /// Called when the coordinator begins to close, before it waits for its last session to be closed.
    fn closing(&self) {}

    /// Stops the backend's own tasks, after the coordinator's last session was closed.
    /// [`Coordinator::close`](crate::Coordinator::close) waits for it.
    fn stop(&self) -> impl Future<Output = ()> + Send {
        async {}
    }

    /// Returns the session's id as the service's own tools show it, for the log. It must not be a secret.
    fn id(session: &Self::Session) -> String;

    /// Returns the session's handle: the string that another process needs, besides the URL, to end this
    /// session with a [`Revoker`](super::Revoker). The handle must be printable ASCII, must never identify
    /// another session, and must not grant more permissions than this process has.
    fn handle(session: &Self::Session) -> String;

    /// Called once for each new session. If the handle changes *during* a renewal, keep a clone of `store`, and store the new
    /// handle before any record depends on it.
    fn set_handle_store(_session: &mut Self::Session, _store: &HandleStore) {}
}

/// Returns the error for a [handle](SessionService::handle) that a backend cannot parse. The message does not
/// quote the handle, which may contain a secret.
#[must_use]
pub fn malformed_handle() -> Error {
    Error::invalid_config(
        "the session does not belong to this backend: pass the URL of the service that the session's process uses",
    )
}

/// The state of a coordinator's session.
enum Phase<T> {
    /// A session is being opened. Holds the error of the last attempt.
    Opening(Option<Error>),
    Open(Arc<T>),
    /// No session is opened until a campaign needs one. Either the last session was closed as unused
    /// (`None`), or opening a session failed with this non-retryable error.
    Idle(Option<Error>),
    /// The coordinator is closed. Holds the outcome of closing the last session, once known.
    Closed(Option<Result<()>>),
}

/// A coordinator's current session, and the task that opens, renews and closes it.
///
/// Exactly one task owns a session. It watches the deadline in a `select!` branch that no request can block, and runs
/// no application code. When a session ends, its leaderships end first; its records are then removed in the background
/// while the next session is opened. Dropping this value closes the session in the background.
pub struct Sessions<S: SessionService> {
    phase: watch::Receiver<Phase<S::Session>>,
    /// Notified when a campaign needs a session in [`Phase::Idle`].
    wanted: Arc<Notify>,
    closing: watch::Sender<bool>,
    timeout: Duration,
    task: AbortHandle,
    pub(super) grants: Arc<Grants>,
    pub(super) outage: Arc<Outage>,
    process: Process,
}

impl<S: SessionService> Sessions<S> {
    /// Spawns the session task on the current runtime. `timeout` is how long a campaign waits for a session.
    pub(super) fn spawn(service: Arc<S>, timeout: Duration, handles: HandleStore) -> Self {
        let (phase, phases) = watch::channel(Phase::Opening(None));
        let (closing, closed) = watch::channel(false);
        let wanted = Arc::<Notify>::default();
        let grants = Arc::<Grants>::default();
        let outage = Arc::<Outage>::default();
        let task = SessionTask {
            outage: outage.clone(),
            grants: grants.clone(),
            service,
            handles,
            timeout,
            phase,
            wanted: wanted.clone(),
            closing: closed,
            cleanup: SessionCleanup::default(),
        };
        let task = tokio::spawn(task.run()).abort_handle();
        Self { phase: phases, wanted, closing, timeout, task, grants, outage, process: Process::current() }
    }

    /// Returns the current session, waiting for one if necessary.
    ///
    /// # Errors
    /// [`ErrorKind::Closed`] if the coordinator is closed. Otherwise the error of the last attempt to open a session: after
    /// the timeout if it is retryable, immediately if not.
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub async fn current(&self, operation: Operation) -> Result<Arc<S::Session>> {
        let found = self.find(operation == Operation::Connect).await;
        found.map_err(|error| error.with_backend(S::BACKEND).during(operation))
    }

    /// Waits for a valid session. If an earlier attempt to open one failed with a non-retryable error, `accept_error`
    /// decides: `true` returns that error, `false` triggers one new attempt first.
    async fn find(&self, mut accept_error: bool) -> Result<Arc<S::Session>> {
        let mut phases = self.phase.clone();
        let mut until = Instant::now() + self.timeout;
        let mut overdue = false;
        loop {
            // The task has panicked, or its runtime has ended.
            let gone = phases.has_changed().is_err();
            match &*phases.borrow_and_update() {
                _ if gone || *self.closing.borrow() => return Err(closed()),
                Phase::Open(session) if state::<S>(session).valid().is_ok() => return Ok(session.clone()),
                Phase::Closed(_) => return Err(closed()),
                Phase::Idle(Some(error)) if accept_error => return Err(error.clone()),
                Phase::Idle(_) => self.wanted.notify_one(),
                Phase::Opening(Some(failure)) if overdue => return Err(failure.clone()),
                Phase::Open(_) | Phase::Opening(_) => {}
            }
            accept_error = true;
            match timeout_at(until, phases.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err(closed()),
                Err(_) if overdue => {
                    let timeout = rounded(self.timeout);
                    return Err(Error::new(ErrorKind::Unavailable, Operation::Connect)
                        .with_message(format!("no session could be opened within {timeout:?}")));
                }
                // The timeout has passed. Extend it once, so that the attempt in progress can finish: its error names
                // the cause, which a bare timeout would not.
                Err(_) => (until, overdue) = (until + self.timeout * 2 + Duration::from_secs(2), true),
            }
        }
    }

    /// Returns the current session, if one is open.
    #[must_use]
    pub fn get(&self) -> Option<Arc<S::Session>> {
        match &*self.phase.borrow() {
            Phase::Open(session) if state::<S>(session).valid().is_ok() => Some(session.clone()),
            _ => None,
        }
    }

    /// Implements [`Coordinator::close`](crate::Coordinator::close).
    pub(super) async fn close(&self) -> Result<()> {
        self.check_process().map_err(|error| error.with_backend(S::BACKEND).during(Operation::Close))?;
        self.closing.send_replace(true);
        // End the leaderships now, not when the task next runs.
        if let Phase::Open(session) = &*self.phase.borrow() {
            state::<S>(session).end(Loss::Closed);
        }
        let mut phases = self.phase.clone();
        let phase = phases.wait_for(|phase| matches!(phase, Phase::Closed(Some(_)))).await;
        let outcome = match phase.as_deref() {
            Ok(Phase::Closed(Some(outcome))) => outcome.clone(),
            _ => Err(Error::new(ErrorKind::Unexpected, Operation::Close)
                .with_message("the session task has stopped")),
        };
        outcome.map_err(|error| error.with_backend(S::BACKEND).during(Operation::Close))
    }

    /// Waits until the coordinator is closed.
    pub(super) async fn closed(&self) {
        let _ = self.phase.clone().wait_for(|phase| matches!(phase, Phase::Closed(_))).await;
    }

    /// Fails if [`close`](Self::close) was called.
    pub(super) fn check_open(&self) -> Result<()> {
        if *self.closing.borrow() { Err(closed()) } else { Ok(()) }
    }

    /// Fails in the child of a `fork`, where no thread would run the request.
    pub(super) fn check_process(&self) -> Result<()> {
        if self.process.is_current() { Ok(()) } else { Err(Loss::Forked.during(Operation::Connect)) }
    }

    /// Simulates a process crash: aborts the task without any cleanup, and ends the session's leaderships,
    /// so that their work is not polled again.
    pub(crate) fn crash(&self) {
        self.task.abort();
        if let Phase::Open(session) = &*self.phase.borrow() {
            state::<S>(session).end(Loss::Closed);
        }
    }
}

impl<S: SessionService> fmt::Debug for Sessions<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.get().map(|session| state::<S>(&session).clone());
        f.debug_tuple("Sessions").field(&state).finish()
    }
}

fn state<S: SessionService>(session: &Arc<S::Session>) -> &Arc<SessionState> {
    S::Session::as_ref(session)
}

fn closed() -> Error {
    Error::new(ErrorKind::Closed, Operation::Connect)
}

/// The task that opens, renews and closes a coordinator's sessions.
struct SessionTask<S: SessionService> {
    service: Arc<S>,
    handles: HandleStore,
    timeout: Duration,
    phase: watch::Sender<Phase<S::Session>>,
    wanted: Arc<Notify>,
    closing: watch::Receiver<bool>,
    cleanup: SessionCleanup,
    grants: Arc<Grants>,
    outage: Arc<Outage>,
}

impl<S: SessionService> SessionTask<S> {
    async fn run(mut self) {
        let mut stored = None;
        while let Some(session) = self.open().await {
            let state = state::<S>(&session).clone();
            // Store the handle before any campaign can use the session.
            self.handles.store(S::handle(&session), state.timing()).await;
            stored = Some(*state.timing());
            tracing::debug!(backend = S::BACKEND, session = S::id(&session), ttl = ?state.timing().ttl, "session opened");
            self.phase.send_replace(Phase::Open(session.clone()));
            let last_answer = Mutex::new(state.clock().now().saturating_duration_since(state.opened()));
            let ended = self.maintain(&session, &last_answer).await;
            let loss = state.valid().err();
            if self.is_closing() {
                state.end(Loss::Closed);
                self.phase.send_replace(Phase::Closed(None));
                // If a leadership was lost rather than resigned, its last action may still be in progress.
                // Wait out the safety margin of lost leaderships. There is no wait if all were resigned.
                self.close(session, state.margin_left());
                break;
            }
            if let Ended::Lost = ended {
                self.outage.begin();
                let (took, ttl) = (rounded(*last_answer.lock()), state.timing().ttl);
                let advice = (took > ttl / 8).then(|| {
                    format!(
                        "; its last renewal took {took:?}: if the network or the service's disk is always that slow, \
                         raise `ttl`, which is {ttl:?}"
                    )
                });
                tracing::warn!(
                    backend = S::BACKEND,
                    reason = loss.map(tracing::field::display),
                    "the session has ended{}",
                    advice.unwrap_or_default()
                );
                self.phase.send_replace(Phase::Opening(None));
            }
            state.end(Loss::SessionExpired);
            // Closing the session lets the next candidate lead, so wait for the margin first: an action that was
            // checked just before the deadline may still be in progress.
            self.close(session, state.timing().margin);
            if loss == Some(Loss::Replaced) {
                // An address that alternates between two servers must not cause a busy loop.
                sleep(
                    (state.opened() + Duration::from_secs(1)).saturating_duration_since(state.clock().now()),
                )
                .await;
            }
            if let (Ended::Unused, Some(file)) = (ended, &self.handles.file) {
                file.remove(state.timing()).await;
            }
        }
        self.phase.send_replace(Phase::Closed(None));
        self.service.closing();
        let margin = stored.map_or(Duration::ZERO, |timing| timing.margin);
        // Wait longer than the close requests' own timeouts, so that their more specific errors are reported.
        let outcome = self.cleanup.finish(margin + self.timeout * 2).await;
        if let (Ok(()), Some(file), Some(timing)) = (&outcome, &self.handles.file, stored) {
            file.remove(&timing).await;
        }
        // Keep the lock file if any session is not confirmed to have ended, so that the next process can end
        // it.
        if let Some(lock) = &self.handles.lock
            && outcome.is_ok()
            && self.handles.unremoved.borrow().is_empty()
        {
            lock.delete();
        }
        self.service.stop().await;
        self.phase.send_replace(Phase::Closed(Some(outcome)));
    }

    fn is_closing(&self) -> bool {
        *self.closing.borrow() || self.closing.has_changed().is_err()
    }

    /// Opens a session, retrying indefinitely. Returns `None` if the coordinator is closed.
    async fn open(&mut self) -> Option<Arc<S::Session>> {
        let mut closing = self.closing.clone();
        let closing = async move { drop(closing.wait_for(|closing| *closing).await) };
        let opening = async {
            let mut backoff = Backoff::default();
            loop {
                if matches!(*self.phase.borrow(), Phase::Idle(_)) {
                    self.wanted.notified().await;
                    self.phase.send_replace(Phase::Opening(None));
                    // Other waiting campaigns may have notified too. Consume the stored notification, which
                    // would otherwise end the next idle phase.
                    self.wanted.notified().now_or_never();
                }
                let error = match self.service.open().await {
                    Ok(mut session) if session.as_ref().valid().is_ok() => {
                        S::set_handle_store(&mut session, &self.handles);
                        return Some(Arc::new(session));
                    }
                    Ok(_) => {
                        // The service has just answered, so the next attempt need not wait for long.
                        backoff.reset();
                        Error::new(ErrorKind::Timeout, Operation::Connect)
                            .with_message("opening a session took longer than its TTL: if the service is always this slow, raise `ttl`")
                    }
                    Err(error) if error.kind() == ErrorKind::Closed => return None,
                    Err(error) => {
                        self.outage.classify(error, |error| self.service.is_temporary_refusal(error))
                    }
                };
                if should_log(&error.reason()) {
                    tracing::warn!(backend = S::BACKEND, %error, "cannot open a session");
                }
                if error.is_retryable() {
                    self.outage.begin();
                    self.phase.send_replace(Phase::Opening(Some(error)));
                    sleep(backoff.next_delay()).await;
                } else {
                    self.phase.send_replace(Phase::Idle(Some(error)));
                }
            }
        };
        tokio::select! {
            biased;
            () = closing => None,
            session = opening => session,
        }
    }

    /// Renews the session until it ends, and stores the latency of the latest renewal in `last_answer`.
    async fn maintain(&self, session: &Arc<S::Session>, last_answer: &Mutex<Duration>) -> Ended {
        let mut closing = self.closing.clone();
        let renewals = async {
            tokio::select! {
                () = self.renew(session, last_answer) => {}
                () = self.service.watch(session) => pending().await,
                never = self.remove_ended_sessions(session) => match never {},
                never = self.end_dead_sessions(session) => match never {},
            }
        };
        let ended = async {
            loop {
                tokio::select! {
                    _ = state::<S>(session).ended() => break,
                    // Restart the deadline timer after each renewal, which is cheaper than letting the old
                    // one fire.
                    () = state::<S>(session).renewed() => {}
                }
            }
        };
        tokio::select! {
            // The branch that watches the deadline does no I/O.
            biased;
            () = ended => Ended::Lost,
            _ = closing.wait_for(|closing| *closing) => Ended::Lost,
            () = renewals => Ended::Unused,
        }
    }

    /// Renews the session periodically. Returns only if it is unused and [`SessionService::CLOSES_WHEN_IDLE`] is set.
    async fn renew(&self, session: &Arc<S::Session>, last_answer: &Mutex<Duration>) {
        let state = state::<S>(session);
        let clock = state.clock();
        let timing = state.timing();
        let longest = timing.attempt_timeout.min(Duration::from_millis(500));
        let mut backoff = Backoff::new(longest / 64, longest);
        let mut sent = state.opened();
        // Do not end the session as unused before its first renewal. After a slow open, that renewal can be due before
        // the waiting campaigns have taken the session.
        let mut may_end = false;
        loop {
            let due = sent + timing.renew_every;
            sleep(align_down(due.saturating_duration_since(clock.now()))).await;
            self.grants.give_up_overdue(clock.now());
            if may_end && self.end_if_unused(session) {
                return;
            }
            may_end = S::CLOSES_WHEN_IDLE;
            let begun = clock.now();
            let renewed = self.service.renew(session).await;
            // Record a late renewal as an outage, even though this session may survive the delay. If another
            // process leads, its renewals are due at other times, so the same outage may have ended its
            // session.
            if clock.now() > due + timing.attempt_timeout / 2 {
                self.outage.seen_now();
            }
            match renewed {
                Ok(()) => {
                    sent = begun;
                    *last_answer.lock() = clock.now().saturating_duration_since(begun);
                    backoff.reset();
                    // This also repairs a session file that could not be written, or was removed or replaced.
                    self.handles.refresh(S::handle(session), timing);
                }
                Err(error) => {
                    if should_log(&error.reason())
                        && let Ok(deadline) = state.valid()
                    {
                        let left = rounded(deadline.saturating_duration_since(clock.now()));
                        tracing::warn!(%error, ?left, "a session renewal failed, retrying");
                    }
                    sleep(backoff.next_delay()).await;
                }
            }
        }
    }

    /// Removes this process's sessions that ended during an outage. When the service recovers, it gives those
    /// sessions a full new TTL. Without this removal, each candidate would wait for that TTL behind its own
    /// old record.
    async fn remove_ended_sessions(&self, current: &S::Session) -> Infallible {
        let mut unremoved = self.handles.unremoved.subscribe();
        while let Ok(handle) =
            unremoved.wait_for(|handles| !handles.is_empty()).await.map(|handles| handles[0].clone())
        {
            let attempt = || async {
                // Boxed, because the future is large and rarely needed.
                let revoked = Box::pin(self.service.revoke(current, &handle)).await;
                revoked.map_err(|error| {
                    self.outage.classify(error, |error| self.service.is_temporary_refusal(error))
                })
            };
            if let Err(error) = Retry::forever().retry_if(Error::is_retryable).run(attempt).await {
                tracing::debug!(%error, "cannot remove an ended session: it will expire with its TTL");
            }
            self.handles.unremoved.send_modify(|handles| drop(handles.remove(0)));
        }
        pending().await
    }

    /// Ends the sessions that dead processes on this host have left in their lock files.
    async fn end_dead_sessions(&self, current: &S::Session) -> Infallible {
        let revoke = |handle: String| async move {
            let attempt = || self.service.revoke(current, &handle);
            let ended = Retry::forever().retry_if(Error::is_retryable).run(attempt).await;
            match &ended {
                Ok(true) => {
                    tracing::info!(target: LOG_TARGET, backend = S::BACKEND, "ended the session of a dead process on this host")
                }
                Ok(false) => {}
                Err(error) => tracing::debug!(%error, "cannot end the session of a dead process"),
            }
            ended.unwrap_or(false)
        };
        if let Some(lock) = &self.handles.lock {
            lock.end_dead_sessions(revoke).await;
        }
        pending().await
    }

    fn end_if_unused(&self, session: &Arc<S::Session>) -> bool {
        // Campaigns clone the session's `Arc` under the phase's lock. This closure holds that lock, so no campaign can
        // take the session between the count and the change to `Idle`.
        self.phase.send_if_modified(|phase| {
            // One reference is in the phase, and one belongs to this task.
            let unused = Arc::strong_count(session) == 2;
            if unused {
                *phase = Phase::Idle(None);
            }
            unused
        })
    }

    /// Removes an ended session from the service after the delay `after`.
    fn close(&mut self, session: Arc<S::Session>, after: Duration) {
        let service = self.service.clone();
        let timeout = self.timeout;
        let state = state::<S>(&session).clone();
        // If the server was replaced, let the session expire instead of closing it. The new server does not
        // know the session. Closing it on the old server could elect a successor there, while `elect` is
        // still waiting for its child process to stop.
        if state.valid() == Err(Loss::Replaced) {
            return;
        }
        let unremoved = self.handles.unremoved.clone();
        self.cleanup.begin(after, async move {
            // Let pending resignations be confirmed before the session is closed.
            let _ = time::timeout(timeout, state.removed()).await;
            let handle = S::handle(&session);
            service.close(session).await.inspect_err(|_| {
                unremoved
                    .send_modify(|handles| handles.extend((handles.len() < MAX_UNREMOVED).then_some(handle)));
            })
        });
    }
}

/// The reason a session is no longer renewed.
enum Ended {
    Lost,
    Unused,
}

/// The tasks that remove ended sessions from the service, so that waiting candidates need not wait for the TTL. They
/// keep running when this is dropped.
#[derive(Debug, Default)]
struct SessionCleanup(JoinSet<Result<()>>);

impl SessionCleanup {
    /// Starts `removal` after the delay `after`.
    fn begin(&mut self, after: Duration, removal: impl Future<Output = Result<()>> + Send + 'static) {
        // Discard the outcomes of earlier sessions, which `close` does not report.
        while self.0.try_join_next().is_some() {}
        self.0.spawn(async move {
            sleep(after).await;
            removal.await
        });
    }

    /// Waits for the removals, for at most `within`, because the process may exit right after `close`.
    async fn finish(&mut self, within: Duration) -> Result<()> {
        let ended = async {
            let mut outcome = Ok(());
            while let Some(ended) = self.0.join_next().await {
                let panicked =
                    |error| Err(Error::new(ErrorKind::Unexpected, Operation::Close).with_source(error));
                outcome = outcome.and(ended.unwrap_or_else(panicked));
            }
            outcome
        };
        time::timeout(within, ended).await.unwrap_or_else(|_| {
            Err(Error::new(ErrorKind::Timeout, Operation::Close).with_message(format!(
                "closing the session was not confirmed within {within:?}: other candidates may have to wait for its TTL to expire"
            )))
        })
    }
}

impl Drop for SessionCleanup {
    fn drop(&mut self) {
        self.0.detach_all();
    }
}

#[cfg(test)]
mod tests;
