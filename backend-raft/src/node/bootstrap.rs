//! Forming a group exactly once, from the same command line on every member.
//!
//! A member with an empty data directory asks the others before it does anything. If one of them belongs to a formed
//! group, it waits for the Raft leader to call. The group is formed only when **all** members in the list are up and none
//! has any data. Then each writes the first entry, the list of members: it is the same, and the vote decides whose log
//! goes on.
//!
//! A majority would not do. Two of three members that lost their disks would form a second group while the third, the only
//! one that still has the data, is down for a moment; and its tokens would begin at 1.
//!
//! Two lists that differ would be two groups that share a member, so a member that finds another list than its own stops.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use election_core::Backoff;
use election_core::clock::Instant;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{InitializeError, RaftError};
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{BasicNode, RaftMetrics};

use super::context::NodeContext;
use crate::error::NodeError;
use crate::network::{
    CallError, ClusterClient, Failure, MembershipChange, NodeClient, Request, Response, Status,
};
use crate::raft_network::Peers;
use crate::types::{Membership, NodeId, Raft, TypeConfig};

/// How long a member may take to answer.
const PATIENCE: Duration = Duration::from_millis(500);
/// The time between two rounds of questions.
const PAUSE: Duration = Duration::from_millis(20);
/// How often the log says that this goes on.
const SAY_EVERY: Duration = Duration::from_secs(5);

/// What one round of questions found.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Found {
    /// Another member belongs to a formed group.
    Formed,
    /// These members are not up, or not ready to form the group; no other has any data.
    Missing(Vec<NodeId>),
}

/// The other members of the list, as a node asks them that they have not met.
pub(super) struct Others {
    own: NodeId,
    peers: Peers,
    introductions: Vec<(NodeId, NodeClient)>,
}

impl Others {
    /// Those in the list of `peers`.
    pub(super) fn new(own: NodeId, peers: Peers) -> Self {
        let others = peers.list().iter().filter(|(id, _)| **id != own);
        let introductions = others.map(|(id, address)| (*id, peers.introduction(*id, address))).collect();
        Self { own, peers, introductions }
    }

    /// Asks one of them. First as a stranger, whether the lists agree: a node that was started with a wrong list must
    /// not be remembered by the id that it has there. Then as a member, whether it is known by another data directory.
    async fn one(&self, id: NodeId, introduction: &NodeClient) -> Result<Status, Asked> {
        let status = match introduction.call(Request::Status, PATIENCE).await.map_err(Asked::Unanswered)? {
            Response::Status(status) => status,
            other => return Err(Asked::Wrong(format!("node {id} gave an unexpected answer {other:?}"))),
        };
        if let Some(why) = contradiction(self.own, self.peers.list(), id, &status) {
            return Err(Asked::Wrong(why));
        }
        let address = introduction.address();
        self.peers.link(id, address).call(Request::Status, PATIENCE).await.map_err(Asked::Unanswered)?;
        Ok(status)
    }

    /// Asks each of them once.
    pub(super) async fn ask(&self) -> Result<Found, NodeError> {
        let ask = self.introductions.iter().map(|(id, link)| async move { (*id, self.one(*id, link).await) });
        let mut answers: FuturesUnordered<_> = ask.collect();
        let mut missing = Vec::new();
        while let Some((id, answer)) = answers.next().await {
            match answer {
                Ok(status) if status.formed => return Ok(Found::Formed),
                // A member that has just been started does not know yet what is in its log, only that it has one.
                Ok(status) if status.pristine && !status.joins => {}
                Ok(_) => missing.push(id),
                Err(Asked::Wrong(why)) => return Err(NodeError::List { why }),
                // A node that comes up a little later is not refused, it is unreachable: a refusal is for good.
                Err(Asked::Unanswered(CallError::Refused(refused))) if refused.is_permanent() => {
                    return Err(NodeError::Refused { by: id, refused });
                }
                Err(Asked::Unanswered(error)) => {
                    tracing::debug!(node = id, %error, "a member does not answer yet");
                    missing.push(id);
                }
            }
        }
        missing.sort_unstable();
        Ok(Found::Missing(missing))
    }
}

/// Why a question has no good answer.
enum Asked {
    Unanswered(CallError),
    Wrong(String),
}

/// What of a list is not so, according to node `by`.
fn contradiction(
    own: NodeId,
    list: &BTreeMap<NodeId, String>,
    by: NodeId,
    status: &Status,
) -> Option<String> {
    let written = |list: &BTreeMap<NodeId, String>| {
        list.iter().map(|(id, at)| format!("{id}@{at}")).collect::<Vec<_>>().join(",")
    };
    if !status.formed {
        return (status.pristine && !status.joins && status.list != *list).then(|| {
            format!(
                "node {by} was started with another list of members ({}) than this node ({}): give all members the \
                 same list, letter by letter",
                written(&status.list),
                written(list)
            )
        });
    }
    // Formed, but it has not applied that yet.
    if status.members.is_empty() {
        return None;
    }
    let group: BTreeMap<NodeId, String> =
        status.members.iter().map(|member| (member.id, member.address.clone())).collect();
    match (group.get(&own), list.get(&own)) {
        (None, _) if status.used.contains(&own) => Some(format!(
            "the id {own} was that of another member of the group ({}), and no id is ever used twice: join under a \
             new id, with join=yes",
            written(&group)
        )),
        (None, _) => Some(format!(
            "the group exists, and node {own} is not a member of it ({}): give join=yes to add it",
            written(&group)
        )),
        (Some(theirs), Some(ours)) if theirs != ours => Some(format!(
            "node {own} of the group ({}) is at {theirs}, and not at {ours}: give all members the same list, or give \
             this node a new id and join=yes",
            written(&group)
        )),
        _ => None,
    }
}

/// Forms the group, or waits until it has been formed.
pub(super) async fn form(raft: Raft, others: Others) -> Result<(), NodeError> {
    let list = others.peers.list();
    let mut said = Instant::now();
    loop {
        if raft.is_initialized().await.map_err(NodeError::stopped)? {
            return Ok(());
        }
        let found = others.ask().await?;
        let is_time = Instant::now().saturating_duration_since(said) >= SAY_EVERY;
        match found {
            Found::Missing(missing) if missing.is_empty() => break,
            Found::Missing(missing) if is_time => {
                let missing: Vec<_> = missing.iter().map(NodeId::to_string).collect();
                tracing::info!(
                    "waiting to form the group, which takes all members in the list: node {} is not up, was started with \
                     join, or has data already",
                    missing.join(", ")
                );
            }
            Found::Formed if is_time => {
                tracing::info!("waiting for the Raft leader of the group, which has been formed, to call");
            }
            Found::Missing(_) | Found::Formed => {}
        }
        if is_time {
            said = Instant::now();
        }
        tokio::time::sleep(PAUSE).await;
    }
    let nodes: BTreeMap<NodeId, BasicNode> =
        list.iter().map(|(id, address)| (*id, BasicNode::new(address))).collect();
    match raft.initialize(nodes).await {
        // Not allowed: another member was faster and its leader has told us already.
        Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
        Err(RaftError::APIError(error)) => Err(NodeError::stopped(error)),
        Err(RaftError::Fatal(error)) => Err(NodeError::stopped(error)),
    }
}

/// How long one question may take. It may take longer to copy the state: whoever asks again waits for the same change.
const JOIN_PATIENCE: Duration = Duration::from_secs(10);
/// How long one of the others may take to say whom it knows, and the pause before the next one is asked.
const ASK_PATIENCE: Duration = Duration::from_secs(1);

/// Asks until this node is a voter, or the group will not have it. Asked twice, also after a restart in the middle,
/// it does no harm.
pub(super) async fn ask(
    ctx: Arc<NodeContext>,
    group: ClusterClient,
    address: String,
    replaces: Option<NodeId>,
) -> Result<(), NodeError> {
    let (node, incarnation) = (ctx.identity.node, Some(ctx.identity.incarnation));
    let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
    loop {
        if votes(&ctx) {
            return Ok(());
        }
        let change = MembershipChange::Add { node, address: address.clone(), replaces, incarnation };
        let error = match group.call(Request::ChangeMembership(change), JOIN_PATIENCE).await {
            Ok(_) => return Ok(()),
            Err(error) => error,
        };
        let not_admitted =
            |why: &dyn std::fmt::Display| NodeError::NotAdmitted { node, why: why.to_string() };
        match &error.last {
            CallError::Failure(Failure::InvalidChange { why }) => return Err(not_admitted(why)),
            // About the list, or the version: the others' may change.
            CallError::Refused(refused) if refused.is_permanent() => {
                return Err(NodeError::List { why: refused.to_string() });
            }
            CallError::Failure(Failure::Forbidden { why }) => return Err(not_admitted(why)),
            _ => tracing::warn!(
                %error,
                "cannot join the group yet: is it up? (those who form a group are started without join)"
            ),
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Makes sure that a data directory with a past is of the group in the list: by its own log that group has, or had, one of the
/// others in the list, or one of them says that this node is a member. (All others may have been replaced while this one was down.)
/// Waits for ever if it is, if it has no past, or if it cannot be known without a majority.
pub(super) async fn check_past(ctx: Arc<NodeContext>) -> NodeError {
    let (node, list) = (ctx.identity.node, ctx.peers.list());
    if ctx.pristine {
        std::future::pending::<()>().await;
    }
    let Some(members) = past(ctx.raft.metrics()).await else { std::future::pending().await };
    let (_, used) = ctx.replica.used_ids();
    let others: Vec<_> = list.iter().filter(|(id, _)| **id != node).collect();
    if others.is_empty() || others.iter().any(|(id, _)| used.contains(id)) {
        std::future::pending::<()>().await;
    }
    for (id, address) in others.into_iter().cycle() {
        let introduction = ctx.peers.introduction(*id, address);
        match introduction.call(Request::Status, ASK_PATIENCE).await {
            Ok(Response::Status(status)) if status.members.iter().any(|member| member.id == node) => {
                std::future::pending().await
            }
            Ok(Response::Status(status)) if !status.members.is_empty() => break,
            _ => tokio::time::sleep(ASK_PATIENCE).await,
        }
    }
    let known: Vec<String> =
        members.membership().nodes().map(|(id, at)| format!("{id}@{}", at.addr)).collect();
    let why = format!(
        "its data directory is that of a member of another group ({}), in which none of the other members in its list \
         ever was: give it an empty data directory, or the right list",
        known.join(",")
    );
    NodeError::NotAdmitted { node, why }
}

/// The members by this node's log, as soon as they are applied: whoever was a member before them is on the roll then.
/// `None` if Raft ends before.
async fn past(mut metrics: WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>) -> Option<Arc<Membership>> {
    // What Raft says of itself before it runs is not from its log.
    let members = loop {
        let members = metrics.borrow_and_update().membership_config.clone();
        if members.log_id().is_some() {
            break members;
        }
        metrics.changed().await.ok()?;
    };
    while metrics.borrow_and_update().last_applied.as_ref() < members.log_id().as_ref() {
        metrics.changed().await.ok()?;
    }
    Some(members)
}

/// Whether this node votes, by what the group has decided: what is only in the log may come to nothing.
fn votes(ctx: &NodeContext) -> bool {
    let members = ctx.replica.members();
    members.borrow().iter().any(|member| member.id == ctx.identity.node && member.votes)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use openraft::async_runtime::WatchSender;
    use openraft::type_config::TypeConfigExt;

    use super::*;
    use crate::state_machine::Member;
    use crate::tests::samples::log_id;

    #[test]
    fn what_of_a_list_is_not_so_is_named() {
        let list = |text: &str| -> BTreeMap<NodeId, String> {
            (1..).zip(text.split(',')).map(|(id, at)| (id, at.to_owned())).collect()
        };
        let member = |(id, address)| Member { id, address, votes: true };
        let unformed = |text, joins| Status { pristine: true, list: list(text), joins, ..Status::default() };
        let formed = |text| {
            let members: Vec<_> = list(text).into_iter().map(member).collect();
            Status { formed: true, members, used: vec![1, 2, 3, 9], ..Status::default() }
        };
        let ours = list("a:1,b:1,c:1");
        for (own, status, says) in [
            (2, unformed("a:1,b:1,c:1", false), None),
            (
                2,
                unformed("a:1,d:1,e:1", false),
                Some("was started with another list of members (1@a:1,2@d:1,3@e:1)"),
            ),
            (2, unformed("a:1,d:1,e:1", true), None),
            (2, formed("a:1,b:1,c:1"), None),
            // A stale list is enough for those who are in it.
            (2, formed("a:1,b:1,x:1,y:1"), None),
            (2, formed("a:1,x:1"), Some("node 2 of the group (1@a:1,2@x:1) is at x:1, and not at b:1")),
            (3, formed("a:1,b:1"), Some("no id is ever used twice")),
            (4, formed("a:1,b:1"), Some("node 4 is not a member of it (1@a:1,2@b:1): give join=yes")),
            (2, Status { formed: true, ..Status::default() }, None),
        ] {
            let found = contradiction(own, &ours, 1, &status);
            match (&found, says) {
                (None, None) => {}
                (Some(found), Some(says)) => assert!(found.contains(says), "{found}"),
                _ => panic!("{found:?} instead of {says:?}"),
            }
        }
    }

    /// A node whose check came before Raft had read its log found no members in it, and asked no more.
    #[tokio::test]
    async fn the_past_is_known_when_raft_has_read_its_log_and_applied_it() {
        let (raft, metrics) = TypeConfig::watch_channel(RaftMetrics::new_initial(1));
        let mut past = Box::pin(past(metrics));
        assert_eq!(past.as_mut().now_or_never(), None);
        let members = Membership::new(Some(log_id(3)), openraft::Membership::default());
        let mut told = RaftMetrics { membership_config: Arc::new(members), ..RaftMetrics::new_initial(1) };
        raft.send(told.clone()).unwrap();
        assert_eq!(past.as_mut().now_or_never(), None);
        told.last_applied = Some(log_id(2));
        raft.send(told.clone()).unwrap();
        assert_eq!(past.as_mut().now_or_never(), None);
        told.last_applied = Some(log_id(3));
        raft.send(told).unwrap();
        assert_eq!(past.await.unwrap().log_id(), &Some(log_id(3)));
    }
}
