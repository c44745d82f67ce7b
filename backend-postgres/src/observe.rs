//! Observers, and the lists of candidates and leaders.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use election_core::backend::{LeaderFeed, Sessions};
use election_core::clock::Instant;
use election_core::{CandidateStatus, ElectionName, Error, FencingToken, Kind, Leader, Operation, Result};
use tokio::sync::{Notify, watch};
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};

use crate::backend::Postgres;
use crate::mailbox;
use crate::row::Row;
use crate::session_row::Session;
use crate::watches::{Place, Status, Subject, WatchGuard};

/// What to read.
#[derive(Clone, Copy)]
enum Scope {
    /// The first row of an election.
    Leader,
    /// All rows of an election.
    Queue,
    /// The first rows of all elections with a prefix.
    Leaders,
}

/// Reads the live candidates of the election or prefix `name`.
///
/// It waits until an overdue leader has renewed or expired, and up to `patience` for a closed epoch. Otherwise
/// processes that only read and exit would report a dead leader, or none, for ever. A listing waits for no leader: one
/// dead process would hold up the news of all other elections, and the polls end it in any case.
async fn read(session: &Session, name: &str, scope: Scope, patience: Duration) -> Result<Vec<Row>> {
    let gives_up_at = Instant::now() + patience;
    let (function, arguments) = match scope {
        Scope::Leader => ("list", format!("'{name}', 1")),
        Scope::Queue => ("list_queues", format!("'{name}', '{name}', false")),
        // The tilde sorts after all characters of a name.
        Scope::Leaders => ("list_queues", format!("'{name}', '{name}~', true")),
    };
    let mut watched = None;
    loop {
        let rows = session.call_limited(Operation::Observe, function, &arguments).await?;
        // Not a vacancy: a leader of the previous epoch may still be valid, and its row may be lost.
        let is_closed = rows.last().is_some_and(|row| matches!(row.optional::<u64>(0), Ok(None)));
        if is_closed && Instant::now() >= gives_up_at {
            let why = "the leader is unknown until max_ttl has passed since the failover";
            return Err(Error::new(Kind::Unavailable, Operation::Observe).with_message(why));
        }
        let is_overdue = rows.first().is_some_and(|row| matches!(row.flag(5), Ok(true)));
        if !is_closed && (!is_overdue || matches!(scope, Scope::Leaders)) {
            return Ok(rows);
        }
        let (_, polls) = watched.get_or_insert_with(|| watch(session, name, Subject::Leader));
        tokio::select! {
            _ = polls.changed() => {}
            () = sleep(gives_up_at.saturating_duration_since(Instant::now())), if is_closed => {}
            loss = session.state.ended() => return Err(loss.during(Operation::Observe)),
        }
    }
}

/// While this watch exists, the poller times the subject's sessions, ends the dead ones, and reports every poll.
fn watch(session: &Session, election: &str, subject: Subject) -> (WatchGuard, watch::Receiver<Status>) {
    let serial = session.next_serial();
    (session.watches.guard(election, serial), session.watches.add(election, serial, subject, Status::Waiting))
}

/// Decodes the value of a row, and lets the renewals run first: in a debug build, a long list takes more than a second.
async fn value(row: &Row) -> Result<Vec<u8>> {
    yield_now().await;
    row.bytes(4)
}

fn candidate(row: &Row, value: Vec<u8>) -> Result<CandidateStatus> {
    let token = row.flag(2)?.then_some(FencingToken::new(row.get(0)?));
    let status = CandidateStatus::new(row.get::<String>(3)?, value, token);
    // Only `list_queues` returns that column.
    Ok(match row.get::<String>(9) {
        Ok(attributes) => status.with_key(mailbox::key(row.get(7)?, row.get(8)?), &attributes),
        Err(_) => status,
    })
}

pub(crate) async fn list(session: &Session, election: &ElectionName) -> Result<Vec<CandidateStatus>> {
    let rows =
        read(session, election.as_str(), Scope::Queue, session.database.config.session.timeout).await?;
    let place = |row: &Row| Ok(Place { token: row.get(0)?, version: row.get(1)?, leads: row.flag(2)? });
    session.watches.saw_queue(election.as_str(), &rows.iter().map(place).collect::<Result<Vec<_>>>()?);
    let mut queue = Vec::new();
    for row in &rows {
        queue.push(candidate(row, value(row).await?)?);
    }
    if let Some(next) = queue.first_mut().filter(|first| first.token.is_none()) {
        let why = session.call_limited(Operation::Observe, "blocked_by", &format!("'{election}'")).await?;
        next.blocked_by = Row::only(why)?.optional(0)?;
    }
    Ok(queue)
}

pub(crate) async fn leaders(session: &Session, prefix: &str) -> Result<BTreeMap<ElectionName, Leader>> {
    let mut leaders = BTreeMap::new();
    for row in read(session, prefix, Scope::Leaders, session.database.config.session.timeout).await? {
        if let Ok(election) = ElectionName::new(row.get::<String>(6)?) {
            let token = FencingToken::new(row.get(0)?);
            leaders.insert(election, Leader::new(row.get::<String>(3)?, value(&row).await?, token));
        }
    }
    Ok(leaders)
}

/// Waits until the first row of the queue is of a session that has renewed or joined since the call, or there is none.
pub(crate) async fn confirm_leader(session: &Session, election: &ElectionName) -> Result<bool> {
    let queue =
        read(session, election.as_str(), Scope::Queue, session.database.config.session.timeout).await?;
    let Some(last) = queue.last().map(|row| row.get::<u64>(0)).transpose()? else { return Ok(false) };
    let (_guard, mut polls) = watch(session, election.as_str(), Subject::Leader);
    let mut counters = HashMap::new();
    loop {
        let arguments = format!("'{{\"{election}\"}}', '{{NULL}}', 0");
        let first = Row::only(session.call_limited(Operation::Observe, "poll", &arguments).await?)?;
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
    if let Some(row) = read(session, election.as_str(), Scope::Leader, patience).await?.first()
        && let CandidateStatus { id, value, token: Some(token), .. } = candidate(row, row.bytes(4)?)?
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
    let session = current(sessions, patience).await?;
    let (_guard, mut polls) = watch(&session, election.as_str(), Subject::Leader);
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

/// Watches a queue for as long as one session lasts. It waits at most `patience` for that session.
pub(crate) async fn watch_queue(
    sessions: &Sessions<Postgres>,
    patience: Duration,
    election: &ElectionName,
    changed: &Notify,
) -> Result<()> {
    let session = current(sessions, patience).await?;
    let (seen, mut queues) = watch::channel(None);
    let (_guard, mut polls) = watch(&session, election.as_str(), Subject::Queue(seen));
    loop {
        tokio::select! {
            biased;
            _ = session.state.ended() => return Ok(()),
            _ = queues.changed() => changed.notify_one(),
            _ = polls.changed() => {
                if *polls.borrow() == Status::Unreachable {
                    let why = "the queue cannot be polled: the log says why";
                    return Err(Error::new(Kind::Unavailable, Operation::Observe).with_message(why));
                }
            }
        }
    }
}

async fn current(sessions: &Sessions<Postgres>, patience: Duration) -> Result<Arc<Session>> {
    let session = timeout(patience, sessions.current(Operation::Observe)).await;
    session.map_err(|_| Error::new(Kind::Unavailable, Operation::Observe))?
}
