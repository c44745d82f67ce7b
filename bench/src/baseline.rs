//! The baselines ("raw limits" in the report): the same servers, disk and loopback without an election library.

mod disk;
#[cfg(all(feature = "etcd", feature = "matrix"))]
pub(crate) mod etcd;
#[cfg(feature = "kubernetes")]
pub(crate) mod kubernetes;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
#[cfg(feature = "redis")]
pub(crate) mod redis;
#[cfg(feature = "zk")]
pub(crate) mod zk;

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
