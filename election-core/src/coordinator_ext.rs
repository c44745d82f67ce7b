//! [`CoordinatorExt`]: the jobs and shard groups of a coordinator.

use crate::elector::Coordinator;
use crate::error::Result;
#[cfg(feature = "schedule")]
use crate::schedule::{Job, Schedule};
use crate::shards::ShardGroup;

/// Scheduled jobs and shard groups, for every [`Coordinator`].
///
/// [`Worker`](crate::Worker) shows how to start each.
///
/// Both `LeadershipHandle` and `Run` have the methods `check`, `lost`, `sleep`, `token` and `restart_watchdog`. When
/// one of them returns a [`Loss`](crate::Loss), the work should stop. It can return that error with `?`.
pub trait CoordinatorExt: Coordinator {
    /// Returns a job that runs in the election `name`. Use that election for nothing else. This sends no request.
    ///
    /// By default it runs each tick at least once: an attempt that fails or is interrupted is repeated.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::Kind::InvalidConfig) if the name is [invalid](crate::ElectionName).
    #[cfg(feature = "schedule")]
    fn job(&self, name: &str, schedule: Schedule) -> Result<Job> {
        Job::new(self.clone_arc(), name, schedule)
    }

    /// Returns a handle to the group `name`, whose shards are numbered from 0 to `shards - 1`. This sends no request.
    ///
    /// **A group's number of shards can never change**, because processes that disagree on it would give one key two
    /// owners. The first member stores the number, and a member with a different one is refused.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::Kind::InvalidConfig) if the name is [invalid](crate::ElectionName) or longer than 115
    /// bytes, or `shards` is not between 1 and [`MAX_SHARDS`](crate::shards::MAX_SHARDS).
    fn shard_group(&self, name: &str, shards: u32) -> Result<ShardGroup> {
        ShardGroup::new(self.clone_arc(), name, shards)
    }

    /// Returns a handle to the group `name` with the number of shards that its members have stored, or `None` if it has
    /// never had a member. Use this in a process that only routes requests, so that its number always matches theirs.
    ///
    /// # Errors
    /// Those of [`shard_group`](Self::shard_group) and [`Coordinator::checkpoint`].
    ///
    /// # Cancel safety
    /// Cancel safe: it only reads.
    fn find_shard_group(&self, name: &str) -> impl Future<Output = Result<Option<ShardGroup>>> + Send {
        ShardGroup::find(self.clone_arc(), name)
    }
}

impl<C: Coordinator + ?Sized> CoordinatorExt for C {}
