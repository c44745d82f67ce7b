//! [`LogStore`]: openraft's log storage on the write-ahead log. One thread writes, and concurrent appends share an
//! fsync.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::{Poll, ready};
use std::time::Duration;

use election_core::clock::Instant;
use election_embedded::data_dir::Directory;
use election_embedded::host::{BlockingWork, host};
use election_embedded::network::Latency;
use election_embedded::state_machine::Incarnation;
use futures::stream;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, OptionalSend, RaftLogReader};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;

use super::error::Failure;
use super::wal::{self, Change, Contents, Wal};
use crate::metrics;
use crate::types::{Entry, LogId, NodeId, TypeConfig, Vote};

/// The size of one replication batch, which may be exceeded by one entry. On a link of 10 Mbit/s a batch delays
/// heartbeats by a quarter of a second.
const BATCH_BYTES: usize = 256 * 1024;

/// A member's vote and log. Clones share them.
#[derive(Clone)]
pub(crate) struct LogStore {
    memory: Arc<Mutex<Memory>>,
    jobs: UnboundedSender<Job>,
    failure: Arc<OnceLock<Failure>>,
    /// Keeps the directory locked while the log is in use.
    directory: Arc<dyn Directory>,
}

/// The in-memory copy that serves reads. It includes appends that are not durable yet.
struct Memory {
    contents: Contents,
    commits: u64,
    /// When the current write started.
    writes_since: Option<Instant>,
    flush_time: Latency,
    /// Approximate bytes of entries appended since the store was opened.
    appended: u64,
}

enum Job {
    /// Makes changes durable.
    Write { changes: Vec<Change>, done: Box<dyn FnOnce(io::Result<()>) + Send> },
    /// See [`LogStore::check_incarnation`].
    CheckIncarnation { peer: NodeId, incarnation: Incarnation, done: oneshot::Sender<io::Result<bool>> },
}

impl LogStore {
    /// Starts the writer thread.
    pub(super) fn start(
        wal: Wal,
        directory: Arc<dyn Directory>,
        failure: Arc<OnceLock<Failure>>,
    ) -> io::Result<Self> {
        let contents = wal.contents().clone();
        let memory = Memory {
            contents,
            commits: wal.newest(),
            writes_since: None,
            flush_time: Latency::default(),
            appended: 0,
        };
        let memory = Arc::new(Mutex::new(memory));
        let jobs = start(Writer { wal, memory: memory.clone(), failure: failure.clone() })?;
        Ok(Self { memory, jobs, failure, directory })
    }

    fn lock(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of WAL commits (fsynced batches, not Raft commits) since this data directory was
    /// created. The number only grows, so a lower number reveals an older copy of the directory.
    pub(crate) fn commits(&self) -> u64 {
        self.lock().commits
    }

    /// Returns the approximate size in bytes of the entries appended since the store was opened.
    pub(crate) fn appended(&self) -> u64 {
        self.lock().appended
    }

    /// Returns when the current disk write started, if a write is in progress.
    pub(crate) fn writes_since(&self) -> Option<Instant> {
        self.lock().writes_since
    }

    /// Returns the estimated duration of a write and its fsync: the shortest of the last three writes.
    pub(crate) fn flush_time(&self) -> Duration {
        self.lock().flush_time.get()
    }

    /// Returns the write error that stopped the log or the snapshot file, if any.
    pub(crate) fn failure(&self) -> Option<&Failure> {
        self.failure.get()
    }

    /// Returns the size of the log file.
    pub(crate) fn bytes_on_disk(&self) -> io::Result<u64> {
        Ok(self.directory.len(wal::LOG)?.unwrap_or(0))
    }

    /// Returns whether no vote and no log entry has ever been stored.
    pub(crate) fn is_pristine(&self) -> bool {
        self.lock().contents.is_pristine()
    }

    /// Durably records that this member was removed from the group, so that it refuses to start again. `free` is a
    /// member id that the group had not used yet: the error message suggests it to the operator for rejoining.
    pub(crate) async fn note_removal(&self, free: NodeId) -> io::Result<()> {
        self.write(Change::Removed(free)).await
    }

    /// Returns `Some` if this member was removed from the group. The value is the id to suggest for
    /// rejoining.
    pub(crate) fn removal(&self) -> Option<NodeId> {
        self.lock().contents.removed
    }

    /// Durably records that this directory is an older copy that lacks `commits` acknowledged WAL commits. From then
    /// on, opening the directory fails.
    pub(crate) async fn note_loss(&self, commits: u64) -> io::Result<()> {
        self.write(Change::Lost(commits)).await
    }

    /// Durably records that this log has diverged from the group's log. From then on, opening the directory
    /// fails.
    pub(crate) async fn note_divergence(&self) -> io::Result<()> {
        self.write(Change::Lost(0)).await
    }

    /// Returns whether the log has an entry with the same id as `entry`, but different content.
    pub(crate) fn has_other_entry_with_id_of(&self, entry: &Entry) -> bool {
        let contents = &self.lock().contents;
        let own = contents.entries.get(contents.position(entry.log_id.index));
        own.is_some_and(|own| own.log_id == entry.log_id && own != entry)
    }

    /// Returns whether `incarnation` is the first incarnation (data directory id) seen for `peer`. If `peer`
    /// is new, records `incarnation` durably.
    pub(crate) async fn check_incarnation(&self, peer: NodeId, incarnation: Incarnation) -> io::Result<bool> {
        let (done, checked) = oneshot::channel();
        self.submit(Job::CheckIncarnation { peer, incarnation, done })?;
        checked.await.map_err(|_| ended())?
    }

    fn submit(&self, job: Job) -> io::Result<()> {
        self.jobs.send(job).map_err(|_| ended())
    }

    /// Makes a change durable, and only then applies it in memory.
    async fn write(&self, change: Change) -> io::Result<()> {
        let (done, written) = oneshot::channel();
        let done = Box::new(move |result| drop(done.send(result)));
        self.submit(Job::Write { changes: vec![change.clone()], done })?;
        written.await.map_err(|_| ended())??;
        self.lock().contents.apply(change)
    }

    /// Returns the entries in `range`, stopping after the entry that brings their total size to `limit`
    /// bytes.
    fn read(&self, range: &impl RangeBounds<u64>, limit: usize) -> Vec<Entry> {
        let start = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let contents = &self.lock().contents;
        let wanted = contents.entries.iter().skip(contents.position(start));
        let mut bytes = 0usize;
        let fits = |entry: &&Entry| {
            let fits = bytes < limit;
            bytes = bytes.saturating_add(wal::size(entry));
            fits && range.contains(&openraft::entry::RaftEntry::index(*entry))
        };
        wanted.take_while(fits).cloned().collect()
    }
}

fn ended() -> io::Error {
    io::Error::other("the log writer thread has exited")
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        Ok(self.read(&range, usize::MAX))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        Ok(self.read(&(start..end), BATCH_BYTES))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.lock().contents.vote)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let contents = &self.lock().contents;
        Ok(LogState { last_purged_log_id: contents.purged, last_log_id: contents.last() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.write(Change::Vote(*vote)).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.lock().contents.committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.lock().contents.committed)
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut changes: Vec<Change> = entries.into_iter().map(Change::Append).collect();
        {
            let memory = &mut *self.lock();
            for change in &changes {
                if let Change::Append(entry) = change {
                    memory.appended += wal::size(entry) as u64;
                }
                memory.contents.apply(change.clone())?;
            }
            // Write Raft's commit index along with the entries. The stored index only lets a restarted member
            // apply entries before hearing from a leader, so the index is not worth an fsync of its own.
            changes.extend(memory.contents.committed.map(Change::Committed));
        }
        self.submit(Job::Write { changes, done: Box::new(|result| flushed.io_completed(result)) })
    }

    /// Waits until the truncation, and therefore every earlier append, is on disk. Otherwise openraft could
    /// mistake the late flush of a truncated entry for the flush of a new entry with the same index.
    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.write(Change::Truncate(last.map_or(0, |id| id.index + 1))).await
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        self.write(Change::Purge(upto)).await
    }
}

/// The state of the writer thread.
struct Writer {
    wal: Wal,
    memory: Arc<Mutex<Memory>>,
    failure: Arc<OnceLock<Failure>>,
}

/// Starts the writer thread and returns its queue. The thread ends when every sender is gone and the queue is written.
fn start(writer: Writer) -> io::Result<UnboundedSender<Job>> {
    let (jobs, mut queue) = unbounded_channel();
    let writer = Arc::new(Mutex::new(writer));
    // Everything that has queued up during the last fsync shares the next one.
    let batches = stream::poll_fn(move |context| {
        let mut batch = Vec::new();
        if ready!(queue.poll_recv_many(context, &mut batch, usize::MAX)) == 0 {
            return Poll::Ready(None);
        }
        let writer = writer.clone();
        let write = move || writer.lock().unwrap_or_else(PoisonError::into_inner).serve(&mut batch);
        Poll::Ready(Some(Box::new(write) as BlockingWork))
    });
    host().spawn_worker("raft-log", Box::pin(batches))?;
    Ok(jobs)
}

impl Writer {
    /// Makes a batch durable in one WAL commit, and notifies the waiters.
    fn serve(&mut self, batch: &mut Vec<Job>) {
        let mut changes = Vec::new();
        let mut waiting = Vec::new();
        let mut peers = Vec::new();
        for job in batch.drain(..) {
            match job {
                Job::Write { changes: more, done } => {
                    changes.extend(more);
                    waiting.push(done);
                }
                Job::CheckIncarnation { peer, incarnation, done } => peers.push((peer, incarnation, done)),
            }
        }
        if !waiting.is_empty() {
            let result = self.write(changes, waiting.len());
            // Notify the newest waiter first. openraft then knows that all earlier writes are durable too,
            // and so wakes only once.
            for done in waiting.into_iter().rev() {
                done(result.clone().map_err(to_io));
            }
        }
        for (peer, incarnation, done) in peers {
            let known = match self.wal.contents().peers.get(&peer) {
                Some(known) => Ok(*known == incarnation),
                None => self.write(vec![Change::Peer(peer, incarnation)], 1).map(|()| true),
            };
            done.send(known.map_err(to_io)).ok();
        }
    }

    /// Writes `changes` as one WAL commit. `jobs` is the batch size, for metrics. An error stops the log.
    fn write(&mut self, changes: Vec<Change>, jobs: usize) -> Result<(), Failure> {
        // Write nothing after a failure. The failed WAL commit may be lost, and no later commit may be
        // acknowledged on top of that gap.
        if let Some(failure) = self.failure.get() {
            return Err(failure.clone());
        }
        let begun = Instant::now();
        self.memory().writes_since = Some(begun);
        let committed = self.wal.commit(changes);
        let took = Instant::now().saturating_duration_since(begun);
        metrics::fsync(took, jobs);
        if let Err(error) = committed {
            tracing::error!(%error, "cannot write the Raft log: stopping this node");
            return Err(self.failure.get_or_init(|| (error.kind(), error.to_string())).clone());
        }
        let newest = self.wal.newest();
        let mut memory = self.memory();
        (memory.writes_since, memory.commits) = (None, newest);
        memory.flush_time.record(took);
        Ok(())
    }

    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn to_io((kind, why): Failure) -> io::Error {
    io::Error::new(kind, why)
}
