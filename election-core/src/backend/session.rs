//! [`SessionService`]: the session requests that a backend implements, and [`Sessions`]: how it gets the current session.

use std::fmt;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout_at};

use super::handle_store::HandleStore;
use super::outage::Outage;
use crate::clock::rounded;
use crate::error::{Error, ErrorExt, ErrorKind, Operation, Result};
use crate::session::deadline::{Loss, SessionState};
use crate::session::shutdowns::Shutdowns;
use crate::util::runtime::Process;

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
    /// A retryable error is retried with backoff. After the first session, so is every error that is not
    /// [final](ErrorExt::into_final). Any other error fails the waiting campaigns immediately, and the next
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
    /// If the service does not confirm it within a bounded time. The next session [revokes](Self::revoke) this session
    /// then, and already while a slow call is still running.
    fn close(&self, session: Arc<Self::Session>) -> impl Future<Output = Result<()>> + Send;

    /// Removes the session with this [`handle`](Self::handle), using the connection of the `current` session,
    /// and returns whether the session existed. The handle identifies either an ended session of this
    /// process, or the session of a dead process on this host, which may have used another cluster. See
    /// [`Revoke::end_if_exists`](super::Revoke::end_if_exists).
    ///
    /// # Errors
    /// The coordinator retries a retryable error.
    fn revoke(&self, current: &Self::Session, handle: &str) -> impl Future<Output = Result<bool>> + Send;

    /// Returns whether this non-retryable error concerns the whole client, as a rejected login does, and not
    /// one election, as the permission for a key does.
    ///
    /// This matters only in an election that the process has not joined or observed yet. There, the coordinator
    /// retries such an error if the service has accepted the client before, and reports any other at once.
    /// Everywhere else it retries [every error that is not final](ErrorKind#which-errors-end-a-worker).
    fn rejects_client(&self, error: &Error) -> bool {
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
pub(crate) enum Phase<T> {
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
    pub(crate) phase: watch::Receiver<Phase<S::Session>>,
    /// Notified when a campaign needs a session in [`Phase::Idle`].
    pub(crate) wanted: Arc<Notify>,
    pub(crate) closing: watch::Sender<bool>,
    pub(crate) timeout: Duration,
    pub(crate) task: AbortHandle,
    pub(crate) outage: Arc<Outage>,
    pub(crate) process: Process,
}

impl<S: SessionService> Sessions<S> {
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
    pub(crate) async fn close(&self) -> Result<()> {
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
    pub(crate) async fn closed(&self) {
        let _ = self.phase.clone().wait_for(|phase| matches!(phase, Phase::Closed(_))).await;
    }

    /// Fails if [`close`](Self::close) was called.
    pub(crate) fn check_open(&self) -> Result<()> {
        if *self.closing.borrow() { Err(closed()) } else { Ok(()) }
    }

    /// Fails in the child of a `fork`, where no thread would run the request.
    pub(crate) fn check_process(&self) -> Result<()> {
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

pub(crate) fn state<S: SessionService>(session: &Arc<S::Session>) -> &Arc<SessionState> {
    S::Session::as_ref(session)
}

fn closed() -> Error {
    Error::new(ErrorKind::Closed, Operation::Connect)
}
