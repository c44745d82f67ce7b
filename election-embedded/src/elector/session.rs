//! The session: an entry in the replicated state machine, renewed through the group leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use election_core::backend::{Revoke, SessionState, malformed_handle};
use election_core::clock::{BootClock, Instant, rounded};
use election_core::{Error, ErrorKind, Loss, Operation, Result, Timing};
use futures::StreamExt;
use futures::stream::FuturesUnordered;

use super::candidacies::Candidacies;
use crate::network::{ClusterClient, ClusterError, Item, Request, Response, SessionKey};
use crate::state_machine::{Command, Outcome, SessionEvent, SessionId};
use crate::{error, metrics};

/// The timeout for opening the session's watch. It is short, because the session's waiting candidates cannot
/// learn that they were elected until the watch is open.
const WATCH_TIMEOUT: Duration = Duration::from_secs(2);

/// A session, shared by the candidacies and leaderships under it.
#[derive(Debug)]
pub struct Session {
    pub(super) id: SessionId,
    /// The secret that authenticates requests under this session.
    pub(super) key: SessionKey,
    /// The deadline, or why the session ended.
    pub(super) state: Arc<SessionState>,
    pub(super) candidacies: Candidacies,
    pub(super) timing: Timing,
    /// How long a request is retried.
    pub(super) timeout: Duration,
}

impl AsRef<Arc<SessionState>> for Session {
    fn as_ref(&self) -> &Arc<SessionState> {
        &self.state
    }
}

impl Session {
    /// Returns the session's id and key as text, which a session file stores so that the session can be
    /// revoked.
    pub(super) fn handle(&self) -> String {
        format!("{} {:032x}", self.id, u128::from_be_bytes(self.key.to_bytes()))
    }

    /// Ends the session if `error` says that the group [rejects](ClusterError::is_session_rejected) it. Returns whether
    /// `error` is such a rejection.
    pub(super) fn end_if_rejected(&self, error: &ClusterError) -> bool {
        if error.is_session_rejected() && self.state.valid().is_ok() {
            tracing::error!(session = self.id, %error, "the group rejects this session: ending it and its leaderships");
            self.state.end(Loss::SessionExpired);
        }
        error.is_session_rejected()
    }
}

/// Opens, renews and closes the sessions of a coordinator.
pub(super) struct SessionClient {
    pub(super) group: Arc<ClusterClient>,
    pub(super) timing: Timing,
    /// The timings with a longer TTL, which replace `timing` if renewals are too slow.
    pub(super) slow_timing: Option<Timing>,
    /// How long a request is retried.
    pub(super) timeout: Duration,
    /// Whether the last attempt to open a session has failed.
    pub(super) has_failed: AtomicBool,
}

impl SessionClient {
    pub(super) async fn open(&self) -> Result<Session> {
        // A campaign waits up to `timeout` for a session. The first attempt gives up sooner, so that the
        // campaign has a specific error to report. Later attempts get more time, so that they succeed on a
        // slow network.
        let is_retry = self.has_failed.swap(true, Ordering::Relaxed);
        let session = self.try_open(if is_retry { self.timeout * 2 } else { self.timeout / 3 }).await?;
        self.has_failed.store(false, Ordering::Relaxed);
        Ok(session)
    }

    async fn try_open(&self, within: Duration) -> Result<Session> {
        let (session, slow_renewal) = self.open_with(self.timing, within).await?;
        let (Some(took), Some(longer)) = (slow_renewal, self.slow_timing) else { return Ok(session) };
        let (took, ttl) = (rounded(took), self.timing.ttl);
        tracing::warn!(
            "renewing the session takes {took:?}, which is too long for a `ttl` of {ttl:?}. This session uses a TTL of {:?} \
             instead, so failover is slower: raise `ttl` if the network is always this slow",
            longer.ttl
        );
        // Leave the first session to expire. It has no candidacies, so it blocks no election.
        Ok(self.open_with(longer, self.timeout * 2).await?.0)
    }

    /// Opens a session. If renewals take longer than `timing.attempt_timeout`, also returns a renewal's
    /// duration.
    async fn open_with(&self, timing: Timing, within: Duration) -> Result<(Session, Option<Duration>)> {
        // Retries of this request reuse the key, so they open only one session.
        let key = SessionKey::random();
        let ttl_ms = u64::try_from(timing.ttl.as_millis()).unwrap_or(u64::MAX);
        let sent = Instant::now();
        let opening = self.group.call(Request::Open { key, ttl_ms }, within);
        let (answer, ()) = tokio::join!(opening, self.group.wait_verified());
        let answer = answer.and_then(|answer| self.group.check_single_cluster().map(|()| answer));
        match answer.map_err(|error| error::group(&error, Operation::Connect))? {
            Response::Written { outcome: Outcome::Opened { session: id }, .. } => {
                let (proven, slow_renewal) = self.first_proof(id, key, sent, timing.attempt_timeout).await;
                let (state, candidacies) =
                    (SessionState::new(Arc::new(BootClock), timing, proven), Candidacies::default());
                Ok((Session { id, key, state, candidacies, timing, timeout: self.timeout }, slow_renewal))
            }
            Response::Written { outcome: Outcome::Refused(refusal), .. } => {
                Err(error::refusal(refusal, Operation::Connect))
            }
            other => Err(error::unexpected(Operation::Connect, other)),
        }
    }

    /// Returns the instant from which a new session's TTL counts. Normally this is `sent`, the time when the
    /// request to open the session was first sent.
    ///
    /// If `sent` is more than `limit` ago, for example after a search for the group leader, this function
    /// renews the session, and the TTL counts from that renewal. If two renewals in a row also take more than
    /// `limit`, the duration of the second renewal is returned too.
    async fn first_proof(
        &self,
        session: SessionId,
        key: SessionKey,
        mut sent: Instant,
        limit: Duration,
    ) -> (Instant, Option<Duration>) {
        let since = |sent| Instant::now().saturating_duration_since(sent);
        let mut took = since(sent);
        for _ in 0..2 {
            if took <= limit {
                break;
            }
            let began = Instant::now();
            match self.group.call(Request::Renew { session, key }, self.timeout).await {
                Ok(Response::Renewed(true)) => sent = began,
                // The session has already expired, so keep `sent`. The response still shows how long a
                // renewal takes.
                Ok(Response::Renewed(false)) => {}
                _ => return (sent, None),
            }
            took = since(began);
        }
        (sent, (took > limit).then_some(took))
    }

    /// Renews the session. A slow attempt is hedged with another attempt rather than cancelled, because a
    /// late response on a busy machine still extends the deadline, counted from when its request was sent.
    pub(super) async fn renew(&self, session: &Session) -> Result<()> {
        let attempt = || async {
            // Read the clock before sending: the deadline counts from here.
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
                    // Wait only a quarter of the timeout for the ping, so that a new connection can be ready
                    // for the following attempt.
                    self.group.replace_silent_connections(session.timing.attempt_timeout / 4);
                    attempts.push(attempt());
                    continue;
                }
            };
            let failure = match answered {
                (sent, Ok(Response::Renewed(true))) => {
                    metrics::record_renewal(Instant::now().saturating_duration_since(sent));
                    return session.state.prove(sent).map(drop).map_err(|loss| loss.during(Operation::Renew));
                }
                (_, Ok(Response::Renewed(false))) => {
                    session.state.end(Loss::SessionExpired);
                    return Err(Loss::SessionExpired.during(Operation::Renew));
                }
                (_, Ok(other)) => error::unexpected(Operation::Renew, other),
                (_, Err(error)) => {
                    session.end_if_rejected(&error);
                    error::group(&error, Operation::Renew)
                }
            };
            if attempts.is_empty() {
                return Err(failure);
            }
        }
    }

    /// Watches the session's events on the current group leader. If the watch cannot be opened for a long
    /// time, this function returns, which stops renewal and lets the session expire. Without a watch, the
    /// session's candidates would never learn that they were elected, nor its leaders that they were deposed.
    pub(super) async fn watch(&self, session: &Session) {
        let mut last_watched = Instant::now();
        let give_up_after = (session.timing.ttl * 2).max(WATCH_TIMEOUT * 3);
        loop {
            let request = Request::WatchSession { session: session.id, key: session.key };
            match self.group.stream(request, WATCH_TIMEOUT).await {
                Ok(mut items) => {
                    while let Some(Item::Session(event)) = items.next().await {
                        if let Some(at) = event.at() {
                            self.group.observe_position(at);
                        }
                        if !session.candidacies.apply(event) {
                            return session.state.end(Loss::SessionExpired);
                        }
                    }
                    last_watched = Instant::now();
                }
                Err(error) if session.end_if_rejected(&error) => return,
                Err(error) if Instant::now().saturating_duration_since(last_watched) > give_up_after => {
                    tracing::warn!(%error, session = session.id, "letting the session expire, because its events cannot be received");
                    return;
                }
                Err(error) => tracing::debug!(%error, "cannot receive the session's events: retrying"),
            }
            // Avoid a busy loop if streams end immediately.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    pub(super) async fn close(&self, session: &Session) -> Result<()> {
        if session.state.valid() != Err(Loss::Closed) {
            metrics::count(metrics::LOST);
        }
        self.close_by_id(session.id, session.key, session.timing.ttl.max(Duration::from_millis(500))).await
    }

    /// Closes a session, which may belong to another process.
    async fn close_by_id(&self, session: SessionId, key: SessionKey, timeout: Duration) -> Result<()> {
        let request = Request::Write { key, command: Command::CloseSession { session } };
        match self.group.call(request, timeout).await {
            Err(error) if !error.is_session_rejected() => Err(error::group(&error, Operation::Close)),
            _ => Ok(()),
        }
    }
}

impl Revoke for SessionClient {
    /// Returns whether the session in `handle` exists. Another group may have a session with the same id, but
    /// that group rejects the key, which counts as "does not exist".
    async fn exists(&self, handle: &str) -> Result<bool> {
        let (session, key) = parse_handle(handle).ok_or_else(malformed_handle)?;
        let mut items = match self.group.stream(Request::WatchSession { session, key }, self.timeout).await {
            Err(error) if error.is_session_rejected() => return Ok(false),
            items => items.map_err(|error| error::group(&error, Operation::Close))?,
        };
        match tokio::time::timeout(self.timeout, items.next()).await {
            Ok(Some(Item::Session(event))) => Ok(event != SessionEvent::Gone),
            _ => Err(Error::new(ErrorKind::Unavailable, Operation::Close)
                .with_message("cannot check whether the session exists: the group's leader did not answer")),
        }
    }

    async fn end(&self, handle: &str) -> Result<()> {
        let (session, key) = parse_handle(handle).ok_or_else(malformed_handle)?;
        self.close_by_id(session, key, self.timeout).await
    }
}

/// Parses the text that [`Session::handle`] returns.
fn parse_handle(handle: &str) -> Option<(SessionId, SessionKey)> {
    let (id, key) = handle.split_once(' ')?;
    Some((id.parse().ok()?, SessionKey::from_bytes(u128::from_str_radix(key, 16).ok()?.to_be_bytes())))
}

#[cfg(test)]
mod tests {
    use election_core::backend::Mutex;

    use election_core::backend::TimingExt;

    use super::*;
    use crate::network::{Failure, Security};
    use crate::testing::members::answering;

    const TTL: Duration = Duration::from_millis(100);
    const OPENED: Response = Response::Written { position: 1, outcome: Outcome::Opened { session: 1 } };

    /// Opens a session in a fake group that has no leader until `found`, and whose renewals each take
    /// `renewal`.
    async fn open(found: Instant, renewal: Duration) -> Session {
        let due = Mutex::new(None);
        let answers = move |request| match request {
            _ if Instant::now() < found => Err(Failure::NotLeader { leader: None }),
            Request::Open { .. } => Ok(OPENED),
            Request::Renew { .. } => {
                let mut due = due.lock();
                due.get_or_insert(Instant::now() + renewal);
                due.take_if(|due| *due <= Instant::now())
                    .map(|_| Response::Renewed(true))
                    .ok_or(Failure::NoQuorum)
            }
            request => unreachable!("{request:?}"),
        };
        let members = [(1, answering(answers).await)].into();
        let timeout = Duration::from_secs(60);
        let group = Arc::new(ClusterClient::new("a", &members, None, timeout, &Security::Plaintext));
        let (timing, slow_timing) = (Timing::for_ttl(TTL), Some(Timing::for_ttl(TTL * 100)));
        SessionClient { group, timing, slow_timing, timeout, has_failed: false.into() }.open().await.unwrap()
    }

    #[tokio::test]
    async fn the_search_for_the_group_leader_does_not_use_up_a_new_sessions_ttl() {
        let found = Instant::now() + TTL * 3;
        let session = open(found, Duration::ZERO).await;
        assert!(session.state.opened() >= found);
        assert!(session.timing.ttl == TTL, "TIMING: quick renewals were taken for slow");
    }

    #[tokio::test]
    async fn a_session_gets_a_longer_ttl_if_renewals_are_too_slow() {
        assert_eq!(open(Instant::now() + TTL, TTL / 2).await.state.timing().ttl, TTL * 100);
    }
}
