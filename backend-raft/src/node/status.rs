//! How a node is: by its own account, and as a quorum confirms it.

use std::sync::Arc;
use std::time::Duration;

use election_core::clock::Instant;
use openraft::async_runtime::WatchReceiver;
use tokio_util::sync::CancellationToken;

use super::context::{NodeContext, Reply};
use super::engine::fatal;
use super::leader;
use crate::metrics::{self, set};
use crate::network::{ConnectionLimiter, Failure, Request, Response, Status};
use crate::store::SnapshotFile;
use crate::types::LogId;

/// The pause before a Raft leader is asked for again: there may be an election.
const AGAIN: Duration = Duration::from_millis(20);

/// What the node knows about itself and the group.
pub(super) fn of(ctx: &NodeContext) -> Status {
    let metrics = ctx.raft.metrics();
    let metrics = metrics.borrow_watched();
    let totals = ctx.replica.totals();
    let members = ctx.replica.members().borrow().clone();
    Status {
        formed: metrics.membership_config.membership().voter_ids().next().is_some(),
        pristine: ctx.log.is_pristine(),
        joins: ctx.joins,
        incarnation: ctx.identity.incarnation,
        nonce: ctx.boot.nonce,
        commits: ctx.log.commits(),
        list: ctx.peers.list().clone(),
        members,
        used: ctx.replica.used_ids().1,
        leader: metrics.current_leader,
        term: metrics.current_term,
        last: metrics.last_log_index.unwrap_or(0),
        committed: metrics.cluster_committed.map_or(0, |id| id.index),
        applied: metrics.last_applied.map_or(0, |id| id.index),
        sessions: totals.sessions,
        elections: totals.elections,
        observers: ctx.replica.observers(),
    }
}

/// Whether the group works for this node: a linearizable read through the Raft leader. A quorum confirms the leader after the
/// question has arrived, and this node has applied all that was committed by then.
pub(super) async fn confirm(ctx: &NodeContext) -> Reply {
    let mut why = String::new();
    let confirmed = async {
        let index = loop {
            match read_index(ctx).await {
                Ok(index) => break index,
                Err(failed) => {
                    why = format!("no quorum confirms a Raft leader to node {}: {failed}", ctx.identity.node)
                }
            }
            tokio::time::sleep(AGAIN).await;
        };
        let mut metrics = ctx.raft.metrics();
        loop {
            let applied = metrics.borrow_and_update().last_applied.map_or(0, |id| id.index);
            if applied >= index {
                return Ok(Response::Confirmed(applied));
            }
            why = format!("node {} is {} entries behind the Raft leader", ctx.identity.node, index - applied);
            metrics.changed().await.map_err(fatal)?;
        }
    };
    match tokio::time::timeout(ctx.patience, confirmed).await {
        Ok(confirmed) => confirmed,
        Err(_) => Err(Failure::Unconfirmed { why }),
    }
}

/// Up to where this node must have applied the log to have all that is committed now.
async fn read_index(ctx: &NodeContext) -> Result<u64, String> {
    let (leader, address) = {
        let metrics = ctx.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader.ok_or("it knows none")?;
        let node = metrics.membership_config.membership().get_node(&leader);
        (leader, node.map_or_else(String::new, |node| node.addr.clone()))
    };
    let confirmed = if leader == ctx.identity.node {
        confirm_leader(ctx)
            .await
            .map_err(|_| "it was the last one, and has lost touch with the others".to_owned())
    } else {
        let asked = ctx.peers.link(leader, &address).call(Request::Confirm, ctx.patience).await;
        asked.map_err(|error| format!("node {leader}, the last one that it knows, gives no proof ({error})"))
    };
    match confirmed? {
        Response::Confirmed(index) => Ok(index),
        other => Err(format!("node {leader} gave an unexpected answer {other:?}")),
    }
}

/// Whether a quorum confirms this very node as Raft leader.
pub(super) async fn confirm_leader(ctx: &NodeContext) -> Reply {
    ctx.reads.confirm().await?;
    Ok(Response::Confirmed(ctx.raft.metrics().borrow_watched().last_applied.map_or(0, |id| id.index)))
}

/// How often. A scraper comes less often than that.
const EVERY: Duration = Duration::from_secs(1);

/// What is looked at.
pub(super) struct Meter {
    pub(super) ctx: Arc<NodeContext>,
    pub(super) snapshot: Arc<SnapshotFile>,
    pub(super) limiter: Arc<ConnectionLimiter>,
}

/// Runs until `stop` is cancelled.
pub(super) async fn report_metrics(meter: Meter, stop: CancellationToken) {
    metrics::describe();
    let (mut newest, mut since) = (meter.snapshot.newest(), Instant::now());
    loop {
        if meter.snapshot.newest() != newest {
            (newest, since) = (meter.snapshot.newest(), Instant::now());
        }
        meter.look();
        let age = Instant::now().saturating_duration_since(since).as_secs();
        set(metrics::SNAPSHOT_AGE, if newest.is_some() { age } else { 0 });
        tokio::select! {
            () = stop.cancelled() => break,
            () = tokio::time::sleep(EVERY) => {}
        }
    }
    // What is left in a process that goes on as a client: this member does nothing.
    set(metrics::SERVES, 0);
    set(metrics::SILENT, 0);
    set(metrics::LEADER, 0);
}

impl Meter {
    fn look(&self) {
        let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
        let leader = {
            let metrics = self.ctx.raft.metrics();
            let metrics = metrics.borrow_watched();
            let (last, applied) = (metrics.last_log_index.unwrap_or(0), index(metrics.last_applied));
            set(metrics::TERM, metrics.current_term);
            set(metrics::MEMBERS, metrics.membership_config.membership().voter_ids().count() as u64);
            set(metrics::LAST, last);
            set(metrics::COMMITTED, index(metrics.local_committed));
            set(metrics::APPLIED, applied);
            set(metrics::LAG, last.saturating_sub(applied));
            set(metrics::ENTRIES, last.saturating_sub(index(metrics.purged)));
            metrics.current_leader
        };
        let serves = self.ctx.replica.serving().is_some();
        // A member that is cut off knows the old leader for ever.
        let in_touch =
            serves || self.ctx.heard_leader_within(leader::liveness_timeout(self.ctx.timing.election_max));
        set(metrics::LEADER, leader.filter(|_| in_touch).unwrap_or(0));
        set(metrics::SERVES, u64::from(serves));
        if !serves {
            set(metrics::SILENT, 0);
        }
        let totals = self.ctx.replica.totals();
        set(metrics::SESSIONS, totals.sessions);
        set(metrics::ELECTIONS, totals.elections);
        set(metrics::CANDIDACIES, totals.candidacies);
        set(metrics::CONNECTIONS, self.limiter.clients() as u64);
        set(metrics::SNAPSHOT_INDEX, index(self.snapshot.newest()));
        // What cannot be measured keeps its last value: the disk's trouble is told elsewhere.
        if let Ok(bytes) = self.ctx.log.bytes_on_disk() {
            set(metrics::LOG_BYTES, bytes);
        }
        if let Ok(bytes) = self.snapshot.bytes_on_disk() {
            set(metrics::SNAPSHOT_BYTES, bytes);
        }
    }
}
