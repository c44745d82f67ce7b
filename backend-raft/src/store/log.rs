//! The log as openraft sees it. One thread writes it: appends that wait at the same moment share an fsync.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use election_core::clock::Instant;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, OptionalSend, RaftLogReader};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;

use super::directory::Directory;
use super::wal::{self, Change, Contents, Wal};
use crate::metrics;
use crate::state_machine::Incarnation;
use crate::types::{Entry, LogId, NodeId, TypeConfig, Vote};

/// The most bytes of entries in one message, and one entry: on a link of 10 Mbit/s they take a quarter of a second, in which
/// heartbeats share it with them.
const BATCH_BYTES: usize = 256 * 1024;

/// Why nothing can be written any more.
pub(crate) type Failure = (io::ErrorKind, String);

/// Vote and log of a member. Clones are the same log.
#[derive(Clone)]
pub(crate) struct LogStore {
    memory: Arc<Mutex<Memory>>,
    jobs: UnboundedSender<Job>,
    failure: Arc<OnceLock<Failure>>,
    /// Keeps it locked for as long as the log is in use.
    directory: Arc<dyn Directory>,
}

/// What is known without asking the disk.
struct Memory {
    contents: Contents,
    commits: u64,
    /// When the write that is under way began.
    writes_since: Option<Instant>,
    /// How many bytes of entries were ever appended.
    appended: u64,
}

enum Job {
    /// Makes changes durable.
    Write { changes: Vec<Change>, done: Box<dyn FnOnce(io::Result<()>) + Send> },
    /// Compares a member's data directory with the first one seen, and remembers that one for good.
    Recognise { peer: NodeId, incarnation: Incarnation, done: oneshot::Sender<io::Result<bool>> },
}

impl LogStore {
    /// Starts the thread that writes.
    pub(super) fn start(
        wal: Wal,
        directory: Arc<dyn Directory>,
        failure: Arc<OnceLock<Failure>>,
    ) -> io::Result<Self> {
        let contents = wal.contents().clone();
        let memory = Memory { contents, commits: wal.newest(), writes_since: None, appended: 0 };
        let memory = Arc::new(Mutex::new(memory));
        let jobs = start(Writer { wal, memory: memory.clone(), failure: failure.clone() })?;
        Ok(Self { memory, jobs, failure, directory })
    }

    fn lock(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// How many commits were acknowledged since this data directory was made.
    pub(crate) fn commits(&self) -> u64 {
        self.lock().commits
    }

    /// How many bytes of entries were appended since the start, about.
    pub(crate) fn appended(&self) -> u64 {
        self.lock().appended
    }

    /// When the write that is under way began, if there is one.
    pub(crate) fn writes_since(&self) -> Option<Instant> {
        self.lock().writes_since
    }

    /// Why the disk, for the log or for snapshots, cannot be written any more, if that is so.
    pub(crate) fn failure(&self) -> Option<&Failure> {
        self.failure.get()
    }

    /// How long the file of the log is.
    pub(crate) fn bytes_on_disk(&self) -> io::Result<u64> {
        Ok(self.directory.len(wal::LOG)?.unwrap_or(0))
    }

    /// Whether nothing was ever voted or logged.
    pub(crate) fn is_pristine(&self) -> bool {
        self.lock().contents.is_pristine()
    }

    /// Notes, on disk, that this member was removed from its group, and an id that was free then.
    pub(crate) async fn note_removal(&self, free: NodeId) -> io::Result<()> {
        self.write(Change::Removed(free)).await
    }

    /// Whether this member was removed from its group: then, an id that was free at that time.
    pub(crate) fn removal(&self) -> Option<NodeId> {
        self.lock().contents.removed
    }

    /// Notes, on disk, that so many acknowledged commits are missing here: it is an older copy, for good.
    pub(crate) async fn note_loss(&self, commits: u64) -> io::Result<()> {
        self.write(Change::Lost(commits)).await
    }

    /// Whether `incarnation` is the first one ever seen of `peer`. Remembers it, on disk, if none was.
    pub(crate) async fn recognise(&self, peer: NodeId, incarnation: Incarnation) -> io::Result<bool> {
        let (done, recognised) = oneshot::channel();
        self.submit(Job::Recognise { peer, incarnation, done })?;
        recognised.await.map_err(|_| ended())?
    }

    fn submit(&self, job: Job) -> io::Result<()> {
        self.jobs.send(job).map_err(|_| ended())
    }

    /// Waits until a change is on disk; then it counts.
    async fn write(&self, change: Change) -> io::Result<()> {
        let (done, written) = oneshot::channel();
        let done = Box::new(move |result| drop(done.send(result)));
        self.submit(Job::Write { changes: vec![change.clone()], done })?;
        written.await.map_err(|_| ended())??;
        self.lock().contents.apply(change)
    }

    /// The entries of these indices: all, or as many as fit into `limit` bytes, and at least one.
    fn read(&self, range: &impl RangeBounds<u64>, limit: usize) -> Vec<Entry> {
        let start = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let contents = &self.lock().contents;
        let wanted = contents.entries.iter().skip(contents.place(start));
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
    io::Error::other("the thread that writes the log has ended")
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
            // The commit index rides along for nothing. It only tells how far a restart may apply at once, so it is not worth an
            // fsync of its own.
            changes.extend(memory.contents.committed.map(Change::Committed));
        }
        self.submit(Job::Write { changes, done: Box::new(|result| flushed.io_completed(result)) })
    }

    /// Awaited, so that the flush of an older append is not taken for that of a newer entry with the same index.
    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.write(Change::Truncate(last.map_or(0, |id| id.index + 1))).await
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        self.write(Change::Purge(upto)).await
    }
}

/// What the thread owns.
struct Writer {
    wal: Wal,
    memory: Arc<Mutex<Memory>>,
    failure: Arc<OnceLock<Failure>>,
}

/// It ends when every sender is gone, after it has written what was queued.
fn start(mut writer: Writer) -> io::Result<UnboundedSender<Job>> {
    let (jobs, mut queue) = unbounded_channel();
    #[cfg(feature = "sim")]
    if let Some(host) = crate::sim::host() {
        election_embedded::spawn(async move {
            let mut batch = Vec::new();
            while queue.recv_many(&mut batch, usize::MAX).await > 0 {
                tokio::time::sleep(host.disk_delay()).await;
                writer.serve(&mut batch);
            }
        });
        return Ok(jobs);
    }
    std::thread::Builder::new().name("raft-log".into()).spawn(move || {
        let mut batch = Vec::new();
        // Everything that has queued up during the last fsync shares the next one.
        while queue.blocking_recv_many(&mut batch, usize::MAX) > 0 {
            writer.serve(&mut batch);
        }
    })?;
    Ok(jobs)
}

impl Writer {
    /// Makes a batch durable in one commit, and tells those who wait.
    fn serve(&mut self, batch: &mut Vec<Job>) {
        let (mut changes, mut waiting, mut peers) = (Vec::new(), Vec::new(), Vec::new());
        for job in batch.drain(..) {
            match job {
                Job::Write { changes: more, done } => {
                    changes.extend(more);
                    waiting.push(done);
                }
                Job::Recognise { peer, incarnation, done } => peers.push((peer, incarnation, done)),
            }
        }
        if !waiting.is_empty() {
            let result = self.write(changes, waiting.len());
            // The newest first: it tells openraft that the others are on disk, too, and wakes it once.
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

    /// Makes the changes of so many jobs durable.
    fn write(&mut self, changes: Vec<Change>, jobs: usize) -> Result<(), Failure> {
        // After a failure nothing is written any more: what was not acknowledged must not be followed by what is.
        if let Some(failure) = self.failure.get() {
            return Err(failure.clone());
        }
        let begun = Instant::now();
        self.memory().writes_since = Some(begun);
        let committed = self.wal.commit(changes);
        metrics::fsync(Instant::now().saturating_duration_since(begun), jobs);
        if let Err(error) = committed {
            tracing::error!(%error, "cannot write the Raft log: this node stops");
            return Err(self.failure.get_or_init(|| (error.kind(), error.to_string())).clone());
        }
        let newest = self.wal.newest();
        let mut memory = self.memory();
        (memory.writes_since, memory.commits) = (None, newest);
        Ok(())
    }

    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn to_io((kind, why): Failure) -> io::Error {
    io::Error::new(kind, why)
}
