//! Notices when a node cannot go on, and stops it.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use election_core::backend::log_due;
use election_core::clock::Instant;
use futures::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::context::NodeContext;
use super::{bootstrap, leader};
use crate::error::NodeError;
use crate::network::{HandshakeError, Request, Response, Status};
use crate::state_machine::MemberState;
use crate::store::LogStore;
use crate::types::{NodeId, Raft};

/// How often the others' refusals are looked at.
const EVERY: Duration = Duration::from_millis(250);
/// How often one of the others is asked whether this node is still a member.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// How long it may take to answer.
const ASK_PATIENCE: Duration = Duration::from_secs(1);
/// How long the disk may take for one write before another node should be the Raft leader. A disk that is only slow is
/// done by then, also where many share it.
const DISK_PATIENCE: Duration = Duration::from_secs(5);

/// After so many bytes of entries a snapshot is taken.
const LOG_BYTES: u64 = 64 * 1024 * 1024;

/// Runs until `stop` is cancelled or the node cannot go on; then says why and stops it, so that clients turn
/// to the others.
pub(super) async fn watch(
    ctx: Arc<NodeContext>,
    forming: Option<BoxFuture<'static, Result<(), NodeError>>>,
    office: JoinHandle<()>,
    failed: watch::Sender<Option<NodeError>>,
    stop: CancellationToken,
) {
    let NodeContext { raft, log, .. } = &*ctx;
    let formed = async {
        match forming {
            None => std::future::pending().await,
            Some(forming) => match forming.await {
                Ok(()) => std::future::pending().await,
                Err(error) => error,
            },
        }
    };
    let error = tokio::select! {
        // First: a node that is being shut down sees Raft stop as well.
        biased;
        () = stop.cancelled() => return,
        error = formed => error,
        error = broken(raft, log) => error,
        // It would go on as Raft leader, and nobody would be served, or expire.
        _ = office => NodeError::stopped("a task of the Raft leader panicked"),
        error = refused(&ctx) => error,
        error = bootstrap::check_past(ctx.clone()) => error,
        () = ask_around(&ctx) => return,
        () = relieve(&ctx) => return,
        () = bound_log(&ctx) => return,
    };
    tracing::error!(node = raft.node_id(), %error, "this node stops");
    stop.cancel();
    raft.shutdown().await.ok();
    failed.send_replace(Some(error));
}

/// Waits until Raft has stopped, which it does when the disk fails.
async fn broken(raft: &Raft, log: &LogStore) -> NodeError {
    // These change when this node's part does, not with every entry and heartbeat; and they end with Raft.
    let mut part = raft.server_metrics();
    while part.changed().await.is_ok() {}
    match &raft.metrics().borrow_watched().running_state {
        Err(fatal) => NodeError::from_fatal(fatal, log.failure()),
        Ok(()) => NodeError::Stopped { why: "Raft has ended".into() },
    }
}

/// Waits until so many members refuse this node for good that it can be of no use, or one says that it was removed or has
/// lost data.
async fn refused(ctx: &NodeContext) -> NodeError {
    let own = ctx.identity.node;
    let mut told: Vec<(NodeId, HandshakeError)> = Vec::new();
    loop {
        tokio::time::sleep(EVERY).await;
        let members: Vec<_> = ctx.replica.members().borrow().iter().map(|member| member.id).collect();
        // Whoever was a member once, and is in the list still, has no say.
        let has_say = |id: NodeId| id != own && (members.is_empty() || members.contains(&id));
        // Nor has whoever was removed, perhaps because its key was stolen: its word would end one member after the other.
        let links = ctx.peers.links().into_iter().filter(|(id, _)| !was_removed(ctx, *id));
        let refusals = links.filter_map(|(id, link)| Some((id, link.refused()?)));
        // Another node at a member's old address speaks for itself.
        let counts = |refused: &HandshakeError| {
            refused.is_permanent() && !matches!(refused, HandshakeError::Node { .. })
        };
        let refusals: Vec<_> = refusals.filter(|(_, refused)| counts(refused)).collect();
        let removed = refusals.iter().find(|(_, refused)| matches!(refused, HandshakeError::Removed { .. }));
        if let Some((by, refused @ HandshakeError::Removed { free, .. })) = removed {
            // It is a member's word about what the group has decided, and that is never undone. Kept, because those
            // who know may be gone when this node is started again.
            if let Err(error) = ctx.log.note_removal(*free).await {
                tracing::error!(%error, "cannot note that this node was removed");
            }
            return NodeError::Removed { by: *by, refused: refused.clone() };
        }
        let lost = refusals.iter().find(|(_, refused)| matches!(refused, HandshakeError::DataLost { .. }));
        if let Some((by, refused @ HandshakeError::DataLost { commits, .. })) = lost {
            // Only those who had its answers know it, and only for as long as they run.
            if let Err(error) = ctx.log.note_loss(*commits).await {
                tracing::error!(%error, "cannot note that this data directory is an older copy");
            }
            return NodeError::Refused { by: *by, refused: refused.clone() };
        }
        let refusals: Vec<_> = refusals.into_iter().filter(|(id, _)| has_say(*id)).collect();
        for (by, refused) in refusals.iter().filter(|refusal| !told.contains(*refusal)) {
            tracing::error!(by, %refused, "a member refuses this node");
        }
        if let Some((by, refused)) = refusals.first() {
            // Not all of them may have been called yet.
            let others = if members.is_empty() {
                ctx.peers.links().len()
            } else {
                members.iter().filter(|id| **id != own).count()
            };
            if refusals.len() * 2 > others {
                return NodeError::Refused { by: *by, refused: refused.clone() };
            }
        }
        told = refusals;
    }
}

/// Asks one of the others after the other, for ever, whether this node is still one of them: a member that is removed
/// is just not called any more.
async fn ask_around(ctx: &NodeContext) {
    let mut last = ctx.identity.node;
    loop {
        let others = fellows(ctx);
        let next =
            others.range((Bound::Excluded(last), Bound::Unbounded)).next().or(others.first_key_value());
        if let Some((id, address)) = next.filter(|_| ctx.replica.serving().is_none()) {
            last = *id;
            // If it refuses this node the link keeps that.
            let answer = ctx.peers.link(*id, address).call(Request::Status, ASK_PATIENCE).await;
            if let Ok(Response::Status(status)) = answer {
                ctx.peers.boots().record_commits(*id, status.commits);
            }
        }
        tokio::time::sleep(ASK_EVERY).await;
    }
}

/// Has a snapshot taken, and the log purged, when the entries since the last one take much memory. Few do, so as a rule the number
/// of entries decides.
async fn bound_log(ctx: &NodeContext) {
    let mut last = ctx.log.appended();
    loop {
        tokio::time::sleep(EVERY).await;
        if ctx.log.appended() - last > LOG_BYTES {
            last = ctx.log.appended();
            ctx.raft.trigger().snapshot().await.ok();
        }
    }
}

/// Hands the Raft leadership over, for as long as it takes, while the disk hangs: it neither writes nor fails. A leader needs
/// no disk of its own for a quorum. It would stay in office, keep in memory all that it cannot write, and take no snapshot.
async fn relieve(ctx: &NodeContext) {
    loop {
        tokio::time::sleep(EVERY).await;
        let Some(begun) = ctx.log.writes_since() else { continue };
        let seconds = Instant::now().saturating_duration_since(begun).as_secs();
        if seconds >= DISK_PATIENCE.as_secs() {
            tracing::error!(seconds, "the disk does not finish a write: this node cannot be the Raft leader");
            leader::resign(&ctx.raft).await;
            tokio::time::sleep(DISK_PATIENCE).await;
        }
    }
}

fn was_removed(ctx: &NodeContext, id: NodeId) -> bool {
    ctx.replica.member_state(id) == Some(MemberState::Removed)
}

/// The other members, as far as the log says, and those of the list that were members with this node once. Nobody
/// else: a node that is called by a member remembers it.
fn fellows(ctx: &NodeContext) -> BTreeMap<NodeId, String> {
    let (_, used) = ctx.replica.used_ids();
    let listed = ctx.peers.list().iter().filter(|(id, _)| used.contains(id) && !was_removed(ctx, **id));
    let mut all: BTreeMap<NodeId, String> = listed.map(|(id, address)| (*id, address.clone())).collect();
    let metrics = ctx.raft.metrics();
    let metrics = metrics.borrow_watched();
    all.extend(metrics.membership_config.membership().nodes().map(|(id, node)| (*id, node.addr.clone())));
    all.remove(&ctx.identity.node);
    all
}

/// A Raft leader contacts a member that has started within a few heartbeats.
const SILENCE: Duration = Duration::from_secs(5);
/// How long another member may take to say what it knows.
const SILENCE_PATIENCE: Duration = Duration::from_secs(1);

/// Asks the others, for as long as this member hears nothing from a Raft leader, by which address they know it.
pub(super) async fn explain(ctx: Arc<NodeContext>) {
    let (own, list) = (ctx.identity.node, ctx.peers.list());
    let Some(ours) = list.get(&own) else { return };
    loop {
        tokio::time::sleep(SILENCE).await;
        if ctx.raft.metrics().borrow_watched().cluster_committed.is_some() {
            return;
        }
        for (id, address) in list.iter().filter(|(id, _)| **id != own) {
            let answer = ctx.peers.introduction(*id, address).call(Request::Status, SILENCE_PATIENCE).await;
            let Ok(Response::Status(status)) = answer else { continue };
            let Some(theirs) = address_of(own, &status) else { continue };
            if status.leader.is_some() && log_due("no Raft leader contacts this member") {
                tracing::warn!("{}", advice(own, ours, theirs, &status));
            }
        }
    }
}

/// Where a member looks for the node `own`, if that is a member: at the address in its list, or at the one that the group knows.
fn address_of(own: NodeId, status: &Status) -> Option<&str> {
    let member = status.members.iter().find(|member| member.id == own)?;
    Some(status.list.get(&own).unwrap_or(&member.address))
}

fn advice(own: NodeId, ours: &str, theirs: &str, status: &Status) -> String {
    if ours == theirs {
        return format!(
            "no Raft leader contacts this member: node {own} is expected at {ours}, so check that the other members can connect \
             to that address"
        );
    }
    let free = status.used.iter().max().map_or(own, |id| id + 1);
    format!(
        "no Raft leader contacts this member: its own list has node {own} at {ours}, and the others expect it at {theirs}. \
         Start it there; or start the others again, one by one, with {ours} in their lists; or replace it by a new member: \
         raft-node 'rafts://…,{free}@{ours}?node={free}&join=yes&replaces={own}&data=EMPTY&…'"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state_machine::Member;

    #[test]
    fn a_list_comes_before_what_the_group_knows() {
        let member = |id, address: &str| Member { id, address: address.into(), votes: true };
        let mut status = Status { members: vec![member(1, "a:1"), member(2, "b:1")], ..Status::default() };
        assert_eq!(address_of(2, &status), Some("b:1"));
        assert_eq!(address_of(3, &status), None, "not a member");
        status.list = [(2, "c:1".into())].into();
        assert_eq!(address_of(2, &status), Some("c:1"));
    }
}
