//! The raw limits: what the same servers, disk and loopback do when nobody elects anybody.

mod disk;
#[cfg(feature = "etcd")]
mod etcd;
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

/// What the creation of a record is answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Create {
    /// That it is there: the least that a campaign can cost.
    Plain,
    /// Also whether others are there, by the same request as in our backend: what a campaign has to know.
    Asking,
}

/// The raw limit of one environment.
#[async_trait]
pub trait Raw: Send {
    /// How long `iters` rounds take, in each of which `candidates` records are created and deleted,
    /// candidates side by side.
    async fn rounds(&mut self, create: Create, candidates: usize, iters: u64) -> Result<Duration>;

    /// From the sending of a delete to the arrival of its event at another client, `iters` times, added up:
    /// the least that a handover, or a notice to an observer, can take. The servers and the clients rest before each: what
    /// has slept wakes more slowly.
    async fn pushes(&mut self, iters: u64, rest: Duration) -> Result<Duration>;
}

/// Through `etcd-client`.
///
/// # Errors
/// When etcd does not answer, or the feature `etcd` is off.
pub async fn etcd(server: &str) -> Result<Box<dyn Raw>> {
    #[cfg(feature = "etcd")]
    return Ok(Box::new(etcd::RawEtcd::connect(server).await?));
    #[cfg(not(feature = "etcd"))]
    anyhow::bail!("the feature \"etcd\" is off: no raw limit of {server}")
}

/// Through `zookeeper-client`.
///
/// # Errors
/// When ZooKeeper does not answer, or the feature `zk` is off.
pub async fn zk(server: &str) -> Result<Box<dyn Raw>> {
    #[cfg(feature = "zk")]
    return Ok(Box::new(zk::RawZk::connect(server).await?));
    #[cfg(not(feature = "zk"))]
    anyhow::bail!("the feature \"zk\" is off: no raw limit of {server}")
}

/// A round trip over loopback TCP, which no request can undercut: two ends of a connection, one of which answers.
#[derive(Debug)]
pub struct Loopback(TcpStream);

impl Loopback {
    /// Connects, and starts the thread that answers; it ends with the connection.
    ///
    /// # Errors
    /// When the machine refuses.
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
