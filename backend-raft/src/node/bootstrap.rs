//! Forming a new group or joining an existing one.
//!
//! A group is formed exactly once, from the same command line on every member. A node with an empty data directory
//! first probes the other nodes in its member list. If one belongs to a formed group, it waits for that group's Raft
//! leader. The group is formed only when **all** listed nodes are up and empty. Each then writes the same first entry,
//! the membership, and the election decides whose log continues.
//!
//! A majority would not be enough: two of three members that lost their disks would form a second group while the
//! third, which has the data, is briefly down, and tokens would restart at 1.
//!
//! Different lists would make two groups that share a member, so a node that finds a different list stops.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use election_core::Backoff;
use election_core::backend::log_due;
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

/// A connection that takes longer is still made, and serves the next probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const PROBE_INTERVAL: Duration = Duration::from_millis(20);
/// How often a node that is still waiting logs why.
const LOG_INTERVAL: Duration = Duration::from_secs(5);
/// The timeout of one join request. Copying the state can take longer, which is harmless: the repeated request waits
/// for the change that is already running.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns a future that makes this node a member; that future fails if the group will not accept the node. A node that
/// is about to form a group probes the others once before `start` returns, so that a wrong member list fails the start.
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
        Join::Form if ctx.started_empty => {
            let clients = ctx.peers.anonymous_clients();
            probe_all(&ctx, &clients).await?;
            form_group(ctx.clone(), clients).boxed()
        }
        Join::Form | Join::Wait => future::ok(()).boxed(),
        Join::Ask => request_join(None),
        Join::Replace(old) => request_join(Some(old)),
    };
    let diagnose = diagnose_missing_leader(ctx.clone()).map(Ok);
    Ok(future::try_join3(enter, check_data_belongs_to_group(ctx), diagnose).map_ok(drop).boxed())
}

/// The result of probing all other listed nodes.
enum Probed {
    /// One of them belongs to a formed group.
    Formed,
    /// These are down or not ready to form a group. The rest are empty and ready.
    Missing(Vec<NodeId>),
}

/// Forms the group, or waits until another member has.
async fn form_group(ctx: Arc<NodeContext>, clients: Vec<(NodeId, NodeClient)>) -> Result<(), NodeError> {
    let mut next_log = Instant::now() + LOG_INTERVAL;
    loop {
        if ctx.raft.is_initialized().await.map_err(NodeError::stopped)? {
            return Ok(());
        }
        let waiting = match probe_all(&ctx, &clients).await? {
            Probed::Missing(missing) if missing.is_empty() => break,
            Probed::Missing(missing) => format!(
                "waiting to form the group, which needs all listed members: node {} is not up, does not answer within \
                 {PROBE_TIMEOUT:?}, was started with join, or already has data",
                comma_separated(missing)
            ),
            Probed::Formed => "the group is already formed: waiting for its Raft leader".into(),
        };
        if Instant::now() >= next_log {
            tracing::info!("{waiting}");
            next_log = Instant::now() + LOG_INTERVAL;
        }
        sleep(PROBE_INTERVAL).await;
    }
    let nodes: BTreeMap<_, _> = ctx.peers.list().iter().map(|(id, at)| (*id, BasicNode::new(at))).collect();
    match ctx.raft.initialize(nodes).await {
        // `NotAllowed`: another member was faster, and has already contacted this one.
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
            // "Not formed" is not enough: a node that has just started may not have read its log yet.
            Some(status) if status.pristine && !status.joins => {}
            _ => missing.push(id),
        }
    }
    missing.sort_unstable();
    Ok(Probed::Missing(missing))
}

/// Returns the status of a listed node, or `None` if it does not answer yet.
///
/// The first call is anonymous and compares the member lists. Otherwise a node with a wrong list would be recorded by
/// the peer as the owner of an id that belongs to another node. The second call is made as a member, and finds out
/// whether the peer knows this node's id with another data directory.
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
            tracing::debug!(node = id, %error, "a member does not answer yet");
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
                "node {peer} was started with another list of members ({}) than this node ({}): give all members \
                 exactly the same list",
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
            "the id {own} belonged to a former member of the group ({group}), and no id is ever used twice: join under \
             a new id, with join=yes"
        )),
        (None, _) => Some(format!(
            "the group exists, and node {own} is not a member of it ({group}): give join=yes to add it"
        )),
        (Some(theirs), Some(ours)) if theirs != ours => Some(format!(
            "node {own} of the group ({group}) is at {theirs}, and not at {ours}: give all members the same list, or \
             give this node a new id and join=yes"
        )),
        _ => None,
    }
}

fn format_list<'a>(list: impl Iterator<Item = (&'a NodeId, &'a String)>) -> String {
    list.map(|(id, address)| format!("{id}@{address}")).collect::<Vec<_>>().join(",")
}

/// Asks to be added until this node is a voter or is rejected permanently. The request is idempotent, also across
/// restarts.
async fn join_group(
    ctx: Arc<NodeContext>,
    group: ClusterClient,
    address: String,
    replaces: Option<NodeId>,
) -> Result<(), NodeError> {
    let node = ctx.id;
    let change = MembershipChange::Add { node, address, replaces, incarnation: Some(ctx.boot.incarnation) };
    let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
    // Judged by the applied state: a membership that is only in the log can still be discarded.
    while !ctx.members().iter().any(|member| member.id == node && member.votes) {
        let Err(error) = group.call(Request::ChangeMembership(change.clone()), JOIN_TIMEOUT).await else {
            break;
        };
        match &error.last {
            CallError::Failure(Failure::InvalidChange { why } | Failure::Forbidden { why }) => {
                return Err(NodeError::NotAdmitted { node, why: why.clone() });
            }
            // A mismatch of member list or version, which may be fixed on the other side.
            CallError::Refused(refused) if refused.is_permanent() => {
                return Err(NodeError::List { why: refused.to_string() });
            }
            _ => tracing::warn!(
                %error,
                "cannot join the group yet: is it up? (the members that form a group are started without join)"
            ),
        }
        sleep(backoff.next_delay()).await;
    }
    Ok(())
}

/// Fails if the data directory is that of a group that never had another member, and the list names others.
///
/// Such a node is a quorum by itself, so this must be decided before it serves. It need not ask the others: its group
/// cannot have changed without it.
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
        "its data directory belongs to a group of one, so it would lead without the others in its list ({}): give it an \
         empty data directory; or, to keep its checkpoints and tokens, list only this node until the others have been \
         added with join=yes",
        format_list(list.iter())
    );
    Err(NodeError::NotAdmitted { node, why })
}

/// Fails if the data directory belongs to another group than the listed nodes do.
///
/// The group is the same if this node's log knows one of the other listed ids, or if a listed node reports this node as
/// a member (all other members may have been replaced while it was down). Waits until some listed node can tell.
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
        "its data directory belongs to a member of another group ({}), which never included any other node of its \
         list: give it an empty data directory, or the right list",
        format_list(membership.nodes().map(|(id, node)| (id, &node.addr)))
    );
    Err(NodeError::NotAdmitted { node: ctx.id, why })
}

/// Waits until the membership in the log is applied, so that the member registry has all earlier members too. Returns
/// `None` if Raft stops first.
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

/// Until a Raft leader contacts this node, asks the others which address they have for it, and logs what to fix.
async fn diagnose_missing_leader(ctx: Arc<NodeContext>) {
    let own = ctx.id;
    let Some(ours) = ctx.peers.list().get(&own) else { return };
    loop {
        sleep(LOG_INTERVAL).await;
        if ctx.raft.metrics().borrow_watched().cluster_committed.is_some() {
            return;
        }
        for (_, client) in ctx.peers.anonymous_clients() {
            // Long, because it includes a new connection.
            let Ok(status) = fetch_status(&client, LOG_INTERVAL).await else { continue };
            let Some(theirs) = expected_address(own, &status) else { continue };
            if status.leader.is_none() || !log_due("no Raft leader contacts this member") {
                continue;
            }
            let free = status.used.iter().max().map_or(own, |id| id + 1);
            let advice = if ours == theirs {
                format!(
                    "node {own} is expected at {ours}, so check that the other members can connect to that address"
                )
            } else {
                format!(
                    "its own list has node {own} at {ours}, and the others expect it at {theirs}. Start it there; or \
                     restart the others, one by one, with {ours} in their lists; or replace it by a new member: \
                     raft-node 'rafts://…,{free}@{ours}?node={free}&join=yes&replaces={own}&data=EMPTY&…'"
                )
            };
            tracing::warn!("no Raft leader contacts this member: {advice}");
        }
    }
}

/// The address at which a peer with this status contacts member `own`: from its list, or else from the membership.
pub(super) fn expected_address(own: NodeId, status: &Status) -> Option<&str> {
    let member = status.members.iter().find(|member| member.id == own)?;
    Some(status.list.get(&own).unwrap_or(&member.address))
}
