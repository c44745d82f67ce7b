//! Bootstrapping a new group or joining an existing one.
//!
//! A group is bootstrapped exactly once, from the same member list on every member. A node with an empty data
//! directory first probes the other nodes in its list. If any of them already belongs to a group, the node
//! waits for that group's Raft leader. A new group is bootstrapped only when **all** listed nodes are up and
//! empty. Each node then writes the same first log entry (the membership), and the first Raft election
//! decides which node leads.
//!
//! A majority of empty nodes would not be enough. If two of three members lost their disks while the third
//! was briefly down, they would bootstrap a second group, and fencing tokens would restart at 1.
//!
//! Nodes with different lists could bootstrap two groups that share a member, so a node stops if it finds a
//! peer with a different list.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use election_core::Backoff;
use election_core::backend::should_log;
use election_core::clock::Instant;
use election_embedded::network::{
    CallError, ClusterClient, Failure, MembershipChange, NodeClient, Request, Security, Status,
};
use futures::future::{self, BoxFuture, FutureExt, TryFutureExt};
use futures::stream::{FuturesUnordered, StreamExt};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{InitializeError, RaftError};
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{BasicNode, RaftMetrics};
use tokio::time::sleep;

use super::context::{NodeContext, comma_separated};
use crate::config::{Config, Join};
use crate::error::NodeError;
use crate::raft_network::fetch_status;
use crate::types::{Membership, NodeId, TypeConfig};

/// Timeout of one probe. A slower connection attempt continues in the background, and the next probe uses it.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const PROBE_INTERVAL: Duration = Duration::from_millis(20);
/// How often a node logs what it is waiting for.
const LOG_INTERVAL: Duration = Duration::from_secs(5);
/// The timeout of one join request. Copying the state can take longer, which is harmless: the repeated request waits
/// for the change that is already running.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns a future that makes this node a member, and that fails if the group rejects the node.
///
/// A node that is about to bootstrap a group probes the other nodes once before `start` returns, so that a
/// wrong member list is reported as a startup error.
pub(super) async fn start(
    ctx: Arc<NodeContext>,
    config: &Config,
    join: Join,
    security: &Security,
) -> Result<BoxFuture<'static, Result<(), NodeError>>, NodeError> {
    let mut others = config.by_id();
    let address = others.remove(&ctx.id).unwrap_or_default();
    let request_join = |replaces| {
        let group =
            ClusterClient::new(&config.cluster, &others, None, config.raft.election_max * 2, security);
        join_group(ctx.clone(), group, address, replaces).boxed()
    };
    let enter = match join {
        Join::Bootstrap if ctx.started_empty => {
            let clients = ctx.peers.anonymous_clients();
            probe_all(&ctx, &clients).await?;
            form_group(ctx.clone(), clients).boxed()
        }
        Join::Bootstrap | Join::Wait => future::ok(()).boxed(),
        Join::Request => request_join(None),
        Join::Replace(old) => request_join(Some(old)),
    };
    let diagnose = diagnose_missing_leader(ctx.clone()).map(Ok);
    Ok(future::try_join3(enter, check_data_belongs_to_group(ctx), diagnose).map_ok(drop).boxed())
}

/// The result of probing all other listed nodes.
enum Probed {
    /// At least one node already belongs to a group.
    Formed,
    /// The ids of the nodes that are down or not ready to bootstrap a group. All others are empty and ready.
    Missing(Vec<NodeId>),
}

/// Bootstraps the group, or waits until another member has done so.
async fn form_group(ctx: Arc<NodeContext>, clients: Vec<(NodeId, NodeClient)>) -> Result<(), NodeError> {
    let mut next_log = Instant::now() + LOG_INTERVAL;
    loop {
        if ctx.raft.is_initialized().await.map_err(NodeError::stopped)? {
            return Ok(());
        }
        let waiting = match probe_all(&ctx, &clients).await? {
            Probed::Missing(missing) if missing.is_empty() => break,
            Probed::Missing(missing) => format!(
                "waiting to bootstrap the group, which needs all listed members (missing: {}). A member is missing if \
                 it does not respond within {PROBE_TIMEOUT:?}, was started with `join`, or already has data",
                comma_separated(missing)
            ),
            Probed::Formed => "the group is already bootstrapped: waiting for its Raft leader".into(),
        };
        if Instant::now() >= next_log {
            tracing::info!("{waiting}");
            next_log = Instant::now() + LOG_INTERVAL;
        }
        sleep(PROBE_INTERVAL).await;
    }
    let nodes: BTreeMap<_, _> = ctx.peers.list().iter().map(|(id, at)| (*id, BasicNode::new(at))).collect();
    match ctx.raft.initialize(nodes).await {
        // `NotAllowed` means that another member initialised the group first, and has already contacted this
        // node.
        Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
        Err(error) => Err(NodeError::stopped(error)),
    }
}

async fn probe_all(ctx: &NodeContext, clients: &[(NodeId, NodeClient)]) -> Result<Probed, NodeError> {
    let mut probes = FuturesUnordered::new();
    for (id, client) in clients {
        probes.push(async move { (*id, probe(ctx, *id, client).await) });
    }
    let mut missing = Vec::new();
    while let Some((id, status)) = probes.next().await {
        match status? {
            Some(status) if status.formed => return Ok(Probed::Formed),
            // Require that the node has never stored a vote or a log entry (`pristine`). Checking `!formed`
            // is not enough: a node with data also reports `!formed` until it has read its log.
            Some(status) if status.pristine && !status.joins => {}
            _ => missing.push(id),
        }
    }
    missing.sort_unstable();
    Ok(Probed::Missing(missing))
}

/// Returns the status of a listed node, or `None` if it does not answer yet.
///
/// This makes two calls. The first call is anonymous, and only compares the member lists. If a node with a
/// wrong list identified itself right away, the peer would record it as the owner of an id that belongs to
/// another node. The second call identifies this node, and fails if the peer knows this node's id with a
/// different data directory.
async fn probe(ctx: &NodeContext, id: NodeId, anonymous: &NodeClient) -> Result<Option<Status>, NodeError> {
    let mut answer = fetch_status(anonymous, PROBE_TIMEOUT).await;
    if let Ok(status) = &answer {
        if let Some(why) = list_conflict(ctx.id, ctx.peers.list(), id, status) {
            return Err(NodeError::List { why });
        }
        answer = fetch_status(&ctx.peers.client(id, anonymous.address()), PROBE_TIMEOUT).await.and(answer);
    }
    match answer {
        Ok(status) => Ok(Some(status)),
        Err(CallError::Refused(refused)) if refused.is_permanent() => {
            Err(NodeError::Refused { by: id, refused })
        }
        Err(error) => {
            tracing::debug!(node = id, %error, "a listed member is not responding yet");
            Ok(None)
        }
    }
}

/// Describes how the member list of node `own` contradicts the status of `peer`, if it does.
pub(super) fn list_conflict(
    own: NodeId,
    list: &BTreeMap<NodeId, String>,
    peer: NodeId,
    status: &Status,
) -> Option<String> {
    if !status.formed {
        return (status.pristine && !status.joins && status.list != *list).then(|| {
            format!(
                "node {peer} was started with a different member list ({}) than this node ({}): use exactly the same \
                 list on all members",
                format_list(status.list.iter()),
                format_list(list.iter())
            )
        });
    }
    // The peer has not applied the membership yet.
    if status.members.is_empty() {
        return None;
    }
    let group = format_list(status.members.iter().map(|member| (&member.id, &member.address)));
    let theirs = status.members.iter().find(|member| member.id == own).map(|member| &member.address);
    match (theirs, list.get(&own)) {
        (None, _) if status.used.contains(&own) => Some(format!(
            "the id {own} belonged to a former member of the group ({group}), and ids cannot be reused: start this node \
             with a new id and `join=yes`"
        )),
        (None, _) => Some(format!(
            "node {own} is not a member of the existing group ({group}): set `join=yes` to add it"
        )),
        (Some(theirs), Some(ours)) if theirs != ours => Some(format!(
            "the group ({group}) has node {own} at {theirs}, but this node is configured at {ours}: use the same list on \
             all members, or start this node with a new id and `join=yes`"
        )),
        _ => None,
    }
}

fn format_list<'a>(list: impl Iterator<Item = (&'a NodeId, &'a String)>) -> String {
    list.map(|(id, address)| format!("{id}@{address}")).collect::<Vec<_>>().join(",")
}

/// Asks the group to add this node, and retries until the node is a voter or is rejected permanently. The
/// request is idempotent, even across restarts.
async fn join_group(
    ctx: Arc<NodeContext>,
    group: ClusterClient,
    address: String,
    replaces: Option<NodeId>,
) -> Result<(), NodeError> {
    let node = ctx.id;
    let change = MembershipChange::Add { node, address, replaces, incarnation: Some(ctx.boot.incarnation) };
    let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
    // Check the applied membership, because a membership that is only in the log can still be discarded.
    while !ctx.members().iter().any(|member| member.id == node && member.votes) {
        let Err(error) = group.call(Request::ChangeMembership(change.clone()), JOIN_TIMEOUT).await else {
            break;
        };
        match &error.last {
            CallError::Failure(Failure::InvalidChange { why } | Failure::Forbidden { why }) => {
                return Err(NodeError::NotAdmitted { node, why: why.clone() });
            }
            // The member lists or versions differ. Return an error that allows a restart, because the problem
            // may be fixed on the other member.
            CallError::Refused(refused) if refused.is_permanent() => {
                return Err(NodeError::List { why: refused.to_string() });
            }
            _ => tracing::warn!(
                %error,
                "cannot join the group yet, retrying: check that its members are running (to bootstrap a new group, remove `join`)"
            ),
        }
        sleep(backoff.next_delay()).await;
    }
    Ok(())
}

/// Fails if the data directory belongs to a group that has only ever had this member, but the member list
/// names other nodes too.
///
/// Such a node is a quorum by itself, so this check must run before the node serves clients. There is no need
/// to ask the other nodes, because the group cannot have changed without its only member.
pub(super) async fn check_not_founded_alone(ctx: &NodeContext) -> Result<(), NodeError> {
    let list = ctx.peers.list();
    if ctx.started_empty || list.len() == 1 {
        return Ok(());
    }
    let node = ctx.id;
    let was_always_alone = ctx.raft.with_raft_state(move |state| {
        let stored = state.membership_state.effective();
        stored.log_id().is_some_and(|id| id.index == 0) && stored.membership().voter_ids().eq([node])
    });
    if !was_always_alone.await.map_err(NodeError::stopped)? {
        return Ok(());
    }
    let why = format!(
        "its data directory belongs to a single-member group, so the node would lead without the other listed members ({}). \
         Use an empty data directory. Or, to keep its checkpoints and fencing tokens, list only this node, and then \
         add the others with `join=yes`",
        format_list(list.iter())
    );
    Err(NodeError::NotAdmitted { node, why })
}

/// Fails if the data directory and the other listed nodes belong to different groups.
///
/// The groups are the same if this node's group has ever used the id of one of the other listed nodes, even
/// for a former member. Otherwise all other members may have been replaced while this node was down. This
/// function then waits until a listed node reports its members, and checks that they include this node.
async fn check_data_belongs_to_group(ctx: Arc<NodeContext>) -> Result<(), NodeError> {
    if ctx.started_empty {
        return Ok(());
    }
    let Some(membership) = applied_membership(ctx.raft.metrics()).await else { return Ok(()) };
    let others = ctx.peers.anonymous_clients();
    let (_, used) = ctx.replica.used_ids();
    if others.is_empty() || others.iter().any(|(id, _)| used.contains(id)) {
        return Ok(());
    }
    for (_, client) in others.iter().cycle() {
        match fetch_status(client, STATUS_TIMEOUT).await {
            Ok(status) if status.members.iter().any(|member| member.id == ctx.id) => return Ok(()),
            Ok(status) if !status.members.is_empty() => break,
            _ => sleep(STATUS_TIMEOUT).await,
        }
    }
    let why = format!(
        "its data directory belongs to a different group ({}), which never included any of the other listed nodes: \
         use an empty data directory, or correct the member list",
        format_list(membership.nodes().map(|(id, node)| (id, &node.addr)))
    );
    Err(NodeError::NotAdmitted { node: ctx.id, why })
}

/// Waits until the latest membership in the log is applied, so that the state machine also knows all former
/// members. Returns `None` if Raft stops first.
pub(super) async fn applied_membership(
    mut metrics: WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>,
) -> Option<Arc<Membership>> {
    // Until Raft has read its log, the metrics hold defaults.
    while metrics.borrow_and_update().membership_config.log_id().is_none() {
        metrics.changed().await.ok()?;
    }
    let membership = metrics.borrow_watched().membership_config.clone();
    while metrics.borrow_and_update().last_applied < *membership.log_id() {
        metrics.changed().await.ok()?;
    }
    Some(membership)
}

/// Logs advice while no Raft leader has contacted this node. To find the cause, asks the other nodes which
/// address they use for this node.
async fn diagnose_missing_leader(ctx: Arc<NodeContext>) {
    let own = ctx.id;
    let Some(ours) = ctx.peers.list().get(&own) else { return };
    loop {
        sleep(LOG_INTERVAL).await;
        if ctx.raft.metrics().borrow_watched().cluster_committed.is_some() {
            return;
        }
        for (_, client) in ctx.peers.anonymous_clients() {
            // Use a long timeout, because the request has to open a new connection first.
            let Ok(status) = fetch_status(&client, LOG_INTERVAL).await else { continue };
            let Some(theirs) = expected_address(own, &status) else { continue };
            if status.leader.is_none() || !should_log("no Raft leader contacts this member") {
                continue;
            }
            let free = status.used.iter().max().map_or(own, |id| id + 1);
            let advice = if ours == theirs {
                format!("check that the other members can connect to node {own} at {ours}")
            } else {
                format!(
                    "its own list has node {own} at {ours}, but the other members expect it at {theirs}. Either move node {own} to \
                     {theirs}, or restart the others one by one with {ours} in their lists, or replace node {own} with a new member: \
                     raft-node 'rafts://…,{free}@{ours}?node={free}&join=yes&replaces={own}&data=EMPTY&…'"
                )
            };
            tracing::warn!("no Raft leader has contacted this member: {advice}");
        }
    }
}

/// Returns the address that the peer with this `status` uses for member `own`. The peer's configured list
/// takes precedence over the replicated membership.
pub(super) fn expected_address(own: NodeId, status: &Status) -> Option<&str> {
    let member = status.members.iter().find(|member| member.id == own)?;
    Some(status.list.get(&own).unwrap_or(&member.address))
}
