//! Baselines: the time that the same servers or disk need for the writes of an election, without this library.

mod disk;
#[cfg(feature = "etcd")]
pub(crate) mod etcd;
#[cfg(feature = "zk")]
pub(crate) mod zk;

use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;

pub(crate) use disk::RawDisk;

/// The baseline of one backend: plain writes, sent with the service's own client.
#[async_trait]
pub trait Raw: Send {
    /// Returns the time until each of `candidates` concurrent tasks has created and deleted a record `iters`
    /// times. This is the lower bound for campaigns and resignations.
    async fn rounds(&mut self, candidates: usize, iters: u64) -> Result<Duration>;

    /// Returns the total time, over `iters` runs, from sending a delete until another client receives its
    /// event. This is the lower bound for a handover.
    ///
    /// Each run follows a pause of `rest`, as a handover does, because idle servers and clients respond more
    /// slowly.
    async fn pushes(&mut self, iters: u64, rest: Duration) -> Result<Duration>;
}
