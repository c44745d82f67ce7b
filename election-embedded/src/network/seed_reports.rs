//! [`SeedReports`]: compares what the seeds (the configured member addresses) report about their group's members.
//!
//! Two invariants hold within one group, so reports that contradict either invariant must come from two
//! groups:
//!
//! - A member id never changes its address.
//! - A member id is never forgotten. A lagging member may not know a new id yet, but it must know the id
//!   after it has completed a linearizable read.
//!
//! A Paxos member that has not joined a group yet reports its configured member list. If that list differs
//! from the others, the member may still bootstrap a second group, or the operator may correct the list. So
//! such a report counts only until the seed's next report.

use std::collections::{BTreeMap, BTreeSet};

use super::protocol::Status;
use crate::state_machine::{Member, NodeId};

#[derive(Default)]
pub(super) struct SeedReports {
    /// Every member that has been reported by a seed (a configured member) that has joined a group.
    members: BTreeMap<NodeId, Reported>,
    /// The ids that each seed knew in its latest report.
    known: BTreeMap<NodeId, BTreeSet<NodeId>>,
    /// The seeds that have not joined a group yet, according to their latest reports. Each value is the
    /// seed's address and its configured member list.
    unformed: BTreeMap<NodeId, (String, List)>,
}

/// The members' addresses.
type List = BTreeMap<NodeId, String>;

struct Reported {
    address: String,
    /// The address of the seed that first reported this member.
    by: String,
}

impl SeedReports {
    /// Returns whether `seed` has reported, and knows every member that any other seed has reported.
    pub(super) fn agrees(&self, seed: NodeId) -> bool {
        if self.unformed.contains_key(&seed) {
            return self.other_list().is_none();
        }
        self.known.contains_key(&seed) && self.unknown_to(seed).is_empty()
    }

    /// Checks the seeds that have not joined a group yet. Returns an error message if such a seed's member
    /// list differs from the group's list, or from the list of another such seed.
    pub(super) fn other_list(&self) -> Option<String> {
        let group = self.members.values().next().map(|Reported { by, .. }| {
            (by.clone(), self.members.iter().map(|(id, member)| (*id, member.address.clone())).collect())
        });
        let (first, ours) = group.as_ref().or(self.unformed.values().next())?;
        let (address, theirs) = self.unformed.values().find(|(_, list)| list != ours)?;
        Some(format!(
            "the members at {first} and {address} could split into two groups (their member lists differ: {ours:?} and {theirs:?}): \
             configure all members with the same list"
        ))
    }

    /// Records that `seed` did not answer. If the seed had no group, its list is forgotten, because the
    /// operator may have stopped the seed to correct that list.
    pub(super) fn add_silence(&mut self, seed: NodeId) {
        self.unformed.remove(&seed);
    }

    /// Returns the reported members that `seed` did not know, or nothing if `seed` has not reported yet.
    pub(super) fn unknown_to(&self, seed: NodeId) -> Vec<NodeId> {
        let Some(known) = self.known.get(&seed) else { return Vec::new() };
        self.members.keys().copied().filter(|id| !known.contains(id)).collect()
    }

    /// Adds the status of the seed at `address`. Fails with the evidence if there are two groups.
    ///
    /// `must_know` has the members that were reported before this seed completed a linearizable read. If the
    /// seed is in the same group, it must know all of them.
    pub(super) fn add(
        &mut self,
        seed: NodeId,
        address: &str,
        status: Status,
        must_know: &[NodeId],
    ) -> Result<(), String> {
        self.unformed.remove(&seed);
        // A Raft seed that has not joined a group yet has nothing to compare.
        if status.members.is_empty() {
            return Ok(());
        }
        if !status.formed {
            let list = status.members.into_iter().map(|member| (member.id, member.address)).collect();
            self.known.remove(&seed);
            self.unformed.insert(seed, (address.into(), list));
            return Ok(());
        }
        let two_groups = |first: &str, evidence: String| {
            Err(format!(
                "{first} and {address} belong to two groups ({evidence}): list the members of only one group"
            ))
        };
        let mut known = BTreeSet::from_iter(status.used);
        for Member { id, address: theirs, .. } in status.members {
            known.insert(id);
            let new = || Reported { address: theirs.clone(), by: address.into() };
            let Reported { address: first, by } = self.members.entry(id).or_insert_with(new);
            if *first != theirs {
                return two_groups(
                    by,
                    format!("node {id} is at {first} in one group and at {theirs} in the other"),
                );
            }
        }
        if let Some((id, Reported { by, .. })) =
            self.members.iter().find(|(id, _)| must_know.contains(id) && !known.contains(id))
        {
            return two_groups(by, format!("node {id} is a member of one group, but unknown to the other"));
        }
        self.known.insert(seed, known);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(members: &[NodeId], used: &[NodeId]) -> Status {
        let member = |id: &NodeId| Member { id: *id, address: format!("h{id}:1"), votes: true };
        let members = members.iter().map(member).collect();
        Status { formed: true, members, used: used.to_vec(), ..Status::default() }
    }

    #[test]
    fn a_seed_that_lags_behind_a_change_of_members_is_no_second_group() {
        let mut reports = SeedReports::default();
        reports.add(1, "h1:1", status(&[1, 2, 3], &[1, 2, 3]), &[]).unwrap();
        reports.add(2, "h2:1", status(&[1, 2, 4], &[1, 2, 3, 4]), &[]).unwrap();
        assert!(reports.agrees(2) && !reports.agrees(1) && !reports.agrees(3));
        assert_eq!(reports.unknown_to(1), [4]);
        // By the time that seed 1 has caught up, node 4 has been removed again.
        reports.add(1, "h1:1", status(&[1, 2], &[1, 2, 3, 4]), &[4]).unwrap();
        assert!(reports.agrees(1));
    }

    #[test]
    fn another_list_of_a_seed_without_a_group_counts_until_it_is_corrected() {
        let unformed = |members| Status { formed: false, ..status(members, &[]) };
        let mut reports = SeedReports::default();
        reports.add(1, "h1:1", status(&[1, 2], &[]), &[]).unwrap();
        reports.add(2, "h2:1", unformed(&[1, 2, 3]), &[]).unwrap();
        assert!(reports.other_list().is_some() && reports.agrees(1) && !reports.agrees(2));
        reports.add(2, "h2:1", unformed(&[1, 2]), &[]).unwrap();
        assert!(reports.other_list().is_none() && reports.agrees(1) && reports.agrees(2));
    }

    #[test]
    fn a_seed_is_compared_once_it_has_joined_a_group() {
        let mut reports = SeedReports::default();
        reports.add(1, "h1:1", status(&[1], &[1]), &[]).unwrap();
        reports.add(2, "h2:1", status(&[], &[]), &[]).unwrap();
        assert!(!reports.agrees(2));
        reports.add(2, "h2:1", status(&[2], &[2]), &[]).unwrap();
        let why = reports.add(2, "h2:1", status(&[2], &[2]), &reports.unknown_to(2)).unwrap_err();
        assert!(why.starts_with("h1:1 and h2:1 belong to two groups (node 1 "), "{why}");
    }
}
