//! [`Summary`]: an overview of a shard group, for status pages.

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
    /// The members in the order in which they joined, followed by any shard owners that are not members.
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

/// The state and the shards of one member of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberSummary {
    /// The member's id, in the form that [`ShardGroup::owner`] describes.
    pub id: String,
    /// The member's state, which determines its quota.
    pub state: MemberState,
    /// The number of shards that the member should own.
    pub quota: u32,
    /// The shards that the member owns, in ascending order.
    pub shards: Vec<u32>,
    /// The member's shards whose work [keeps failing](crate::shards#work-that-fails), in ascending order. On
    /// Kubernetes the list must fit in a 256-byte record, so it is truncated if it has dozens of separate ranges.
    pub failing: Vec<u32>,
    /// The member's shards whose work was told to stop, but has not returned within the group's
    /// [watchdog](ShardGroup::watchdog) timeout (at least 10 s). Such a shard cannot move until its work
    /// returns. The list is in ascending order, and is truncated like `failing`.
    pub overdue: Vec<u32>,
}

/// The state of a member of a shard group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum MemberState {
    /// The member has just joined. For now, it gets only the shards that other members cannot take because of
    /// their limits.
    Settling,
    /// The member gets its full share of the shards. This is the normal state.
    Settled,
    /// The member's work has failed on some of its shards. For a time, the member keeps only its other
    /// shards, and any shards for which no other member has room.
    Suspended,
    /// The member was suspended, and now gets one more shard to test whether it has recovered.
    Probation,
    /// The member is shutting down or unfit, and is handing over its shards.
    Leaving,
    /// The process owns shards but is no longer a member. Either it is still stopping their work, or it has
    /// died and its records have not expired.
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
    /// If the service does not expire sessions itself, this method first waits to see whether the oldest
    /// member is alive, as [`live_candidates`](election_core::Coordinator::live_candidates) does. A group
    /// whose processes have all died is therefore shown without members.
    ///
    /// # Errors
    /// The errors of [`Coordinator::candidates`](election_core::Coordinator::candidates).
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
