//! Membership changes. The Raft leader runs one change at a time, in idempotent steps.
//!
//! | step of adding a member | if the leader or the requester dies after this step |
//! | --- | --- |
//! | enroll: the member registry binds the new id to the node's data directory | a repeated request continues |
//! | the node becomes a learner and catches up | it stays a learner; a repeated request continues |
//! | joint consensus of the old and the new voters | the next leader completes the change |
//! | the new voters alone | done |
//!
//! A removal consists of the last two steps. A replacement adds the new node and removes the old node in the
//! same joint consensus. Adding first would raise the quorum size while the dead member still counts as a
//! voter.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use election_core::backend::{Mutex, align_nearest};
use election_core::clock::Instant;
use election_embedded::network::{Failure, MembershipChange};
use election_embedded::state_machine::{Command, Incarnation, Member, Outcome};
use election_embedded::{Engine, spawn};
use futures::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::{BasicNode, ChangeMembers};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::context::{NodeContext, comma_separated, owns_directory};
use super::engine::fatal;
use super::leader;
use crate::raft_network::fetch_status;
use crate::types::NodeId;

/// Maximum group size. A larger group makes every commit slower, for no useful gain in fault tolerance.
const MAX_MEMBERS: usize = 9;
const NEW_NODE_TIMEOUT: Duration = Duration::from_secs(10);
const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a learner may make no progress before the change fails.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// A learner that needs this long for one catch-up round (see `wait_caught_up`) is not promoted to voter,
/// because it would delay commits.
const LONGEST_ROUND: Duration = Duration::from_secs(3);
const RECONCILE_INTERVAL: Duration = Duration::from_millis(250);

/// `None` while the change runs; then the new members, or the failure.
type ChangeResult = watch::Receiver<Option<Result<Vec<Member>, Failure>>>;

/// Runs the membership changes of one node.
pub(super) struct MembershipChanger {
    ctx: Arc<NodeContext>,
    latest: Mutex<Option<(MembershipChange, ChangeResult)>>,
    /// Held while the membership is being changed.
    changing: tokio::sync::Mutex<()>,
}

impl MembershipChanger {
    pub(super) fn new(ctx: Arc<NodeContext>) -> Self {
        Self { ctx, latest: Mutex::default(), changing: tokio::sync::Mutex::default() }
    }

    /// Makes a change and returns the new members. The change continues if this future is dropped.
    pub(super) async fn change(self: &Arc<Self>, change: MembershipChange) -> Result<Vec<Member>, Failure> {
        if !self.ctx.is_serving() {
            return Err(not_leader(&self.ctx));
        }
        let mut result = self.start_or_attach(change)?;
        let result = result.wait_for(Option::is_some).await.map_err(fatal)?;
        result.clone().unwrap_or(Err(Failure::OutcomeUnknown))
    }

    /// Starts a task for the change, unless the same change is already running. Fails if a different one is.
    fn start_or_attach(self: &Arc<Self>, change: MembershipChange) -> Result<ChangeResult, Failure> {
        let mut latest = self.latest.lock();
        if let Some((running, result)) = &*latest
            && result.borrow().is_none()
            && result.has_changed().is_ok()
        {
            let what = match running {
                _ if *running == change => return Ok(result.clone()),
                MembershipChange::Add { node, .. } => format!("node {node} is being added"),
                MembershipChange::Remove { node, .. } => format!("node {node} is being removed"),
            };
            return not_now(format!(
                "another membership change is in progress ({what}): retry when it is done"
            ));
        }
        let (sender, result) = watch::channel(None);
        *latest = Some((change.clone(), result.clone()));
        tracing::info!(?change, "membership change requested");
        let changer = self.clone();
        spawn(async move {
            let _changing = changer.changing.lock().await;
            let result = execute(&changer.ctx, &change).await;
            match &result {
                Ok(_) => tracing::info!(?change, "membership change completed"),
                Err(failure) => tracing::warn!(?change, %failure, "membership change failed"),
            }
            sender.send_replace(Some(result));
        });
        Ok(result)
    }

    /// While this node is the Raft leader, completes interrupted changes and records the members' data
    /// directories in the member registry. Never returns.
    pub(super) async fn reconcile(self: Arc<Self>) {
        loop {
            if self.ctx.is_serving() {
                self.complete_interrupted_change().await;
                enroll_members(&self.ctx).await;
            }
            sleep(align_nearest(RECONCILE_INTERVAL)).await;
        }
    }

    async fn complete_interrupted_change(&self) {
        // Skip this if a change is running: that change completes the interrupted one as its first step.
        if let Ok(_changing) = self.changing.try_lock() {
            leave_joint_consensus(&self.ctx).await;
        }
    }
}

async fn execute(ctx: &NodeContext, change: &MembershipChange) -> Result<Vec<Member>, Failure> {
    ctx.reads.confirm().await?;
    // Finish any interrupted change first. The request is validated against the current members, and a joint
    // consensus has two sets of members.
    leave_joint_consensus(ctx).await;
    // Confirm again, because `leave_joint_consensus` may have transferred the leadership.
    ctx.reads.confirm().await?;
    let steps = ChangeSteps { ctx, members: ctx.members() };
    match change {
        MembershipChange::Add { node, address, replaces, incarnation } => {
            steps.add(*node, address, *replaces, *incarnation).await?
        }
        MembershipChange::Remove { node, force } => steps.remove(*node, *force).await?,
    }
    Ok(ctx.members())
}

/// The checks and steps of one change.
struct ChangeSteps<'a> {
    ctx: &'a NodeContext,
    /// The members when the change began.
    members: Vec<Member>,
}

impl ChangeSteps<'_> {
    /// Adds `node` as a voter. `incarnation` is `Some` if the node itself asks to join, and `None` if an
    /// administrator asks.
    async fn add(
        &self,
        node: NodeId,
        address: &str,
        replaces: Option<NodeId>,
        incarnation: Option<Incarnation>,
    ) -> Result<(), Failure> {
        let ctx = self.ctx;
        let existing = self.member(node);
        match (existing, incarnation) {
            // An existing member asks to join. Check its data directory, or a member that has lost its disk
            // would be told that it has joined.
            (Some(_), Some(incarnation)) => check_directory(ctx, node, incarnation).await?,
            // The id belongs to a member at a different address, so it is probably a typo. Continuing would
            // remove the member named in `replaces` without adding a new member.
            (Some(Member { address: known, .. }), None) if known != address => {
                let free = ctx.free_id();
                return invalid(format!(
                    "node {node} is already a member, at {known}: to add the node at {address}, start it with `node={free}`"
                ));
            }
            _ => {}
        }
        let is_voter = existing.is_some_and(|member| member.votes);
        let old = replaces.filter(|old| self.member(*old).is_some());
        if is_voter && old.is_none() {
            return Ok(());
        }
        if let (Some(unknown), None) = (replaces, old) {
            let ids = self.ids();
            return invalid(format!(
                "cannot replace node {unknown}, which is not a member (the members are {ids}): to add a member, do not \
                 specify a node to replace"
            ));
        }
        if existing.is_none() {
            self.check_new_node(node, address, replaces)?;
            self.check_all_enrolled(replaces).await?;
            enroll_new_node(ctx, node, address).await?;
        }
        let replaces_self = old == Some(ctx.id);
        if replaces_self && self.voters().any(|id| id != ctx.id) {
            return step_down(ctx).await;
        }
        self.check_majority_remains(Some(node), old, false).await?;
        if existing.is_none() {
            commit(ctx, ChangeMembers::AddNodes(BTreeMap::from([(node, BasicNode::new(address))]))).await?;
            tracing::info!(node, address, "added a learner");
        }
        if !is_voter {
            wait_caught_up(ctx, node, address).await?;
            tracing::info!(node, address, "the learner has caught up, promoting it to voter");
        }
        let mut steps = vec![ChangeMembers::AddVoterIds(BTreeSet::from([node]))];
        steps.extend(old.filter(|_| !replaces_self).map(|old| self.removal(old)));
        commit(ctx, ChangeMembers::Batch(steps)).await?;
        // If this node was the only voter and is being replaced, it could not step down until the new node
        // became a voter.
        if replaces_self { step_down(ctx).await } else { Ok(()) }
    }

    async fn remove(&self, node: NodeId, force: bool) -> Result<(), Failure> {
        let Some(member) = self.member(node) else {
            return match self.ctx.replica.member_state(node) {
                Some(_) => Ok(()),
                None => invalid(format!("node {node} was never a member: the members are {}", self.ids())),
            };
        };
        if member.votes {
            self.check_majority_remains(None, Some(node), force).await?;
            if node == self.ctx.id {
                return step_down(self.ctx).await;
            }
        }
        commit(self.ctx, self.removal(node)).await
    }

    fn member(&self, id: NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    fn voters(&self) -> impl Iterator<Item = NodeId> {
        self.members.iter().filter(|member| member.votes).map(|member| member.id)
    }

    fn ids(&self) -> String {
        comma_separated(self.members.iter().map(|member| member.id))
    }

    /// Returns the openraft change that removes `id`, which may be a voter or a learner.
    fn removal(&self, id: NodeId) -> ChangeMembers<NodeId, BasicNode> {
        match self.member(id) {
            Some(member) if member.votes => ChangeMembers::RemoveVoters([id].into()),
            _ => ChangeMembers::RemoveNodes([id].into()),
        }
    }

    /// Validates the id and the address of a new node, without contacting it.
    fn check_new_node(&self, node: NodeId, address: &str, replaces: Option<NodeId>) -> Result<(), Failure> {
        let free = self.ctx.free_id();
        if node == 0 || node > i64::MAX as u64 {
            return invalid(format!("{node} is not a valid node id: use {free}"));
        }
        if self.ctx.was_removed(node) {
            return invalid(format!(
                "the id {node} belonged to a member that was removed, and ids cannot be reused: start the new node \
                 with `node={free}` and an empty data directory"
            ));
        }
        if address.len() > 300 || !address.contains(':') {
            return invalid(format!("the address of node {node} is {address:?}: expected `host:port`"));
        }
        let at_address = self.members.iter().find(|other| other.address == address);
        if let Some(Member { id, .. }) = at_address.filter(|other| Some(other.id) != replaces) {
            return invalid(format!(
                "{address} is already the address of node {id}: replace that member, or use a different address"
            ));
        }
        if self.members.len() >= MAX_MEMBERS + usize::from(replaces.is_some()) {
            return invalid(format!(
                "cannot add a member: the group has {} members, and the limit is {MAX_MEMBERS}",
                self.members.len()
            ));
        }
        Ok(())
    }

    /// Fails if some member is missing from the member registry, the replicated record of which data
    /// directory each member uses.
    ///
    /// A new node has never seen its peers, so it relies on the registry to verify them. Without an entry, it
    /// would accept a member that has lost its disk and forgotten its votes. The `replaced` member is exempt,
    /// because it is removed in the same step that makes the new node a voter.
    async fn check_all_enrolled(&self, replaced: Option<NodeId>) -> Result<(), Failure> {
        enroll_members(self.ctx).await;
        let mut ids = self.members.iter().map(|member| member.id);
        match ids.find(|id| Some(*id) != replaced && self.ctx.replica.incarnation(*id).is_none()) {
            None => Ok(()),
            Some(unknown) => not_now(format!(
                "cannot add a member until the group has recorded which data directory node {unknown} uses: start node {unknown} \
                 first, or retry if it is only slow; if it is permanently lost, remove it or replace it with the new node"
            )),
        }
    }

    /// Checks that the group keeps a quorum: a majority of the voters that result from the change must be up.
    async fn check_majority_remains(
        &self,
        new: Option<NodeId>,
        old: Option<NodeId>,
        force: bool,
    ) -> Result<(), Failure> {
        let mut voters = BTreeSet::new();
        voters.extend(self.voters().filter(|id| Some(*id) != old).chain(new));
        if voters.is_empty() {
            return invalid(
                "cannot remove the last member: to delete the group, stop the member and remove its data directory".into(),
            );
        }
        // Also require the member's log to be up to date, because a member with a hung disk still answers
        // heartbeats.
        let last = self.ctx.raft.metrics().borrow_watched().last_log_index;
        let keeps_up =
            |id| leader::is_up(self.ctx, id) && (Some(id) == new || leader::matched(self.ctx, id) >= last);
        // A node that is not a member yet counts as up: it has just answered `enroll_new_node`.
        let is_up = |id| self.member(id).is_none() || keeps_up(id);
        // A new Raft leader may not have heard from every member yet.
        let deadline = Instant::now() + leader::liveness_timeout(self.ctx);
        loop {
            let down: Vec<NodeId> = voters.iter().copied().filter(|id| !is_up(*id)).collect();
            let up = voters.len() - down.len();
            if force || up > voters.len() / 2 {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let voters = comma_separated(voters);
                let down = comma_separated(down);
                return not_now(format!(
                    "after this change, only {up} of the voters ({voters}) would be up, which is not a majority: start \
                     node {down}, or retry if it is only slow; if it is permanently lost, remove or replace it first \
                     (forcing the change would make the group unavailable until a majority is up)"
                ));
            }
            sleep(leader::LIVENESS_INTERVAL).await;
        }
    }
}

/// Checks that the node is up, empty and started to join, then binds its id to its data directory.
async fn enroll_new_node(ctx: &NodeContext, node: NodeId, address: &str) -> Result<(), Failure> {
    let client = ctx.peers.anonymous_client(node, address);
    let status = fetch_status(&client, NEW_NODE_TIMEOUT).await.or_else(|error| {
        not_now(format!(
            "node {node} is not responding at {address} ({error}): start it there with `join=yes`"
        ))
    })?;
    let enrolled = ctx.replica.incarnation(node) == Some(status.incarnation);
    if !status.pristine && !enrolled {
        return invalid(format!(
            "node {node} at {address} has data from an earlier membership or another group: restart it with an empty \
             data directory"
        ));
    }
    if !status.joins && !enrolled {
        return invalid(format!(
            "node {node} at {address} was not started to join a group: restart it with `join=yes`"
        ));
    }
    // This check comes last because it also records the id of the node's data directory, which must not
    // happen for a refused node.
    check_directory(ctx, node, status.incarnation).await?;
    match ctx.engine.try_write(Command::Enroll { node, incarnation: status.incarnation }).await?.1 {
        Outcome::Enrolled => {
            tracing::info!(node, address, "enrolled a new node");
            Ok(())
        }
        Outcome::Refused(refusal) => {
            invalid(format!("cannot add node {node}: {refusal} (use the id {} instead)", ctx.free_id()))
        }
        _ => Err(Failure::OutcomeUnknown),
    }
}

/// Records the data directory of every reachable member that is not in the registry yet.
async fn enroll_members(ctx: &NodeContext) {
    for Member { id: node, address, .. } in ctx.members() {
        if ctx.replica.incarnation(node).is_some() {
            continue;
        }
        let incarnation = if node == ctx.id {
            ctx.boot.incarnation
        } else {
            // The status can be trusted: the handshake fails unless the member still has the data directory
            // with which this node first saw it.
            let Ok(status) = fetch_status(&ctx.peers.client(node, &address), MEMBER_TIMEOUT).await else {
                continue;
            };
            status.incarnation
        };
        if let Err(error) = ctx.engine.try_write(Command::Enroll { node, incarnation }).await {
            tracing::debug!(%error, node, "cannot record a member's data directory yet");
        }
    }
}

/// Fails if the group knows `node` with a different data directory.
async fn check_directory(ctx: &NodeContext, node: NodeId, incarnation: Incarnation) -> Result<(), Failure> {
    let same = match node == ctx.id {
        true => ctx.boot.incarnation == incarnation,
        false => owns_directory(&ctx.replica, &ctx.log, node, incarnation).await.map_err(fatal)?,
    };
    if same {
        return Ok(());
    }
    // `node` may not be in the registry yet, in which case `free_id` could suggest `node` itself.
    let free = ctx.free_id().max(node.saturating_add(1));
    invalid(format!(
        "node {node} was seen before with another data directory, and ids cannot be reused: start it with `node={free}`"
    ))
}

/// Waits until a learner has caught up (Raft thesis, 4.2.1).
///
/// In each round, the learner must reach the index that was the leader's last when the round began. The
/// learner has caught up once a round takes at most one election timeout. A slow disk or link may never allow
/// that, so the learner also counts as caught up once the rounds stop getting shorter and are below
/// [`LONGEST_ROUND`]. A limit on the lag in entries would not work, because the leader's view of a distant
/// node is always one round trip old.
async fn wait_caught_up(ctx: &NodeContext, node: NodeId, address: &str) -> Result<(), Failure> {
    let mut metrics = ctx.raft.metrics();
    let mut progress = None;
    let mut progress_at = Instant::now();
    let mut round = None;
    let mut last_round = Duration::MAX;
    loop {
        let (matched, last) = {
            let metrics = metrics.borrow_watched();
            let Some(replication) = &metrics.replication else { return Err(not_leader(ctx)) };
            (replication.get(&node).copied().flatten().map(|id| id.index), metrics.last_log_index)
        };
        let now = Instant::now();
        let (goal, started) = *round.get_or_insert((last, now));
        // The leader remembers the match index even of a dead learner, so also check that the learner is up.
        if matched >= goal && leader::is_up(ctx, node) {
            let took = now.saturating_duration_since(started);
            if took <= ctx.timing.election_max || (last_round..LONGEST_ROUND).contains(&took) {
                return Ok(());
            }
            last_round = took;
            round = Some((last, now));
        }
        if matched > progress {
            (progress, progress_at) = (matched, now);
        }
        if now > progress_at + STALL_TIMEOUT {
            return not_now(format!(
                "the new node {node} at {address} has made no progress catching up for {STALL_TIMEOUT:?}: check its \
                 log output, then retry"
            ));
        }
        if let Ok(Err(stopped)) = timeout(Duration::from_millis(100), metrics.changed()).await {
            return Err(fatal(stopped));
        }
    }
}

/// Completes a membership change whose joint consensus is committed. Until the change is complete, the group
/// needs a majority of both the old and the new voters. The caller must hold [`MembershipChanger::changing`].
async fn leave_joint_consensus(ctx: &NodeContext) {
    let latest = ctx.latest_membership();
    let committed =
        *ctx.raft.metrics().borrow_watched().committed_membership_config.log_id() == *latest.log_id();
    let [_, .., new_voters] = &latest.membership().get_joint_config()[..] else { return };
    if !committed {
        return;
    }
    if !new_voters.contains(&ctx.id) {
        // The change removes this node, so the next leader completes it.
        return leader::transfer_leadership(ctx).await;
    }
    tracing::info!("completing an interrupted membership change");
    if let Err(error) = commit(ctx, ChangeMembers::AddVoterIds(BTreeSet::new())).await {
        tracing::debug!(%error, "cannot complete the membership change yet");
    }
}

/// Transfers the Raft leadership and redirects the requester, so that the next leader removes this node.
async fn step_down(ctx: &NodeContext) -> Result<(), Failure> {
    leader::transfer_leadership(ctx).await;
    Err(not_leader(ctx))
}

/// Commits a membership change through openraft. The future is boxed because it is large and has several
/// callers.
fn commit(ctx: &NodeContext, change: ChangeMembers<NodeId, BasicNode>) -> BoxFuture<'_, Result<(), Failure>> {
    Box::pin(async move {
        match ctx.raft.change_membership(change, false).await {
            Ok(_) => Ok(()),
            Err(RaftError::Fatal(error)) => Err(fatal(error)),
            Err(RaftError::APIError(error)) => match error {
                ClientWriteError::ForwardToLeader(forward) => {
                    Err(Failure::NotLeader { leader: forward.leader_id })
                }
                ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_)) => {
                    not_now("another membership change is in progress: retry when it is done".into())
                }
                ClientWriteError::LogEntryDiscarded(_) => Err(Failure::OutcomeUnknown),
                other => not_now(other.to_string()),
            },
        }
    })
}

fn not_leader(ctx: &NodeContext) -> Failure {
    Failure::NotLeader { leader: ctx.engine.leader() }
}

fn not_now<T>(why: String) -> Result<T, Failure> {
    Err(Failure::ChangeNotPossibleNow { why })
}

fn invalid<T>(why: String) -> Result<T, Failure> {
    Err(Failure::InvalidChange { why })
}
