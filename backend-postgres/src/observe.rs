//! Observers, and the list of candidates.

use std::collections::HashMap;
use std::time::Duration;

use election_core::backend::{LeaderFeed, Sessions};
use election_core::{CandidateStatus, ElectionName, Error, FencingToken, Kind, Leader, Operation, Result};
use tokio::time::timeout;

use crate::backend::Postgres;
use crate::database::{Row, literal};
use crate::session::Session;
use crate::watches::Status;

/// Calls a function when the limiter allows it, unless the session ends first.
async fn call(session: &Session, function: &str, arguments: &str) -> Result<Vec<Row>> {
    let call = session.state.campaign(async {
        let permit = session.database.limiter.acquire(session.database.config.session.timeout).await?;
        let rows = session.call(Operation::Observe, function, arguments).await?;
        permit.answered();
        Ok(rows)
    });
    call.await
}

/// Reads the first `limit` rows of a queue.
///
/// A former primary still answers reads. But a newer epoch elects no leader while a session of an older one is valid,
/// so the response is current if the session is valid after it.
async fn read(session: &Session, election: &ElectionName, limit: Option<u32>) -> Result<Vec<Row>> {
    let rows = call(session, "list", &format!("'{election}', {}", literal(limit))).await?;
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

/// Waits until the first row of the queue is of a session that has renewed or joined since the call, or there is none.
pub(crate) async fn confirm_leader(session: &Session, election: &ElectionName) -> Result<bool> {
    let queue = read(session, election, None).await?;
    let Some(last) = queue.last().map(|row| row.get::<u64>(0)).transpose()? else { return Ok(false) };
    // With this watch, the poller times the leader's session, and ends it if it is dead.
    let serial = session.next_serial();
    let _guard = session.watches.guard(election, serial);
    let mut polls = session.watches.add(election, serial, None, Status::Waiting);
    let mut counters = HashMap::new();
    loop {
        let first = Row::only(call(session, "poll", &format!("'{{\"{election}\"}}', '{{NULL}}', 0")).await?)?;
        let Some(owner) = first.optional::<i64>(5)? else { return Ok(false) };
        let has_ended = first.flag(8)?;
        let renewals = first.get::<i64>(6)?;
        let has_renewed = *counters.entry(owner).or_insert(renewals) != renewals;
        if has_ended || has_renewed || owner == session.id || first.get::<u64>(3)? > last {
            return Ok(!has_ended);
        }
        tokio::select! {
            _ = polls.changed() => {}
            loss = session.state.ended() => return Err(loss.during(Operation::Observe)),
        }
    }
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
