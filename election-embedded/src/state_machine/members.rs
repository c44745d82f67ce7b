//! [`MemberIds`]: every member id that was ever used, and the data directory of each.
//!
//! This is replicated state, so it is the same on all members and survives restarts and snapshots. An id is bound to
//! one data directory forever, because a member that lost its disk may have forgotten a vote.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::command::{Incarnation, NodeId, Refusal};

/// The state of a member id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberState {
    /// Bound to a data directory, but not a member yet.
    Enrolled,
    /// A current member.
    Member,
    /// A former member.
    Removed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct MemberId {
    state: MemberState,
    /// The id of the member's data directory, or `None` for an initial member that has not been enrolled yet.
    incarnation: Option<Incarnation>,
}

/// Every id that was ever used.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberIds(BTreeMap<NodeId, MemberId>);

impl MemberIds {
    /// Binds an id to a data directory permanently.
    pub(super) fn enroll(&mut self, id: NodeId, incarnation: Incarnation) -> Result<(), Refusal> {
        let entry = self.0.entry(id).or_insert(MemberId { state: MemberState::Enrolled, incarnation: None });
        match (entry.state, entry.incarnation) {
            (MemberState::Removed, _) => Err(Refusal::IdRemoved),
            (_, Some(known)) if known != incarnation => Err(Refusal::IdTaken),
            (_, _) => {
                entry.incarnation = Some(incarnation);
                Ok(())
            }
        }
    }

    /// Records the current members. Former members become `Removed`.
    pub(super) fn set(&mut self, ids: impl IntoIterator<Item = NodeId>) {
        let now: Vec<NodeId> = ids.into_iter().collect();
        for (id, entry) in &mut self.0 {
            if entry.state == MemberState::Member && !now.contains(id) {
                entry.state = MemberState::Removed;
            }
        }
        for id in now {
            let entry =
                self.0.entry(id).or_insert(MemberId { state: MemberState::Member, incarnation: None });
            // A removed id stays removed, even if a faulty membership entry lists it again.
            if entry.state == MemberState::Enrolled {
                entry.state = MemberState::Member;
            }
        }
    }

    /// Returns the state of `id`, or `None` if the id was never used.
    pub fn state(&self, id: NodeId) -> Option<MemberState> {
        self.0.get(&id).map(|entry| entry.state)
    }

    /// Returns the incarnation of the data directory that `id` is bound to, if known.
    pub fn incarnation(&self, id: NodeId) -> Option<Incarnation> {
        self.0.get(&id)?.incarnation
    }

    pub fn used(&self) -> impl Iterator<Item = NodeId> {
        self.0.keys().copied()
    }

    /// Returns an id that was never used.
    pub(crate) fn free(&self) -> NodeId {
        self.0.keys().next_back().map_or(1, |last| last.saturating_add(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_bound_to_one_directory_and_never_reused() {
        let mut ids = MemberIds::default();
        ids.set([1, 2, 3]);
        assert_eq!((ids.state(2), ids.incarnation(2), ids.free()), (Some(MemberState::Member), None, 4));
        assert_eq!(ids.enroll(2, 20), Ok(()));
        assert_eq!(ids.enroll(2, 20), Ok(()), "enrolling is idempotent");
        assert_eq!(ids.enroll(2, 21), Err(Refusal::IdTaken));
        assert_eq!(ids.enroll(4, 40), Ok(()));
        assert_eq!((ids.state(4), ids.enroll(4, 41)), (Some(MemberState::Enrolled), Err(Refusal::IdTaken)));
        // A membership change does not remove an id that is only enrolled.
        ids.set([1, 3]);
        assert_eq!((ids.state(2), ids.state(4)), (Some(MemberState::Removed), Some(MemberState::Enrolled)));
        assert_eq!(ids.enroll(2, 20), Err(Refusal::IdRemoved), "not even with its own directory");
        ids.set([1, 2, 3, 4]);
        assert_eq!((ids.state(2), ids.state(4)), (Some(MemberState::Removed), Some(MemberState::Member)));
        assert_eq!(ids.used().collect::<Vec<_>>(), [1, 2, 3, 4]);
        assert_eq!(ids.free(), 5);
    }
}
