//! Replaces a Raft leader that reaches its followers, but whose port cannot be reached.

use std::sync::Arc;
use std::time::Duration;

use election_embedded::Engine;
use election_embedded::network::NodeClient;
use election_embedded::server::{ConnectionLimiter, unreachable_by_majority};
use election_embedded::state_machine::Member;
use tokio::time::sleep;

use super::context::NodeContext;
use super::leader;
use crate::types::NodeId;

/// How often a follower checks its connection to the Raft leader.
const CONNECT_INTERVAL: Duration = Duration::from_millis(250);

/// Does the follower's part and the leader's. Never returns.
pub(super) async fn run(ctx: Arc<NodeContext>, limiter: Arc<ConnectionLimiter>) {
    let follow = async {
        loop {
            sleep(CONNECT_INTERVAL).await;
            let leader = ctx.engine.leader();
            if let Some((_, client)) = other_voters(&ctx).into_iter().find(|(id, _)| Some(*id) == leader) {
                client.ensure_connected().await;
            }
        }
    };
    let lead = async {
        loop {
            let followers = || if ctx.is_serving() { other_voters(&ctx) } else { Vec::new() };
            unreachable_by_majority(&limiter, followers).await;
            leader::transfer_leadership(&ctx).await;
        }
    };
    tokio::select! {
        () = follow => {}
        () = lead => {}
    }
}

fn other_voters(ctx: &NodeContext) -> Vec<(NodeId, NodeClient)> {
    let voters = ctx.members().into_iter().filter(|member| member.votes && member.id != ctx.id);
    voters.map(|Member { id, address, .. }| (id, ctx.peers.client(id, &address))).collect()
}
