//! Replaces a Raft leader whose heartbeats pass, but that cannot be reached, or cannot get its entries to the others.

use std::sync::Arc;
use std::time::Duration;

use election_core::backend::{about, log_due};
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

/// How often a follower checks its connection to the Raft leader, and the leader its progress.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long the Raft leader waits for a member to try whether it reaches another one.
const REACH_TIMEOUT: Duration = Duration::from_secs(4);
/// How long the Raft leader must have committed nothing before it blames broken connections. One that was reset is
/// replaced sooner.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Does the follower's part and the leader's. Never returns.
pub(super) async fn run(ctx: Arc<NodeContext>) {
    let follow = async {
        loop {
            sleep(about(CHECK_INTERVAL)).await;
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

/// Completes when this node, as Raft leader, commits nothing because the connections for its entries keep breaking, and
/// the others could elect a leader. Keeps [`NodeContext::cannot_commit_since`] up to date.
///
/// Slow disks and slow links break no connection. They are no reason to step down: the next leader would have them too,
/// and this one can still renew sessions.
async fn entries_do_not_arrive(ctx: &NodeContext) {
    let mut before = None;
    loop {
        sleep(about(CHECK_INTERVAL)).await;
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
        if can_elect || log_due("raft entries do not arrive") {
            let outcome =
                if can_elect { "so it steps down" } else { "and too few of them are up to replace it" };
            tracing::warn!(
                ?members,
                "the Raft leader's heartbeats reach the others, but its entries do not, {outcome}: check the MTU of \
                 the network between them"
            );
        }
        if can_elect {
            *ctx.last_stepped_down.lock() = Some(now);
            return;
        }
    }
}

/// Asks the member behind `client` whether it reaches member `to`.
async fn ask(client: NodeClient, from: NodeId, to: NodeId) -> Option<bool> {
    let request = raft_messages::encode(&RaftRequest::Reaches { from, to }).ok()?;
    let Response::Peer(response) = client.call(Request::Peer(request), REACH_TIMEOUT).await.ok()? else {
        return None;
    };
    Some(matches!(raft_messages::decode(&response).ok()?, RaftResponse::Reaches(true)))
}

/// Whether a large message passes to member `to`, and back.
pub(super) async fn reaches(ctx: &NodeContext, to: NodeId) -> bool {
    let Some(client) = ctx.other_voter(to) else { return false };
    echoes(&client).await
}
