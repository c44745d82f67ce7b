//! Reads and watches an election's queue, and reads the leaders of many elections.

use std::collections::BTreeMap;
use std::time::Duration;

use election_core::{ElectionName, FencingToken, Leader, Operation, Result};
use tokio::sync::Notify;

use crate::error;
use crate::network::{ClusterClient, Request, Response};
use crate::state_machine::QueueEntry;

/// Reads the queue of an election page by page, the leader first. Each page may take up to `timeout`. Each entry comes
/// with its attributes.
pub(crate) async fn read_queue(
    client: &ClusterClient,
    election: &ElectionName,
    timeout: Duration,
) -> Result<Vec<(QueueEntry, String)>> {
    let mut queue: Vec<(QueueEntry, String)> = Vec::new();
    loop {
        let after = queue.last().map_or(0, |(last, _)| last.position);
        let response =
            client.call(Request::Queue { election: election.as_str().into(), after }, timeout).await;
        let length = queue.len();
        match response.map_err(|failed| error::group(&failed, Operation::Observe).with_election(election))? {
            Response::Queue(page) => queue.extend(page),
            other => return Err(error::unexpected(Operation::Observe, other).with_election(election)),
        }
        if queue.len() == length {
            // Leadership may have changed between two pages, so a later entry may also have a token. Clear
            // such tokens, so that the result does not show two leaders.
            queue.iter_mut().skip(1).for_each(|(entry, _)| entry.token = None);
            return Ok(queue);
        }
    }
}

/// Notifies `changed` at once and after each change of the queue, until the stream ends.
pub(super) async fn watch_queue(
    client: &ClusterClient,
    election: &ElectionName,
    changed: &Notify,
    timeout: Duration,
) -> Result<()> {
    let opened = client.stream(Request::WatchQueue { election: election.as_str().into() }, timeout).await;
    let mut items = opened.map_err(|failed| error::group(&failed, Operation::Observe))?;
    while items.next().await.is_some() {
        changed.notify_one();
    }
    Ok(())
}

/// Reads the leaders of the elections whose names begin with `prefix`. Each page may take up to `timeout`.
pub(super) async fn read_leaders(
    client: &ClusterClient,
    prefix: &str,
    timeout: Duration,
) -> Result<BTreeMap<ElectionName, Leader>> {
    let mut leaders = BTreeMap::new();
    let mut after = String::new();
    loop {
        let response =
            client.call(Request::Leaders { prefix: prefix.into(), after: after.clone() }, timeout).await;
        let (page, more) = match response.map_err(|failed| error::group(&failed, Operation::Observe))? {
            Response::Leaders { page, more } => (page, more),
            other => return Err(error::unexpected(Operation::Observe, other)),
        };
        for (name, leader) in page {
            if let Ok(election) = ElectionName::new(&name) {
                leaders
                    .insert(election, Leader::new(leader.id, leader.value, FencingToken::new(leader.token)));
            }
            after = name;
        }
        if !more {
            return Ok(leaders);
        }
    }
}
