//! A member's data directory: its identity (which member it belongs to), vote, log and newest snapshot.
//!
//! ```text
//! <data>/log           identity, vote and log: see [`wal`]
//! <data>/snapshot      the newest snapshot, replaced by rename
//! <data>/acknowledged  the commit marker: the number of the last acknowledged WAL commit, to detect lost commits
//! <data>/lock          held while the directory is in use
//! ```

pub(crate) mod checksum;
#[cfg(test)]
mod crash_tests;
mod error;
mod log;
mod snapshot;
#[cfg(test)]
pub(crate) mod tests;
mod wal;

use std::io;
use std::path::Path;
use std::sync::Arc;

use election_embedded::data_dir::Directory;
use election_embedded::host::host;

pub(crate) use error::{DIVERGED_ADVICE, Failure, StoreError};
pub(crate) use log::LogStore;
pub(crate) use snapshot::SnapshotFile;
pub(crate) use wal::Identity;
use wal::Wal;
#[cfg(test)]
pub(crate) use wal::{Change, FORMAT};

/// The opened data directory of a member.
pub(crate) struct Store {
    pub(crate) identity: Identity,
    /// Vote and log.
    pub(crate) log: LogStore,
    pub(crate) snapshot: Arc<SnapshotFile>,
    /// Whether this member has never voted and never stored a log entry.
    pub(crate) pristine: bool,
}

impl Store {
    /// Opens, or creates, the data directory of member `node` of `cluster`.
    pub(crate) fn open(path: &Path, cluster: &str, node: u64) -> Result<Self, StoreError> {
        let directory = host().open_directory(path).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => StoreError::InUse { path: path.into() },
            _ => StoreError::io(path, error),
        })?;
        Self::on(directory, cluster, node)
    }

    /// Reopens a data directory. `reached` is the number of commits that its write-ahead log had when this
    /// process last used it. Fails if the directory is empty (its volume is not mounted) or holds an older
    /// copy.
    pub(crate) fn reopen(path: &Path, cluster: &str, node: u64, reached: u64) -> Result<Self, StoreError> {
        let log = path.join(wal::LOG);
        if !log.try_exists().map_err(|error| StoreError::io(&log, error))? {
            return Err(StoreError::Gone { path: path.into() });
        }
        let store = Self::open(path, cluster, node)?;
        match reached.saturating_sub(store.log.commits()) {
            0 => Ok(store),
            commits => Err(StoreError::Lost { path: path.into(), commits }),
        }
    }

    /// Like [`open`](Self::open), for a directory that is already locked.
    pub(crate) fn on(directory: Arc<dyn Directory>, cluster: &str, node: u64) -> Result<Self, StoreError> {
        let wal = Wal::open(directory.clone(), cluster, node)?;
        let failure = Arc::default();
        let snapshot = SnapshotFile::open(directory.clone(), Arc::clone(&failure))?;
        let contents = wal.contents();
        // A snapshot is always written before the entries that it covers are purged, so it cannot be older
        // than the last purged entry.
        if snapshot.newest() < contents.purged {
            let path = directory.path().join(snapshot::SNAPSHOT);
            return Err(StoreError::Damaged { path, why: "it is missing, or older than the log".into() });
        }
        // An earlier run learned from another member that this directory is an outdated copy, or that its log
        // has diverged. Rely on that record, because the other member may be down now.
        match contents.lost {
            Some(0) => return Err(StoreError::Diverged { path: directory.path().into() }),
            Some(commits) => return Err(StoreError::Lost { path: directory.path().into(), commits }),
            None => {}
        }
        let identity = wal.identity().clone();
        let pristine = contents.is_pristine();
        let log = LogStore::start(wal, directory.clone(), failure);
        let log = log.map_err(|error| StoreError::io(directory.path(), error))?;
        Ok(Self { identity, log, snapshot: Arc::new(snapshot), pristine })
    }
}
