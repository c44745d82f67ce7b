//! [`NodeContext`]: the state that all tasks of a node share.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use election_core::clock::Instant;
use election_embedded::read_index::ReadIndex;

use super::engine::RaftEngine;
use crate::config::RaftTiming;
use crate::network::{BootInfo, ConnectionInfo, Failure, Response};
use crate::raft_network::Peers;
use crate::state_machine::{Incarnation, Replica};
use crate::store::{Identity as Own, LogStore};
use crate::types::{NodeId, Raft};

pub(super) type Reply = Result<Response, Failure>;

/// What a service is made of.
pub(crate) struct NodeContext {
    pub(crate) identity: Own,
    /// This process, as it introduces itself to the others.
    pub(crate) boot: BootInfo,
    /// Whether it was started to join a group.
    pub(crate) joins: bool,
    /// Whether nothing was ever voted or logged in its data directory when it was started.
    pub(crate) pristine: bool,
    pub(crate) raft: Raft,
    pub(crate) engine: Arc<RaftEngine>,
    pub(crate) peers: Peers,
    pub(crate) replica: Replica,
    pub(crate) log: LogStore,
    pub(crate) reads: ReadIndex,
    pub(crate) timing: RaftTiming,
    /// No vote is given before this moment: see `RaftService::may_vote`.
    pub(crate) votes_from: Instant,
    /// When another member, as Raft leader, has spoken to this node last.
    pub(crate) heard_leader: Mutex<Option<Instant>>,
    /// How long a write or a quorum round may take.
    pub(crate) patience: Duration,
    /// As whom this process asks its own member. The same as it asks the others: its session is one.
    pub(crate) own: ConnectionInfo,
}

impl NodeContext {
    /// Whether another member has spoken to this node as Raft leader so lately.
    pub(super) fn heard_leader_within(&self, period: Duration) -> bool {
        let heard = *self.heard_leader.lock().unwrap_or_else(PoisonError::into_inner);
        heard.is_some_and(|heard| Instant::now().saturating_duration_since(heard) < period)
    }
}

/// Whether `incarnation` is the data directory that `id` belongs to: by the group's roll or, as long as that does
/// not say, the first one that this node has seen. A node that lost its disk comes back with another one.
pub(super) async fn recognise(
    replica: &Replica,
    log: &LogStore,
    id: NodeId,
    incarnation: Incarnation,
) -> io::Result<bool> {
    #[cfg(zoo)]
    if election_core::zoo::planted("raft-any-disk-will-do") {
        return Ok(true);
    }
    match replica.incarnation(id) {
        Some(known) => Ok(known == incarnation),
        None => log.recognise(id, incarnation).await,
    }
}
