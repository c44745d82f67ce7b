//! Lists and watches an election's queue, and lists the queues or the leaders of many elections.

use std::collections::{BTreeMap, HashMap};
use std::pin::pin;
use std::sync::Arc;

use election_core::backend::ListedQueue;
use election_core::{
    CandidateStatus, ElectionName, Error, ErrorKind, FencingToken, Leader, Operation, Result,
};
use futures::future::try_join_all;
use tokio::sync::Notify;
use tokio::time::timeout;
use zookeeper_client as zk;

use crate::config::Config;
use crate::election_watch::{self, ElectionWatch};
use crate::error::ClientError;
use crate::eviction::evict_observed;
use crate::session::{Session, request_retry};
use crate::{mailbox, znode_name};

/// How many znodes one request reads. With the longest names, the request is about 60 KiB. Servers drop the
/// connection if a request exceeds `jute.maxbuffer`, 1 MiB by default. Neither the servers nor this client
/// limit the size of the response.
const BATCH: usize = 128;

/// How many such requests one listing has in flight. Thousands of elections must fit into one timeout, even on a slow link.
const BATCHES_IN_FLIGHT: usize = 8;

/// After a larger response, a listing sends one request at a time, because renewals wait behind the responses.
const SMALL_RESPONSE_BYTES: usize = 128 * 1024;

/// The data and the stat of a znode.
type Data = Result<(Vec<u8>, zk::Stat), zk::Error>;

/// Lists the queue, then reads its records. Fails with a retryable error if all records were deleted in
/// between.
pub(crate) async fn queue(session: &Session, path: &str) -> Result<Vec<CandidateStatus>> {
    session.catch_up(Operation::Observe).await?;
    let names = znode_name::queue(session.candidates(path).await?);
    let paths: Vec<_> = names.iter().map(|name| format!("{path}/{name}")).collect();
    let mut records = Vec::new();
    let mut gone = false;
    for (name, read) in names.iter().zip(data(session, &paths).await?) {
        match read {
            Err(zk::Error::NoNode) => gone = true,
            read => records.push((name, read.map_err(failed)?)),
        }
    }
    match statuses(records) {
        none if gone && none.is_empty() => Err(Error::new(ErrorKind::Unavailable, Operation::Observe)),
        candidates => Ok(candidates),
    }
}

/// Like [`queue`], for many elections. Leaves out those that cannot be read, or that lose a record meanwhile.
pub(crate) async fn queues(
    session: &Session,
    root: &str,
    elections: &[ElectionName],
) -> Result<HashMap<ElectionName, ListedQueue>> {
    session.catch_up(Operation::Observe).await?;
    let listed = children(session, root, elections).await?;
    let listed: Vec<_> =
        listed.into_iter().map(|(election, names)| (election, znode_name::queue(names))).collect();
    let mut paths = Vec::new();
    for (election, names) in &listed {
        paths.extend(names.iter().map(|name| format!("{root}/{election}/{name}")));
    }
    let mut reads = data(session, &paths).await?.into_iter();
    let mut queues = HashMap::new();
    for (election, names) in listed {
        let records: Vec<_> =
            names.iter().zip(&mut reads).filter_map(|(name, read)| Some((name, read.ok()?))).collect();
        if records.len() == names.len() {
            let heartbeat = names.first().and_then(|leader| znode_name::heartbeat_of(leader));
            let leader_session = heartbeat.map(|heartbeat| heartbeat.session.to_string());
            queues.insert(election.clone(), ListedQueue { candidates: statuses(records), leader_session });
        }
    }
    Ok(queues)
}

/// Converts the records of a queue, which must be in order.
fn statuses(records: Vec<(&String, (Vec<u8>, zk::Stat))>) -> Vec<CandidateStatus> {
    let mut candidates: Vec<_> =
        records.into_iter().filter_map(|(name, (value, stat))| status(name, value, &stat)).collect();
    candidates.iter_mut().skip(1).for_each(|waiting| waiting.token = None);
    candidates
}

/// Converts a record to a status, including the token that it would have as leader. Returns `None` if the
/// znode is not a candidate.
fn status(name: &str, value: Vec<u8>, stat: &zk::Stat) -> Option<CandidateStatus> {
    // A persistent sequential znode is not a candidate.
    if znode_name::is_foreign(name) && stat.ephemeral_owner == 0 {
        return None;
    }
    let token = FencingToken::new(stat.czxid.unsigned_abs());
    let status = CandidateStatus::new(znode_name::candidate_id(name), value, Some(token));
    Some(match znode_name::receiver(name) {
        Some((guid, attributes)) => status.with_key(mailbox::key(stat.ephemeral_owner, guid), attributes),
        None => status,
    })
}

/// Notifies `changed` of each change to the records of an election, until the connection breaks.
pub(crate) async fn watch_queue(
    config: &Config,
    session: &Arc<Session>,
    path: &str,
    changed: &Notify,
) -> Result<()> {
    let _budget = session.watch_budget.for_observers(path)?;
    let established = async {
        // Wait for a connection first. The client would otherwise queue the request, which would keep the
        // session open.
        let mut states = session.client.state_watcher();
        while states.state() != zk::SessionState::SyncConnected {
            states.changed().await;
        }
        let permit = session.permit(&session.observing).await;
        let mut watch = ElectionWatch::new(session, path).await;
        watch.set().await.map_err(failed)?;
        permit.answered();
        Ok::<_, Error>(watch)
    };
    let established = timeout(config.session.timeout, established).await;
    let mut watch = established.map_err(|_| config.unanswered(Operation::Observe))??;
    let watcher = watch.set().await.map_err(failed)?;
    changed.notify_one();
    let joined_or_left = Notify::new();
    let mut evict = pin!(evict_observed(session, path, &joined_or_left));
    loop {
        let event = tokio::select! {
            never = &mut evict => never,
            event = timeout(session.timing.ttl * 3, watcher.changed()) => event,
        };
        match event {
            Ok(event) if event.event_type == zk::EventType::Session => return Ok(()),
            Ok(event) if election_watch::child(path, &event).is_some() => {
                changed.notify_one();
                if event.event_type != zk::EventType::NodeDataChanged {
                    joined_or_left.notify_one();
                }
            }
            Ok(_) => {}
            // Poll for permission errors: servers silently stop sending events to a client that loses read access.
            Err(_) => match session.client.list_children(path).await {
                Ok(_) | Err(zk::Error::NoNode) => {}
                Err(error) => return Err(failed(error)),
            },
        }
    }
}

/// Reads the leaders of the elections whose names begin with `prefix`. This takes two requests, and two more
/// for each [`BATCH`] of elections. Elections that these credentials may not read are omitted, because
/// several users can share a root.
pub(crate) async fn leaders(
    session: &Session,
    root: &str,
    prefix: &str,
) -> Result<BTreeMap<ElectionName, Leader>> {
    session.catch_up(Operation::Observe).await?;
    let mut elections = session.candidates(root).await?;
    elections.retain(|name| name.starts_with(prefix));
    let elections: Vec<_> = elections.iter().filter_map(|name| ElectionName::new(name).ok()).collect();
    let listed = children(session, root, &elections).await?;
    let firsts: Vec<_> =
        listed.iter().filter_map(|(election, names)| Some((*election, znode_name::first(names)?))).collect();
    let paths: Vec<_> = firsts.iter().map(|(election, name)| format!("{root}/{election}/{name}")).collect();
    let reads = data(session, &paths).await?;
    let mut leaders = BTreeMap::new();
    for ((election, name), read) in firsts.into_iter().zip(reads) {
        let first = match read {
            Err(zk::Error::NoAuth) => continue,
            read => read.ok().and_then(|(value, stat)| status(name, value, &stat)),
        };
        let first = match first {
            Some(first) => Some(first),
            // The first child has just been deleted, or is not a candidate. Another record may lead, so
            // read the whole queue.
            None => {
                let path = format!("{root}/{election}");
                match request_retry().run(|| queue(session, &path)).await {
                    Err(error) if error.kind() == ErrorKind::PermissionDenied => continue,
                    read => read?.into_iter().next(),
                }
            }
        };
        if let Some(CandidateStatus { id, value, token: Some(token), .. }) = first {
            leaders.insert(election.clone(), Leader::new(id, value, token));
        }
    }
    Ok(leaders)
}

/// Lists the children of each election that these credentials may read.
async fn children<'a>(
    session: &Session,
    root: &str,
    elections: &'a [ElectionName],
) -> Result<Vec<(&'a ElectionName, Vec<String>)>> {
    let paths: Vec<_> = elections.iter().map(|election| format!("{root}/{election}")).collect();
    let reads = read_each(session, &paths, |reader, path| reader.add_get_children(path)).await?;
    let mut listed = Vec::new();
    for (election, read) in elections.iter().zip(reads) {
        match read {
            zk::MultiReadResult::Children { children } => listed.push((election, children)),
            zk::MultiReadResult::Error { err: zk::Error::NoNode } => listed.push((election, Vec::new())),
            zk::MultiReadResult::Error { err } if err != zk::Error::NoAuth => return Err(failed(err)),
            _ => {}
        }
    }
    Ok(listed)
}

/// Reads the znode at each path.
pub(crate) async fn data(session: &Session, paths: &[String]) -> Result<Vec<Data>> {
    let reads = read_each(session, paths, |reader, path| reader.add_get_data(path)).await?;
    let data = |read| match read {
        zk::MultiReadResult::Data { data, stat } => Ok((data, stat)),
        zk::MultiReadResult::Error { err } => Err(err),
        _ => Err(zk::Error::UnexpectedError("unexpected response to the read of a znode".into())),
    };
    Ok(reads.into_iter().map(data).collect())
}

/// Sends one request for each [`BATCH`] of paths.
async fn read_each(
    session: &Session,
    paths: &[String],
    add: fn(&mut zk::MultiReader<'_>, &str) -> Result<(), zk::Error>,
) -> Result<Vec<zk::MultiReadResult>> {
    let request = async |batch: &[String]| {
        let mut reader = session.client.new_multi_reader();
        batch.iter().try_for_each(|path| add(&mut reader, path))?;
        let permit = session.permit(&session.observing).await;
        let read = reader.commit().await;
        permit.answered();
        read
    };
    let (mut batches, mut reads, mut at_a_time) = (paths.chunks(BATCH), Vec::new(), 1);
    while batches.len() > 0 {
        let requests: Vec<_> = batches.by_ref().take(at_a_time).map(request).collect();
        let responses = try_join_all(requests).await.map_err(failed)?;
        let is_small =
            responses.iter().all(|reads| reads.iter().map(size).sum::<usize>() < SMALL_RESPONSE_BYTES);
        at_a_time = if is_small { BATCHES_IN_FLIGHT } else { 1 };
        reads.extend(responses.into_iter().flatten());
    }
    Ok(reads)
}

fn size(read: &zk::MultiReadResult) -> usize {
    match read {
        zk::MultiReadResult::Data { data, .. } => data.len(),
        zk::MultiReadResult::Children { children } => children.iter().map(String::len).sum(),
        _ => 0,
    }
}

fn failed(error: zk::Error) -> Error {
    ClientError(Operation::Observe, error).into()
}
