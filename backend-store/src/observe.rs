//! The operations that need no candidacy: observing and listing elections, and asking a candidate to step
//! down or requeue.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use election_core::backend::{LeaderFeed, ListedQueue, random};
use election_core::{CandidateStatus, Checkpoint, ElectionName, ErrorKind, FencingToken, Leader, Result};
use futures::{StreamExt, TryStreamExt, stream};
use tokio::sync::Notify;

use crate::cells::{ELECTION, ElectionCell};
use crate::election::{Edit, ListedCell, Watch, Watcher};
use crate::error::{error, log_failure};
use crate::meta::{check_open, until_open};
use crate::poller::poll;
use crate::session::{IN_FLIGHT, Session};
use crate::store::Version;

/// Reads the election's cell, without the records of ended sessions. If the store is new or may have lost
/// data, first waits until it allows elections.
async fn read(election: &Watch) -> Result<Arc<ElectionCell>> {
    until_open(&election.session).await?;
    election.session.run(|| election.read_live()).await
}

pub(crate) async fn list(session: &Arc<Watcher>, name: &ElectionName) -> Result<Vec<CandidateStatus>> {
    Ok(read(&Watch::of(session, name)).await?.candidates())
}

/// Returns `true` once the session of the first record has been seen alive, or `false` once the queue is
/// empty.
pub(crate) async fn confirm_leader(session: &Arc<Watcher>, name: &ElectionName) -> Result<bool> {
    let election = Watch::of(session, name);
    let mut copies = election.copy.subscribe();
    read(&election).await?;
    loop {
        let polled = session.timers_changed.notified();
        let cell = copies.borrow_and_update().0.clone();
        let Some(owner) = cell.queue.first().map(|first| &first.session) else { return Ok(false) };
        let was_seen_alive = session.timers.lock().was_seen_alive(owner);
        // Read the session's cell too: in a listing, the write that marks a session as ended looks like a
        // renewal.
        if *owner == session.id || was_seen_alive && !session.run(|| session.look_up(owner)).await? {
            return Ok(true);
        }
        let news = async {
            tokio::select! {
                () = polled => Ok(()),
                _ = copies.changed() => Ok(()),
            }
        };
        session.state.campaign(news).await?;
    }
}

/// Follows an election for as long as the session lasts.
pub(crate) async fn follow(session: &Arc<Watcher>, name: &ElectionName, feed: &mut LeaderFeed) -> Result<()> {
    // If the store has lost data, existing observers may still show a leader from before the loss. Fail
    // immediately rather than wait until elections are allowed again, so that the observers learn that the
    // leader is unknown.
    if !session.is_first {
        check_open(session)?;
    }
    let election = Watch::of(session, name);
    let (mut copies, mut outages) = (election.copy.subscribe(), election.outages.subscribe());
    loop {
        let ticket = feed.begin_read();
        match read(&election).await {
            // A lost session does not count as an outage, unless the next session cannot be opened.
            Err(error) if error.kind() == ErrorKind::SessionLost => return Ok(()),
            read => feed.publish_read(ticket, read?.leader())?,
        }
        loop {
            tokio::select! {
                biased;
                _ = session.state.ended() => return Ok(()),
                () = feed.read_requested() => break,
                _ = outages.changed() => return Err(error(ErrorKind::Unavailable, &*outages.borrow())),
                _ = copies.changed() => feed.publish(election.cell().leader())?,
            }
        }
    }
}

/// Watches a queue for as long as the session lasts.
pub(crate) async fn watch_queue(session: &Arc<Watcher>, name: &ElectionName, changed: &Notify) -> Result<()> {
    let election = Watch::of(session, name);
    let (mut copies, mut outages) = (election.copy.subscribe(), election.outages.subscribe());
    loop {
        // The coordinator responds by listing the queue, which refreshes the cached cell.
        changed.notify_one();
        let known = election.cell().candidates();
        tokio::select! {
            biased;
            _ = session.state.ended() => return Ok(()),
            _ = outages.changed() => return Err(error(ErrorKind::Unavailable, &*outages.borrow())),
            _ = copies.wait_for(|(cell, _)| cell.candidates() != known) => {}
        }
    }
}

pub(crate) async fn send(session: &Arc<Watcher>, name: &ElectionName, to: &str, request: &str) -> Result<()> {
    let election = Watch::of(session, name);
    let request = (random(), request.to_owned());
    let post = |cell: &mut ElectionCell| {
        let Some(entry) = cell.queue.iter_mut().find(|entry| entry.key() == to) else {
            return Ok(Edit::Leave(()));
        };
        entry.request = Some(request.clone());
        Ok(Edit::Write(()))
    };
    let attempt = || async {
        election.read().await?;
        election.update(post).await
    };
    session.run(attempt).await
}

pub(crate) async fn checkpoint(session: &Arc<Watcher>, name: &ElectionName) -> Result<Checkpoint> {
    let election = Watch::of(session, name);
    Ok(checkpoint_of(session, &*session.run(|| election.read()).await?))
}

pub(crate) fn checkpoint_of(session: &Session, cell: &ElectionCell) -> Checkpoint {
    let (checkpoint, saved_in) = match &cell.checkpoint {
        Some(saved) => {
            (Checkpoint::new(saved.value.bytes.clone(), FencingToken::new(saved.token)), &saved.generation)
        }
        None => (Checkpoint::default(), &None),
    };
    checkpoint.stale_if(*saved_in != session.generation.name).with_epoch_age(session.generation.age())
}

pub(crate) async fn remove_checkpoint(session: &Arc<Watcher>, name: &ElectionName) -> Result<bool> {
    let election = Watch::of(session, name);
    let last_save = |cell: &ElectionCell| cell.checkpoint.as_ref().map(|saved| (saved.token, saved.sequence));
    let first_read = last_save(&*read(&election).await?);
    // The last candidates of an unused election may have crashed, so wait for dead sessions to expire.
    confirm_leader(session, name).await?;
    let remove = |cell: &mut ElectionCell| {
        let is_removed = first_read.is_some() && cell.checkpoint.is_none();
        if !is_removed && (!cell.queue.is_empty() || last_save(cell) != first_read) {
            return Ok(Edit::Leave(false));
        }
        cell.checkpoint = None;
        Ok(if first_read.is_some() { Edit::Write(true) } else { Edit::Leave(true) })
    };
    session.run(|| election.update(remove)).await
}

pub(crate) async fn leaders(session: &Watcher, prefix: &str) -> Result<BTreeMap<ElectionName, Leader>> {
    until_open(session).await?;
    let mut leaders = BTreeMap::new();
    for (name, cell) in cells(session, |name| name.starts_with(prefix)).await? {
        if let Some(first) = cell.as_ref().and_then(|cell| cell.queue.first())
            && let Some(leader) = first.leader()
            && !session.retry().run(|| session.has_ended(&first.session)).await?
        {
            leaders.insert(name, leader);
        }
    }
    Ok(leaders)
}

/// Like [`list`], for many elections. Leaves out those that have a record of an ended session.
pub(crate) async fn queues(
    session: &Watcher,
    names: &[ElectionName],
) -> Result<HashMap<ElectionName, ListedQueue>> {
    until_open(session).await?;
    let mut queues = HashMap::new();
    'elections: for (name, cell) in named_cells(session, names).await? {
        for entry in &cell.queue {
            if session.retry().run(|| session.has_ended(&entry.session)).await? {
                continue 'elections;
            }
        }
        let leader_session = cell.queue.first().map(|first| first.session.as_str().to_owned());
        queues.insert(name, ListedQueue { candidates: cell.candidates(), leader_session });
    }
    Ok(queues)
}

pub(crate) async fn read_checkpoints(
    session: &Watcher,
    names: &[ElectionName],
) -> Result<HashMap<ElectionName, Checkpoint>> {
    let cells = named_cells(session, names).await?;
    Ok(cells.into_iter().map(|(name, cell)| (name, checkpoint_of(session, &cell))).collect())
}

pub(crate) async fn checkpoints(session: &Watcher) -> Result<Vec<ElectionName>> {
    let all = cells(session, |_| true).await?.into_iter();
    Ok(all.filter_map(|(name, cell)| cell?.checkpoint.is_some().then_some(name)).collect())
}

/// Reads those of the elections that have a readable cell.
async fn named_cells(
    session: &Watcher,
    names: &[ElectionName],
) -> Result<Vec<(ElectionName, Arc<ElectionCell>)>> {
    let names: HashSet<_> = names.iter().map(ElectionName::as_str).collect();
    let cells = cells(session, |name| names.contains(name)).await?;
    Ok(cells.into_iter().filter_map(|(name, cell)| Some((name, cell?))).collect())
}

/// Lists the store, and reads the wanted elections that have changed since the last call.
async fn cells(
    session: &Watcher,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<Vec<(ElectionName, ListedCell)>> {
    let mut reads = Vec::new();
    let listing = session.run(|| poll(session)).await?;
    session.listed.lock().retain(|key, (version, _)| listing.get(key) == Some(version));
    for (key, version) in listing {
        let name = key.strip_prefix(ELECTION).filter(|name| is_wanted(name));
        if let Some(Ok(name)) = name.map(ElectionName::new) {
            reads.push(async move { Ok((name, Box::pin(cell(session, key, version)).await?)) });
        }
    }
    stream::iter(reads).buffer_unordered(IN_FLIGHT).try_collect().await
}

async fn cell(session: &Watcher, key: String, listed: Version) -> Result<ListedCell> {
    if let Some((_, known)) = session.listed.lock().get(&key).filter(|(version, _)| *version == listed) {
        return Ok(known.clone());
    }
    let Some(found) = session.run(|| session.get(&key)).await? else { return Ok(None) };
    let cell = ElectionCell::decode(&key, Some(found.value), &session.generation.name);
    let cell =
        cell.inspect_err(|error| log_failure("skipping an unreadable election", error)).ok().map(Arc::new);
    cell.iter().for_each(|cell| session.process.saw_token(cell.last_token));
    session.listed.lock().insert(key, (found.version, cell.clone()));
    Ok(cell)
}
