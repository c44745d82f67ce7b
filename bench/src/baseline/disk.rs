//! The baseline of a replicated log: durable appends.

use std::{
    fs::File,
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    os::unix::fs::FileExt,
    path::Path,
    sync::mpsc::{Receiver, Sender, channel},
    thread,
    time::Duration,
};

use anyhow::{Context, Result};
use async_trait::async_trait;
use tokio::time::sleep;

use super::Raw;
use crate::clock;

/// A dummy log entry, about as long as the entries that an election writes.
const ENTRY: [u8; 200] = [7; 200];

/// A replicated log without a consensus protocol. The leader sends each entry to its followers over loopback,
/// and every member appends and syncs the entry. A write is committed once a majority has synced it.
#[derive(Debug)]
pub(crate) struct RawDisk {
    log: Log,
    followers: Vec<TcpStream>,
    acks: Receiver<u64>,
    written: u64,
}

impl RawDisk {
    /// Opens one log per member in `dir`. Each follower runs on its own thread until the `RawDisk` is
    /// dropped.
    ///
    /// # Errors
    /// If a file or a socket cannot be opened.
    pub(crate) fn new(dir: &Path, members: usize) -> Result<Self> {
        let (sender, acks) = channel();
        let follower = |i| follower(Log::open(dir, i)?, sender.clone());
        let followers = (1..members).map(follower).collect::<Result<_>>()?;
        Ok(Self { log: Log::open(dir, 0)?, followers, acks, written: 0 })
    }

    /// Returns the time to commit `count` writes sequentially.
    ///
    /// # Errors
    /// When the disk or a follower fails.
    fn commits(&mut self, count: u64) -> Result<Duration> {
        // The follower acknowledgements needed for a majority: one, in a group of three.
        let needed = self.followers.len().div_ceil(2);
        let (start, mut acks) = (clock::now_ns(), 0);
        for _ in 0..count {
            self.written += 1;
            for follower in &mut self.followers {
                follower.write_all(&ENTRY)?;
            }
            self.log.append()?;
            acks = self.acknowledged(0, needed)?;
        }
        let took = clock::since(start);
        // Wait for the slower follower, so that its backlog does not slow down the next measurement.
        self.acknowledged(acks, self.followers.len())?;
        Ok(took)
    }

    /// Waits until the last write has `needed` acknowledgements, `acks` of which have already arrived.
    fn acknowledged(&self, mut acks: usize, needed: usize) -> Result<usize> {
        while acks < needed {
            // Ignore the slower follower's acknowledgements of earlier writes.
            acks += usize::from(self.acks.recv().context("a follower failed")? == self.written);
        }
        Ok(acks)
    }
}

#[async_trait]
impl Raw for RawDisk {
    /// Times two commits per round: the create and the delete. Concurrent candidates would share these
    /// commits, so `candidates` does not matter.
    async fn rounds(&mut self, _candidates: usize, iters: u64) -> Result<Duration> {
        self.commits(2 * iters)
    }

    /// Times one commit per notification, because a member learns of a change by applying it.
    async fn pushes(&mut self, iters: u64, rest: Duration) -> Result<Duration> {
        let mut sum = Duration::ZERO;
        for _ in 0..iters {
            sleep(rest).await;
            sum += self.commits(1)?;
        }
        Ok(sum)
    }
}

/// A preallocated file, overwritten from the start when full. Extending a file would make each fsync slower.
#[derive(Debug)]
struct Log {
    file: File,
    at: u64,
}

impl Log {
    const LENGTH: u64 = 256 * 1024;

    fn open(dir: &Path, member: usize) -> Result<Self> {
        let path = dir.join(format!("raw-log-{member}"));
        let file = File::create(&path).with_context(|| format!("creating {}", path.display()))?;
        file.write_all_at(&vec![0; usize::try_from(Self::LENGTH)?], 0)?;
        file.sync_all()?;
        Ok(Self { file, at: 0 })
    }

    fn append(&mut self) -> Result<()> {
        let length = ENTRY.len() as u64;
        if self.at + length > Self::LENGTH {
            self.at = 0;
        }
        self.file.write_all_at(&ENTRY, self.at)?;
        self.at += length;
        Ok(self.file.sync_data()?)
    }
}

/// Starts a follower that appends, syncs and acknowledges each entry. Returns the leader's connection to it.
fn follower(mut log: Log, acks: Sender<u64>) -> Result<TcpStream> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let leader = TcpStream::connect(listener.local_addr()?)?;
    let (mut peer, _) = listener.accept()?;
    leader.set_nodelay(true)?;
    peer.set_nodelay(true)?;
    let mut answers = leader.try_clone()?;
    thread::spawn(move || {
        let mut entry = ENTRY;
        while peer.read_exact(&mut entry).is_ok() && log.append().is_ok() && peer.write_all(b"x").is_ok() {}
    });
    thread::spawn(move || {
        let mut written = 0;
        while answers.read_exact(&mut [0]).is_ok() {
            written += 1;
            if acks.send(written).is_err() {
                return;
            }
        }
    });
    Ok(leader)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_committed_write_is_on_a_majority() {
        for members in [1, 3] {
            let dir = testkit::WorkDir::new("raw-").unwrap();
            let mut disk = RawDisk::new(dir.path(), members).unwrap();
            disk.commits(20).unwrap();
            let logs = (0..members).map(|i| std::fs::read(dir.path().join(format!("raw-log-{i}"))).unwrap());
            let whole =
                logs.filter(|log| log.iter().filter(|byte| **byte == ENTRY[0]).count() == 20 * 200).count();
            assert!(whole > members / 2, "{whole} of {members}");
        }
    }
}
