//! Stops a node that cannot go on, and watches its disk and its links.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use election_core::backend::about;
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
/// A write that takes longer means that the disk hangs. A disk that is merely slow or shared finishes sooner.
pub(super) const DISK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node with another history goes on refusing the Raft leader's messages, so that the leader learns of it.
const DIVERGENCE_LINGER: Duration = Duration::from_secs(1);
/// A snapshot is taken after this many bytes of log entries, however few they are.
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
        // `stop` first: a regular shutdown also stops Raft, and that is not a failure.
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
        () = warn_of_slowness(&ctx) => return,
        () = limit_log_size(&ctx) => return,
    };
    tracing::error!(node = ctx.id, %error, "this node stops");
    stop.cancel();
    ctx.engine.shutdown().await;
    failed.send_replace(Some(error));
}

/// Waits until Raft stops, as it does after a disk error.
async fn raft_failure(ctx: &NodeContext) -> NodeError {
    // This channel closes with Raft, and wakes less often than `metrics`.
    let mut role = ctx.raft.server_metrics();
    while role.changed().await.is_ok() {}
    match &ctx.raft.metrics().borrow_watched().running_state {
        Err(fatal) => NodeError::from_fatal(fatal, ctx.log.failure()),
        Ok(()) => NodeError::stopped("Raft has ended"),
    }
}

/// Waits until this node has seen a Raft leader with another history.
async fn divergence(ctx: &NodeContext) -> NodeError {
    let seen = ctx.diverged.wait().await.clone();
    // Without heartbeats it would soon ask for votes.
    ctx.raft.runtime_config().elect(false);
    // At the next start the leader may be gone, and this node could be elected with its history.
    if let Err(error) = ctx.log.note_divergence().await {
        tracing::error!(%error, "cannot record that this data directory has another history");
    }
    sleep(DIVERGENCE_LINGER).await;
    NodeError::Diverged { seen }
}

/// Waits until one member reports that this node was removed or has lost data, or until a majority of the other
/// members rejects it permanently.
async fn rejection(ctx: &NodeContext) -> NodeError {
    let mut logged = Vec::new();
    loop {
        sleep(about(CHECK_INTERVAL)).await;
        let clients = ctx.peers.clients();
        let mut rejections: Vec<(NodeId, HandshakeError)> = clients
            .iter()
            // A removed member is not trusted: its key may have been stolen, and it could stop every node in turn.
            .filter(|(id, _)| !ctx.was_removed(*id))
            .filter_map(|(id, client)| Some((*id, client.refused()?)))
            // A different node at a member's old address does not speak for that member.
            .filter(|(_, refused)| refused.is_permanent() && !matches!(refused, HandshakeError::Node { .. }))
            .collect();
        for (by, refused) in &rejections {
            if let HandshakeError::Removed { free, .. } = refused {
                // A removal is final. Persist it: the members that know of it may be gone at the next start.
                if let Err(error) = ctx.log.note_removal(*free).await {
                    tracing::error!(%error, "cannot record that this node was removed");
                }
                return NodeError::Removed { by: *by, refused: refused.clone() };
            }
        }
        for (by, refused) in &rejections {
            if let HandshakeError::DataLost { commits, .. } = refused {
                // Persist the loss. The other members know how many WAL commits this node once had, but they keep that
                // only in memory, and forget it when they restart.
                if let Err(error) = ctx.log.note_loss(*commits).await {
                    tracing::error!(%error, "cannot record that this data directory is an older copy");
                }
                return NodeError::Refused { by: *by, refused: refused.clone() };
            }
        }
        // Only refusals by current members count, and the majority is of all of them, contacted or not. While this
        // node knows no members yet, every peer counts.
        let mut others: Vec<NodeId> = ctx.members().iter().map(|member| member.id).collect();
        if others.is_empty() {
            others.extend(clients.iter().map(|(id, _)| *id));
        }
        others.retain(|id| *id != ctx.id);
        rejections.retain(|(id, _)| others.contains(id));
        for (by, refused) in rejections.iter().filter(|rejection| !logged.contains(*rejection)) {
            tracing::error!(by, %refused, "a member refuses this node");
        }
        if rejections.len() * 2 > others.len() {
            let (by, refused) = rejections.swap_remove(0);
            return NodeError::Refused { by, refused };
        }
        logged = rejections;
    }
}

/// Contacts the other members in turn, so that [`rejection`] learns of a removal: the Raft leader just stops contacting
/// a removed member. Never returns.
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
        sleep(about(PROBE_INTERVAL)).await;
    }
}

/// The other members according to the log, and the listed nodes whose ids this group has used and not removed. No other
/// node may be probed: it may belong to another group, and would record this node's data directory as the owner of
/// this node's id there.
fn other_members(ctx: &NodeContext) -> BTreeMap<NodeId, String> {
    let (_, used) = ctx.replica.used_ids();
    let mut all = ctx.peers.list().clone();
    all.retain(|id, _| used.contains(id) && !ctx.was_removed(*id));
    all.extend(ctx.latest_membership().nodes().map(|(id, node)| (*id, node.addr.clone())));
    all.remove(&ctx.id);
    all
}

/// Keeps transferring the Raft leadership away while a disk write neither finishes nor fails. A leader can reach a
/// quorum without its own disk, so it would stay, buffer every entry in memory and take no snapshot. Never returns.
async fn step_down_while_disk_hangs(ctx: &NodeContext) {
    loop {
        sleep(about(CHECK_INTERVAL)).await;
        let Some(seconds) = disk_hangs_for(ctx).map(|time| time.as_secs()) else { continue };
        tracing::error!(seconds, "a disk write hangs: this node cannot store log entries");
        // If the others' disks hang too, they cannot vote, and a transfer would only stop the renewals.
        let committed = ctx.raft.metrics().borrow_watched().cluster_committed.map(|id| id.index);
        if committed > leader::matched(ctx, ctx.id) {
            leader::start_transfer(ctx).await;
        }
        sleep(DISK_TIMEOUT).await;
    }
}

/// How long the current write has taken, if that is too long for a disk that works.
pub(super) fn disk_hangs_for(ctx: &NodeContext) -> Option<Duration> {
    let time = Instant::now().saturating_duration_since(ctx.log.writes_since()?);
    (time >= DISK_TIMEOUT).then_some(time)
}

/// Logs when the disk or a link has become slower than the timings expect. Never returns.
async fn warn_of_slowness(ctx: &NodeContext) {
    let RaftTiming { heartbeat, election_min, .. } = ctx.timing;
    // The candidate and then its voters flush within one election timeout.
    let limit = election_min / 2;
    let slow_disk = |flush| {
        tracing::warn!(
            "a flush of the disk takes {flush:?}, and the timings expect at most {limit:?}: a change of the Raft \
             leader will be slow, and end leaderships; use a faster disk, or {SLOWER_PROFILE}"
        );
    };
    let slow_link = |round_trip| {
        tracing::warn!(
            "the round trip to node {} takes {round_trip:?}, and the timings expect at most {heartbeat:?}: \
             leaderships may end needlessly; {SLOWER_PROFILE}",
            ctx.longest_round_trip().0
        );
    };
    tokio::join!(
        warn_while_slow("raft slow disk", limit, || ctx.log.flush_time(), slow_disk),
        warn_while_slow("raft slow link", heartbeat, || ctx.longest_round_trip().1, slow_link),
    );
}

/// Triggers a snapshot, and with it a log purge, when large entries take too much memory. Usually the number of entries
/// triggers one first. Never returns.
async fn limit_log_size(ctx: &NodeContext) {
    let mut last = ctx.log.appended();
    loop {
        sleep(about(CHECK_INTERVAL)).await;
        if ctx.log.appended() - last > SNAPSHOT_AFTER_BYTES {
            last = ctx.log.appended();
            ctx.raft.trigger().snapshot().await.ok();
        }
    }
}
