//! [`ClusterError`]: why the group gave no answer.

use std::time::Duration;

use election_core::clock::rounded;

use crate::network::channel::CallError;
use crate::network::refusal::{Failure, HandshakeError};
use crate::network::tls::TlsError;

/// Why the group gave no answer.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{}", self.says())]
pub struct ClusterError {
    /// The members' addresses.
    pub(super) members: String,
    /// How long it was tried.
    pub(super) within: Duration,
    /// What the last member said.
    pub last: CallError,
    /// Whether the group has answered this process before.
    pub(super) has_answered: bool,
}

impl ClusterError {
    /// Whether the session cannot be ours any more. The group has answered that it is somebody else's: then this process shows
    /// another certificate than when it was opened, or the group was founded anew, and there another session has its id. Or the
    /// list names two groups: somebody else may lead in the other one.
    pub fn is_session_rejected(&self) -> bool {
        matches!(self.last, CallError::Failure(Failure::Forbidden { .. }) | CallError::TwoClusters(_))
    }

    /// Whether members turn this process away that the group has answered before. Its configuration has not changed since, so
    /// theirs has: in Kubernetes, say, each of them has got another one's address, and the name servers do not know that yet.
    pub fn is_transient(&self) -> bool {
        let by_address = matches!(
            self.last,
            CallError::Refused(
                HandshakeError::Cluster { .. }
                    | HandshakeError::Node { .. }
                    | HandshakeError::Version { .. }
                    | HandshakeError::Plaintext
            ) | CallError::Tls(TlsError::Plaintext | TlsError::Theirs(_))
        );
        self.has_answered && by_address
    }

    /// Whether a member has said that this process, or its like, has as much as it may: waiting makes no room.
    pub fn is_limit(&self) -> bool {
        matches!(self.last, CallError::Failure(Failure::LimitExceeded { .. }))
    }

    fn says(&self) -> String {
        let Self { members, within, last, .. } = self;
        match last {
            // It answered, or was not asked.
            CallError::ClusterRecreated { .. } | CallError::TwoClusters(_) | CallError::Stalled(_) => {
                last.to_string()
            }
            CallError::Failure(
                failure @ (Failure::LimitExceeded { .. }
                | Failure::ChangeNotPossibleNow { .. }
                | Failure::InvalidChange { .. }
                | Failure::Forbidden { .. }),
            ) => failure.to_string(),
            // How long the last attempt had says nothing, and is different each time.
            CallError::Timeout(_) => {
                format!("no member of {members} answered as Raft leader within {:?}", rounded(*within))
            }
            _ => format!(
                "no member of {members} answered as Raft leader within {:?}: {last}",
                rounded(*within)
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In Kubernetes members that are started anew may get each other's addresses.
    #[test]
    fn members_that_swap_their_addresses_are_no_wrong_configuration() {
        let error = |has_answered, last| ClusterError {
            members: String::new(),
            within: Duration::ZERO,
            last,
            has_answered,
        };
        let swapped = || CallError::Refused(HandshakeError::Node { theirs: 2, ours: 1 });
        assert!(error(true, swapped()).is_transient());
        assert!(!error(false, swapped()).is_transient(), "at the first answer the list is wrong");
        assert!(!error(true, CallError::Refused(HandshakeError::Removed { id: 1, free: 4 })).is_transient());
    }
}
