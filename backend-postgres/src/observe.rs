//! Observers, and the list of candidates.

use std::collections::HashMap;
use std::time::Duration;

use election_core::backend::{LeaderFeed, Sessions};
use election_core::clock::Instant;
use election_core::{CandidateStatus, ElectionName, Error, FencingToken, Kind, Leader, Operation, Result};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::backend::Postgres;
use crate::database::{Row, literal};
use crate::session_row::{Format, Session};
use crate::watches::{Status, WatchGuard};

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
///
/// It waits until an overdue leader has renewed or expired, and up to `patience` for a closed epoch. Otherwise
/// processes that only read and exit would report a dead leader, or none, for ever.
async fn read(
    session: &Session,
    election: &ElectionName,
    limit: Option<u32>,
    patience: Duration,
) -> Result<Vec<Row>> {
    let gives_up_at = Instant::now() + patience;
    let function = if session.format == Format::Current { "list_checked" } else { "list" };
    let mut watch = None;
    loop {
        let rows = call(session, function, &format!("'{election}', {}", literal(limit))).await?;
        session.state.valid().map_err(|loss| loss.during(Operation::Observe))?;
        // Not a vacancy: a leader of the previous epoch may still be valid, and its row may be lost.
        let is_closed = rows.last().is_some_and(|row| matches!(row.optional::<u64>(0), Ok(None)));
        if is_closed && Instant::now() >= gives_up_at {
            let why = "the leader is unknown until max_ttl has passed since the failover";
            return Err(Error::new(Kind::Unavailable, Operation::Observe).with_message(why));
        }
        let is_overdue = rows.first().is_some_and(|row| matches!(row.flag(5), Ok(true)));
        if !is_closed && !is_overdue {
            return Ok(rows);
        }
        let (_, polls) = watch.get_or_insert_with(|| watch_leader(session, election));
        tokio::select! {
            _ = polls.changed() => {}
            () = sleep(gives_up_at.saturating_duration_since(Instant::now())), if is_closed => {}
            loss = session.state.ended() => return Err(loss.during(Operation::Observe)),
        }
    }
}

/// While this watch exists, the poller times the leader's session, ends it if it is dead, and reports every poll.
fn watch_leader(session: &Session, election: &ElectionName) -> (WatchGuard, watch::Receiver<Status>) {
    let serial = session.next_serial();
    (session.watches.guard(election, serial), session.watches.add(election, serial, None, Status::Waiting))
}

fn candidate(row: &Row) -> Result<CandidateStatus> {
    let token = row.flag(2)?.then_some(FencingToken::new(row.get(0)?));
    Ok(CandidateStatus::new(row.get::<String>(3)?, row.bytes(4)?, token))
}

pub(crate) async fn list(session: &Session, election: &ElectionName) -> Result<Vec<CandidateStatus>> {
    read(session, election, None, session.database.config.session.timeout)
        .await?
        .iter()
        .map(candidate)
        .collect()
}

/// Waits until the first row of the queue is of a session that has renewed or joined since the call, or there is none.
pub(crate) async fn confirm_leader(session: &Session, election: &ElectionName) -> Result<bool> {
    let queue = read(session, election, None, session.database.config.session.timeout).await?;
    let Some(last) = queue.last().map(|row| row.get::<u64>(0)).transpose()? else { return Ok(false) };
    let (_guard, mut polls) = watch_leader(session, election);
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
async fn leader(
    session: &Session,
    election: &ElectionName,
    patience: Duration,
) -> Result<(Option<Leader>, Status)> {
    if let Some(row) = read(session, election, Some(1), patience).await?.first()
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
    let (_guard, mut polls) = watch_leader(&session, election);
    // After an earlier session, observers may still show a leader of its epoch, and are told at once that it is unknown.
    let patience = if session.is_first { patience } else { Duration::ZERO };
    loop {
        // Polls carry no values, so every change needs a read.
        let ticket = feed.begin_read();
        let (leader, status) = match leader(&session, election, patience).await {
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
