//! [`NodeError`], and the conversion of this backend's errors into [`Error`].

use std::io;
use std::sync::Arc;

use election_core::backend::ErrorExt;
use election_core::{Error, ErrorKind, Operation};
use election_embedded::config::ListenError;
use election_embedded::network::HandshakeError;
use openraft::errors::Fatal;

use crate::config::BACKEND;
use crate::store::{self, StoreError};
use crate::types::{NodeId, TypeConfig};

/// The reason why a member failed to start, or stopped on its own.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum NodeError {
    /// The listen address cannot be bound, or would be unreachable for the other members.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The data directory cannot be used.
    #[error(transparent)]
    Store(Arc<StoreError>),
    /// Member `by` rejected this node's handshake with a permanent error.
    #[error("node {by} rejected this node: {refused}")]
    Refused { by: NodeId, refused: HandshakeError },
    /// This node was removed from the group. `by` is the member that reported the removal, or this node's own
    /// id if the removal was recorded in its data directory.
    #[error("this node was removed from the group, according to node {by}: {refused}")]
    Removed { by: NodeId, refused: HandshakeError },
    /// A Raft leader's log contradicts what this node has committed.
    #[error("the group has lost committed entries: {seen}. {}", store::DIVERGED_ADVICE)]
    Diverged { seen: String },
    /// The configured member list conflicts with the group's member list.
    #[error("{why}")]
    List { why: String },
    /// The group rejected the request to join.
    #[error("node {node} cannot join the group: {why}")]
    NotAdmitted { node: NodeId, why: String },
    /// No space is left for the log.
    #[error(
        "the node stopped because the disk is full ({why}): free some space; no acknowledged write was lost"
    )]
    DiskFull { why: String },
    /// The disk failed.
    #[error("the node stopped because of a disk error ({why}): repair the disk")]
    Disk { why: String },
    /// Raft stopped.
    #[error("the node has stopped: {why}")]
    Stopped { why: String },
}

impl NodeError {
    /// Creates a `Stopped` error from a message.
    pub(crate) fn stopped(error: impl std::fmt::Display) -> Self {
        Self::Stopped { why: error.to_string() }
    }

    /// Converts openraft's fatal error. If the store has recorded a disk failure (`log`), that failure is
    /// used instead, because it includes the I/O error kind.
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

    /// Returns whether restarting the member would always fail in the same way.
    pub(crate) fn is_permanent(&self) -> bool {
        match self {
            Self::Removed { .. } | Self::NotAdmitted { .. } | Self::Diverged { .. } => true,
            // A refusal is permanent only if it concerns this member's id or data directory. A mismatch of version or
            // member list may be fixed by restarting the other member.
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
            | Self::Listen(_)
            | Self::DiskFull { .. }
            | Self::Disk { .. }
            | Self::Stopped { .. } => false,
        }
    }

    pub(crate) fn kind(&self) -> ErrorKind {
        match self {
            Self::Listen(_)
            | Self::Refused { .. }
            | Self::Removed { .. }
            | Self::List { .. }
            | Self::NotAdmitted { .. } => ErrorKind::InvalidConfig,
            Self::Store(error) => match &**error {
                StoreError::OtherCluster { .. }
                | StoreError::OtherNode { .. }
                | StoreError::Format { .. } => ErrorKind::InvalidConfig,
                StoreError::InUse { .. } | StoreError::DiskFull { .. } | StoreError::Gone { .. } => {
                    ErrorKind::Unavailable
                }
                StoreError::Io { error, .. } if error.kind() == io::ErrorKind::PermissionDenied => {
                    ErrorKind::PermissionDenied
                }
                StoreError::Damaged { .. }
                | StoreError::Lost { .. }
                | StoreError::Diverged { .. }
                | StoreError::Io { .. } => ErrorKind::Unexpected,
            },
            Self::Diverged { .. } => ErrorKind::Unexpected,
            Self::DiskFull { .. } | Self::Disk { .. } | Self::Stopped { .. } => ErrorKind::Unavailable,
        }
    }
}

impl From<NodeError> for Error {
    fn from(error: NodeError) -> Self {
        Self::new(error.kind(), Operation::Connect).with_backend(BACKEND).with_message(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_error_has_a_kind_and_advice() {
        let path = std::path::PathBuf::from("/data");
        let store = |error| NodeError::Store(Arc::new(error));
        let io = |kind| io::Error::from(kind);
        for (error, expected, says) in [
            (
                NodeError::Listen(ListenError { address: "h:1".into(), error: "in use".into() }),
                ErrorKind::InvalidConfig,
                "listen on h:1",
            ),
            (
                store(StoreError::InUse { path: path.clone() }),
                ErrorKind::Unavailable,
                "use a separate directory",
            ),
            (
                store(StoreError::OtherCluster {
                    path: path.clone(),
                    found: "a".into(),
                    expected: "b".into(),
                }),
                ErrorKind::InvalidConfig,
                "belongs to cluster",
            ),
            (
                store(StoreError::OtherNode { path: path.clone(), found: 1, expected: 2 }),
                ErrorKind::InvalidConfig,
                "belongs to node 1",
            ),
            (
                store(StoreError::Format { path: path.clone(), found: 9, expected: 1 }),
                ErrorKind::InvalidConfig,
                "run the version that wrote it",
            ),
            (
                store(StoreError::DiskFull { path: path.clone(), error: io(io::ErrorKind::StorageFull) }),
                ErrorKind::Unavailable,
                "free some space",
            ),
            (
                store(StoreError::Io { path: path.clone(), error: io(io::ErrorKind::PermissionDenied) }),
                ErrorKind::PermissionDenied,
                "/data",
            ),
            (
                store(StoreError::Damaged { path: path.clone(), why: "x".into() }),
                ErrorKind::Unexpected,
                "under a new id",
            ),
            (
                store(StoreError::Lost { path: path.clone(), commits: 1 }),
                ErrorKind::Unexpected,
                "1 acknowledged commits are missing",
            ),
            (
                store(StoreError::Gone { path: path.clone() }),
                ErrorKind::Unavailable,
                "mount its volume again",
            ),
            (store(StoreError::Io { path, error: io(io::ErrorKind::Other) }), ErrorKind::Unexpected, "/data"),
            (
                NodeError::Refused { by: 2, refused: HandshakeError::Incarnation { id: 1 } },
                ErrorKind::InvalidConfig,
                "must join under a new id",
            ),
            (NodeError::DiskFull { why: "x".into() }, ErrorKind::Unavailable, "free some space"),
            (NodeError::Disk { why: "x".into() }, ErrorKind::Unavailable, "repair the disk"),
            (NodeError::stopped("x"), ErrorKind::Unavailable, "has stopped"),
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
    fn a_full_disk_is_distinguished_from_a_broken_one() {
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
