//! Observers, and the list of candidates.

use std::convert::Infallible;
use std::sync::Arc;

use election_core::backend::{LeaderFeed, Observe, Observers};
use election_core::clock::Instant;
use election_core::{
    Backoff, CandidateStatus, ElectionName, Error, FencingToken, Kind, Leader, Operation, Result,
};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::database::{Row, literal};
use crate::error::BACKEND;
use crate::session::Session;
use crate::shared::Shared;
use crate::watches::{Status, WatchGuard};

/// Reads the first `limit` rows of a queue.
///
/// A former primary still answers reads. But a newer epoch elects no leader while a session of an older one is valid,
/// so the response is current if the session is valid after it.
async fn read(
    shared: &Shared,
    session: &Session,
    election: &ElectionName,
    limit: Option<u32>,
) -> Result<Vec<Row>> {
    let read = session.state.campaign(async {
        let permit = shared.limiter.acquire(shared.timeout).await?;
        let rows =
            session.call(Operation::Observe, "list", &format!("'{election}', {}", literal(limit))).await?;
        permit.answered();
        Ok(rows)
    });
    let rows = read.await?;
    session.state.valid().map_err(|loss| loss.during(Operation::Observe))?;
    // Not a vacancy: a leader of the previous epoch may still be valid, and its row may be lost.
    if rows.last().is_some_and(|row| matches!(row.optional::<u64>(0), Ok(None))) {
        let why = "the leader is unknown until max_ttl has passed since the failover";
        return Err(Error::new(Kind::Unavailable, Operation::Observe).with_message(why));
    }
    Ok(rows)
}

fn candidate(row: &Row) -> Result<CandidateStatus> {
    let token = row.flag(2)?.then_some(FencingToken::new(row.get(0)?));
    Ok(CandidateStatus { id: row.get(3)?, value: row.bytes(4)?.into(), token })
}

pub(crate) async fn candidates(shared: &Shared, election: &ElectionName) -> Result<Vec<CandidateStatus>> {
    let session = shared.sessions.current(Operation::Observe).await?;
    read(shared, &session, election, None).await?.iter().map(candidate).collect()
}

/// An observer's watch, on one session.
struct Observation {
    session: Arc<Session>,
    polls: watch::Receiver<Status>,
    _guard: WatchGuard,
}

impl Observation {
    async fn begin(shared: &Shared, election: &ElectionName) -> Result<Self> {
        let session = timeout(shared.timeout, shared.sessions.current(Operation::Observe)).await;
        let session = session.map_err(|_| Error::new(Kind::Unavailable, Operation::Observe))??;
        let serial = session.next_serial();
        let polls = session.watches.add(election, serial, None, Status::Waiting);
        Ok(Self { _guard: session.watches.guard(election, serial), session, polls })
    }

    /// Returns the leader, and the status that polls report as long as it and its value stay the same.
    async fn leader(&self, shared: &Shared, election: &ElectionName) -> Result<(Option<Leader>, Status)> {
        if let Some(row) = read(shared, &self.session, election, Some(1)).await?.first()
            && let CandidateStatus { id, value, token: Some(token) } = candidate(row)?
        {
            return Ok((Some(Leader { id, value, token }), Status::Leader(Some((token.get(), row.get(1)?)))));
        }
        Ok((None, Status::Leader(None)))
    }

    /// Waits until a poll reports another status, or the session ends.
    async fn changed(&mut self, from: Status) {
        let changed = async { while self.polls.changed().await.is_ok() && *self.polls.borrow() == from {} };
        tokio::select! {
            _ = self.session.state.ended() => {}
            () = changed => {}
        }
    }
}

impl Observe for Shared {
    const BACKEND: &'static str = BACKEND;

    fn observers(&self) -> &Observers {
        &self.observers
    }

    async fn closed(&self) {
        self.sessions.closed().await;
    }

    async fn follow(&self, election: &ElectionName, feed: &mut LeaderFeed) -> Result<Infallible> {
        let mut backoff = Backoff::default();
        loop {
            let error = match Observation::begin(self, election).await {
                Ok(mut observation) => loop {
                    // Polls carry no values, so every change needs a read.
                    let ticket = feed.begin_read();
                    let (leader, status) = match observation.leader(self, election).await {
                        Ok(read) => read,
                        Err(error) => break error,
                    };
                    feed.publish_read(ticket, leader)?;
                    backoff.reset();
                    tokio::select! {
                        () = feed.read_requested() => {}
                        () = observation.changed(status) => {}
                    }
                },
                Err(error) => error,
            };
            match error.kind() {
                // Not an outage, unless the next session cannot be opened.
                Kind::SessionLost => {}
                _ if error.is_retryable() => feed.disconnected(Instant::now()),
                _ => return Err(error),
            }
            sleep(backoff.next_delay()).await;
        }
    }
}
