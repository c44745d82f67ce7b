//! [`Summary`]: a group as one entry, for status pages.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use election_core::{Leader, Result};

use super::announcement::Standing;
use super::group::ShardGroup;
use super::roster::Roster;

/// The members and shards of a group, as returned by [`ShardGroup::summary`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Summary {
    /// The members in the order of joining, and then the owners that are not members.
    pub members: Vec<MemberSummary>,
    /// The owner of each shard.
    pub owners: Vec<Option<Leader>>,
}

impl Summary {
    /// Returns the shards without an owner, in ascending order.
    #[must_use]
    pub fn vacant(&self) -> Vec<u32> {
        (0..).zip(&self.owners).filter(|(_, owner)| owner.is_none()).map(|(shard, _)| shard).collect()
    }
}

/// A member and its share.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberSummary {
    /// Its id, as in [`ShardGroup::owner`].
    pub id: String,
    /// Whether it has a quota.
    pub state: MemberState,
    /// How many shards it should own.
    pub quota: u32,
    /// The shards that it owns, in ascending order.
    pub shards: Vec<u32>,
    /// The shards that it owns whose work [keeps failing](crate::shards#work-that-fails), in ascending order. On
    /// Kubernetes the list must fit in a 256-byte record, so it is truncated if it has dozens of separate ranges.
    pub failing: Vec<u32>,
    /// The shards that it owns whose work was told to stop, and has not returned within the group's
    /// [watchdog](ShardGroup::with_watchdog) timeout, at least 10 s. They cannot move until it has. In ascending order,
    /// and truncated in the same way.
    pub overdue: Vec<u32>,
}

/// The state of a member of a shard group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum MemberState {
    /// It has just joined, and so far gets only the shards that the others cannot take because of their limits.
    Settling,
    /// It gets its full share of the shards. This is the normal state.
    Settled,
    /// Its work has failed on some of its shards. For a time it keeps only the rest, and those for which no other member
    /// has room.
    Suspended,
    /// It was suspended, and now gets one more shard to test whether it has recovered.
    Probation,
    /// It is shutting down or unfit, and hands over its shards.
    Leaving,
    /// It owns shards without being a member: it is still stopping them, or has died and its records have not expired.
    Departed,
}

impl fmt::Display for MemberState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Settling => "settling",
            Self::Settled => "settled",
            Self::Suspended => "suspended",
            Self::Probation => "probation",
            Self::Leaving => "leaving",
            Self::Departed => "departed",
        })
    }
}

impl ShardGroup {
    /// Returns the members with their shares, and the owner of each shard. The two lists are not read atomically.
    ///
    /// Where the service does not expire sessions, it first waits to see whether the oldest member is alive, as
    /// [`live_candidates`](election_core::Coordinator::live_candidates) does, so that a dead group is not shown with members.
    ///
    /// # Errors
    /// Those of [`Coordinator::candidates`](election_core::Coordinator::candidates).
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub async fn summary(&self) -> Result<Summary> {
        let roster =
            Roster::new(self.shards(), self.coordinator.live_candidates(self.election.as_str()).await?);
        let owners = self.owners().await?;
        let mut shares: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
        for (shard, owner) in (0..).zip(&owners) {
            if let Some(owner) = owner {
                shares.entry(&owner.id).or_default().push(shard);
            }
        }
        let mut members = Vec::new();
        for member in &roster.members {
            let state = match member.announced.standing {
                _ if member.announced.is_leaving => MemberState::Leaving,
                _ if member.rank.is_none() => MemberState::Settling,
                Standing::Good | Standing::Suspect => MemberState::Settled,
                Standing::Suspended => MemberState::Suspended,
                Standing::Probation => MemberState::Probation,
            };
            let shards = shares.remove(&*member.id).unwrap_or_default();
            let among =
                |some: &BTreeSet<u32>| shards.iter().copied().filter(|it| some.contains(it)).collect();
            members.push(MemberSummary {
                id: member.id.clone(),
                state,
                quota: roster.quota(&member.id),
                failing: among(&member.announced.failing),
                overdue: among(&member.announced.overdue),
                shards,
            });
        }
        for (id, shards) in shares {
            members.push(MemberSummary {
                id: id.to_owned(),
                state: MemberState::Departed,
                quota: 0,
                shards,
                failing: Vec::new(),
                overdue: Vec::new(),
            });
        }
        Ok(Summary { members, owners })
    }
}
