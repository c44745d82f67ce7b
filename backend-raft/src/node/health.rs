//! Stops the node after a fatal error, and monitors its disk and its network latency.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use election_core::backend::align_nearest;
use election_core::clock::Instant;
use election_embedded::network::{HandshakeError, warn_while_slow};
use futures::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::context::NodeContext;
use super::election_timer::SLOWER_PROFILE;
use super::leader;
use crate::config::RaftTiming;
use crate::error::NodeError;
use crate::raft_network::fetch_status;
use crate::types::NodeId;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// A disk write that takes longer than this is considered hung. A disk that is merely slow or shared finishes
/// sooner.
pub(super) const DISK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node whose log has diverged keeps rejecting the Raft leader's messages before it stops, so that
/// the leader learns about the divergence.
const DIVERGENCE_LINGER: Duration = Duration::from_secs(1);
/// A snapshot is taken after this many bytes have been appended to the log, regardless of the number of
/// entries.
const SNAPSHOT_AFTER_BYTES: u64 = 64 * 1024 * 1024;

/// Runs until `stop` is cancelled or the node fails. A failed node is stopped, so that clients move to other members,
/// and the reason is sent on `failed`.
pub(super) async fn monitor(
    ctx: Arc<NodeContext>,
    bootstrap: BoxFuture<'static, Result<(), NodeError>>,
    leader_task: JoinHandle<()>,
    failed: watch::Sender<Option<NodeError>>,
    stop: CancellationToken,
) {
    let error = tokio::select! {
        // Check `stop` first: a normal shutdown also stops Raft, which must not be reported as a failure.
        biased;
        () = stop.cancelled() => return,
        Err(error) = bootstrap => error,
        error = raft_failure(&ctx) => error,
        // Without this task the node would remain Raft leader, but neither serve clients nor expire sessions.
        _ = leader_task => NodeError::stopped("a task of the Raft leader panicked"),
        error = rejection(&ctx) => error,
        error = divergence(&ctx) => error,
        () = probe_members(&ctx) => return,
        () = step_down_while_disk_hangs(&ctx) => return,
        () = step_down_while_state_lags(&ctx) => return,
        () = warn_of_slowness(&ctx) => return,
        () = limit_log_size(&ctx) => return,
    };
    tracing::error!(node = ctx.id, %error, "stopping this Raft node after a fatal error");
    stop.cancel();
    ctx.engine.shutdown().await;
    failed.send_replace(Some(error));
}

/// Waits until Raft stops, as it does after a disk error.
async fn raft_failure(ctx: &NodeContext) -> NodeError {
    // The `server_metrics` channel closes when Raft stops, and changes less often than `metrics`.
    let mut role = ctx.raft.server_metrics();
    while role.changed().await.is_ok() {}
    match &ctx.raft.metrics().borrow_watched().running_state {
        Err(fatal) => NodeError::from_fatal(fatal, ctx.log.failure()),
        Ok(()) => NodeError::stopped("the Raft task exited"),
    }
}

/// Waits until a Raft leader's log contradicts this node's committed entries, and records that on disk.
async fn divergence(ctx: &NodeContext) -> NodeError {
    let seen = ctx.diverged.wait().await.clone();
    // Disable elections. This node now rejects heartbeats, so it would otherwise soon start one.
    ctx.raft.runtime_config().elect(false);
    // Persist the divergence. Otherwise this node would forget it in a restart and, if the leader is gone by
    // then, could be elected with its conflicting log.
    if let Err(error) = ctx.log.note_divergence().await {
        tracing::error!(%error, "cannot record on disk that this node's log has diverged from the Raft leader's");
    }
    sleep(DIVERGENCE_LINGER).await;
    NodeError::Diverged { seen }
}

/// Waits until one member reports that this node was removed or has lost data, or until a majority of the other
/// members reject this node permanently.
async fn rejection(ctx: &NodeContext) -> NodeError {
    let mut logged = Vec::new();
    loop {
        sleep(align_nearest(CHECK_INTERVAL)).await;
        let clients = ctx.peers.clients();
        let mut rejections: Vec<(NodeId, HandshakeError)> = clients
            .iter()
            // Ignore rejections from removed members. Their TLS keys may have been stolen, and an attacker
            // could use forged rejections to stop every node in turn.
            .filter(|(id, _)| !ctx.was_removed(*id))
            .filter_map(|(id, client)| Some((*id, client.refused()?)))
            // Ignore a rejection from a different node that now listens at a member's old address.
            .filter(|(_, refused)| refused.is_permanent() && !matches!(refused, HandshakeError::Node { .. }))
            .collect();
        for (by, refused) in &rejections {
            if let HandshakeError::Removed { free, .. } = refused {
                // A removal is final, so persist it. By the time this node restarts, the members that know
                // about the removal may be gone.
                if let Err(error) = ctx.log.note_removal(*free).await {
                    tracing::error!(%error, "cannot record on disk that this node was removed from the group");
                }
                return NodeError::Removed { by: *by, refused: refused.clone() };
            }
        }
        for (by, refused) in &rejections {
            if let HandshakeError::DataLost { commits, .. } = refused {
                // Persist the loss. The other members know how many WAL commits this node once had, but they keep that
                // only in memory, and forget it when they restart.
                if let Err(error) = ctx.log.note_loss(*commits).await {
                    tracing::error!(%error, "cannot record on disk that this data directory is outdated: do not reuse the directory");
                }
                return NodeError::Refused { by: *by, refused: refused.clone() };
            }
        }
        // Count only rejections from current members, and require a majority of all other members, including
        // those that were not contacted. If this node does not know the membership yet, count every peer.
        let mut others: Vec<NodeId> = ctx.members().iter().map(|member| member.id).collect();
        if others.is_empty() {
            others.extend(clients.iter().map(|(id, _)| *id));
        }
        others.retain(|id| *id != ctx.id);
        rejections.retain(|(id, _)| others.contains(id));
        for (by, refused) in rejections.iter().filter(|rejection| !logged.contains(*rejection)) {
            tracing::error!(by, %refused, "another member rejected this node");
        }
        if rejections.len() * 2 > others.len() {
            let (by, refused) = rejections.swap_remove(0);
            return NodeError::Refused { by, refused };
        }
        logged = rejections;
    }
}

/// Contacts the other members in turn, so that [`rejection`] finds out if this node was removed. The Raft
/// leader does not notify a removed member; it just stops contacting it. Never returns.
async fn probe_members(ctx: &NodeContext) {
    let mut last = ctx.id;
    loop {
        let others = other_members(ctx);
        let next = others.iter().find(|(id, _)| **id > last).or(others.first_key_value());
        if let Some((id, address)) = next.filter(|_| !ctx.is_serving()) {
            last = *id;
            // An error can be ignored: if the peer refuses the handshake, its `NodeClient` keeps the reason for `rejection`.
            if let Ok(status) = fetch_status(&ctx.peers.client(*id, address), PROBE_TIMEOUT).await {
                ctx.peers.boots().record_commits(*id, status.commits);
            }
        }
        sleep(align_nearest(PROBE_INTERVAL)).await;
    }
}

/// Returns the other members that are safe to probe. These are the members in the log's membership. A node
/// from the configured list is also included if this group has used its id and has not removed it.
///
/// Any other listed node may belong to a different group. A probe would make that group record this node's
/// data directory for this node's id, and then reject its own member with the same id.
fn other_members(ctx: &NodeContext) -> BTreeMap<NodeId, String> {
    let (_, used) = ctx.replica.used_ids();
    let mut all = ctx.peers.list().clone();
    all.retain(|id, _| used.contains(id) && !ctx.was_removed(*id));
    all.extend(ctx.latest_membership().nodes().map(|(id, node)| (*id, node.addr.clone())));
    all.remove(&ctx.id);
    all
}

/// Keeps trying to transfer the Raft leadership while a disk write hangs. Never returns.
///
/// A leader can reach a quorum without its own disk. It would therefore remain the leader, buffer every entry
/// in memory and never take a snapshot.
async fn step_down_while_disk_hangs(ctx: &NodeContext) {
    loop {
        sleep(align_nearest(CHECK_INTERVAL)).await;
        let Some(seconds) = disk_hangs_for(ctx).map(|time| time.as_secs()) else { continue };
        tracing::error!(seconds, "a disk write is hanging: this node cannot store log entries");
        // Transfer only if the followers have committed entries without this node's disk. If their disks hang
        // too, they cannot vote, and a transfer would only stop session renewals.
        let committed = ctx.raft.metrics().borrow_watched().cluster_committed.map(|id| id.index);
        if committed > leader::matched(ctx, ctx.id) {
            leader::start_transfer(ctx).await;
        }
        sleep(DISK_TIMEOUT).await;
    }
}

/// Keeps trying to transfer the Raft leadership while committed entries are not applied. Never returns.
///
/// The task that applies entries also reads and installs snapshots. If that hangs, the log and the heartbeats continue, but
/// waiters and observers hear of no change.
async fn step_down_while_state_lags(ctx: &NodeContext) {
    let progress = || {
        let metrics = ctx.raft.metrics();
        let metrics = metrics.borrow_watched();
        (metrics.last_applied, metrics.local_committed)
    };
    loop {
        let (applied, committed) = progress();
        sleep(align_nearest(DISK_TIMEOUT)).await;
        if applied < committed && progress().0 == applied {
            tracing::error!("this node has stopped applying committed entries: check whether its disk hangs");
            leader::start_transfer(ctx).await;
        }
    }
}

/// Returns how long the current disk write has been running, if that is at least [`DISK_TIMEOUT`].
pub(super) fn disk_hangs_for(ctx: &NodeContext) -> Option<Duration> {
    let time = Instant::now().saturating_duration_since(ctx.log.writes_since()?);
    (time >= DISK_TIMEOUT).then_some(time)
}

/// Logs a warning when the disk or the network is too slow for the configured timings. Never returns.
async fn warn_of_slowness(ctx: &NodeContext) {
    let RaftTiming { heartbeat, election_min, .. } = ctx.timing;
    // An election needs two consecutive fsyncs within one election timeout: first the candidate's, then its
    // voters'.
    let limit = election_min / 2;
    let slow_disk = |flush| {
        tracing::warn!(
            "the disk is slow: an fsync takes {flush:?}, but the profile expects at most {limit:?}, so a Raft failover \
             will be slow enough to depose the application's leaders; use a faster disk, or {SLOWER_PROFILE}"
        );
    };
    let slow_link = |round_trip| {
        tracing::warn!(
            "the round trip to node {} takes {round_trip:?}, but the profile expects at most {heartbeat:?}, so \
             healthy leaders may lose their leadership; {SLOWER_PROFILE}",
            ctx.longest_round_trip().0
        );
    };
    tokio::join!(
        warn_while_slow("raft slow disk", limit, || ctx.log.flush_time(), slow_disk),
        warn_while_slow("raft slow link", heartbeat, || ctx.longest_round_trip().1, slow_link),
    );
}

/// Triggers a snapshot when large log entries use too much memory. The snapshot allows those entries to be
/// purged. Usually `snapshot_every` triggers a snapshot first. Never returns.
async fn limit_log_size(ctx: &NodeContext) {
    let mut last = ctx.log.appended();
    loop {
        sleep(align_nearest(CHECK_INTERVAL)).await;
        if ctx.log.appended() - last > SNAPSHOT_AFTER_BYTES {
            last = ctx.log.appended();
            ctx.raft.trigger().snapshot().await.ok();
        }
    }
}
