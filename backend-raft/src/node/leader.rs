//! Duties of the Raft leader. A new leader first commits one log entry, the *barrier*, and then serves
//! clients until it is deposed or loses contact with a quorum. While serving, it expires sessions and tracks
//! which followers are up.

use std::sync::Arc;
use std::time::Duration;

use election_core::backend::{align_down, align_nearest};
use election_core::clock::RawInstant;
use election_embedded::server::expire_sessions;
use election_embedded::state_machine::{Command, SessionId};
use futures::future::{BoxFuture, join};
use openraft::async_runtime::WatchReceiver;
use openraft::impls::ProgressResponder;
use openraft::{ReadPolicy, ServerState};
use openraft_rt::Instant as _;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::context::NodeContext;
use super::{inherited_sessions, until_stopped};
use crate::metrics;
use crate::raft_adapter::Raft;
use crate::types::{CommittedLeaderId, NodeId};

pub(super) const LIVENESS_INTERVAL: Duration = Duration::from_millis(500);

/// Serves clients whenever this node is the Raft leader, until `stop` is cancelled. Before serving, raises
/// the group's epoch (the high bits of fencing tokens) to `epoch` if the group's epoch is lower.
pub(super) async fn run(ctx: Arc<NodeContext>, epoch: u64, stop: CancellationToken) {
    let raft = &ctx.raft;
    let node = ctx.id;
    let mut unreachable = Vec::new();
    let serve = async {
        let mut served = None;
        loop {
            let leader = wait_for(&ctx, || leader_id(raft)).await;
            if !barrier(&ctx, epoch).await || leader_id(raft) != Some(leader) {
                // If this node has just been elected, retry quickly: a quorum acknowledges a new leader
                // within a round trip. If it has already served in this term, retry slowly, because
                // committing the initial log entry (the barrier) can keep failing. After a transfer, for
                // example, the node stays leader until it hears from its successor or the transfer expires.
                let has_stopped = served == Some(leader) && leader_id(raft) == served;
                sleep(if has_stopped { ctx.timing.heartbeat } else { Duration::from_millis(1) }).await;
                continue;
            }
            served = Some(leader);
            tracing::info!(
                name: "raft.leadership_started",
                node,
                term = leader.term,
                elected = leader.node_id,
                "this node is the Raft leader"
            );
            metrics::count(metrics::LEADERSHIPS);
            let own = ctx.leader_contacts.lock().before(leader, RawInstant::now());
            ctx.leader_contacts.lock().set_serving(true, RawInstant::now());
            let term = ctx.replica.start_leading();
            let backdate = async {
                if let Some(ended) = inherited_sessions::ended_at(&ctx, leader, own).await {
                    ctx.replica.backdate_sessions(term, ended);
                }
            };
            let deposed = || (leader_id(raft) != Some(leader) || !has_quorum(&ctx)).then_some(());
            tokio::select! {
                () = wait_for(&ctx, deposed) => {}
                () = expire_sessions(&ctx.replica, term, |sessions| propose_expiry(raft, leader, sessions)) => {}
                _ = join(backdate, track_followers(&ctx, &mut unreachable)) => {}
            }
            stop_serving(&ctx);
        }
    };
    until_stopped(stop, join(serve, pause_heartbeats_without_quorum(&ctx))).await;
    stop_serving(&ctx);
}

/// Periodically pauses heartbeats while this node is a Raft leader without a quorum. Never returns.
///
/// Followers refuse to vote while they receive heartbeats. Heartbeats are therefore paused half of the time,
/// so that the followers that still hear this leader can vote for a new one.
async fn pause_heartbeats_without_quorum(ctx: &NodeContext) {
    let period = ctx.timing.election_max * 2;
    let lacks_quorum = || leader_id(&ctx.raft).is_some() && !has_quorum(ctx);
    let recovery = || timeout(period, wait_for(ctx, || (!lacks_quorum()).then_some(())));
    loop {
        let leader = wait_for(ctx, || leader_id(&ctx.raft)).await;
        recovery().await.ok();
        wait_for(ctx, || (leader_id(&ctx.raft) != Some(leader) || lacks_quorum()).then_some(())).await;
        if leader_id(&ctx.raft) == Some(leader) {
            ctx.raft.runtime_config().heartbeat(false);
            recovery().await.ok();
            ctx.raft.runtime_config().heartbeat(true);
        }
    }
}

fn stop_serving(ctx: &NodeContext) {
    if ctx.is_serving() {
        tracing::info!(node = ctx.id, "this node no longer serves as Raft leader");
    }
    ctx.replica.stop_leading();
    ctx.leader_contacts.lock().set_serving(false, RawInstant::now());
}

/// Commits a log entry as the current leader, and returns whether that succeeded. Afterwards, every earlier
/// entry is either applied or permanently discarded.
///
/// A quorum confirmation would not be enough. This node may have served before in the same term, stopped for lack of
/// a quorum, and left an uncommitted proposal to expire a session. If sessions got a fresh TTL before that proposal is
/// decided, one of them could be renewed and then expire anyway.
///
/// If the group was recreated with a higher `epoch` setting, the entry also stores that epoch, which forms
/// the high bits of fencing tokens, before any token is issued.
async fn barrier(ctx: &NodeContext, epoch: u64) -> bool {
    // A new leader rejects writes until a quorum has acknowledged it.
    if ctx.raft.ensure_linearizable(ReadPolicy::ReadIndex).await.is_err() {
        return false;
    }
    if ctx.replica.epoch() < epoch {
        return ctx.raft.client_write(Command::RaiseEpoch { epoch }.into()).await.is_ok();
    }
    ctx.raft.write_blank().await.is_ok()
}

/// Returns this node's term and id, if this node is the Raft leader.
fn leader_id(raft: &Raft) -> Option<CommittedLeaderId> {
    let leads = raft.server_metrics().borrow_watched().state == ServerState::Leader;
    leads.then(|| raft.as_leader().ok()).flatten().map(|leader| leader.to_committed_leader_id())
}

/// Waits until `condition` yields a value. It is checked at each change of openraft's server metrics, and once per
/// heartbeat interval for changes that openraft does not announce.
async fn wait_for<T>(ctx: &NodeContext, condition: impl Fn() -> Option<T>) -> T {
    let mut role = ctx.raft.server_metrics();
    loop {
        if let Some(value) = condition() {
            return value;
        }
        // After Raft has stopped, `changed` fails immediately: sleep, or this loop would spin.
        if let Ok(Err(_)) = timeout(align_down(ctx.timing.heartbeat), role.changed()).await {
            sleep(ctx.timing.heartbeat).await;
        }
    }
}

/// Returns whether a quorum has acknowledged this leader within the election timeout. If not, another leader
/// may have been elected.
///
/// An acknowledgement is timestamped with the send time of its heartbeat, and the next heartbeat is sent only
/// after the acknowledgement arrives. On a slow link the latest timestamp can therefore be two round trips
/// old, so the time limit is extended accordingly.
pub(super) fn has_quorum(ctx: &NodeContext) -> bool {
    let (is_alone, age) = {
        let metrics = ctx.raft.metrics();
        let metrics = metrics.borrow_watched();
        let voters = metrics.membership_config.membership().voter_ids().count();
        (voters == 1, metrics.last_quorum_acked.as_ref().map(|acked| acked.elapsed()))
    };
    let limit = ctx.timing.election_max;
    is_alone || age.is_some_and(|age| age < limit || age < limit + ctx.longest_round_trip().1 * 2)
}

/// Proposes to expire `sessions`, and returns whether the entry was applied. openraft accepts the proposal only while
/// `leader` (a term and a node id) still leads: in a later term, another leader may have renewed these sessions.
async fn propose_expiry(raft: &Raft, leader: CommittedLeaderId, sessions: Vec<SessionId>) -> bool {
    tracing::debug!(?sessions, "proposing to expire sessions");
    let (responder, result) = ProgressResponder::complete_only();
    let command = Command::ExpireSessions { sessions };
    let sent = raft.write(command.into()).with_leader(leader).responder(responder).await;
    sent.is_ok() && matches!(result.await, Ok(Ok(_)))
}

/// Returns how long a member may be silent before it is considered down. This allows for late heartbeats on a
/// busy machine.
pub(super) fn liveness_timeout(ctx: &NodeContext) -> Duration {
    Duration::from_secs(2).max(ctx.timing.election_max * 2)
}

/// Returns whether this node, as Raft leader, has heard from member `id` within the [`liveness_timeout`].
pub(super) fn is_up(ctx: &NodeContext, id: NodeId) -> bool {
    let metrics = ctx.raft.metrics();
    let metrics = metrics.borrow_watched();
    let heard = metrics.heartbeat.as_ref().and_then(|heard| heard.get(&id)?.as_ref());
    id == ctx.id || heard.is_some_and(|heard| heard.elapsed() < liveness_timeout(ctx))
}

/// Returns the match index of member `id` (the last log index on its disk), if this node is the Raft leader.
pub(super) fn matched(ctx: &NodeContext, id: NodeId) -> Option<u64> {
    let metrics = ctx.raft.metrics();
    metrics.borrow_watched().replication.as_ref()?.get(&id)?.map(|id| id.index)
}

/// Logs when a follower goes down or comes back. The caller keeps `unreachable` across terms, so that a
/// follower's recovery is logged even if its failure was logged in an earlier term. Never returns.
async fn track_followers(ctx: &NodeContext, unreachable: &mut Vec<NodeId>) {
    let mut reported = Vec::new();
    // The followers need time to answer a new leader.
    sleep(liveness_timeout(ctx)).await;
    loop {
        let members: Vec<NodeId> = ctx.latest_membership().nodes().map(|(id, _)| *id).collect();
        let down: Vec<NodeId> = members.iter().copied().filter(|id| !is_up(ctx, *id)).collect();
        for node in down.iter().filter(|id| !reported.contains(*id)) {
            tracing::warn!(node, "a member is not responding to the Raft leader");
        }
        for node in unreachable.iter().filter(|id| !down.contains(id) && members.contains(id)) {
            tracing::info!(node, "a member is responding to the Raft leader again");
        }
        metrics::set(metrics::UNREACHABLE_MEMBERS, down.len() as u64);
        reported.clone_from(&down);
        *unreachable = down;
        sleep(align_nearest(LIVENESS_INTERVAL)).await;
    }
}

/// Transfers the Raft leadership, if this node has it, and waits for the new leader. A transfer saves the
/// group from waiting for an election timeout, and does not affect the clients' sessions or leaderships.
///
/// The future is boxed because it has several callers.
pub(super) fn transfer_leadership(ctx: &NodeContext) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        let Some(target) = start_transfer(ctx).await else { return };
        let mut role = ctx.raft.server_metrics();
        let mut new_leader = async || loop {
            let leader = role.borrow_watched().current_leader;
            if leader.is_some_and(|leader| leader != ctx.id) {
                return leader;
            }
            role.changed().await.ok()?;
        };
        // The followers' election timers run for at least `election_max`, so the target starts its election first.
        if let Ok(Some(leader)) = timeout(ctx.timing.election_max, new_leader()).await {
            tracing::info!(leader, "the Raft leadership was transferred");
            return;
        }
        tracing::warn!(
            node = target,
            "the Raft leadership transfer timed out: the members will hold an election"
        );
        timeout(ctx.timing.election_max, new_leader()).await.ok();
    })
}

/// Asks the most up-to-date voter to start an election, if this node is the Raft leader. Returns that voter.
pub(super) async fn start_transfer(ctx: &NodeContext) -> Option<NodeId> {
    let target = transfer_target(ctx)?;
    let started = ctx.raft.trigger().transfer_leader(target).await;
    started.inspect_err(|error| tracing::warn!(%error, "cannot transfer the Raft leadership")).ok()?;
    Some(target)
}

fn transfer_target(ctx: &NodeContext) -> Option<NodeId> {
    let metrics = ctx.raft.metrics();
    let metrics = metrics.borrow_watched();
    if metrics.current_leader != Some(ctx.id) {
        return None;
    }
    let voters: Vec<NodeId> = metrics.membership_config.membership().voter_ids().collect();
    let others = metrics.replication.as_ref()?.iter().filter(|(id, _)| **id != ctx.id && voters.contains(id));
    // Break ties by the most recent heartbeat reply, because in an idle group a dead member also has the
    // whole log.
    let heard = |id: &NodeId| metrics.heartbeat.as_ref()?.get(id)?.as_ref().map(|at| **at);
    others.max_by_key(|(id, matched)| (**matched, heard(id))).map(|(id, _)| *id)
}
