//! When this node campaigns, and when it lets another be elected. openraft holds the elections, but its timers are
//! fixed, and it knows nothing of connections. Nothing here is needed for safety, because each renewal needs a quorum.
//!
//! - A follower gives up its leader after `election_max` without a message, or when the leader's connections have all
//!   closed, as they do when its process dies. Until then it refuses to vote for another. So one follower that has lost
//!   its own connections cannot depose the leader.
//! - It campaigns one random election timeout later, or at once if the connections have closed.
//! - Each election that has failed since the last commit doubles that timeout, so that slow disks still elect a leader.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use election_core::backend::log_due;
use election_core::clock::rounded;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use openraft_rt::Instant as _;
use rand::RngExt;
use tokio::time::{sleep, timeout};

use super::context::NodeContext;
use crate::types::{NodeId, Vote};

/// The election timeout doubles at most this often.
const MAX_DOUBLINGS: u32 = 4;

/// The election timer. It starts again with each message of a leader, and with each vote. Returns when Raft has stopped.
pub(super) async fn run(ctx: Arc<NodeContext>) {
    let mut metrics = ctx.raft.server_metrics();
    loop {
        let (vote, leader, is_own_timer) = {
            let now = metrics.borrow_and_update();
            let is_alone = now.membership_config.membership().voter_ids().eq([ctx.id])
                && now.vote.leader_id.node_id == ctx.id;
            let leader = now.current_leader.filter(|_| now.last_leader_contact.is_some());
            (now.vote, leader, now.state != ServerState::Leader && !is_alone)
        };
        // Only openraft can let a leader campaign, after a transfer that has failed. The only voter need not wait.
        let may_campaign = !ctx.diverged.initialized();
        if ctx.raft.runtime_config().is_elect_enabled() != (may_campaign && !is_own_timer) {
            ctx.raft.runtime_config().elect(may_campaign && !is_own_timer);
        }
        tokio::select! {
            biased;
            changed = metrics.changed() => if changed.is_err() {
                return;
            },
            () = keep_campaigning(&ctx, vote, leader), if is_own_timer => {}
        }
    }
}

/// Campaigns after each timeout, as long as nothing happens. `leader` is the one that it has heard under `vote`.
async fn keep_campaigning(ctx: &NodeContext, vote: Vote, leader: Option<NodeId>) {
    let lease = if vote.committed { ctx.timing.election_max } else { Duration::ZERO };
    let wait = lease + election_timeout(ctx);
    match leader {
        Some(leader) => timeout(wait, ctx.limiter.member_disconnected(leader)).await.unwrap_or_default(),
        None => sleep(wait).await,
    }
    while !ctx.diverged.initialized() {
        // The metrics lag while a vote is being written, and this request waits for that. It compares only the term and
        // the node: a leader that has restarted holds its vote as uncommitted, unlike its disk and the metrics.
        if ctx
            .raft
            .with_raft_state(|state| state.vote_ref().leader_id)
            .await
            .is_ok_and(|now| now == vote.leader_id)
        {
            release_lease(ctx, vote).await;
            // With a pre-vote, so that a node that returns from a partition does not depose a healthy leader.
            ctx.raft.trigger().elect(true).await.ok();
        }
        let wait = election_timeout(ctx);
        let failed = failed_elections(ctx);
        if failed > 1 && log_due("raft elections fail") {
            let (flush, round_trip) = (ctx.log.flush_time(), ctx.longest_round_trip().1);
            tracing::warn!(
                "{failed} elections in a row have failed, so the next waits {:?}: a flush of the disk takes {:?}, and \
                 a round trip {:?}; if one of them is the cause, {SLOWER_PROFILE}",
                rounded(wait),
                rounded(flush),
                rounded(round_trip)
            );
        }
        sleep(wait).await;
    }
    pending().await
}

/// The remedy for a slow disk or network.
pub(super) const SLOWER_PROFILE: &str = "restart all clients and then all members with a slower profile and at least its ttl; beyond profile=wan, raise \
     only ttl, or set `Config::raft` in code";

/// The number of terms before the current one in which, as far as this node knows, nothing was committed.
fn failed_elections(ctx: &NodeContext) -> u64 {
    let metrics = ctx.raft.metrics();
    let metrics = metrics.borrow_watched();
    let committed = metrics.local_committed.map_or(0, |id| id.leader_id.term);
    metrics.current_term.saturating_sub(committed + 1)
}

fn election_timeout(ctx: &NodeContext) -> Duration {
    let doublings = u32::try_from(failed_elections(ctx)).unwrap_or(u32::MAX).min(MAX_DOUBLINGS);
    rand::rng().random_range(ctx.timing.election_min..ctx.timing.election_max) * 2u32.pow(doublings)
}

/// Decides whether openraft may consider a request of `candidate` for a vote or a pre-vote. If not, returns this node's
/// vote, for the refusal.
pub(super) async fn allow(ctx: &NodeContext, candidate: NodeId) -> Result<(), Vote> {
    // The candidate may have seen the leader's connections close a moment before this node does.
    if let (_, Some(leader)) = live_leader(ctx) {
        timeout(ctx.timing.heartbeat, ctx.limiter.member_disconnected(leader)).await.ok();
    }
    match live_leader(ctx) {
        (vote, Some(leader)) if leader != candidate => Err(vote),
        (vote, _) => {
            release_lease(ctx, vote).await;
            Ok(())
        }
    }
}

/// This node's vote, and the other node that it follows, unless it has given that up.
fn live_leader(ctx: &NodeContext) -> (Vote, Option<NodeId>) {
    let metrics = ctx.raft.server_metrics();
    let metrics = metrics.borrow_watched();
    let is_heard = metrics.last_leader_contact.is_some_and(|at| at.elapsed() < ctx.timing.election_max);
    (metrics.vote, metrics.current_leader.filter(|leader| is_heard && ctx.limiter.has_member(*leader)))
}

/// Ends openraft's own lease for the leader of `vote`, under which it neither votes nor campaigns. That is what a
/// transfer to another node does, and no member has the id 0.
async fn release_lease(ctx: &NodeContext, vote: Vote) {
    if vote.committed && vote.leader_id.node_id != ctx.id {
        // Fails only if Raft has stopped.
        ctx.raft.handle_transfer_leader(TransferLeaderRequest::new(vote, 0, None)).await.ok();
    }
}
