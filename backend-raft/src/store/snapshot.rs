//! [`SnapshotFile`]: stores the newest snapshot.

use std::io;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use bytes::Bytes;
use election_embedded::data_dir::Directory;

use super::checksum;
use super::error::{Failure, StoreError};
use crate::types::{LogId, SnapshotMeta};

/// The name of the snapshot file.
pub(super) const SNAPSHOT: &str = "snapshot";
/// The temporary file for a new snapshot.
const UNFINISHED: &str = "snapshot.new";

/// The file with the newest snapshot. It is replaced by rename, so it is always complete.
#[derive(Debug)]
pub(crate) struct SnapshotFile {
    directory: Arc<dyn Directory>,
    /// Serializes writers: a snapshot may arrive from the Raft leader while a local one is being saved.
    writing: Mutex<()>,
    /// The last log id in the snapshot on disk. Never locked during I/O, because the thread that answers heartbeats
    /// reads it.
    newest: Mutex<Option<LogId>>,
    /// The first write error. It is shared with the log, which stops writing once this is set.
    failure: Arc<OnceLock<Failure>>,
}

impl SnapshotFile {
    /// Opens the snapshot and reads it once, so that damage is detected at startup.
    pub(super) fn open(
        directory: Arc<dyn Directory>,
        failure: Arc<OnceLock<Failure>>,
    ) -> Result<Self, StoreError> {
        let path = directory.path().join(SNAPSHOT);
        // Remove a temporary file left behind by a crash or a full disk.
        directory.remove(UNFINISHED).map_err(|error| StoreError::io(&path, error))?;
        let file = Self { directory, writing: Mutex::default(), newest: Mutex::default(), failure };
        let found = file.load().map_err(|error| StoreError::io(&path, error))?;
        file.set_newest(found.and_then(|(meta, _)| meta.last_log_id));
        Ok(file)
    }

    fn set_newest(&self, newest: Option<LogId>) {
        *self.newest.lock().unwrap_or_else(PoisonError::into_inner) = newest;
    }

    /// Returns the last log id in the snapshot on disk.
    pub(crate) fn newest(&self) -> Option<LogId> {
        *self.newest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the size of the snapshot file, or 0 if there is none.
    pub(crate) fn bytes_on_disk(&self) -> io::Result<u64> {
        Ok(self.directory.len(SNAPSHOT)?.unwrap_or(0))
    }

    /// Durably replaces the stored snapshot if `snapshot` is newer. A snapshot with the same log id has the
    /// same content, so it is skipped. That case is common: openraft reinstalls the stored snapshot at every
    /// start.
    pub(crate) fn save(&self, meta: &SnapshotMeta, snapshot: &Bytes) -> io::Result<()> {
        let saved = self.replace(meta, snapshot);
        if let Err(error) = &saved {
            tracing::error!(%error, "cannot write a snapshot: stopping this node");
            self.failure.get_or_init(|| (error.kind(), error.to_string()));
        }
        saved
    }

    fn replace(&self, meta: &SnapshotMeta, snapshot: &Bytes) -> io::Result<()> {
        let _writing = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        let newest = self.newest();
        if newest.is_some() && meta.last_log_id <= newest {
            return Ok(());
        }
        let bytes = checksum::encode(&(meta, snapshot))?;
        self.directory.write(UNFINISHED, &bytes)?;
        self.directory.rename(UNFINISHED, SNAPSHOT)?;
        // The rename is durable only after the directory is synced.
        self.directory.sync()?;
        tracing::info!(bytes = bytes.len(), upto = ?meta.last_log_id.map(|id| id.index), "saved a snapshot to disk");
        self.set_newest(meta.last_log_id);
        Ok(())
    }

    /// Reads the snapshot, if there is one.
    pub(crate) fn load(&self) -> io::Result<Option<(SnapshotMeta, Bytes)>> {
        self.directory.read(SNAPSHOT)?.map(|bytes| checksum::decode(&bytes)).transpose()
    }
}
