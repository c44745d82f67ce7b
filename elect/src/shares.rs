//! The shard ownership in a shard group, as `elect status` and `elect serve` report it.

use election::{
    Coordinator,
    shards::{MemberState, ShardGroup},
};
use serde::Serialize;

#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Shares {
    pub(crate) shards: u32,
    /// The members, in the order in which they joined.
    pub(crate) members: Vec<Member>,
    /// The shards that no member owns, in ascending order.
    pub(crate) vacant: Vec<u32>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Member {
    pub(crate) id: String,
    pub(crate) state: String,
    pub(crate) quota: u32,
    pub(crate) shards: Vec<u32>,
    /// The member's shards whose work keeps failing.
    pub(crate) failing: Vec<u32>,
    /// The member's shards whose work was told to stop and has not returned in time.
    pub(crate) overdue: Vec<u32>,
}

impl Shares {
    /// Returns whether every shard has a working owner.
    pub(crate) fn is_healthy(&self) -> bool {
        self.vacant.is_empty()
            && self.members.iter().all(|member| member.failing.is_empty() && member.overdue.is_empty())
    }

    /// Reads the owners of the group's shards.
    ///
    /// Shards whose owner has left the group count as vacant. That owner is either stopping them or dead, and
    /// some backends keep a dead group's records forever.
    pub(crate) async fn read(group: &ShardGroup) -> election::Result<Self> {
        let summary = group.summary().await?;
        let mut shares = Self { shards: group.shards(), members: Vec::new(), vacant: summary.vacant() };
        for member in summary.members {
            if member.state == MemberState::Departed {
                shares.vacant.extend(member.shards);
            } else {
                let state = member.state.to_string();
                shares.members.push(Member {
                    id: member.id,
                    state,
                    quota: member.quota,
                    shards: member.shards,
                    failing: member.failing,
                    overdue: member.overdue,
                });
            }
        }
        shares.vacant.sort_unstable();
        Ok(shares)
    }
}

/// Looks up the shard group called `name`. Fails only with retryable errors.
///
/// Also returns `None` if `name` is too long for a group, or if permissions forbid reading the group's
/// checkpoint. Neither case should prevent showing an ordinary election.
pub(crate) async fn find_group(
    coordinator: &Coordinator,
    name: &str,
) -> election::Result<Option<ShardGroup>> {
    match ShardGroup::find(coordinator, name).await {
        Err(error) if !error.is_retryable() => {
            tracing::debug!(%error, name, "cannot look up a shard group with this name, assuming an ordinary election");
            Ok(None)
        }
        found => found,
    }
}
