//! Replaces a Raft leader whose heartbeats get through, but which accepts no connections from its followers
//! or cannot replicate its log entries.

use std::sync::Arc;
use std::time::Duration;

use election_core::backend::{align_nearest, should_log};
use election_core::clock::Instant;
use election_embedded::Engine;
use election_embedded::network::{NodeClient, Request, Response};
use election_embedded::server::{echoes, is_majority, unreachable_by_majority};
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use tokio::time::sleep;

use super::context::NodeContext;
use super::leader;
use crate::raft_messages::{self, RaftRequest, RaftResponse};
use crate::types::NodeId;

/// How often a follower checks its connection to the Raft leader, and how often the leader checks its commit
/// index.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long the Raft leader waits for a member to test its connection to another member.
const REACH_TIMEOUT: Duration = Duration::from_secs(4);
/// How long the commit index must be stuck before the Raft leader blames broken connections. A connection
/// that was merely reset is re-established sooner than this.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs both sides of the check: as a follower, keeps a connection open to the Raft leader; as the leader,
/// transfers the leadership if it is unreachable or cannot replicate. Never returns.
pub(super) async fn run(ctx: Arc<NodeContext>) {
    let follow = async {
        loop {
            sleep(align_nearest(CHECK_INTERVAL)).await;
            if let Some(client) = ctx.engine.leader().and_then(|leader| ctx.other_voter(leader)) {
                client.ensure_connected().await;
            }
        }
    };
    let lead = async {
        loop {
            let followers = || if ctx.is_serving() { ctx.other_voters() } else { Vec::new() };
            tokio::select! {
                () = unreachable_by_majority(ctx.id, &ctx.limiter, followers, |client, to| ask(client, ctx.id, to)) => {}
                () = entries_do_not_arrive(&ctx) => {}
            }
            leader::transfer_leadership(&ctx).await;
        }
    };
    tokio::select! {
        () = follow => {}
        () = lead => {}
    }
}

/// Completes when this node, as Raft leader, cannot commit because its replication connections keep breaking,
/// and enough followers are up to elect a new leader. Also keeps [`NodeContext::cannot_commit_since`] up to
/// date.
///
/// Slow disks and slow links do not break connections, and are no reason to step down: the next leader would
/// be just as slow, and this leader can still renew sessions.
async fn entries_do_not_arrive(ctx: &NodeContext) {
    let mut before = None;
    loop {
        sleep(align_nearest(CHECK_INTERVAL)).await;
        let stuck_at = {
            let metrics = ctx.raft.metrics();
            let now = metrics.borrow_watched();
            let committed = now.local_committed.map(|id| id.index);
            (now.state == ServerState::Leader && now.last_log_index > committed)
                .then_some((now.vote, committed))
        };
        let is_stuck = std::mem::replace(&mut before, stuck_at) == stuck_at && stuck_at.is_some();
        let now = Instant::now();
        let since = {
            let mut since = ctx.cannot_commit_since.lock();
            *since = is_stuck.then(|| since.unwrap_or(now));
            *since
        };
        if since.is_none_or(|since| now < since + COMMIT_TIMEOUT) {
            continue;
        }
        let others: Vec<NodeId> = ctx.other_voters().into_iter().map(|(id, _)| id).collect();
        let members: Vec<NodeId> = others.iter().copied().filter(|id| ctx.peers.is_log_broken(*id)).collect();
        if is_majority(1 + others.len() - members.len(), &others) || !leader::has_quorum(ctx) {
            continue;
        }
        let can_elect = is_majority(others.iter().filter(|id| leader::is_up(ctx, **id)).count(), &others);
        if can_elect || should_log("raft entries do not arrive") {
            let outcome =
                if can_elect { "so it steps down" } else { "and too few followers are up to replace it" };
            tracing::warn!(
                ?members,
                "the Raft leader reaches its followers with heartbeats but not with log entries, {outcome}: check the MTU of \
                 the network between the members"
            );
        }
        if can_elect {
            *ctx.last_stepped_down.lock() = Some(now);
            return;
        }
    }
}

/// Asks the member that `client` is connected to whether it can reach member `to`.
async fn ask(client: NodeClient, from: NodeId, to: NodeId) -> Option<bool> {
    let request = raft_messages::encode(&RaftRequest::Reaches { from, to }).ok()?;
    let Response::Peer(response) = client.call(Request::Peer(request), REACH_TIMEOUT).await.ok()? else {
        return None;
    };
    Some(matches!(raft_messages::decode(&response).ok()?, RaftResponse::Reaches(true)))
}

/// Returns whether this node can send a large message to member `to` and receive the echo.
pub(super) async fn reaches(ctx: &NodeContext, to: NodeId) -> bool {
    let Some(client) = ctx.other_voter(to) else { return false };
    echoes(&client).await
}
