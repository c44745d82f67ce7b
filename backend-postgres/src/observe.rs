//! Observers, and the lists of candidates and leaders.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use election_core::backend::{LeaderFeed, ListedQueue, Sessions};
use election_core::clock::Instant;
use election_core::{
    CandidateStatus, ElectionName, Error, ErrorKind, FencingToken, Leader, Operation, Result,
};
use tokio::sync::{Notify, watch};
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};

use crate::mailbox;
use crate::poller::Polled;
use crate::row::{Decode, Row, columns, from_hex, required};
use crate::session_row::Session;
use crate::shared::Postgres;
use crate::watches::{Place, Status, Subject, WatchGuard};

/// How many elections one request reads. The session's polls wait behind it.
pub(crate) const ELECTIONS_PER_READ: usize = 128;

/// The rows of `candidates` that [`read`] returns.
#[derive(Clone, Copy)]
enum Scope<'a> {
    /// The first row of an election.
    Leader,
    /// All rows of an election.
    Queue,
    /// The first rows of all elections with a prefix.
    Leaders,
    /// All rows of these elections, which must be sorted.
    Queues(&'a [&'a str]),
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
/// If the leader's renewal is overdue, this waits until the leader has renewed or expired. If elections are
/// still paused after a database failover, this waits for up to `max_wait`. A dead session expires, and the
/// pause ends, only while some process waits for that. So without these waits, processes that only read and
/// exit would report a dead leader, or no leader, for ever.
///
/// `Scope::Leaders` does not wait for overdue leaders. One dead process would delay the result for all other
/// elections, and the poller expires its session anyway.
async fn read(
    session: &Session,
    name: &str,
    scope: Scope<'_>,
    max_wait: Duration,
) -> Result<Vec<(Listed, Row)>> {
    let gives_up_at = Instant::now() + max_wait;
    let queues = |from: &str, to: &str, only_leaders| {
        session.query_of("list_queues", &format!("'{from}', '{to}', {only_leaders}"))
    };
    let query = match scope {
        Scope::Leader => session.query_of("list", &format!("'{name}', 1")),
        Scope::Queue => queues(name, name, false),
        Scope::Queues(names) => {
            let range = queues(name, names.last().unwrap_or(&name), false);
            format!("{range} WHERE election IS NULL OR election IN ('{}')", names.join("', '"))
        }
        // The tilde sorts after every character that is allowed in a name.
        Scope::Leaders => queues(name, &format!("{name}~"), true),
    };
    let mut watched = None;
    loop {
        let (mut rows, mut is_closed) = (Vec::new(), false);
        for mut row in session.read(Operation::Observe, &query).await? {
            match Option::<Listed>::decode(&mut row)? {
                Some(listed) => rows.push((listed, row)),
                // A row of NULLs means that elections are still paused after a database failover. Do not
                // report "no leader": a leader from before the failover may still be valid, although its row
                // may have been lost.
                None => is_closed = true,
            }
        }
        if is_closed && Instant::now() >= gives_up_at {
            let why = "the leader is unknown, because elections pause for `max_ttl` after a database failover or restore: retry later";
            return Err(Error::new(ErrorKind::Unavailable, Operation::Observe).with_message(why));
        }
        let is_overdue = rows.first().is_some_and(|(row, _)| row.is_overdue == Some(true));
        if !is_closed && (!is_overdue || matches!(scope, Scope::Leaders | Scope::Queues(_))) {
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

/// Adds a watch. While the watch exists, the poller monitors the sessions of `subject`, expires the dead ones, and
/// reports the result of every poll.
fn watch(session: &Session, election: &str, subject: Subject) -> (WatchGuard, watch::Receiver<Status>) {
    let serial = session.next_serial();
    (session.watches.guard(election, serial), session.watches.add(election, serial, subject, Status::Waiting))
}

/// Decodes the value of a row. Yields first so that renewals can run, because decoding a long list takes more
/// than a second in a debug build.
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
        queue.push(status(row, &Location::decode(&mut rest)?).await?);
    }
    if let Some(next) = queue.first_mut().filter(|first| first.token.is_none()) {
        let why = session.call_limited(Operation::Observe, "blocked_by", &format!("'{election}'")).await?;
        next.blocked_by = Row::only(why)?;
    }
    Ok(queue)
}

/// Like [`list`], for many elections. Leaves out those whose first candidate does not lead.
pub(crate) async fn queues(
    session: &Session,
    elections: &[ElectionName],
) -> Result<HashMap<ElectionName, ListedQueue>> {
    let mut queues: BTreeMap<&str, ListedQueue> =
        elections.iter().map(|it| (it.as_str(), ListedQueue::default())).collect();
    let max_wait = session.database.config.session.timeout;
    for names in Vec::from_iter(queues.keys().copied()).chunks(ELECTIONS_PER_READ) {
        for (row, mut rest) in read(session, names[0], Scope::Queues(names), max_wait).await? {
            let at = Location::decode(&mut rest)?;
            let queue = required(queues.get_mut(at.election.as_str()))?;
            if row.leads {
                queue.leader_session = Some(at.session.to_string());
            }
            queue.candidates.push(status(row, &at).await?);
        }
    }
    queues.retain(|_, queue| queue.candidates.is_empty() || queue.leader_session.is_some());
    Ok(elections.iter().filter_map(|it| Some((it.clone(), queues.remove(it.as_str())?))).collect())
}

async fn status(row: Listed, at: &Location) -> Result<CandidateStatus> {
    let value = value(&row).await?;
    let status = CandidateStatus::new(row.id, value, row.leads.then_some(FencingToken::new(row.token)));
    Ok(match &at.attributes {
        Some(attributes) => status.with_key(mailbox::key(at.session, at.serial), attributes),
        None => status,
    })
}

pub(crate) async fn leaders(session: &Session, prefix: &str) -> Result<BTreeMap<ElectionName, Leader>> {
    let mut leaders = BTreeMap::new();
    let max_wait = session.database.config.session.timeout;
    for (row, mut rest) in read(session, prefix, Scope::Leaders, max_wait).await? {
        if let Ok(election) = ElectionName::new(Location::decode(&mut rest)?.election) {
            let value = value(&row).await?;
            leaders.insert(election, Leader::new(row.id, value, FencingToken::new(row.token)));
        }
    }
    Ok(leaders)
}

/// Returns whether the election has a live leader. Waits until the first candidate in the queue shows that it
/// is alive, by renewing its session or by having joined after this call began. A candidate of our own
/// session counts as alive at once. The wait also ends if the first candidate ends or the queue is empty.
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

/// Returns the leader, and the status that polls will report for as long as the leader and its value stay the same.
async fn leader(
    session: &Session,
    election: &ElectionName,
    max_wait: Duration,
) -> Result<(Option<Leader>, Status)> {
    if let Some((row, _)) = read(session, election.as_str(), Scope::Leader, max_wait).await?.pop()
        && row.leads
    {
        let leader = Leader::new(row.id, from_hex(&row.hex)?, FencingToken::new(row.token));
        return Ok((Some(leader), Status::Leader(Some((row.token, row.version)))));
    }
    Ok((None, Status::Leader(None)))
}

/// Publishes an election's leaders for as long as one session lasts. Waits at most `max_wait` for a session.
pub(crate) async fn follow(
    sessions: &Sessions<Postgres>,
    max_wait: Duration,
    election: &ElectionName,
    feed: &mut LeaderFeed,
) -> Result<()> {
    let session = current(sessions, max_wait).await?;
    let (_guard, mut polls) = watch(&session, election.as_str(), Subject::Leader);
    // If this is not the first session, observers may still show a leader from before a database failover. So
    // if elections are paused after a failover, do not wait for them to resume: tell the observers
    // immediately that the leader is unknown.
    let max_wait = if session.is_first { max_wait } else { Duration::ZERO };
    loop {
        // A poll does not return the leader's value, so every change needs a separate read.
        let ticket = feed.begin_read();
        let (leader, status) = match leader(&session, election, max_wait).await {
            // Losing the session is not an outage, unless the next session cannot be opened.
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

/// Watches a queue for as long as one session lasts. Waits at most `max_wait` for a session.
pub(crate) async fn watch_queue(
    sessions: &Sessions<Postgres>,
    max_wait: Duration,
    election: &ElectionName,
    changed: &Notify,
) -> Result<()> {
    let session = current(sessions, max_wait).await?;
    let (seen, mut queues) = watch::channel(None);
    let (_guard, mut polls) = watch(&session, election.as_str(), Subject::Queue(seen));
    loop {
        tokio::select! {
            biased;
            _ = session.state.ended() => return Ok(()),
            _ = queues.changed() => changed.notify_one(),
            _ = polls.changed() => {
                if *polls.borrow() == Status::Unreachable {
                    let why = "cannot poll the election's queue: see the log for the cause";
                    return Err(Error::new(ErrorKind::Unavailable, Operation::Observe).with_message(why));
                }
            }
        }
    }
}

async fn current(sessions: &Sessions<Postgres>, max_wait: Duration) -> Result<Arc<Session>> {
    let session = timeout(max_wait, sessions.current(Operation::Observe)).await;
    session.map_err(|_| Error::new(ErrorKind::Unavailable, Operation::Observe))?
}
