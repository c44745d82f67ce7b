//! Observers, and the lists of candidates and leaders.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use election_core::backend::{ErrorExt, LeaderFeed, Sessions};
use election_core::clock::Instant;
use election_core::{
    CandidateStatus, ElectionName, Error, ErrorKind, FencingToken, Leader, Operation, Result,
};
use tokio::sync::{Notify, watch};
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};

use crate::backend::Postgres;
use crate::mailbox;
use crate::poller::Polled;
use crate::row::{Decode, Row, columns, from_hex, required};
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

columns! {
    /// A row of `list`, or the first columns of `list_queues`.
    struct Listed { token: u64, version: u64, leads: bool, id: String, hex: String, is_overdue: Option<bool> }
}

columns! {
    /// The remaining columns of `list_queues`.
    struct Location { election: String, session: i64, serial: u64, attributes: Option<String> }
}

/// Reads the live candidates of the election or prefix `name`.
///
/// It waits until an overdue leader has renewed or expired, and up to `patience` for a closed epoch. Otherwise
/// processes that only read and exit would report a dead leader, or none, for ever. A listing waits for no leader: one
/// dead process would hold up the news of all other elections, and the polls end it in any case.
async fn read(session: &Session, name: &str, scope: Scope, patience: Duration) -> Result<Vec<(Listed, Row)>> {
    let gives_up_at = Instant::now() + patience;
    let (function, arguments) = match scope {
        Scope::Leader => ("list", format!("'{name}', 1")),
        Scope::Queue => ("list_queues", format!("'{name}', '{name}', false")),
        // The tilde sorts after all characters of a name.
        Scope::Leaders => ("list_queues", format!("'{name}', '{name}~', true")),
    };
    let mut watched = None;
    loop {
        let (mut rows, mut is_closed) = (Vec::new(), false);
        for mut row in session.call_limited(Operation::Observe, function, &arguments).await? {
            match Option::<Listed>::decode(&mut row)? {
                Some(listed) => rows.push((listed, row)),
                // Not a vacancy: a leader of the previous epoch may still be valid, and its row may be lost.
                None => is_closed = true,
            }
        }
        if is_closed && Instant::now() >= gives_up_at {
            let why = "the leader is unknown until max_ttl has passed since the failover";
            return Err(Error::new(ErrorKind::Unavailable, Operation::Observe).with_message(why));
        }
        let is_overdue = rows.first().is_some_and(|(row, _)| row.is_overdue == Some(true));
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
async fn value(row: &Listed) -> Result<Vec<u8>> {
    yield_now().await;
    from_hex(&row.hex)
}

pub(crate) async fn list(session: &Session, election: &ElectionName) -> Result<Vec<CandidateStatus>> {
    let rows =
        read(session, election.as_str(), Scope::Queue, session.database.config.session.timeout).await?;
    let place = |row: &Listed| Place { token: row.token, version: row.version, leads: row.leads };
    session.watches.saw_queue(election.as_str(), &rows.iter().map(|(row, _)| place(row)).collect::<Vec<_>>());
    let mut queue = Vec::new();
    for (row, mut rest) in rows {
        let (value, at) = (value(&row).await?, Location::decode(&mut rest)?);
        let status = CandidateStatus::new(row.id, value, row.leads.then_some(FencingToken::new(row.token)));
        queue.push(match at.attributes {
            Some(attributes) => status.with_key(mailbox::key(at.session, at.serial), &attributes),
            None => status,
        });
    }
    if let Some(next) = queue.first_mut().filter(|first| first.token.is_none()) {
        let why = session.call_limited(Operation::Observe, "blocked_by", &format!("'{election}'")).await?;
        next.blocked_by = Row::only(why)?;
    }
    Ok(queue)
}

pub(crate) async fn leaders(session: &Session, prefix: &str) -> Result<BTreeMap<ElectionName, Leader>> {
    let mut leaders = BTreeMap::new();
    let patience = session.database.config.session.timeout;
    for (row, mut rest) in read(session, prefix, Scope::Leaders, patience).await? {
        if let Ok(election) = ElectionName::new(Location::decode(&mut rest)?.election) {
            let value = value(&row).await?;
            leaders.insert(election, Leader::new(row.id, value, FencingToken::new(row.token)));
        }
    }
    Ok(leaders)
}

/// Waits until the first row of the queue is of a session that has renewed or joined since the call, or there is none.
pub(crate) async fn confirm_leader(session: &Session, election: &ElectionName) -> Result<bool> {
    let queue =
        read(session, election.as_str(), Scope::Queue, session.database.config.session.timeout).await?;
    let Some(last) = queue.last().map(|(row, _)| row.token) else { return Ok(false) };
    let (_guard, mut polls) = watch(session, election.as_str(), Subject::Leader);
    let mut counters = HashMap::new();
    loop {
        let arguments = format!("'{{\"{election}\"}}', '{{NULL}}', 0");
        let first: Polled = Row::only(session.call_limited(Operation::Observe, "poll", &arguments).await?)?;
        let Some(owner) = first.session else { return Ok(false) };
        let (has_ended, renewals) = (required(first.has_ended)?, required(first.renewals)?);
        let has_renewed = *counters.entry(owner).or_insert(renewals) != renewals;
        if has_ended || has_renewed || owner == session.id || required(first.token)? > last {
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
    if let Some((row, _)) = read(session, election.as_str(), Scope::Leader, patience).await?.pop()
        && row.leads
    {
        let leader = Leader::new(row.id, from_hex(&row.hex)?, FencingToken::new(row.token));
        return Ok((Some(leader), Status::Leader(Some((row.token, row.version)))));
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
            Err(error) if error.kind() == ErrorKind::SessionLost => return Ok(()),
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
                    return Err(Error::new(ErrorKind::Unavailable, Operation::Observe).with_message(why));
                }
            }
        }
    }
}

async fn current(sessions: &Sessions<Postgres>, patience: Duration) -> Result<Arc<Session>> {
    let session = timeout(patience, sessions.current(Operation::Observe)).await;
    session.map_err(|_| Error::new(ErrorKind::Unavailable, Operation::Observe))?
}
