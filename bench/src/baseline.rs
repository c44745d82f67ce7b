//! The baselines ("raw limits" in the report): the same servers, disk and loopback without an election library.

mod disk;
#[cfg(feature = "etcd")]
mod etcd;
#[cfg(feature = "kubernetes")]
mod kubernetes;
#[cfg(feature = "postgres")]
mod postgres;
#[cfg(feature = "redis")]
mod redis;
#[cfg(feature = "zk")]
mod zk;

use std::{
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    thread,
    time::Duration,
};

use anyhow::Result;
use async_trait::async_trait;

use crate::clock;
pub use disk::RawDisk;
#[cfg(feature = "kubernetes")]
pub(crate) use kubernetes::RawKubernetes;
#[cfg(feature = "redis")]
pub(crate) use redis::RawRedis;

/// A typical checkpoint.
pub const CURSOR: &str = "invoice=0000004711";

/// The request that creates a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Create {
    /// Only creates it: the minimum cost of a campaign.
    Plain,
    /// Also asks whether other records exist, with the same request as the backend. A campaign needs to know that.
    Asking,
}

/// The baseline of one environment.
#[async_trait]
pub trait Raw: Send {
    /// The time for `iters` rounds, in each of which `candidates` records are concurrently created and deleted.
    async fn rounds(&mut self, create: Create, candidates: usize, iters: u64) -> Result<Duration>;

    /// The time for `iters` writes of [`CURSOR`], each conditional on the version that the last one left.
    async fn conditional_writes(&mut self, iters: u64) -> Result<Duration>;

    /// The total time, over `iters` runs, from sending a delete until its event reaches another client: the minimum for
    /// a handover or a notification. Each run follows a pause of `rest`, because idle servers and clients wake more
    /// slowly.
    async fn pushes(&mut self, iters: u64, rest: Duration) -> Result<Duration>;
}

/// The etcd baseline, through `etcd-client`.
///
/// # Errors
/// When etcd does not answer, or the feature `etcd` is off.
pub async fn etcd(server: &str) -> Result<Box<dyn Raw>> {
    #[cfg(feature = "etcd")]
    return Ok(Box::new(etcd::RawEtcd::connect(server).await?));
    #[cfg(not(feature = "etcd"))]
    anyhow::bail!("the feature \"etcd\" is off: no baseline for {server}")
}

/// The ZooKeeper baseline, through `zookeeper-client`.
///
/// # Errors
/// When ZooKeeper does not answer, or the feature `zk` is off.
pub async fn zk(server: &str) -> Result<Box<dyn Raw>> {
    #[cfg(feature = "zk")]
    return Ok(Box::new(zk::RawZk::connect(server).await?));
    #[cfg(not(feature = "zk"))]
    anyhow::bail!("the feature \"zk\" is off: no baseline for {server}")
}

/// The PostgreSQL baseline, through `tokio-postgres`.
///
/// # Errors
/// When the server does not answer, or the feature `postgres` is off.
pub async fn postgres(url: &str) -> Result<Box<dyn Raw>> {
    #[cfg(feature = "postgres")]
    return Ok(Box::new(postgres::RawPostgres::connect(url).await?));
    #[cfg(not(feature = "postgres"))]
    anyhow::bail!("the feature \"postgres\" is off: no baseline for {url}")
}

/// A TCP echo over loopback: the minimum cost of any request.
#[derive(Debug)]
pub struct Loopback(TcpStream);

impl Loopback {
    /// Connects and starts the echo thread, which ends with the connection.
    ///
    /// # Errors
    /// If a socket cannot be opened.
    pub fn new() -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let stream = TcpStream::connect(listener.local_addr()?)?;
        let (mut peer, _) = listener.accept()?;
        stream.set_nodelay(true)?;
        peer.set_nodelay(true)?;
        thread::spawn(move || {
            let mut byte = [0];
            while peer.read_exact(&mut byte).and_then(|()| peer.write_all(&byte)).is_ok() {}
        });
        Ok(Self(stream))
    }

    /// How long `iters` round trips take.
    ///
    /// # Errors
    /// When the connection breaks.
    pub fn round_trips(&mut self, iters: u64) -> Result<Duration> {
        let start = clock::now_ns();
        for _ in 0..iters {
            self.0.write_all(b"x")?;
            self.0.read_exact(&mut [0])?;
        }
        Ok(clock::since(start))
    }
}
