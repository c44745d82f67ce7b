//! [`Wal`]: the write-ahead log. Its whole content is also in memory, so the file is read only at startup.
//!
//! ```text
//! file           "ELRL"  u32 format  Head  commit*  zeros
//! Head, commit   u32 length, then a record (see `checksum`)
//! ```
//!
//! A *commit* here (elsewhere "WAL commit") is a numbered batch of changes, made durable by one write and one fsync. It
//! is unrelated to Raft's commit index. When purged entries make up more than half of the file, the live ones are
//! written to a new file, which replaces the old one by rename.
//!
//! A crash can tear the last commit, which is harmless because that commit was never acknowledged. But if an
//! acknowledged commit is unreadable, the member must not continue. Recovery detects this case in two ways:
//! it finds a later commit in the file, or the *commit marker* is ahead of the log. The marker is a separate
//! file that holds the last commit's number. It is written (without sync) after each fsync, so it is never
//! ahead of an intact log.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;

use election_embedded::data_dir::{DataFile, Directory};
use election_embedded::state_machine::Incarnation;
use openraft::entry::RaftEntry;
use rand::RngExt;
use serde::{Deserialize, Serialize};

use super::checksum;
use super::error::StoreError;
use super::snapshot::SNAPSHOT;
use crate::types::{Entry, LogId, NodeId, Vote};

/// The name of the log file.
pub(super) const LOG: &str = "log";
/// The temporary file for a rewritten log.
const UNFINISHED: &str = "log.new";
/// The name of the commit marker file, which holds the number of the last acknowledged commit.
pub(super) const MARKER: &str = "acknowledged";

const MAGIC: &[u8; 4] = b"ELRL";
/// The format version of the data directory. Any other version is rejected. A release that raises the version
/// must still be able to read the format of every earlier release.
pub(crate) const FORMAT: u32 = 3;
/// The size of a record's length prefix. A length of zero ends the log.
const LENGTH: usize = 4;
/// Approximate bytes of entries per commit in a rewritten log.
const REWRITTEN: usize = 256 * 1024;

/// The member that a data directory belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    /// The group's name.
    pub(crate) cluster: String,
    pub(crate) node: NodeId,
    pub(crate) incarnation: Incarnation,
}

#[derive(Serialize, Deserialize)]
struct Head {
    identity: Identity,
    /// A random prefix of every commit, by which recovery finds commits in a damaged file. Clients never
    /// learn it, so a candidate's value stored in the log cannot imitate a commit.
    secret: u128,
    /// The number of the last commit in the file that this file replaced, or 0. Numbering continues from there.
    before: u64,
}

/// A change to the log.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum Change {
    Vote(Vote),
    /// Raft's commit index: the last entry known to be committed by a quorum.
    Committed(LogId),
    /// Adds an entry at the end.
    Append(Entry),
    /// Removes the entries from this index on.
    Truncate(u64),
    /// Removes the entries up to and including this one.
    Purge(LogId),
    /// Records the incarnation (data directory) of a peer.
    Peer(NodeId, Incarnation),
    /// This member was removed from the group. The value is an unused member id, to suggest for rejoining.
    Removed(NodeId),
    /// Another member detected that this directory lacks this many acknowledged commits. The value 0 means
    /// the opposite: this directory holds committed entries that the rest of the group has lost.
    Lost(u64),
}

/// The state that results from applying the changes.
#[derive(Debug, Clone, Default)]
pub(super) struct Contents {
    pub(super) vote: Option<Vote>,
    pub(super) committed: Option<LogId>,
    pub(super) purged: Option<LogId>,
    pub(super) entries: VecDeque<Entry>,
    pub(super) peers: BTreeMap<NodeId, Incarnation>,
    pub(super) removed: Option<NodeId>,
    pub(super) lost: Option<u64>,
    /// Approximate size of the entries.
    bytes: usize,
}

/// Returns the approximate size of an entry on disk.
pub(super) fn size(entry: &Entry) -> usize {
    let command =
        if let openraft::EntryPayload::Normal(command) = &entry.payload { command.size() } else { 256 };
    command + 32
}

impl Contents {
    pub(super) fn last(&self) -> Option<LogId> {
        self.entries.back().map(RaftEntry::log_id).or(self.purged)
    }

    /// Returns whether no vote and no log entry has ever been stored.
    pub(super) fn is_pristine(&self) -> bool {
        self.vote.is_none() && self.last().is_none()
    }

    /// Returns the position in `entries` of the entry with log index `index`, clamped to `0..=entries.len()`.
    pub(super) fn position(&self, index: u64) -> usize {
        let first = self.entries.front().map_or(index, |first| first.index());
        usize::try_from(index.saturating_sub(first)).unwrap_or(usize::MAX).min(self.entries.len())
    }

    pub(super) fn apply(&mut self, change: Change) -> io::Result<()> {
        match change {
            Change::Vote(vote) => self.vote = Some(vote),
            Change::Committed(id) => self.committed = Some(id),
            Change::Append(entry) => {
                let id = entry.log_id();
                let last = self.last();
                if last.is_some_and(|last| id.index != last.index + 1 || id < last) {
                    let why = format!("log entry {id} cannot follow entry {last:?}");
                    return Err(io::Error::new(io::ErrorKind::InvalidData, why));
                }
                self.bytes += size(&entry);
                self.entries.push_back(entry);
            }
            Change::Truncate(from) => {
                let gone = self.entries.split_off(self.position(from));
                self.bytes -= gone.iter().map(size).sum::<usize>();
            }
            Change::Purge(upto) => {
                let gone = self.entries.drain(..self.position(upto.index + 1));
                self.bytes -= gone.map(|entry| size(&entry)).sum::<usize>();
                self.purged = self.purged.max(Some(upto));
            }
            Change::Peer(peer, incarnation) => {
                self.peers.insert(peer, incarnation);
            }
            Change::Removed(free) => self.removed = Some(free),
            Change::Lost(commits) => self.lost = Some(commits),
        }
        Ok(())
    }

    /// Returns the shortest sequence of changes that rebuilds this state.
    fn changes(&self) -> impl Iterator<Item = Change> {
        let marks = [
            self.vote.map(Change::Vote),
            self.committed.map(Change::Committed),
            self.purged.map(Change::Purge),
            self.removed.map(Change::Removed),
            self.lost.map(Change::Lost),
        ];
        let peers = self.peers.iter().map(|(peer, incarnation)| Change::Peer(*peer, *incarnation));
        marks.into_iter().flatten().chain(peers).chain(self.entries.iter().cloned().map(Change::Append))
    }
}

/// The log on disk.
pub(super) struct Wal {
    directory: Arc<dyn Directory>,
    /// `None` while the file is being rewritten, and after a failed rewrite.
    file: Option<Box<dyn DataFile>>,
    marker: Box<dyn DataFile>,
    head: Head,
    /// The bytes in use. The rest of `length` is preallocated.
    used: usize,
    length: usize,
    /// The number of the newest commit.
    newest: u64,
    contents: Contents,
}

impl Wal {
    /// Reads the log, or creates one in an empty directory.
    pub(super) fn open(
        directory: Arc<dyn Directory>,
        cluster: &str,
        node: NodeId,
    ) -> Result<Self, StoreError> {
        let path = directory.path().join(LOG);
        let io = |error| StoreError::io(&path, error);
        let damaged = |why: &str| StoreError::Damaged { path: path.clone(), why: why.into() };
        let log = directory.read(LOG).map_err(io)?;
        // Check the format before modifying anything, so that a directory of another version is left
        // untouched.
        if let Some(bytes) = &log {
            let format = bytes.strip_prefix(MAGIC).and_then(|rest| rest.first_chunk::<4>());
            let found = u32::from_be_bytes(*format.ok_or_else(|| damaged("it has no Raft log header"))?);
            if found != FORMAT {
                return Err(StoreError::Format { path: directory.path().into(), found, expected: FORMAT });
            }
        }
        // Remove a temporary file left behind by a crash or a full disk.
        directory.remove(UNFINISHED).map_err(io)?;
        // Ignore a damaged marker: it is not synced, so it may be torn.
        let marker = directory.read(MARKER).map_err(io)?;
        let marked =
            marker.and_then(|marker| checksum::decode::<[u8; 8]>(&marker).ok()).map_or(0, u64::from_be_bytes);
        let Some(bytes) = log else {
            if marked > 0 || directory.len(SNAPSHOT).map_err(io)?.is_some() {
                return Err(damaged("it is missing"));
            }
            let identity = Identity { cluster: cluster.into(), node, incarnation: rand::rng().random() };
            return Self::create(directory.clone(), identity, 0, Contents::default()).map_err(io);
        };
        let mut used = MAGIC.len() + 4;
        let (head, length) =
            read::<Head>(&bytes[used..]).ok_or_else(|| damaged("its header is unreadable"))?;
        used += length;
        let Identity { cluster: found, node: id, .. } = &head.identity;
        if found != cluster {
            let found = found.clone();
            let expected = cluster.into();
            return Err(StoreError::OtherCluster { path: directory.path().into(), found, expected });
        }
        if *id != node {
            return Err(StoreError::OtherNode { path: directory.path().into(), found: *id, expected: node });
        }
        let mut newest = head.before;
        let mut contents = Contents::default();
        while let Some((number, changes, length)) = read_commit(&bytes[used..], head.secret)
            && number == newest + 1
        {
            changes.into_iter().try_for_each(|change| contents.apply(change)).map_err(io)?;
            (newest, used) = (number, used + length);
        }
        let highest = highest(&bytes[used..], head.secret).map_err(io)?.max(marked);
        if newest < highest {
            return Err(StoreError::Lost { path: directory.path().into(), commits: highest - newest });
        }
        let files = || Ok((directory.open(LOG)?, directory.open(MARKER)?));
        let (file, marker) = files().map_err(io)?;
        // Sync now, because a process that was killed may have left writes and renames unsynced. Raft treats
        // what was read here as durable, and acknowledges it without writing it again.
        file.sync().and_then(|()| directory.sync()).map_err(io)?;
        Ok(Self {
            directory: directory.clone(),
            file: Some(file),
            marker,
            head,
            used,
            length: bytes.len(),
            newest,
            contents,
        })
    }

    /// Writes a new log file that holds `contents`, in commits numbered from `before + 1`.
    fn create(
        directory: Arc<dyn Directory>,
        identity: Identity,
        before: u64,
        contents: Contents,
    ) -> io::Result<Self> {
        let secret = rand::rng().random();
        let head = Head { identity, secret, before };
        let mut bytes = [&MAGIC[..], &FORMAT.to_be_bytes(), &frame(&head)?].concat();
        let mut newest = before;
        let mut changes = Vec::new();
        let mut size = 0;
        let mut rest = contents.changes().peekable();
        while let Some(change) = rest.next() {
            size += if let Change::Append(entry) = &change { self::size(entry) } else { 0 };
            changes.push(change);
            if size >= REWRITTEN || rest.peek().is_none() {
                newest += 1;
                bytes.extend(frame(&(head.secret, newest, &changes))?);
                changes.clear();
                size = 0;
            }
        }
        drop(rest);
        let used = bytes.len();
        bytes.resize(used + directory.growth(), 0);
        directory.write(UNFINISHED, &bytes)?;
        directory.rename(UNFINISHED, LOG)?;
        directory.sync()?;
        let file = Some(directory.open(LOG)?);
        let marker = directory.open(MARKER)?;
        let wal = Self { directory, file, marker, head, used, length: bytes.len(), newest, contents };
        wal.mark()?;
        Ok(wal)
    }

    pub(super) fn identity(&self) -> &Identity {
        &self.head.identity
    }

    pub(super) fn contents(&self) -> &Contents {
        &self.contents
    }

    /// Returns the number of the newest commit.
    pub(super) fn newest(&self) -> u64 {
        self.newest
    }

    /// Makes changes durable: on return they are on disk.
    pub(super) fn commit(&mut self, changes: Vec<Change>) -> io::Result<()> {
        let mut bytes = frame(&(self.head.secret, self.newest + 1, &changes))?;
        let end = self.used + bytes.len();
        // Write zeros after the commit to mark the end of the log. Otherwise recovery would read on into the
        // remains of an earlier torn commit. Grow the file in large steps, so that most fsyncs need not
        // update its length.
        let room = if end + LENGTH > self.length { self.directory.growth() } else { LENGTH };
        bytes.resize(bytes.len() + room, 0);
        let file = self.file.as_ref().ok_or_else(|| io::Error::other("an earlier log rewrite failed"))?;
        file.write(self.used, &bytes)?;
        self.length = self.length.max(self.used + bytes.len());
        file.sync()?;
        (self.used, self.newest) = (end, self.newest + 1);
        self.mark()?;
        changes.into_iter().try_for_each(|change| self.contents.apply(change))?;
        if self.used > 4 * self.directory.growth() + 2 * self.contents.bytes {
            self.rewrite()?;
        }
        Ok(())
    }

    fn rewrite(&mut self) -> io::Result<()> {
        // On Windows, not every file system can replace a file that is open.
        self.file = None;
        let contents = std::mem::take(&mut self.contents);
        *self = Self::create(self.directory.clone(), self.head.identity.clone(), self.newest, contents)?;
        Ok(())
    }

    /// Writes the commit marker. Call it after the fsync, and before acknowledging.
    fn mark(&self) -> io::Result<()> {
        // An array has a fixed-length encoding, so it always overwrites the previous marker completely.
        self.marker.write(0, &checksum::encode(&self.newest.to_be_bytes())?)
    }
}

/// Encodes a length-prefixed record.
fn frame(value: &impl Serialize) -> io::Result<Vec<u8>> {
    let record = checksum::encode(value)?;
    let length = u32::try_from(record.len()).map_err(io::Error::other)?;
    Ok([&length.to_be_bytes(), &record[..]].concat())
}

/// Decodes the record at the start of `bytes`, and returns it with its encoded length.
fn read<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Option<(T, usize)> {
    let (length, rest) = bytes.split_first_chunk::<LENGTH>()?;
    let length = u32::from_be_bytes(*length) as usize;
    Some((checksum::decode(rest.get(..length)?).ok()?, LENGTH + length))
}

/// Decodes the commit at the start of `bytes`: its number, changes and encoded length.
fn read_commit(bytes: &[u8], secret: u128) -> Option<(u64, Vec<Change>, usize)> {
    let ((found, number, changes), length) = read::<(u128, _, _)>(bytes)?;
    (found == secret).then_some((number, changes, length))
}

/// Scans `bytes` for intact commits, and returns the highest commit number, or 0 if there is none.
fn highest(bytes: &[u8], secret: u128) -> io::Result<u64> {
    // Find commits by searching for the secret, which follows the length and the checksum in every commit.
    let encoded = &checksum::encode(&secret)?[checksum::CHECKSUM..];
    let offsets = bytes.windows(encoded.len()).skip(LENGTH + checksum::CHECKSUM).enumerate();
    let begins = offsets.filter(|(_, found)| *found == encoded);
    Ok(begins
        .filter_map(|(at, _)| read_commit(&bytes[at..], secret))
        .map(|(number, ..)| number)
        .max()
        .unwrap_or(0))
}
