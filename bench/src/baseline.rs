//! Baselines: the time that the same servers, disk and loopback interface need without an election library.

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

/// A typical checkpoint value, which the checkpoint benchmark and its baseline both write.
pub const CURSOR: &str = "invoice=0000004711";

/// Selects the request with which a baseline creates a candidate's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Create {
    /// Only creates the record. This is the minimum cost of a campaign.
    Plain,
    /// Also reads whether other candidates have records, which a campaign needs to know. This is the same
    /// request that the backend sends.
    Asking,
}

/// The baseline of one backend: the requests of an election, sent directly with the service's own client.
#[async_trait]
pub trait Raw: Send {
    /// Returns the time for `iters` rounds. Each round concurrently creates and deletes `candidates` records.
    async fn rounds(&mut self, create: Create, candidates: usize, iters: u64) -> Result<Duration>;

    /// Returns the time for `iters` writes of [`CURSOR`], each conditional on the result of the previous
    /// write.
    async fn conditional_writes(&mut self, iters: u64) -> Result<Duration>;

    /// Returns the total time, over `iters` runs, from sending a delete until another client receives its
    /// event. This is the lower bound for a handover or a notification.
    ///
    /// Each run follows a pause of `rest`, as in the benchmark that it is compared with, because idle servers
    /// and clients respond more slowly.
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

    /// Returns the time for `iters` round trips.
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
