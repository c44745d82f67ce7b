//! [`RaftChecker`]: compares what the members of a group apply, and checks Raft's safety properties.
//!
//! - State machine safety: every member applies the same entry at each index, in order, and reaches the same
//!   state. This also shows that [`State::apply`] is deterministic.
//! - Leader completeness: an applied entry is never undone.
//! - Log matching: the leader ids in the log (openraft's pairs of term and node id) never decrease.
//! - Election safety: a member serves as Raft leader only under a leader id that contains its own node id.
//! - Specific to this backend: a removed member never returns, and an id belongs to one data directory for ever.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use election_embedded::state_machine::{Incarnation, NodeId, QueueEntry, State};

use crate::group::{Findings, Group, digest};

/// A log position, as a member reports it, and the member's state at that position.
pub(crate) struct Position {
    pub(crate) index: u64,
    /// The term and the id of the leader that wrote the entry.
    pub(crate) leader: (u64, NodeId),
    /// The encoded [`State`].
    pub(crate) state: Vec<u8>,
}

/// What must be equal on all members at one index.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Applied {
    leader: (u64, NodeId),
    entry_digest: u64,
    outcome: String,
    state_digest: u64,
}

#[derive(Debug, Default)]
struct Inner {
    /// Each entry as the first member applied it.
    log: BTreeMap<u64, Applied>,
    /// The state and the members after the last entry of `log`.
    state: State,
    members: BTreeSet<NodeId>,
    removed: BTreeSet<NodeId>,
    /// How many members were added after the group was formed, and how many were removed.
    changes: (u64, u64),
    /// The data directory of each id, once it is known.
    owners: BTreeMap<NodeId, Incarnation>,
    /// The last index that each member's current process has applied.
    last_applied: BTreeMap<NodeId, u64>,
    leaderships: u64,
    /// How many votes were granted, not counting leadership transfers.
    votes: u64,
    leader: Option<NodeId>,
    violations: Vec<String>,
    compared: u64,
}

#[derive(Debug, Default)]
pub(crate) struct RaftChecker(Mutex<Inner>);

impl RaftChecker {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The members after the last entry that any member has applied. Empty until the group is formed.
    pub(crate) fn members(&self) -> BTreeSet<NodeId> {
        self.lock().members.clone()
    }

    pub(crate) fn was_removed(&self, member: NodeId) -> bool {
        self.lock().removed.contains(&member)
    }

    /// A new process starts for this member, and will replay the log.
    pub(crate) fn on_restart(&self, member: NodeId) {
        self.lock().last_applied.remove(&member);
    }

    /// A member has applied the encoded `entry`. `members` is its membership afterwards.
    pub(crate) fn on_entry(
        &self,
        member: NodeId,
        at: &Position,
        entry: &[u8],
        outcome: String,
        members: BTreeSet<NodeId>,
    ) {
        let inner = &mut *self.lock();
        let index = at.index;
        let applied = Applied {
            leader: at.leader,
            entry_digest: digest(&entry),
            outcome,
            state_digest: digest(&at.state),
        };
        let before = inner.last_applied.insert(member, index);
        if before.is_some_and(|before| before + 1 != index) {
            inner.violations.push(format!("member {member} applied index {index} after {before:?}"));
        }
        if let Some(first) = inner.log.get(&index) {
            inner.compared += 1;
            if *first != applied {
                let message =
                    format!("at index {index} member {member} applied {applied:?}, but another {first:?}");
                inner.violations.push(message);
            }
            return;
        }
        if let Some((last_index, last)) = inner.log.last_key_value()
            && (*last_index + 1 != index || last.leader > at.leader)
        {
            inner.violations.push(format!(
                "member {member} was the first to apply index {index} of leader {:?}, after index {last_index} of {:?}",
                at.leader, last.leader
            ));
        }
        inner.log.insert(index, applied);
        match State::decode(&at.state) {
            Ok(state) => inner.state = state,
            Err(error) => {
                inner.violations.push(format!("the state at index {index} cannot be decoded: {error}"))
            }
        }
        inner.update_members(index, members);
    }

    /// A member has replaced its state with a snapshot.
    pub(crate) fn on_snapshot(&self, member: NodeId, at: &Position) {
        let inner = &mut *self.lock();
        inner.last_applied.insert(member, at.index);
        inner.compared += 1;
        let installed = (at.leader, digest(&at.state));
        let expected = inner.log.get(&at.index).map(|applied| (applied.leader, applied.state_digest));
        if expected != Some(installed) {
            inner.violations.push(format!(
                "member {member} installed the snapshot {installed:?} at index {}, expected {expected:?}",
                at.index
            ));
        }
    }

    pub(crate) fn on_vote(&self) {
        self.lock().votes += 1;
    }

    /// `member` begins to serve as Raft leader, in a term for which `elected` was elected. The two must be equal.
    pub(crate) fn on_leadership(&self, member: NodeId, elected: NodeId) {
        let mut inner = self.lock();
        inner.leaderships += 1;
        inner.leader = Some(member);
        if elected != member {
            inner.violations.push(format!("member {member} serves under the leadership of member {elected}"));
        }
    }
}

impl Inner {
    /// Checks the membership and the owners of ids after the entry at `index`.
    fn update_members(&mut self, index: u64, members: BTreeSet<NodeId>) {
        for id in members.intersection(&self.removed) {
            self.violations.push(format!("the id {id} is used a second time, at index {index}"));
        }
        if !self.members.is_empty() {
            self.changes.0 += members.difference(&self.members).count() as u64;
            self.changes.1 += self.members.difference(&members).count() as u64;
        }
        self.removed.extend(self.members.difference(&members));
        self.members = members;
        for id in self.state.members().used() {
            let Some(owner) = self.state.members().incarnation(id) else { continue };
            let known = *self.owners.entry(id).or_insert(owner);
            if known != owner {
                self.violations.push(format!("the id {id} has another data directory at index {index}"));
            }
        }
    }
}

impl Group for RaftChecker {
    fn leader(&self) -> Option<NodeId> {
        self.lock().leader
    }

    fn size(&self) -> usize {
        self.lock().members.len()
    }

    fn records(&self, election: &str) -> Vec<QueueEntry> {
        self.lock().state.candidates(election, 0)
    }

    fn findings(&self) -> Findings {
        let inner = self.lock();
        Findings {
            violations: inner.violations.clone(),
            digest: digest(&inner.log),
            required: vec![
                ("entries applied", inner.log.len() as u64),
                ("entries compared", inner.compared),
                ("Raft leaderships", inner.leaderships),
                ("votes granted", inner.votes),
            ],
            others: vec![("members added", inner.changes.0), ("members removed", inner.changes.1)],
        }
    }
}
