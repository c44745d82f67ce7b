//! [`NodeContext`]: the state that all tasks of a node share, and common queries on it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use election_core::backend::Mutex;
use election_core::clock::Instant;
use election_embedded::network::{BootInfo, NodeClient};
use election_embedded::server::{ConnectionLimiter, ReadIndex};
use election_embedded::state_machine::{Incarnation, Member, MemberState, Replica};
use openraft::async_runtime::WatchReceiver;
use tokio::sync::SetOnce;

use super::engine::RaftEngine;
use crate::config::RaftTiming;
use crate::raft_adapter::Raft;
use crate::raft_network::Peers;
use crate::store::LogStore;
use crate::types::{Membership, NodeId};

pub(super) struct NodeContext {
    pub(super) id: NodeId,
    pub(super) cluster: String,
    /// Identifies this run of the node, and its data directory, in handshakes.
    pub(super) boot: BootInfo,
    /// Whether the node was started to join a group rather than to form one.
    pub(super) joins: bool,
    /// Whether the data directory held no vote and no log entry at startup.
    pub(super) started_empty: bool,
    pub(super) timing: RaftTiming,
    /// How long a write or a quorum round may take.
    pub(super) quorum_timeout: Duration,
    pub(super) raft: Raft,
    pub(super) engine: Arc<RaftEngine>,
    pub(super) peers: Peers,
    pub(super) replica: Replica,
    pub(super) log: LogStore,
    pub(super) reads: ReadIndex,
    /// Counts the connections to this node.
    pub(super) limiter: Arc<ConnectionLimiter>,
    /// While this node is the Raft leader, and has entries to commit: when it last made progress.
    pub(super) cannot_commit_since: Mutex<Option<Instant>>,
    /// When this node last stepped down because its entries did not reach the others.
    pub(super) last_stepped_down: Mutex<Option<Instant>>,
    /// When this node last accepted an `AppendEntries` request.
    pub(super) last_leader_contact: Mutex<Option<Instant>>,
    /// Set when a Raft leader's log contradicts what this node has committed: what it has seen.
    pub(super) diverged: SetOnce<String>,
}

impl NodeContext {
    /// Whether this node is the Raft leader, has committed its barrier entry (see `leader.rs`), and is in contact with
    /// a quorum.
    pub(super) fn is_serving(&self) -> bool {
        self.replica.serving().is_some()
    }

    /// The members according to the applied state.
    pub(super) fn members(&self) -> Vec<Member> {
        self.replica.members().borrow().clone()
    }

    /// The other voters, each with the client for short messages.
    pub(super) fn other_voters(&self) -> Vec<(NodeId, NodeClient)> {
        let latest = self.latest_membership();
        let voters =
            latest.nodes().filter(|(id, _)| **id != self.id && latest.voter_ids().any(|it| it == **id));
        voters.map(|(id, node)| (*id, self.peers.client(*id, &node.addr))).collect()
    }

    /// The client for short messages to `id`, if that is another voter.
    pub(super) fn other_voter(&self, id: NodeId) -> Option<NodeClient> {
        self.other_voters().into_iter().find_map(|(voter, client)| (voter == id).then_some(client))
    }

    /// The voter that is slowest to answer, and how long it takes.
    pub(super) fn longest_round_trip(&self) -> (NodeId, Duration) {
        let all = self.other_voters().into_iter().map(|(id, client)| (id, client.round_trip()));
        all.max_by_key(|(_, time)| *time).unwrap_or((self.id, Duration::ZERO))
    }

    /// The latest membership in the log, which may not be committed.
    pub(super) fn latest_membership(&self) -> Arc<Membership> {
        self.raft.metrics().borrow_watched().membership_config.clone()
    }

    /// The address of a member: from this process's member list, or else from the log.
    pub(super) fn address_of(&self, id: NodeId) -> Option<String> {
        let listed = self.peers.list().get(&id).cloned();
        listed.or_else(|| Some(self.latest_membership().membership().get_node(&id)?.addr.clone()))
    }

    pub(super) fn was_removed(&self, id: NodeId) -> bool {
        self.replica.member_state(id) == Some(MemberState::Removed)
    }

    /// The id to suggest for a new member.
    pub(super) fn free_id(&self) -> NodeId {
        self.replica.used_ids().0
    }
}

/// Whether `incarnation` identifies the data directory of member `id`. The replicated member registry decides; if it
/// has no entry yet, the first incarnation that this node saw does. A node that lost its disk has a new incarnation.
pub(super) async fn owns_directory(
    replica: &Replica,
    log: &LogStore,
    id: NodeId,
    incarnation: Incarnation,
) -> io::Result<bool> {
    match replica.incarnation(id) {
        Some(known) => Ok(known == incarnation),
        None => log.check_incarnation(id, incarnation).await,
    }
}

/// Formats ids for a message: `1, 2, 3`.
pub(super) fn comma_separated(ids: impl IntoIterator<Item = NodeId>) -> String {
    ids.into_iter().map(|id| id.to_string()).collect::<Vec<_>>().join(", ")
}
