//! The one place where errors become ours.

use std::io;
use std::sync::Arc;

use election_core::{Error, Kind, Operation};
use openraft::errors::Fatal;

use crate::config::BACKEND;
use crate::network::{ClusterError, HandshakeError};
use crate::store::{self, StoreError};
use crate::types::{NodeId, TypeConfig};

/// A failed request to the group, as an error of `operation`.
pub(crate) fn group(error: &ClusterError, operation: Operation) -> Error {
    election_embedded::error::group(error, operation).backend(BACKEND)
}

/// A response of the wrong type, which is a bug.
pub(crate) fn unexpected(operation: Operation, response: impl std::fmt::Debug) -> Error {
    election_embedded::error::unexpected(operation, response).backend(BACKEND)
}

/// Why a member cannot start, or stopped by itself.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum NodeError {
    /// It may not listen there, or nobody would reach it.
    #[error("cannot listen on {address}: {error}")]
    Listen {
        /// The address.
        address: String,
        /// What the system said.
        error: String,
    },
    /// The data directory cannot be used.
    #[error(transparent)]
    Store(Arc<StoreError>),
    /// Another member refuses this one for good.
    #[error("node {by} refuses this node: {refused}")]
    Refused {
        /// Who refuses.
        by: NodeId,
        /// Why.
        refused: HandshakeError,
    },
    /// The member was removed.
    #[error("this node was removed from the group, as node {by} says: {refused}")]
    Removed {
        /// Who says so; itself, from what it was told in an earlier life.
        by: NodeId,
        /// What it says.
        refused: HandshakeError,
    },
    /// The group has other members than the list says.
    #[error("{why}")]
    List {
        /// What differs, and what to do.
        why: String,
    },
    /// The group does not let it in.
    #[error("node {node} cannot join the group: {why}")]
    NotAdmitted {
        /// This node.
        node: NodeId,
        /// Why.
        why: String,
    },
    /// No space is left for the log.
    #[error("the disk is full: free some space; nothing acknowledged is lost ({why})")]
    DiskFull {
        /// What the system said.
        why: String,
    },
    /// The disk failed.
    #[error("the disk failed, so the node stopped: repair it ({why})")]
    Disk {
        /// What the system said.
        why: String,
    },
    /// Raft stopped.
    #[error("the node has stopped: {why}")]
    Stopped {
        /// Why.
        why: String,
    },
}

impl NodeError {
    /// A stop for a reason that has only words.
    pub(crate) fn stopped(error: impl std::fmt::Display) -> Self {
        Self::Stopped { why: error.to_string() }
    }

    /// Raft's reason to stop, with what the log knows about its disk.
    pub(crate) fn from_fatal(fatal: &Fatal<TypeConfig>, log: Option<&store::Failure>) -> Self {
        match (fatal, log) {
            (_, Some((io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded, why))) => {
                Self::DiskFull { why: why.clone() }
            }
            (_, Some((_, why))) => Self::Disk { why: why.clone() },
            (Fatal::StorageError(error), None) => Self::Disk { why: error.to_string() },
            (Fatal::Panicked | Fatal::Stopped, None) => Self::stopped(fatal),
        }
    }

    /// Whether it would be the same if the member were started again, however much later.
    pub(crate) fn is_permanent(&self) -> bool {
        match self {
            Self::Removed { .. } | Self::NotAdmitted { .. } => true,
            // About the data of this one. Whoever speaks another version, or has another list, may be the one who mends it.
            Self::Refused { refused, .. } => {
                matches!(
                    refused,
                    HandshakeError::Incarnation { .. }
                        | HandshakeError::Removed { .. }
                        | HandshakeError::DataLost { .. }
                        | HandshakeError::DuplicateProcess { .. }
                )
            }
            Self::Store(error) => !matches!(
                **error,
                StoreError::InUse { .. }
                    | StoreError::DiskFull { .. }
                    | StoreError::Gone { .. }
                    | StoreError::Io { .. }
            ),
            Self::List { .. }
            | Self::Listen { .. }
            | Self::DiskFull { .. }
            | Self::Disk { .. }
            | Self::Stopped { .. } => false,
        }
    }

    /// What the process is told of it.
    pub(crate) fn kind(&self) -> Kind {
        match self {
            Self::Listen { .. }
            | Self::Refused { .. }
            | Self::Removed { .. }
            | Self::List { .. }
            | Self::NotAdmitted { .. } => Kind::InvalidConfig,
            Self::Store(error) => match &**error {
                StoreError::OtherCluster { .. }
                | StoreError::OtherNode { .. }
                | StoreError::Format { .. } => Kind::InvalidConfig,
                StoreError::InUse { .. } | StoreError::DiskFull { .. } | StoreError::Gone { .. } => {
                    Kind::Unavailable
                }
                StoreError::Io { error, .. } if error.kind() == io::ErrorKind::PermissionDenied => {
                    Kind::PermissionDenied
                }
                StoreError::Damaged { .. } | StoreError::Lost { .. } | StoreError::Io { .. } => {
                    Kind::Unexpected
                }
            },
            Self::DiskFull { .. } | Self::Disk { .. } | Self::Stopped { .. } => Kind::Unavailable,
        }
    }
}

impl From<NodeError> for Error {
    fn from(error: NodeError) -> Self {
        Self::new(error.kind(), Operation::Connect).backend(BACKEND).message(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_error_of_a_member_has_its_kind_and_says_what_to_do() {
        let path = std::path::PathBuf::from("/data");
        let store = |error| NodeError::Store(Arc::new(error));
        let io = |kind| io::Error::from(kind);
        for (error, expected, says) in [
            (
                NodeError::Listen { address: "h:1".into(), error: "in use".into() },
                Kind::InvalidConfig,
                "listen on h:1",
            ),
            (store(StoreError::InUse { path: path.clone() }), Kind::Unavailable, "give this node its own"),
            (
                store(StoreError::OtherCluster {
                    path: path.clone(),
                    found: "a".into(),
                    expected: "b".into(),
                }),
                Kind::InvalidConfig,
                "belongs to cluster",
            ),
            (
                store(StoreError::OtherNode { path: path.clone(), found: 1, expected: 2 }),
                Kind::InvalidConfig,
                "belongs to node 1",
            ),
            (
                store(StoreError::Format { path: path.clone(), found: 9, expected: 1 }),
                Kind::InvalidConfig,
                "upgrade",
            ),
            (
                store(StoreError::DiskFull { path: path.clone(), error: io(io::ErrorKind::StorageFull) }),
                Kind::Unavailable,
                "free some space",
            ),
            (
                store(StoreError::Io { path: path.clone(), error: io(io::ErrorKind::PermissionDenied) }),
                Kind::PermissionDenied,
                "/data",
            ),
            (
                store(StoreError::Damaged { path: path.clone(), why: "x".into() }),
                Kind::Unexpected,
                "under a new id",
            ),
            (
                store(StoreError::Lost { path: path.clone(), commits: 1 }),
                Kind::Unexpected,
                "1 acknowledged commits are missing",
            ),
            (store(StoreError::Gone { path: path.clone() }), Kind::Unavailable, "mount their volume again"),
            (store(StoreError::Io { path, error: io(io::ErrorKind::Other) }), Kind::Unexpected, "/data"),
            (
                NodeError::Refused { by: 2, refused: HandshakeError::Incarnation { id: 1 } },
                Kind::InvalidConfig,
                "must join under a new id",
            ),
            (NodeError::DiskFull { why: "x".into() }, Kind::Unavailable, "free some space"),
            (NodeError::Disk { why: "x".into() }, Kind::Unavailable, "repair it"),
            (NodeError::stopped("x"), Kind::Unavailable, "has stopped"),
        ] {
            let ours = Error::from(error);
            assert_eq!(ours.kind(), expected, "{ours}");
            assert!(
                ours.to_string().starts_with("raft: connect: ") && ours.to_string().contains(says),
                "{ours}"
            );
        }
    }

    #[test]
    fn a_full_disk_is_told_from_a_broken_one() {
        let log = |kind| (kind, "why".to_owned());
        for kind in [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded] {
            let full = NodeError::from_fatal(&Fatal::Stopped, Some(&log(kind)));
            assert!(matches!(full, NodeError::DiskFull { .. }));
        }
        let broken = NodeError::from_fatal(&Fatal::Stopped, Some(&log(io::ErrorKind::Other)));
        assert!(matches!(broken, NodeError::Disk { .. }));
        assert!(matches!(NodeError::from_fatal(&Fatal::Stopped, None), NodeError::Stopped { .. }));
    }
}
