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
use super::leader_contacts::LeaderContacts;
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
    /// Whether the node was started to join a group rather than to bootstrap one.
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
    /// Since when this node, as Raft leader, has been stuck: it has uncommitted entries, but its commit index
    /// does not advance. `None` while the node makes progress.
    pub(super) cannot_commit_since: Mutex<Option<Instant>>,
    /// When this node last stepped down because it could not replicate its log entries.
    pub(super) last_stepped_down: Mutex<Option<Instant>>,
    /// When this node last accepted an `AppendEntries` request.
    pub(super) last_leader_contact: Mutex<Option<Instant>>,
    pub(super) leader_contacts: Mutex<LeaderContacts>,
    /// Set when a Raft leader's log contradicts this node's committed entries. The string describes the
    /// conflict.
    pub(super) diverged: SetOnce<String>,
}

impl NodeContext {
    /// Returns whether this node is the Raft leader, has committed the entry that a leader writes before it
    /// serves clients (the barrier, see `leader.rs`), and is in contact with a quorum.
    pub(super) fn is_serving(&self) -> bool {
        self.replica.serving().is_some()
    }

    /// Returns the members according to the applied state.
    pub(super) fn members(&self) -> Vec<Member> {
        self.replica.members().borrow().clone()
    }

    /// Returns the other voters, each with the client for its control connection (heartbeats and other small
    /// RPCs).
    pub(super) fn other_voters(&self) -> Vec<(NodeId, NodeClient)> {
        let latest = self.latest_membership();
        let voters =
            latest.nodes().filter(|(id, _)| **id != self.id && latest.voter_ids().any(|it| it == **id));
        voters.map(|(id, node)| (*id, self.peers.client(*id, &node.addr))).collect()
    }

    /// Returns the control connection's client for `id`, if `id` is a voter other than this node.
    pub(super) fn other_voter(&self, id: NodeId) -> Option<NodeClient> {
        self.other_voters().into_iter().find_map(|(voter, client)| (voter == id).then_some(client))
    }

    /// Returns the voter with the longest round-trip time, and that time.
    pub(super) fn longest_round_trip(&self) -> (NodeId, Duration) {
        let all = self.other_voters().into_iter().map(|(id, client)| (id, client.round_trip()));
        all.max_by_key(|(_, time)| *time).unwrap_or((self.id, Duration::ZERO))
    }

    /// Returns the latest membership in the log, which may not be committed yet.
    pub(super) fn latest_membership(&self) -> Arc<Membership> {
        self.raft.metrics().borrow_watched().membership_config.clone()
    }

    /// Returns a member's address from the configured member list, falling back to the membership in the log.
    pub(super) fn address_of(&self, id: NodeId) -> Option<String> {
        let listed = self.peers.list().get(&id).cloned();
        listed.or_else(|| Some(self.latest_membership().membership().get_node(&id)?.addr.clone()))
    }

    pub(super) fn was_removed(&self, id: NodeId) -> bool {
        self.replica.member_state(id) == Some(MemberState::Removed)
    }

    /// Returns an unused id to suggest for a new member.
    pub(super) fn free_id(&self) -> NodeId {
        self.replica.used_ids().0
    }
}

/// Returns whether `incarnation` (the random id of a data directory) is the one known for member `id`. A node
/// that has lost its disk has a new incarnation, and fails this check.
///
/// The replicated member registry is authoritative. If it has no entry for `id` yet, the check uses the first
/// incarnation that this node saw for `id`.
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
