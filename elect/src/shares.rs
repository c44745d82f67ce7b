//! [`Shares`]: a shard group as one entry, as `status` and `serve` report it.

use election::{
    Coordinator,
    shards::{MemberState, ShardGroup},
};
use serde::Serialize;

#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Shares {
    pub(crate) shards: u32,
    /// In the order of joining.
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
    /// Those of its shards whose work keeps failing.
    pub(crate) failing: Vec<u32>,
    /// Those whose work should have stopped long ago.
    pub(crate) overdue: Vec<u32>,
}

impl Shares {
    /// Whether every shard has a working owner.
    pub(crate) fn is_healthy(&self) -> bool {
        self.vacant.is_empty()
            && self.members.iter().all(|member| member.failing.is_empty() && member.overdue.is_empty())
    }

    /// The shards of an owner that has left the group count as vacant. It is stopping them or is dead, and some
    /// services keep the records of a dead group for ever.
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

/// `None` also if `name` is too long for a group, or the group's checkpoint may not be read: an ordinary election needs
/// neither. Fails only with retryable errors.
pub(crate) async fn find_group(
    coordinator: &Coordinator,
    name: &str,
) -> election::Result<Option<ShardGroup>> {
    match ShardGroup::find(coordinator, name).await {
        Err(error) if !error.is_retryable() => {
            tracing::debug!(%error, name, "not shown as a shard group");
            Ok(None)
        }
        found => found,
    }
}
