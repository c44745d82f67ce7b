//! [`Checkpoint`]: the value that outlives an election's leaders.

use std::time::Duration;

use bytes::Bytes;

use crate::error::{Error, ErrorKind, Operation, Result};
use crate::fencing::FencingToken;

/// The maximum size of a checkpoint's value, in bytes (4 KiB).
pub const MAX_CHECKPOINT_BYTES: usize = 4096;

/// The prefix that marks a checkpoint as managed by a recipe. The recipe's name follows, in ASCII letters.
///
/// [`save_checkpoint`](crate::LeadershipHandle::save_checkpoint) refuses to overwrite such a checkpoint. The recipe saves it
/// with [`save_managed_checkpoint`](crate::recipe::LeadershipExt::save_managed_checkpoint).
pub const MANAGED_CHECKPOINT: &str = "election-recipe=";

/// A small value that an election's leader saves for its successors, such as the progress of its work.
///
/// The leader [loads](crate::LeadershipHandle::load_checkpoint) and [saves](crate::LeadershipHandle::save_checkpoint) it,
/// and any process can [read](crate::Coordinator::checkpoint) it. Every backend guarantees:
///
/// - **C1.** Once a save has returned `Ok`, every later leader loads that value, unless a later save replaced it. This
///   assumes that the service loses no committed data, so a service that is not durable
///   [refuses checkpoints](crate::SessionOptions::accept_data_loss) by default.
/// - **C2.** Once a leadership has loaded the checkpoint, no save of an earlier leadership takes effect. The service
///   enforces this without relying on the writer's clock, and a load is never answered from a cache.
/// - **C3.** The saves of one leadership take effect in call order. A save that failed or was cancelled may
///   or may not take effect, but never after a later save.
/// - **C4.** If the backend detects that a save may have been lost, it sets [`may_be_stale`](Self::may_be_stale).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Checkpoint {
    /// The saved value; empty if there is none. To clear a checkpoint, save an empty value.
    pub value: Bytes,
    /// The token of the leadership that saved the value, or `None` if the checkpoint was never saved.
    pub token: Option<FencingToken>,
    /// Whether a newer value may have been saved and then lost. The next save resets this.
    ///
    /// The flag is set when the service begins a new *epoch*, which means that it may have lost data:
    ///
    /// - PostgreSQL failed over, or a restore was detected. Not every restore is detected, so raise the epoch
    ///   yourself after each restore.
    /// - A Raft group was re-created or restored with a higher `epoch`.
    /// - A Paxos group started with no state in memory.
    /// - Redis is new, or may have lost data.
    /// - A Kubernetes Lease was deleted or replaced, and a process restored the checkpoint that it had last seen.
    ///
    /// Only on Paxos and Redis is the flag also set on first use, because an empty service looks the same as one that
    /// has lost everything. The library cannot detect that etcd, ZooKeeper or a bucket was restored from a backup, or
    /// that a Kubernetes Lease was deleted while no process had seen it.
    pub may_be_stale: bool,
    /// The minimum time that has passed since the service resumed electing leaders after a possible loss of
    /// data (see [`may_be_stale`](Self::may_be_stale)). Any leadership whose saves may be lost ended at least
    /// this long ago. Zero if `may_be_stale` is false, or if the backend cannot tell.
    ///
    /// A later read may return a smaller age. PostgreSQL measures it on the server's wall clock. Raft and Paxos measure
    /// it on the member that answers. The age starts again from zero when that member restarts or installs
    /// another member's snapshot. On Redis, the age depends on the wall clocks of the reader and of the
    /// process that detected the possible loss.
    pub epoch_age: Duration,
}

impl Checkpoint {
    /// Returns the name of the recipe that [manages](MANAGED_CHECKPOINT) this checkpoint, if any.
    pub(crate) fn recipe(&self) -> Option<String> {
        let rest = self.value.strip_prefix(MANAGED_CHECKPOINT.as_bytes())?;
        Some(
            rest.iter()
                .take(32)
                .take_while(|byte| byte.is_ascii_alphabetic())
                .map(|byte| char::from(*byte))
                .collect(),
        )
    }

    /// Creates a saved checkpoint, for backends and tests. Use `default` for a checkpoint that was never
    /// saved.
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

    /// Sets [`epoch_age`](Self::epoch_age). The age stays zero unless the checkpoint was already marked as
    /// [stale](Self::stale_if).
    #[doc(hidden)]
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
    Err(Error::new(ErrorKind::InvalidConfig, Operation::Checkpoint).with_message(format!(
        "the value has {} bytes, the limit is {MAX_CHECKPOINT_BYTES}, so the checkpoint is unchanged: store the data \
         elsewhere and save only its location",
        value.len()
    )))
}
