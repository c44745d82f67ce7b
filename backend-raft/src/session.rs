//! The session: an entry in the replicated state machine, renewed through the Raft leader.

use std::sync::Arc;
use std::time::Duration;

use election_core::backend::{SessionService, SessionState};
use election_core::clock::{BootClock, Instant};
use election_core::{Loss, Operation, Result, Timing};
use futures::StreamExt;
use futures::stream::FuturesUnordered;

use crate::candidacies::Candidacies;
use crate::error;
use crate::metrics;
use crate::network::{ClusterClient, ClusterError, Item, Request, Response, SessionKey};
use crate::state_machine::{Command, Outcome, SessionId};

/// How long a watch may take to be opened before it is tried anew. Short: meanwhile grants are not heard of.
const WATCH_PATIENCE: Duration = Duration::from_secs(2);

/// One session. Every candidacy and leadership holds the one it belongs to.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) id: SessionId,
    /// What shows that it is ours.
    pub(crate) key: SessionKey,
    /// Until when it is proven.
    pub(crate) state: Arc<SessionState>,
    pub(crate) candidacies: Candidacies,
    pub(crate) timing: Timing,
    /// How long one request may be tried.
    pub(crate) patience: Duration,
}

impl AsRef<Arc<SessionState>> for Session {
    fn as_ref(&self) -> &Arc<SessionState> {
        &self.state
    }
}

impl Session {
    /// Ends the session if that error [disowns](GroupError::is_disowned) it, and says whether it does.
    pub(crate) fn end_if_disowned(&self, error: &ClusterError) -> bool {
        if error.is_session_rejected() && self.state.valid().is_ok() {
            tracing::error!(session = self.id, %error, "the group no longer takes this session for ours");
            self.state.end(Loss::SessionExpired);
        }
        error.is_session_rejected()
    }
}

/// Opens, renews and closes the sessions of a coordinator.
pub(crate) struct RaftSessions {
    group: Arc<ClusterClient>,
    timing: Timing,
    patience: Duration,
}

impl RaftSessions {
    pub(crate) fn new(group: Arc<ClusterClient>, timing: Timing, patience: Duration) -> Self {
        Self { group, timing, patience }
    }
}

impl SessionService for RaftSessions {
    const BACKEND: &'static str = error::BACKEND;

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
                Ok(Session { id, key, state, candidacies: Candidacies::default(), timing, patience })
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

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use election_core::backend::{Candidacy, Sessions};
    use election_core::{Candidate, ElectionName, Kind};
    use tokio::sync::mpsc;

    use super::*;
    use crate::campaign::Record;
    use crate::network::{Failure, Security, testing};
    use crate::state_machine::Refusal;

    /// A group of one member, which answers so, and a session with it.
    async fn open(
        timing: Timing,
        answers: impl Fn(Request) -> Result<Response, Failure> + Send + Sync + 'static,
    ) -> (Arc<ClusterClient>, Arc<Session>, Sessions<RaftSessions>) {
        let members = [(1, testing::answering(answers).await)].into();
        let group =
            ClusterClient::new("election", &members, None, Duration::from_secs(1), &Security::Plaintext);
        let group = Arc::new(group);
        let sessions = Sessions::start(RaftSessions::new(group.clone(), timing, timing.ttl), timing.ttl);
        let session = sessions.current(Operation::Campaign).await.unwrap();
        (group, session, sessions)
    }

    /// The group can be reached, and has renewed nothing: so it may have gone on while the process was paused.
    #[tokio::test]
    async fn a_session_is_ended_no_sooner_than_a_margin_after_its_deadline() {
        let timing = Timing { margin: Duration::from_millis(100), ..Timing::for_ttl(Duration::from_secs(1)) };
        let (ended, mut endings) = mpsc::unbounded_channel();
        let opened = AtomicBool::new(false);
        let answers = move |request| {
            let outcome = match request {
                Request::Open { .. } if !opened.swap(true, Ordering::SeqCst) => {
                    Outcome::Opened { session: 1 }
                }
                Request::Write { command: Command::CloseSession { .. }, .. } => {
                    ended.send(Instant::now()).ok();
                    Outcome::Nothing
                }
                _ => return Err(Failure::NoQuorum),
            };
            Ok(Response::Written { outcome, position: 1 })
        };
        let (_, session, _sessions) = open(timing, answers).await;
        let deadline = session.state.valid().unwrap();
        let ended = tokio::time::timeout(timing.ttl * 10, endings.recv()).await.unwrap().unwrap();
        assert!(ended >= deadline + timing.margin, "{:?} before", deadline.saturating_duration_since(ended));
    }

    /// As where a limit is in the way.
    #[tokio::test]
    async fn a_session_that_is_renewed_and_cannot_be_watched_ends() {
        let timing = Timing::for_ttl(Duration::from_millis(900));
        let answers = |request| match request {
            Request::Open { .. } => {
                Ok(Response::Written { outcome: Outcome::Opened { session: 1 }, position: 1 })
            }
            Request::Renew { .. } => Ok(Response::Renewed(true)),
            _ => Err(Failure::LimitExceeded { what: "the streams".into() }),
        };
        let (_, session, _sessions) = open(timing, answers).await;
        let ended = tokio::time::timeout(Duration::from_secs(30), session.state.ended()).await;
        assert_eq!(ended, Ok(Loss::Unproven));
    }

    /// The campaign may still be on its way, and its record would stay for as long as the session lives.
    #[tokio::test]
    async fn a_withdrawal_that_is_refused_is_repeated() {
        let (refused, (removed, mut told)) = (AtomicBool::new(false), mpsc::unbounded_channel());
        let answers = move |request| {
            let outcome = match request {
                Request::Open { .. } => Outcome::Opened { session: 1 },
                Request::Write { command: Command::Withdraw { .. }, .. } => {
                    if refused.swap(true, Ordering::SeqCst) {
                        removed.send(()).ok();
                        Outcome::Removed
                    } else {
                        Outcome::Refused(Refusal::ClientRecords)
                    }
                }
                _ => return Err(Failure::NoQuorum),
            };
            Ok(Response::Written { outcome, position: 1 })
        };
        let (group, session, _sessions) = open(Timing::for_ttl(Duration::from_secs(60)), answers).await;
        let election = ElectionName::new("e").unwrap();
        let (record, _) = Record::new(group, session.clone(), &election, Arc::new(()));
        drop(Candidacy::new(session.state.clone(), session.timing.ttl, record));
        tokio::time::timeout(Duration::from_secs(30), told.recv()).await.unwrap().unwrap();
    }

    /// As in a group that was founded anew, where another process has opened a session meanwhile.
    #[tokio::test]
    async fn a_session_whose_id_is_another_s_now_is_lost_and_no_campaign_is_refused_for_good() {
        let timing = Timing::for_ttl(Duration::from_secs(60));
        let answers = |request| match request {
            Request::Open { .. } => {
                Ok(Response::Written { outcome: Outcome::Opened { session: 1 }, position: 1 })
            }
            Request::Write { .. } => Err(Failure::Forbidden { why: "another's".into() }),
            _ => Err(Failure::NoQuorum),
        };
        let (group, session, _sessions) = open(timing, answers).await;
        let election = ElectionName::new("e").unwrap();
        let (record, status) = Record::new(group, session.clone(), &election, Arc::new(()));
        let error = record.elected(&Candidate::new("c").unwrap(), status).await.unwrap_err();
        assert_eq!((error.kind(), session.state.valid()), (Kind::SessionLost, Err(Loss::SessionExpired)));
    }
}
