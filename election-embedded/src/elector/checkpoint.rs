//! Reads, lists and removes checkpoints. The leader saves them through its
//! [`Record`](super::campaign::Record).

use std::time::Duration;

use election_core::{Checkpoint, ElectionName, FencingToken, Operation, Result};

use crate::error;
use crate::network::{ClusterClient, Request, Response};
use crate::state_machine::{Command, Outcome};

async fn call(group: &ClusterClient, request: Request, timeout: Duration) -> Result<Response> {
    group.call(request, timeout).await.map_err(|failed| error::group(&failed, Operation::Checkpoint))
}

/// Reads an election's checkpoint, together with its `epoch_age`, which is a lower bound on the time since the
/// group was last recreated. The age that the member reports is reduced by the fraction `drift`, because the
/// member's clock may run faster than this process's clock.
pub(super) async fn read(
    group: &ClusterClient,
    election: &ElectionName,
    timeout: Duration,
    drift: f64,
) -> Result<Checkpoint> {
    match call(group, Request::Checkpoint { election: election.as_str().into() }, timeout).await? {
        Response::Checkpoint { saved, may_be_stale, epoch_age_ms } => {
            let saved = saved.map(|(token, value)| Checkpoint::new(value, FencingToken::new(token)));
            let age = Duration::from_millis(epoch_age_ms).mul_f64(1.0 - drift);
            Ok(saved.unwrap_or_default().stale_if(may_be_stale).with_epoch_age(age))
        }
        other => Err(error::unexpected(Operation::Checkpoint, other)),
    }
}

/// Lists the elections that have a checkpoint. Each page may take up to `timeout`.
pub(super) async fn list(group: &ClusterClient, timeout: Duration) -> Result<Vec<ElectionName>> {
    let mut names: Vec<String> = Vec::new();
    loop {
        let after = names.last().cloned().unwrap_or_default();
        match call(group, Request::Checkpoints { after }, timeout).await? {
            Response::Checkpoints(page) if page.is_empty() => break,
            Response::Checkpoints(page) => names.extend(page),
            other => return Err(error::unexpected(Operation::Checkpoint, other)),
        }
    }
    Ok(names.iter().filter_map(|name| ElectionName::new(name).ok()).collect())
}

/// Removes an election's checkpoint. Returns false if the election has candidates, or if another leader has
/// saved a checkpoint since this function read it.
pub(super) async fn remove(
    group: &ClusterClient,
    election: &ElectionName,
    timeout: Duration,
) -> Result<bool> {
    let token = read(group, election, timeout, 0.0).await?.token.map(FencingToken::get);
    // The removal identifies the checkpoint only by its token, and may arrive late. If the leader with that
    // token were still leading, it could save again and resign, and the removal would delete that newer save.
    // So check first that the election has no leader.
    match call(group, Request::Read { election: election.as_str().into() }, timeout).await? {
        Response::View(view) if view.leader.is_some() => return Ok(false),
        Response::View(_) => {}
        other => return Err(error::unexpected(Operation::Checkpoint, other)),
    }
    let command = Command::RemoveCheckpoint { election: election.as_str().into(), token };
    match call(group, Request::Administer(command), timeout).await? {
        Response::Written { outcome: Outcome::Removed, .. } => Ok(true),
        Response::Written { outcome: Outcome::InUse, .. } => Ok(false),
        other => Err(error::unexpected(Operation::Checkpoint, other)),
    }
}
