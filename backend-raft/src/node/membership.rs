//! Changing the members: one change at a time, in steps of which each can be repeated.
//!
//! | step of an addition | if the leader, or whoever asked, dies after it |
//! | --- | --- |
//! | the node says which data directory it has; the roll gives that one the id | asked again, the same |
//! | it becomes a learner: it gets the log, or a snapshot, and has no vote | it learns on; asked again, it goes on |
//! | both majorities, with it and without it, are needed (a joint membership) | the next leader goes on by itself |
//! | the members are those with it | done |
//!
//! A removal is the last two steps. A replacement is one change: the new node comes and the old one goes in the same
//! step, so that a dead member does not count against the majority once more.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use election_core::clock::Instant;
use election_embedded::{Engine, spawn};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::{BasicNode, ChangeMembers};
use tokio::sync::{OwnedMutexGuard, watch};
use tokio_util::sync::CancellationToken;

use super::context::{NodeContext, Reply, recognise};
use super::engine::fatal;
use super::leader;
use crate::network::{Failure, MembershipChange, Request, Response};
use crate::state_machine::{Command, Incarnation, Member, MemberState, Outcome};
use crate::types::NodeId;

type Done = watch::Receiver<Option<Reply>>;

/// The changes of one node, as Raft leader.
#[derive(Default)]
pub(crate) struct Changes {
    under_way: Mutex<Option<(MembershipChange, Done)>>,
    /// Held by whatever changes the members.
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl Changes {
    /// Keeps changes away; `None` while there is one.
    pub(super) fn quiet(&self) -> Option<OwnedMutexGuard<()>> {
        self.turn.clone().try_lock_owned().ok()
    }

    fn lock(&self) -> MutexGuard<'_, Option<(MembershipChange, Done)>> {
        self.under_way.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes a change, or waits for it if it is being made. It goes on when whoever asked hangs up.
    pub(super) async fn make(&self, ctx: &Arc<NodeContext>, change: MembershipChange) -> Reply {
        if ctx.replica.serving().is_none() {
            return Err(Failure::NotLeader { leader: ctx.engine.leader() });
        }
        let mut done = self.join(ctx, change)?;
        let answered = done.wait_for(Option::is_some).await.map_err(fatal)?;
        answered.clone().unwrap_or(Err(Failure::OutcomeUnknown))
    }

    fn join(&self, ctx: &Arc<NodeContext>, change: MembershipChange) -> Result<Done, Failure> {
        let mut under_way = self.lock();
        match &*under_way {
            Some((other, done)) if done.borrow().is_none() && done.has_changed().is_ok() => {
                let why = || busy(other);
                return if *other == change {
                    Ok(done.clone())
                } else {
                    Err(Failure::ChangeNotPossibleNow { why: why() })
                };
            }
            _ => {}
        }
        let (sender, done) = watch::channel(None);
        *under_way = Some((change.clone(), done.clone()));
        let (ctx, turn) = (ctx.clone(), self.turn.clone());
        tracing::info!(?change, "a change of the members is asked for");
        spawn(async move {
            let _turn = turn.lock_owned().await;
            let answer = carry_out(&ctx, &change).await;
            match &answer {
                Ok(_) => tracing::info!(?change, "the members have changed"),
                Err(failure) => tracing::warn!(?change, %failure, "the members have not changed"),
            }
            sender.send_replace(Some(answer));
        });
        Ok(done)
    }
}

fn busy(other: &MembershipChange) -> String {
    let what = match other {
        MembershipChange::Add { node, .. } => format!("node {node} is being added"),
        MembershipChange::Remove { node, .. } => format!("node {node} is being removed"),
    };
    format!("another change is under way ({what}): ask again when it is done")
}

async fn carry_out(ctx: &NodeContext, change: &MembershipChange) -> Reply {
    ctx.reads.confirm().await?;
    // What is asked for is judged by who the members are, and half of a change leaves that open.
    complete(ctx).await;
    // It hands over to another leader if it is this one that is to go.
    ctx.reads.confirm().await?;
    let attempt = Attempt { ctx, members: ctx.replica.members().borrow().clone() };
    attempt.run(change).await?;
    let members = ctx.replica.members().borrow().clone();
    Ok(Response::Members(members))
}

/// How long a node that is to be added may take to say who it is.
const PATIENCE: Duration = Duration::from_secs(10);
/// How long a node that learns may make no progress.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// The most members: more make every decision slower, and none safer.
const MOST: usize = 9;

fn not_now<T>(why: &str) -> Result<T, Failure> {
    Err(Failure::ChangeNotPossibleNow { why: why.into() })
}

fn never<T>(why: String) -> Result<T, Failure> {
    Err(Failure::InvalidChange { why })
}

/// One change.
pub(super) struct Attempt<'a> {
    pub(super) ctx: &'a NodeContext,
    /// Who the members are when it begins.
    pub(super) members: Vec<Member>,
}

impl Attempt<'_> {
    /// Makes the change.
    pub(super) async fn run(&self, change: &MembershipChange) -> Result<(), Failure> {
        match change {
            MembershipChange::Add { node, address, replaces, incarnation } => {
                // A member that has lost its disk would hear that it is one.
                match (self.member(*node), incarnation) {
                    (Some(_), Some(incarnation)) => self.recognise(*node, *incarnation).await?,
                    // An administrator has mistaken the id: whoever is to be replaced would go, and nobody come.
                    (Some(Member { address: known, .. }), None) if known != address => {
                        let (free, _) = self.ctx.replica.used_ids();
                        return never(format!(
                            "node {node} is a member already, at {known}: to add the node at {address}, start it as node {free}"
                        ));
                    }
                    _ => {}
                }
                self.add(*node, address, *replaces).await
            }
            MembershipChange::Remove { node, force } => self.remove(*node, *force).await,
        }
    }

    fn member(&self, id: NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    fn ids(&self) -> String {
        self.members.iter().map(|member| member.id.to_string()).collect::<Vec<_>>().join(", ")
    }

    async fn add(&self, node: NodeId, address: &str, replaces: Option<NodeId>) -> Result<(), Failure> {
        let own = self.ctx.identity.node;
        let old = replaces.filter(|old| self.member(*old).is_some());
        let votes = self.member(node).is_some_and(|member| member.votes);
        if votes && old.is_none() {
            return Ok(());
        }
        if let Some(gone) = replaces.filter(|_| old.is_none()) {
            let ids = self.ids();
            return never(format!(
                "node {gone}, which is to be replaced, is no member: the members are {ids}; to add one more give no node to be \
                 replaced"
            ));
        }
        if self.member(node).is_none() {
            self.may_enter(node, address, replaces)?;
            self.all_are_enrolled_but(replaces).await?;
            self.enroll(node, address).await?;
        }
        let alone = !self.members.iter().any(|member| member.votes && member.id != own);
        if old == Some(own) && !alone {
            return Err(self.step_aside().await);
        }
        self.still_has_a_majority(Some(node), old, false).await?;
        if !votes {
            self.teach(node, address).await?;
            tracing::info!(node, address, "a node has learned what there is, and may vote now");
        }
        let mut steps = vec![ChangeMembers::AddVoterIds(BTreeSet::from([node]))];
        if old == Some(own) {
            // Until now there was nobody who could lead in its place.
            self.write(ChangeMembers::Batch(steps)).await?;
            return Err(self.step_aside().await);
        }
        steps.extend(old.map(|old| self.without(old)));
        self.write(ChangeMembers::Batch(steps)).await
    }

    /// The step in which a member goes. One that died before it had learned enough has no vote to lose.
    fn without(&self, old: NodeId) -> ChangeMembers<NodeId, BasicNode> {
        let ids = BTreeSet::from([old]);
        match self.member(old) {
            Some(member) if member.votes => ChangeMembers::RemoveVoters(ids),
            _ => ChangeMembers::RemoveNodes(ids),
        }
    }

    /// Refuses what the membership alone speaks against.
    fn may_enter(&self, node: NodeId, address: &str, replaces: Option<NodeId>) -> Result<(), Failure> {
        let (free, _) = self.ctx.replica.used_ids();
        let stage = self.ctx.replica.member_state(node);
        if node == 0 || node > i64::MAX as u64 {
            return never(format!("{node} cannot be an id: take {free}"));
        }
        if stage == Some(MemberState::Removed) {
            return never(format!(
                "the id {node} was that of a member that was removed, and no id is ever used twice: start the new \
                 node as node {free}, with an empty data directory"
            ));
        }
        if address.is_empty() || address.len() > 300 || !address.contains(':') {
            return never(format!("the address of node {node} is {address:?}: give host:port"));
        }
        let at_address = self.members.iter().find(|other| other.address == address);
        if let Some(other) = at_address.filter(|other| Some(other.id) != replaces) {
            let id = other.id;
            return never(format!(
                "node {id} is the member at {address}: replace it, or give another address"
            ));
        }
        if self.members.len() >= MOST + usize::from(replaces.is_some()) {
            return never(format!("the group has {} members, the limit is {MOST}", self.members.len()));
        }
        Ok(())
    }

    /// Refuses a new node as long as some member's data directory is not in the roll. The new node has met nobody: under
    /// an id that the roll says nothing of, it would take a member that lost its disk, and the votes on it, for the
    /// member. The one that is replaced leaves in the step in which the new one gets its vote.
    async fn all_are_enrolled_but(&self, replaced: Option<NodeId>) -> Result<(), Failure> {
        enroll(self.ctx).await;
        let others = self.members.iter().map(|member| member.id).filter(|id| Some(*id) != replaced);
        match others.into_iter().find(|id| self.ctx.replica.incarnation(*id).is_none()) {
            None => Ok(()),
            Some(unknown) => not_now(&format!(
                "the group does not know yet which data directory node {unknown} has: start node {unknown} first, or \
                 remove it, or replace it by the new node"
            )),
        }
    }

    /// Makes sure that the node is there and is new, and gives its data directory the id.
    async fn enroll(&self, node: NodeId, address: &str) -> Result<(), Failure> {
        let (free, _) = self.ctx.replica.used_ids();
        let introduction = self.ctx.peers.introduction(node, address);
        let status = match introduction.call(Request::Status, PATIENCE).await {
            Ok(Response::Status(status)) => status,
            Ok(_) => return never(format!("node {node} at {address} gave the answer to another question")),
            Err(error) => {
                return not_now(&format!(
                    "node {node} does not answer at {address} ({error}): start it there, with join=yes"
                ));
            }
        };
        let enrolled = self.ctx.replica.incarnation(node) == Some(status.incarnation);
        if !status.pristine && !enrolled {
            return never(format!(
                "node {node} at {address} has the data of another life, or of another group: give it an empty data \
                 directory"
            ));
        }
        if !status.joins && !enrolled {
            return never(format!(
                "node {node} at {address} was not started to join a group: give it join=yes"
            ));
        }
        // By now it is worth being remembered.
        self.recognise(node, status.incarnation).await?;
        let command = Command::Enroll { node, incarnation: status.incarnation };
        match self.ctx.engine.write(command).await?.1 {
            Outcome::Enrolled => {
                tracing::info!(node, address, "a node is enrolled");
                Ok(())
            }
            Outcome::Refused(refusal) => {
                never(format!("node {node} cannot be a member: {refusal} ({free} is free)"))
            }
            _ => Err(Failure::OutcomeUnknown),
        }
    }

    async fn recognise(&self, node: NodeId, incarnation: Incarnation) -> Result<(), Failure> {
        let NodeContext { replica, log, identity, .. } = self.ctx;
        let known = match node == identity.node {
            true => identity.incarnation == incarnation,
            false => recognise(replica, log, node, incarnation).await.map_err(fatal)?,
        };
        if known {
            return Ok(());
        }
        // The id that is asked for may not be on the roll yet.
        let free = replica.used_ids().0.max(node.saturating_add(1));
        never(format!(
            "node {node} was seen before with another data directory, and no id is ever used twice: start it as node \
             {free}"
        ))
    }

    /// Makes the node a learner, and waits until it knows almost everything: what there was when a round began it learned sooner than a
    /// Raft leader is elected, as Raft's thesis has it (4.2.1). So many entries are no measure: of a node far away the Raft leader knows
    /// only what it knew a round trip ago.
    async fn teach(&self, node: NodeId, address: &str) -> Result<(), Failure> {
        if self.member(node).is_none() {
            let nodes = BTreeMap::from([(node, BasicNode::new(address))]);
            self.write(ChangeMembers::AddNodes(nodes)).await?;
            tracing::info!(node, address, "a node is a learner now");
        }
        let mut metrics = self.ctx.raft.metrics();
        let (mut matched, mut moved) = (None, Instant::now());
        let mut round = None;
        loop {
            // Of one that has died it is still known how much it had learned.
            let is_up = leader::is_up(&self.ctx.raft, node, self.ctx.timing.election_max);
            {
                let now = metrics.borrow_watched();
                let Some(replication) = now.replication.as_ref() else { return Err(self.not_leader()) };
                let known = replication.get(&node).and_then(|id| id.as_ref()).map(|id| id.index);
                let (last, at) = (now.last_log_index, Instant::now());
                let (goal, begun) = *round.get_or_insert((last, at));
                if is_up && known >= goal {
                    if at.saturating_duration_since(begun) <= self.ctx.timing.election_max {
                        return Ok(());
                    }
                    round = Some((last, at));
                }
                if known > matched {
                    (matched, moved) = (known, Instant::now());
                }
            }
            if Instant::now().saturating_duration_since(moved) > WRITE_TIMEOUT {
                return not_now(&format!(
                    "node {node} at {address} is a learner, and has learned nothing for {WRITE_TIMEOUT:?}: see its log, then \
                     ask again"
                ));
            }
            // A Raft that has stopped says so at once, each time: asked again and again it would keep a core busy.
            if let Ok(Err(stopped)) =
                tokio::time::timeout(Duration::from_millis(100), metrics.changed()).await
            {
                return Err(fatal(stopped));
            }
        }
    }

    async fn remove(&self, node: NodeId, force: bool) -> Result<(), Failure> {
        let Some(member) = self.member(node) else {
            return match self.ctx.replica.member_state(node) {
                Some(MemberState::Removed | MemberState::Enrolled | MemberState::Member) => Ok(()),
                None => never(format!("node {node} was never a member: the members are {}", self.ids())),
            };
        };
        if !member.votes {
            return self.write(self.without(node)).await;
        }
        self.still_has_a_majority(None, Some(node), force).await?;
        if node == self.ctx.identity.node {
            return Err(self.step_aside().await);
        }
        self.write(self.without(node)).await
    }

    /// Refuses a change after which the group would stand still: a majority of its members must be up.
    async fn still_has_a_majority(
        &self,
        new: Option<NodeId>,
        old: Option<NodeId>,
        force: bool,
    ) -> Result<(), Failure> {
        let voters = self.members.iter().filter(|member| member.votes).map(|member| member.id);
        let rest: BTreeSet<NodeId> = voters.filter(|id| Some(*id) != old).chain(new).collect();
        if rest.is_empty() {
            return never(
                "it is the last member: stop it, and remove its data directory, to end the group".into(),
            );
        }
        // One that is new has just answered.
        let election_max = self.ctx.timing.election_max;
        let is_new = |id| Some(id) == new && self.member(id).is_none();
        let is_up = |id| is_new(id) || leader::is_up(&self.ctx.raft, id, election_max);
        let asked = Instant::now();
        let up = loop {
            let up: Vec<NodeId> = rest.iter().copied().filter(|id| is_up(*id)).collect();
            if force || up.len() > rest.len() / 2 {
                return Ok(());
            }
            // A Raft leader that has just been elected has not heard from everybody yet.
            if Instant::now().saturating_duration_since(asked) >= leader::liveness_timeout(election_max) {
                break up;
            }
            tokio::time::sleep(leader::LOOK_EVERY).await;
        };
        let list = |ids: &[NodeId]| ids.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ");
        let down: Vec<NodeId> = rest.iter().copied().filter(|id| !up.contains(id)).collect();
        not_now(&format!(
            "of the members that would remain ({}) only {} would be up, which is no majority: start node {}, or \
             remove that one first (or replace it); with force the group would stand still until then",
            list(&Vec::from_iter(rest)),
            up.len(),
            list(&down),
        ))
    }

    /// Gives the Raft leadership away, so that this member can be removed by the next leader, whom whoever asked is
    /// sent to.
    async fn step_aside(&self) -> Failure {
        leader::hand_over(&self.ctx.raft, self.ctx.timing).await;
        self.not_leader()
    }

    fn not_leader(&self) -> Failure {
        Failure::NotLeader { leader: self.ctx.engine.leader() }
    }

    async fn write(&self, change: ChangeMembers<NodeId, BasicNode>) -> Result<(), Failure> {
        let error = match self.ctx.raft.change_membership(change, false).await {
            Ok(_) => return Ok(()),
            Err(error) => error,
        };
        match error {
            RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
                Err(Failure::NotLeader { leader: forward.leader_id })
            }
            RaftError::APIError(ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_),
            )) => not_now("another change is under way: ask again when it is done"),
            RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => Err(Failure::OutcomeUnknown),
            RaftError::APIError(other) => not_now(&other.to_string()),
            RaftError::Fatal(error) => Err(fatal(error)),
        }
    }
}

/// How long a member may take to say which data directory it has.
const ENROLL_PATIENCE: Duration = Duration::from_secs(1);
/// How often it is looked whether there is something to do.
const EVERY: Duration = Duration::from_millis(250);

/// Runs until `stop` is cancelled.
pub(super) async fn reconcile(ctx: Arc<NodeContext>, changes: Arc<Changes>, stop: CancellationToken) {
    let work = async {
        loop {
            if ctx.replica.serving().is_some() {
                finish(&ctx, &changes).await;
                enroll(&ctx).await;
            }
            tokio::time::sleep(EVERY).await;
        }
    };
    stop.run_until_cancelled(work).await;
}

/// Ends a change that a leader before this one has begun, unless one is under way here, which does that first.
async fn finish(ctx: &NodeContext, changes: &Changes) {
    #[cfg(zoo)]
    if election_core::zoo::planted("raft-change-left-half-done") {
        return;
    }
    if let Some(_quiet) = changes.quiet() {
        complete(ctx).await;
    }
}

/// Writes the second half of a change of the members, if the first is in the log: until then the group needs two majorities. Nobody
/// else may change them meanwhile.
pub(super) async fn complete(ctx: &NodeContext) {
    let (joint, leaves) = {
        let metrics = ctx.raft.metrics();
        let metrics = metrics.borrow_watched();
        let (latest, committed) = (&metrics.membership_config, &metrics.committed_membership_config);
        let voters = latest.membership().get_joint_config();
        let leaves = voters.last().is_some_and(|voters| !voters.contains(&ctx.identity.node));
        (voters.len() > 1 && latest.log_id() == committed.log_id(), leaves)
    };
    if !joint {
        return;
    }
    if leaves {
        // It ends the membership of this very node: whoever leads next finishes it.
        return leader::hand_over(&ctx.raft, ctx.timing).await;
    }
    tracing::info!("finishing a change of the members that was left half done");
    let nothing_more = ChangeMembers::AddVoterIds(Default::default());
    if let Err(error) = ctx.raft.change_membership(nothing_more, false).await {
        tracing::debug!(%error, "cannot finish a change of the members yet");
    }
}

/// Writes down which data directory belongs to each member that is up, if that is not known yet.
pub(super) async fn enroll(ctx: &NodeContext) {
    let members = ctx.replica.members().borrow().clone();
    for member in members {
        if ctx.replica.incarnation(member.id).is_some() {
            continue;
        }
        let own = member.id == ctx.identity.node;
        let incarnation =
            if own { Some(ctx.identity.incarnation) } else { asked(ctx, member.id, &member.address).await };
        let Some(incarnation) = incarnation else { continue };
        let command = Command::Enroll { node: member.id, incarnation };
        if let Err(error) = tokio::time::timeout(ctx.patience, ctx.raft.client_write(command.into())).await {
            tracing::debug!(%error, node = member.id, "cannot enroll a member yet");
        }
    }
}

/// The data directory of a member, by its own account. The connection has been compared with what is known of it.
async fn asked(ctx: &NodeContext, id: NodeId, address: &str) -> Option<u128> {
    match ctx.peers.link(id, address).call(Request::Status, ENROLL_PATIENCE).await {
        Ok(Response::Status(status)) => Some(status.incarnation),
        _ => None,
    }
}
