//! Observers, and the list of candidates.

use std::time::Duration;

use election_core::backend::{LeaderFeed, Sessions};
use election_core::{CandidateStatus, ElectionName, Error, FencingToken, Kind, Leader, Operation, Result};
use tokio::time::timeout;

use crate::backend::Postgres;
use crate::database::{Row, literal};
use crate::session::Session;
use crate::watches::Status;

/// Reads the first `limit` rows of a queue.
///
/// A former primary still answers reads. But a newer epoch elects no leader while a session of an older one is valid,
/// so the response is current if the session is valid after it.
async fn read(session: &Session, election: &ElectionName, limit: Option<u32>) -> Result<Vec<Row>> {
    let read = session.state.campaign(async {
        let permit = session.database.limiter.acquire(session.database.config.session.timeout).await?;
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
    Ok(CandidateStatus::new(row.get::<String>(3)?, row.bytes(4)?, token))
}

pub(crate) async fn list(session: &Session, election: &ElectionName) -> Result<Vec<CandidateStatus>> {
    read(session, election, None).await?.iter().map(candidate).collect()
}

/// Returns the leader, and the status that polls report as long as it and its value stay the same.
async fn leader(session: &Session, election: &ElectionName) -> Result<(Option<Leader>, Status)> {
    if let Some(row) = read(session, election, Some(1)).await?.first()
        && let CandidateStatus { id, value, token: Some(token), .. } = candidate(row)?
    {
        return Ok((Some(Leader::new(id, value, token)), Status::Leader(Some((token.get(), row.get(1)?)))));
    }
    Ok((None, Status::Leader(None)))
}

/// Follows an election for as long as one session lasts. It waits at most `patience` for that session.
pub(crate) async fn follow(
    sessions: &Sessions<Postgres>,
    patience: Duration,
    election: &ElectionName,
    feed: &mut LeaderFeed,
) -> Result<()> {
    let session = timeout(patience, sessions.current(Operation::Observe)).await;
    let session = session.map_err(|_| Error::new(Kind::Unavailable, Operation::Observe))??;
    let serial = session.next_serial();
    let _guard = session.watches.guard(election, serial);
    let mut polls = session.watches.add(election, serial, None, Status::Waiting);
    loop {
        // Polls carry no values, so every change needs a read.
        let ticket = feed.begin_read();
        let (leader, status) = match leader(&session, election).await {
            // Not an outage, unless the next session cannot be opened.
            Err(error) if error.kind() == Kind::SessionLost => return Ok(()),
            read => read?,
        };
        feed.publish_read(ticket, leader)?;
        tokio::select! {
            () = feed.read_requested() => {}
            () = async { while polls.changed().await.is_ok() && *polls.borrow() == status {} } => {}
            _ = session.state.ended() => return Ok(()),
        }
    }
}
