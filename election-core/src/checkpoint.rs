//! [`Checkpoint`]: the value that outlives an election's leaders.

use std::time::Duration;

use bytes::Bytes;

use crate::error::{Error, Kind, Operation, Result};
use crate::fencing::FencingToken;

/// The maximum size of a checkpoint's value, in bytes (4 KiB).
pub const MAX_CHECKPOINT_BYTES: usize = 4096;

/// What an election's leaders have saved for their successors: a cursor, not a database.
///
/// The leader [loads](crate::LeadershipHandle::load_checkpoint) and [saves](crate::LeadershipHandle::save_checkpoint) it,
/// and any process can [read](crate::Coordinator::checkpoint) it. Every backend guarantees:
///
/// - **C1.** A save that returned `Ok` is what every later leader loads, unless a later save replaced it. This assumes
///   that the service keeps its commits.
/// - **C2.** Once a leadership has loaded the checkpoint, no save of an earlier leadership takes effect. The service
///   decides that, not the writer's clock, and a load is never answered from a cache.
/// - **C3.** The saves of one leadership take effect in the order of the calls. One that failed or was dropped may or may
///   not take effect, but never after a later one.
/// - **C4.** Where the backend can know that it may have forgotten a save, it [says so](Self::may_be_stale).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Checkpoint {
    /// The saved value; empty if there is none. To clear a checkpoint, save an empty value.
    pub value: Bytes,
    /// The token of the leadership that saved it; `None` if none has.
    pub token: Option<FencingToken>,
    /// Whether a later save may have been lost: PostgreSQL or Raft has begun a new epoch, or a Paxos group was founded,
    /// since the last save. The next save resets it. A restored backup of etcd or ZooKeeper, or a deleted Lease, cannot
    /// be known.
    pub may_be_stale: bool,
    /// If it may be stale: at least this long ago, the latest epoch or founding was opened for leaders. No leader whose
    /// saves may be lost has been valid since. Zero otherwise, and if the backend cannot tell.
    ///
    /// PostgreSQL measures it on the server's wall clock. Raft and Paxos measure it on the member that answers, which
    /// counts anew when it restarts or takes another's snapshot. So a later read may give less.
    pub epoch_age: Duration,
}

impl Checkpoint {
    /// If this is the record of a scheduled job, the version of its format.
    pub(crate) fn schedule_format(&self) -> Option<u16> {
        let (version, _) =
            self.value.strip_prefix(b"schedule/")?.utf8_chunks().next()?.valid().split_once(" {")?;
        version.parse().ok()
    }

    /// Creates a saved checkpoint, for backends and tests. The default is one that was never saved.
    #[must_use]
    pub fn new(value: impl Into<Bytes>, token: FencingToken) -> Self {
        Self { value: value.into(), token: Some(token), ..Self::default() }
    }

    /// Sets [`may_be_stale`](Self::may_be_stale).
    #[must_use]
    pub fn stale_if(mut self, may_be_stale: bool) -> Self {
        self.may_be_stale = may_be_stale;
        self
    }

    /// Sets [`epoch_age`](Self::epoch_age), which is zero unless the checkpoint is already [stale](Self::stale_if).
    #[must_use]
    pub fn with_epoch_age(mut self, age: Duration) -> Self {
        self.epoch_age = if self.may_be_stale { age } else { Duration::ZERO };
        self
    }
}

pub(crate) fn check_size(value: &[u8]) -> Result<()> {
    if value.len() <= MAX_CHECKPOINT_BYTES {
        return Ok(());
    }
    Err(Error::new(Kind::InvalidConfig, Operation::Checkpoint).with_message(format!(
        "the value has {} bytes, the limit is {MAX_CHECKPOINT_BYTES}, and the checkpoint is unchanged: store the data \
         elsewhere and save its address",
        value.len()
    )))
}
