//! Reads an election's queue.

use std::time::Duration;

use election_core::{ElectionName, Operation, Result};

use crate::error;
use crate::network::{ClusterClient, Request, Response};
use crate::state_machine::QueueEntry;

/// Reads the queue of an election page by page, the leader first. Each page may take up to `timeout`.
pub(crate) async fn read_queue(
    client: &ClusterClient,
    election: &ElectionName,
    timeout: Duration,
) -> Result<Vec<QueueEntry>> {
    let mut queue: Vec<QueueEntry> = Vec::new();
    loop {
        let after = queue.last().map_or(0, |last| last.position);
        let response =
            client.call(Request::Candidates { election: election.as_str().into(), after }, timeout).await;
        match response.map_err(|failed| error::group(&failed, Operation::Observe).with_election(election))? {
            Response::Candidates(page) if page.is_empty() => return Ok(queue),
            Response::Candidates(mut page) => {
                // A candidate elected since the first page must not appear as a second leader.
                page.iter_mut().skip(usize::from(after == 0)).for_each(|entry| entry.token = None);
                queue.extend(page);
            }
            other => return Err(error::unexpected(Operation::Observe, other).with_election(election)),
        }
    }
}
