//! Maps the errors of the network and the state machine to [`Error`].

use election_core::backend::ErrorExt;
use election_core::{Error, ErrorKind, Operation};

use crate::network::{CallError, ClusterError, Failure, HandshakeError, TlsError};
use crate::state_machine::Refusal;

fn kind(error: &CallError) -> ErrorKind {
    match error {
        CallError::Connection(_)
        | CallError::WrongDataDirectory(_)
        | CallError::Stalled(_)
        | CallError::ListsDiffer(_)
        | CallError::Tls(TlsError::Clock(_)) => ErrorKind::Unavailable,
        CallError::Timeout(_) => ErrorKind::Timeout,
        CallError::Refused(
            HandshakeError::Version { .. }
            | HandshakeError::Cluster { .. }
            | HandshakeError::Node { .. }
            | HandshakeError::Incarnation { .. }
            | HandshakeError::Removed { .. }
            | HandshakeError::DataLost { .. }
            | HandshakeError::DuplicateProcess { .. }
            | HandshakeError::Plaintext,
        )
        | CallError::ClusterRecreated { .. }
        | CallError::TwoClusters(_)
        | CallError::Tls(TlsError::Plaintext) => ErrorKind::InvalidConfig,
        CallError::Refused(HandshakeError::Identity { .. })
        | CallError::Tls(TlsError::InvalidPeerCertificate(_) | TlsError::CertificateRejected(_)) => {
            ErrorKind::PermissionDenied
        }
        CallError::Refused(
            HandshakeError::Unreachable { .. }
            | HandshakeError::Unavailable { .. }
            | HandshakeError::TooManyConnections { .. },
        ) => ErrorKind::Unavailable,
        CallError::Failure(failure) => match failure {
            Failure::NotLeader { .. }
            | Failure::NoQuorum
            | Failure::Unconfirmed { .. }
            | Failure::VotingSuspended
            | Failure::Stopped { .. }
            | Failure::LimitExceeded { .. }
            | Failure::ChangeNotPossibleNow { .. } => ErrorKind::Unavailable,
            Failure::InvalidChange { .. } | Failure::Removed(_) => ErrorKind::InvalidConfig,
            Failure::OutcomeUnknown => ErrorKind::Timeout,
            Failure::Forbidden { .. } => ErrorKind::PermissionDenied,
        },
    }
}

/// Returns whether the error shows that there are two groups, or that this process's own member must not run.
fn is_final(error: &CallError) -> bool {
    matches!(
        error,
        CallError::ClusterRecreated { .. }
            | CallError::TwoClusters(_)
            | CallError::Failure(Failure::Removed(_))
            | CallError::Refused(
                HandshakeError::Incarnation { .. }
                    | HandshakeError::Removed { .. }
                    | HandshakeError::DataLost { .. }
                    | HandshakeError::DuplicateProcess { .. }
            )
    )
}

/// Converts the error of a failed request to the group.
pub(crate) fn group(error: &ClusterError, operation: Operation) -> Error {
    let converted = Error::new(kind(&error.last), operation).with_message(error.to_string());
    if converted.is_retryable() {
        return converted;
    }
    let converted = converted.with_source(error.last.clone());
    if is_final(&error.last) { converted.into_final() } else { converted }
}

pub(crate) fn is_failed_handshake(error: &Error) -> bool {
    matches!(error.downcast_ref(), Some(CallError::Tls(_) | CallError::Refused(_)))
}

/// Returns the error kind for a command that the state machine refused.
///
/// An invalid argument is `InvalidConfig`. An exceeded limit is `Unavailable`, because a retry may succeed.
/// The checkpoint limits are `Refused` instead, because only an administrator can remove checkpoints.
pub(crate) fn refusal_kind(refusal: Refusal) -> ErrorKind {
    match refusal {
        Refusal::Name
        | Refusal::Value
        | Refusal::Ttl
        | Refusal::IdTaken
        | Refusal::IdRemoved
        | Refusal::Attributes
        | Refusal::Checkpoint => ErrorKind::InvalidConfig,
        Refusal::Sessions
        | Refusal::Candidacies
        | Refusal::ClientSessions
        | Refusal::Records
        | Refusal::ClientRecords
        | Refusal::Candidates
        | Refusal::Bytes
        | Refusal::ClientBytes => ErrorKind::Unavailable,
        Refusal::Checkpoints | Refusal::ClientCheckpoints => ErrorKind::Refused,
    }
}

/// Converts the state machine's refusal of a command into an error.
pub(crate) fn refusal(refusal: Refusal, operation: Operation) -> Error {
    let error = Error::new(refusal_kind(refusal), operation).with_message(refusal.to_string());
    let is_invalid_argument = error.kind() == ErrorKind::InvalidConfig;
    if is_invalid_argument { error.into_final() } else { error }
}

/// Returns the error for a response of the wrong type, which indicates a bug.
pub(crate) fn unexpected(operation: Operation, what: impl std::fmt::Debug) -> Error {
    Error::new(ErrorKind::Unexpected, operation).with_message(format!("unexpected response: {what:?}"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn every_call_error_maps_to_its_kind() {
        let refused = |refused| CallError::Refused(refused);
        let failure = |failure| CallError::Failure(failure);
        let why = String::new;
        for (error, expected) in [
            (CallError::Connection(why()), ErrorKind::Unavailable),
            (CallError::Timeout(Duration::ZERO), ErrorKind::Timeout),
            (CallError::Stalled(Duration::ZERO), ErrorKind::Unavailable),
            (refused(HandshakeError::Version { theirs: 2 }), ErrorKind::InvalidConfig),
            (refused(HandshakeError::Cluster { theirs: why(), ours: why() }), ErrorKind::InvalidConfig),
            (refused(HandshakeError::Node { theirs: 1, ours: 2 }), ErrorKind::InvalidConfig),
            (refused(HandshakeError::Incarnation { id: 1 }), ErrorKind::InvalidConfig),
            (refused(HandshakeError::Removed { id: 1, free: 4 }), ErrorKind::InvalidConfig),
            (CallError::WrongDataDirectory(HandshakeError::Incarnation { id: 2 }), ErrorKind::Unavailable),
            (CallError::ClusterRecreated { before: 2, now: 1 }, ErrorKind::InvalidConfig),
            (CallError::TwoClusters("".into()), ErrorKind::InvalidConfig),
            (CallError::ListsDiffer("".into()), ErrorKind::Unavailable),
            (failure(Failure::ChangeNotPossibleNow { why: why() }), ErrorKind::Unavailable),
            (failure(Failure::InvalidChange { why: why() }), ErrorKind::InvalidConfig),
            (failure(Failure::Removed(HandshakeError::Removed { id: 1, free: 4 })), ErrorKind::InvalidConfig),
            (refused(HandshakeError::Unavailable { why: why() }), ErrorKind::Unavailable),
            (refused(HandshakeError::Plaintext), ErrorKind::InvalidConfig),
            (refused(HandshakeError::Identity { shown: why(), claimed: why() }), ErrorKind::PermissionDenied),
            (refused(HandshakeError::TooManyConnections { what: why() }), ErrorKind::Unavailable),
            (CallError::Tls(TlsError::Plaintext), ErrorKind::InvalidConfig),
            (CallError::Tls(TlsError::InvalidPeerCertificate(why())), ErrorKind::PermissionDenied),
            (CallError::Tls(TlsError::Clock(why())), ErrorKind::Unavailable),
            (CallError::Tls(TlsError::CertificateRejected(why())), ErrorKind::PermissionDenied),
            (failure(Failure::NotLeader { leader: None }), ErrorKind::Unavailable),
            (failure(Failure::NoQuorum), ErrorKind::Unavailable),
            (failure(Failure::VotingSuspended), ErrorKind::Unavailable),
            (failure(Failure::Stopped { why: why() }), ErrorKind::Unavailable),
            (failure(Failure::OutcomeUnknown), ErrorKind::Timeout),
            (failure(Failure::Forbidden { why: why() }), ErrorKind::PermissionDenied),
            (failure(Failure::LimitExceeded { what: why() }), ErrorKind::Unavailable),
        ] {
            assert_eq!(kind(&error), expected, "{error:?}");
        }
    }

    #[test]
    fn every_refusal_names_its_limit_and_a_remedy() {
        for refused in crate::testing::messages::refusals() {
            let error = refusal(refused, Operation::Campaign);
            let (text, remedy) = match error.kind() {
                // A limit was reached, so a retry may succeed later.
                ErrorKind::Unavailable => {
                    (error.to_string(), ["close some", "withdraw some", "open another"])
                }
                // The arguments are invalid, so a retry can never succeed.
                ErrorKind::InvalidConfig => {
                    (error.to_string(), ["must", "at most", "start it under a new id"])
                }
                ErrorKind::Refused => (error.to_string(), ["remove some"; 3]),
                other => panic!("{refused:?}: {other:?}"),
            };
            assert!(
                text.starts_with("campaign: ") && remedy.iter().any(|remedy| text.contains(remedy)),
                "{text}"
            );
            let names_a_limit = text.contains(|c: char| c.is_ascii_digit());
            assert!(names_a_limit || text.contains("no id is ever used twice"), "{text}");
        }
    }
}
