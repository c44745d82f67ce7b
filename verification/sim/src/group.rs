//! [`Group`]: the harness's view of the members, which is the same for Raft and Paxos.

use std::hash::{DefaultHasher, Hash, Hasher};

use election_embedded::state_machine::{NodeId, QueueEntry};

/// A checker that follows the members' log events.
pub(crate) trait Group {
    /// The member that most recently began to serve clients.
    fn leader(&self) -> Option<NodeId>;

    /// How many members the group has.
    fn size(&self) -> usize;

    /// The queue of an election after the last entry that any member has applied. It reflects every acknowledged write.
    fn records(&self, election: &str) -> Vec<QueueEntry>;

    fn findings(&self) -> Findings;
}

/// What a checker has seen in a run.
pub(crate) struct Findings {
    pub(crate) violations: Vec<String>,
    /// A digest of everything that was applied.
    pub(crate) digest: u64,
    /// By name. The checks depend on log events, and would pass silently without them: none of these may be zero.
    pub(crate) required: Vec<(&'static str, u64)>,
    /// By name.
    pub(crate) others: Vec<(&'static str, u64)>,
}

pub(crate) fn digest(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
