//! The session: an entry in the replicated state machine, renewed through the Raft leader.

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use election_core::backend::{SessionService, SessionState};
use election_core::clock::{BootClock, Instant};
use election_core::{Loss, Operation, Result, Timing};
use futures::StreamExt;
use futures::stream::FuturesUnordered;

use super::candidacies::Candidacies;
use crate::network::{ClusterClient, ClusterError, Item, Request, Response, SessionKey};
use crate::state_machine::{Command, Outcome, SessionId};
use crate::{Backend, error, metrics};

/// How long a watch may take to be opened before it is tried anew. Short: meanwhile grants are not heard of.
const WATCH_PATIENCE: Duration = Duration::from_secs(2);

/// One session. Every candidacy and leadership holds the one it belongs to.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) id: SessionId,
    /// The backend's name, for errors.
    pub(super) backend: &'static str,
    /// What shows that it is ours.
    pub(super) key: SessionKey,
    /// Until when it is proven.
    pub(super) state: Arc<SessionState>,
    pub(super) candidacies: Candidacies,
    pub(super) timing: Timing,
    /// How long one request may be tried.
    pub(super) patience: Duration,
}

impl AsRef<Arc<SessionState>> for Session {
    fn as_ref(&self) -> &Arc<SessionState> {
        &self.state
    }
}

impl Session {
    /// Ends the session if that error [disowns](ClusterError::is_session_rejected) it, and says whether it does.
    pub(super) fn end_if_disowned(&self, error: &ClusterError) -> bool {
        if error.is_session_rejected() && self.state.valid().is_ok() {
            tracing::error!(session = self.id, %error, "the group no longer takes this session for ours");
            self.state.end(Loss::SessionExpired);
        }
        error.is_session_rejected()
    }
}

/// Opens, renews and closes the sessions of a coordinator.
pub(super) struct SessionClient<B> {
    group: Arc<ClusterClient>,
    timing: Timing,
    patience: Duration,
    backend: PhantomData<B>,
}

impl<B> SessionClient<B> {
    pub(super) fn new(group: Arc<ClusterClient>, timing: Timing, patience: Duration) -> Self {
        Self { group, timing, patience, backend: PhantomData }
    }
}

impl<B: Backend> SessionService for SessionClient<B> {
    const BACKEND: &'static str = B::NAME;

    type Session = Session;

    async fn open(&self) -> Result<Session> {
        let Self { timing, patience, .. } = *self;
        // One key per attempt to hold a session, however often it is sent.
        let key = SessionKey::random();
        let ttl_ms = u64::try_from(timing.ttl.as_millis()).unwrap_or(u64::MAX);
        let sent = Instant::now();
        // Shorter than campaigns wait for a session, so that they can be told why there is none.
        let opening = self.group.call(Request::Open { key, ttl_ms }, patience / 3);
        let (answer, ()) = tokio::join!(opening, self.group.wait_verified());
        let answer = answer.and_then(|answer| self.group.check_single_cluster().map(|()| answer));
        match answer.map_err(|error| error::group(&error, Operation::Connect))? {
            Response::Written { outcome: Outcome::Opened { session: id }, .. } => {
                tracing::info!(session = id, "a session is open");
                let state = SessionState::new(Arc::new(BootClock), timing, sent);
                Ok(Session {
                    id,
                    backend: B::NAME,
                    key,
                    state,
                    candidacies: Candidacies::default(),
                    timing,
                    patience,
                })
            }
            Response::Written { outcome: Outcome::Refused(refusal), .. } => {
                Err(error::refusal(refusal, Operation::Connect))
            }
            other => Err(error::unexpected(Operation::Connect, other)),
        }
    }

    /// An attempt that takes long is not given up, it is overtaken: on a busy machine an answer that comes
    /// late is better than none, and what it proves counts from its own sending.
    async fn renew(&self, session: &Session) -> Result<()> {
        let attempt = || async {
            // Before the request is handed over: what is proven counts from here.
            let sent = Instant::now();
            let request = Request::Renew { session: session.id, key: session.key };
            (sent, self.group.call(request, session.timing.ttl).await)
        };
        let mut attempts = FuturesUnordered::from_iter([attempt()]);
        loop {
            let answered = tokio::select! {
                Some(answered) = attempts.next() => answered,
                () = tokio::time::sleep(session.timing.attempt_timeout) => {
                    self.group.suspect_leader();
                    attempts.push(attempt());
                    continue;
                }
            };
            let failure = match answered {
                (sent, Ok(Response::Renewed(true))) => {
                    metrics::proof(Instant::now().saturating_duration_since(sent));
                    return session.state.prove(sent).map(drop).map_err(|loss| loss.during(Operation::Renew));
                }
                (_, Ok(Response::Renewed(false))) => {
                    session.state.end(Loss::SessionExpired);
                    return Err(Loss::SessionExpired.during(Operation::Renew));
                }
                (_, Ok(other)) => error::unexpected(Operation::Renew, other),
                (_, Err(error)) => {
                    session.end_if_disowned(&error);
                    error::group(&error, Operation::Renew)
                }
            };
            if attempts.is_empty() {
                return Err(failure);
            }
        }
    }

    /// Listens to what happens to the session, wherever the Raft leader is. If it is renewed and cannot be watched, it gives the
    /// session up: its campaigns would wait for ever, and its leaders not hear that they were deposed.
    async fn watch(&self, session: &Arc<Session>) {
        let mut leader = self.group.leader_changes();
        let (mut heard, longest) = (Instant::now(), (session.timing.ttl * 2).max(WATCH_PATIENCE * 3));
        loop {
            let request = Request::WatchSession { session: session.id, key: session.key };
            match self.group.stream(request, WATCH_PATIENCE).await {
                Ok(mut items) => {
                    leader.mark_unchanged();
                    loop {
                        let item = tokio::select! {
                            item = items.next() => item,
                            // Another member has answered a renewal: the stream may hang on one that was stopped or cut off,
                            // and would be missed only when that is noticed.
                            _ = leader.changed() => None,
                        };
                        let Some(Item::Session(event)) = item else { break };
                        if let Some(at) = event.at() {
                            self.group.observe_position(at);
                        }
                        if !session.candidacies.learn(event) {
                            return session.state.end(Loss::SessionExpired);
                        }
                    }
                    heard = Instant::now();
                }
                Err(error) if session.end_if_disowned(&error) => return,
                Err(error) if Instant::now().saturating_duration_since(heard) > longest => {
                    tracing::warn!(%error, session = session.id, "the session cannot be watched: it is renewed no more");
                    return;
                }
                Err(error) => tracing::debug!(%error, "cannot watch the session"),
            }
            // A stream that ends at once must not become a busy loop.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    async fn close(&self, session: Arc<Session>) -> Result<()> {
        if session.state.valid() != Err(Loss::Closed) {
            metrics::count(metrics::LOST);
        }
        let command = Command::CloseSession { session: session.id };
        let request = Request::Write { key: session.key, command };
        match self.group.call(request, self.timing.ttl.max(Duration::from_millis(500))).await {
            Err(error) if !error.is_session_rejected() => Err(error::group(&error, Operation::Close)),
            _ => Ok(()),
        }
    }
}
