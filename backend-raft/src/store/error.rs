//! Errors of the data directory.

use std::io;
use std::path::{Path, PathBuf};

/// The first write error of the log or the snapshot file. After it nothing more is written.
pub(crate) type Failure = (io::ErrorKind, String);

/// Advice that is appended to errors about diverged logs.
pub(crate) const DIVERGED_ADVICE: &str = "A member was probably restored from an older copy, so fencing tokens may have \
    decreased. Stop all members, wait for the longest session TTL, and start them with empty data directories and a higher `epoch`";

/// Why a data directory cannot be used. Each message says which directory, what was found and what to do.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StoreError {
    /// Another process has the directory open.
    #[error(
        "the data directory {path:?} is in use by another process: stop that process, or use a separate directory"
    )]
    InUse { path: PathBuf },
    /// The directory belongs to another group.
    #[error(
        "the data directory {path:?} belongs to cluster {found:?}, not {expected:?}: correct the `data` or \
         `cluster` parameter"
    )]
    OtherCluster { path: PathBuf, found: String, expected: String },
    /// The directory belongs to another member.
    #[error(
        "the data directory {path:?} belongs to node {found}, not {expected}: correct the `data` or `node` \
         parameter; each member must keep its own directory"
    )]
    OtherNode { path: PathBuf, found: u64, expected: u64 },
    /// The directory was written in a format that this version cannot read.
    #[error(
        "the data directory {path:?} has format {found}, but this version reads format {expected}: run the version that \
         wrote it, or rejoin the group with an empty directory, under a new id"
    )]
    Format { path: PathBuf, found: u32, expected: u32 },
    /// The disk is full.
    #[error("the disk under {path:?} is full: free some space ({error})")]
    DiskFull { path: PathBuf, error: io::Error },
    /// A file is corrupt or missing.
    #[error(
        "{path:?} is damaged ({why}), so the node may have lost acknowledged writes: do not reuse this data directory; \
         rejoin the group with an empty directory, under a new id"
    )]
    Damaged { path: PathBuf, why: String },
    /// The log lacks `commits` WAL commits that this member has acknowledged.
    #[error(
        "{commits} acknowledged commits are missing in the data directory {path:?}, so it is damaged or an older copy: do \
         not reuse the directory; rejoin the group with an empty directory, under a new id"
    )]
    Lost { path: PathBuf, commits: u64 },
    /// In an earlier run, a Raft leader's log contradicted the committed entries in this directory.
    #[error(
        "the data directory {path:?} holds committed entries that the rest of the group has lost. {DIVERGED_ADVICE}"
    )]
    Diverged { path: PathBuf },
    /// The log disappeared while this process was running.
    #[error(
        "the data in {path:?} has disappeared: mount its volume again. If the data is lost, restart the process with an \
         empty directory, a new id, `join=yes` and `replaces=<old id>`"
    )]
    Gone { path: PathBuf },
    /// Any other I/O error.
    #[error("cannot use {path:?}: {error}")]
    Io { path: PathBuf, error: io::Error },
}

impl StoreError {
    /// Classifies an I/O error on `path`.
    pub(super) fn io(path: &Path, error: io::Error) -> Self {
        let path = path.to_path_buf();
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Self::DiskFull { path, error },
            io::ErrorKind::InvalidData => Self::Damaged { path, why: error.to_string() },
            _ => Self::Io { path, error },
        }
    }
}
