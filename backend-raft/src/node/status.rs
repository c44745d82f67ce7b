//! A node's status report, readiness check and gauges.

use std::sync::Arc;
use std::time::Duration;

use election_core::backend::align_nearest;
use election_core::clock::Instant;
use election_embedded::network::{Failure, Request, Response, Status};
use openraft::async_runtime::WatchReceiver;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::context::NodeContext;
use super::engine::fatal;
use super::health::{DISK_TIMEOUT, disk_hangs_for};
use super::leader;
use crate::metrics::{self, set};
use crate::store::SnapshotFile;
use crate::types::LogId;

/// The pause between attempts to get a read index, for example during an election.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// How long a node stays suspect after it has stepped down because it could not replicate its entries. If the
/// node is the Raft leader again during this time, readiness checks fail.
const SUSPECT_FOR: Duration = Duration::from_secs(30);
const GAUGE_INTERVAL: Duration = Duration::from_secs(1);

fn index(id: Option<LogId>) -> u64 {
    id.map_or(0, |id| id.index)
}

/// Returns this node's local view of itself and the group, which may be stale.
pub(super) fn local(ctx: &NodeContext) -> Status {
    let metrics = ctx.raft.metrics();
    let metrics = metrics.borrow_watched();
    let totals = ctx.replica.totals();
    Status {
        formed: metrics.membership_config.membership().voter_ids().next().is_some(),
        pristine: ctx.log.is_pristine(),
        joins: ctx.joins,
        incarnation: ctx.boot.incarnation,
        nonce: ctx.boot.nonce,
        commits: ctx.log.commits(),
        list: ctx.peers.list().clone(),
        members: ctx.members(),
        used: ctx.replica.used_ids().1,
        leader: metrics.current_leader,
        term: metrics.current_term,
        last: metrics.last_log_index.unwrap_or(0),
        committed: index(metrics.cluster_committed),
        applied: index(metrics.last_applied),
        sessions: totals.sessions,
        elections: totals.elections,
        observers: ctx.replica.observers(),
    }
}

/// Runs the readiness check, which is a linearizable read and works on any member. A quorum must confirm the
/// Raft leader after the request has arrived, and this node must apply everything committed by then. Returns
/// the applied index.
pub(super) async fn confirm(ctx: &NodeContext) -> Result<u64, Failure> {
    if let Some(seen) = ctx.diverged.get() {
        return Err(Failure::Unconfirmed { why: seen.clone() });
    }
    // Check the disk separately: confirming the leader writes nothing, so it would succeed with a hung disk.
    if let Some(time) = disk_hangs_for(ctx) {
        let why = format!("a write to the disk of node {} has hung for {} s", ctx.id, time.as_secs());
        return Err(Failure::Unconfirmed { why });
    }
    let mut why = String::new();
    let confirmed = async {
        let read_index = loop {
            match read_index(ctx).await {
                Ok(index) => break index,
                Err(error) => why = format!("node {} cannot confirm a Raft leader: {error}", ctx.id),
            }
            sleep(RETRY_INTERVAL).await;
        };
        let mut metrics = ctx.raft.metrics();
        loop {
            let applied = index(metrics.borrow_and_update().last_applied);
            if applied >= read_index {
                return Ok(applied);
            }
            why = format!("node {} is {} entries behind the Raft leader", ctx.id, read_index - applied);
            metrics.changed().await.map_err(fatal)?;
        }
    };
    let confirmed = timeout(ctx.quorum_timeout, confirmed).await;
    confirmed.unwrap_or(Err(Failure::Unconfirmed { why }))
}

/// Fails if this node is the Raft leader and a member has reported that its log conflicts with this node's.
/// That member has stopped, and without this check it would merely appear to be down. Removing the member
/// clears the error.
pub(super) fn check_no_member_diverged(ctx: &NodeContext) -> Result<(), Failure> {
    if ctx.raft.metrics().borrow_watched().current_leader != Some(ctx.id) {
        return Ok(());
    }
    let Some(id) = ctx.peers.diverged().into_iter().find(|id| !ctx.was_removed(*id)) else { return Ok(()) };
    let why = format!(
        "node {id} has stopped because it has committed entries that this Raft leader lacks, so fencing tokens may have \
         decreased: see that node's log output for recovery steps"
    );
    Err(Failure::Unconfirmed { why })
}

/// Gets a read index from the Raft leader, which may be this node.
async fn read_index(ctx: &NodeContext) -> Result<u64, String> {
    let leader = ctx.raft.metrics().borrow_watched().current_leader.ok_or("no leader is known")?;
    if leader == ctx.id {
        let confirmed = confirm_leader(ctx).await;
        return confirmed.map_err(|failure| match failure {
            Failure::Unconfirmed { why } => why,
            _ => "it was the last leader, but has lost contact with a quorum".into(),
        });
    }
    let client = ctx.peers.client(leader, &ctx.address_of(leader).unwrap_or_default());
    match client.call(Request::Confirm, ctx.quorum_timeout).await {
        Ok(Response::Confirmed(index)) => Ok(index),
        Ok(other) => Err(format!("unexpected response from node {leader}: {other:?}")),
        Err(error) => Err(format!("node {leader} did not confirm that it is still the leader ({error})")),
    }
}

/// Confirms with a quorum that this node is the Raft leader, and checks that it can commit. Returns the
/// applied index.
pub(super) async fn confirm_leader(ctx: &NodeContext) -> Result<u64, Failure> {
    ctx.reads.confirm().await?;
    // Heartbeats can confirm a leader that is unable to commit anything, so also check for a stuck commit
    // index.
    let stuck = ctx.cannot_commit_since.lock().map(|since| Instant::now().saturating_duration_since(since));
    if let Some(time) = stuck.filter(|time| *time >= DISK_TIMEOUT) {
        let why = format!(
            "the Raft leader, node {}, has committed nothing for {} s: check the members' disks and logs",
            ctx.id,
            time.as_secs()
        );
        return Err(Failure::Unconfirmed { why });
    }
    // Also fail after a recent step-down. If no member can replicate its entries, the members take turns as
    // leader, and none leads long enough for the check above to detect the problem.
    if ctx.last_stepped_down.lock().is_some_and(|at| Instant::now() < at + SUSPECT_FOR) {
        let why = format!(
            "the Raft leader, node {}, recently stepped down because its log entries did not reach its followers: check \
             the network's MTU",
            ctx.id
        );
        return Err(Failure::Unconfirmed { why });
    }
    Ok(index(ctx.raft.metrics().borrow_watched().last_applied))
}

/// Updates the node's gauges periodically, until `stop` is cancelled.
pub(super) async fn report_gauges(
    ctx: Arc<NodeContext>,
    snapshot: Arc<SnapshotFile>,
    stop: CancellationToken,
) {
    metrics::describe(metrics::ALL);
    let mut newest = snapshot.newest();
    let mut since = Instant::now();
    while !stop.is_cancelled() {
        if snapshot.newest() != newest {
            (newest, since) = (snapshot.newest(), Instant::now());
        }
        let age = Instant::now().saturating_duration_since(since).as_secs();
        set(metrics::SNAPSHOT_AGE, newest.map_or(0, |_| age));
        set(metrics::SNAPSHOT_INDEX, index(newest));
        // On an I/O error a gauge keeps its last value; disk failures are reported elsewhere.
        if let Ok(bytes) = snapshot.bytes_on_disk() {
            set(metrics::SNAPSHOT_BYTES, bytes);
        }
        if let Ok(bytes) = ctx.log.bytes_on_disk() {
            set(metrics::LOG_BYTES, bytes);
        }
        set(metrics::CONNECTIONS, ctx.limiter.clients() as u64);
        set_raft_gauges(&ctx);
        timeout(align_nearest(GAUGE_INTERVAL), stop.cancelled()).await.ok();
    }
    // The process may continue as a client, and must not keep reporting a leader.
    for gauge in [metrics::IS_LEADER, metrics::UNREACHABLE_MEMBERS, metrics::LEADER_ID] {
        set(gauge, 0);
    }
}

fn set_raft_gauges(ctx: &NodeContext) {
    let serving = ctx.is_serving();
    let totals = ctx.replica.totals();
    set(metrics::SESSIONS, totals.sessions);
    set(metrics::ELECTIONS, totals.elections);
    set(metrics::CANDIDACIES, totals.candidacies);
    set(metrics::IS_LEADER, u64::from(serving));
    if !serving {
        set(metrics::UNREACHABLE_MEMBERS, 0);
    }
    // A partitioned member remembers its old leader indefinitely, so require recent contact.
    let contact = *ctx.last_leader_contact.lock();
    let in_contact = serving || contact.is_some_and(|at| Instant::now() < at + leader::liveness_timeout(ctx));
    let raft = ctx.raft.metrics();
    let raft = raft.borrow_watched();
    let last = raft.last_log_index.unwrap_or(0);
    let applied = index(raft.last_applied);
    set(metrics::LEADER_ID, raft.current_leader.filter(|_| in_contact).unwrap_or(0));
    set(metrics::TERM, raft.current_term);
    set(metrics::VOTERS, raft.membership_config.membership().voter_ids().count() as u64);
    set(metrics::LAST_INDEX, last);
    set(metrics::COMMITTED_INDEX, index(raft.local_committed));
    set(metrics::APPLIED_INDEX, applied);
    set(metrics::APPLY_LAG, last.saturating_sub(applied));
    set(metrics::LOG_ENTRIES, last.saturating_sub(index(raft.purged)));
}
