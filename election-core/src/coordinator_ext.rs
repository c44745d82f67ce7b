//! [`CoordinatorExt`]: the jobs and shard groups of a coordinator.

use crate::elector::Coordinator;
use crate::error::Result;
#[cfg(feature = "schedule")]
use crate::schedule::{Job, Schedule};
use crate::shards::ShardGroup;

/// Scheduled jobs and shard groups, for every [`Coordinator`].
///
/// There are three ways to run work. Each is started with `lead_until(shutdown, candidate, work)`:
///
/// | the work runs | on | and takes |
/// | --- | --- | --- |
/// | in one process | `coordinator.elector(name)?` | a [`LeadershipHandle`](crate::LeadershipHandle) |
/// | once per tick | `coordinator.job(name, schedule)?` (feature `schedule`) | a `Run` |
/// | in one process per shard | `coordinator.shard_group(name, shards)?` | the shard and a `LeadershipHandle` |
///
/// The work always has `check`, `lost`, `sleep`, `token` and `restart_watchdog`. A [`Loss`](crate::Loss) tells it to stop,
/// and it may pass that on with `?`.
pub trait CoordinatorExt: Coordinator {
    /// Returns a job in the election `name`, which must be the job's own. This sends no request.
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
    /// **The number belongs to the name for ever**, because with two numbers one key would have two owners. The first
    /// member stores it, and a member with another is refused.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::Kind::InvalidConfig) if the name is [invalid](crate::ElectionName) or longer than 115
    /// bytes, or `shards` is not between 1 and [`MAX_SHARDS`](crate::shards::MAX_SHARDS).
    fn shard_group(&self, name: &str, shards: u32) -> Result<ShardGroup> {
        ShardGroup::new(self.clone_arc(), name, shards)
    }

    /// Returns a handle to the group `name` with the number of shards that its members have stored, or `None` if it has
    /// never had a member. Use this in a process that only routes, so that it cannot have another number.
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
