//! Maps the errors of the network and the state machine to [`Error`].

use election_core::{Error, Kind, Operation};

use crate::network::{CallError, ClusterError, Failure, HandshakeError, TlsError};
use crate::state_machine::Refusal;

fn kind(error: &CallError) -> Kind {
    match error {
        CallError::Connection(_)
        | CallError::WrongDataDirectory(_)
        | CallError::Stalled(_)
        | CallError::ListsDiffer(_)
        | CallError::Tls(TlsError::Clock(_)) => Kind::Unavailable,
        CallError::Timeout(_) => Kind::Timeout,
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
        | CallError::Tls(TlsError::Plaintext) => Kind::InvalidConfig,
        CallError::Refused(HandshakeError::Identity { .. })
        | CallError::Tls(TlsError::Theirs(_) | TlsError::Ours(_)) => Kind::PermissionDenied,
        CallError::Refused(
            HandshakeError::Unreachable { .. }
            | HandshakeError::Unavailable { .. }
            | HandshakeError::TooManyConnections { .. },
        ) => Kind::Unavailable,
        CallError::Failure(failure) => match failure {
            Failure::NotLeader { .. }
            | Failure::NoQuorum
            | Failure::Unconfirmed { .. }
            | Failure::VotingSuspended
            | Failure::Stopped { .. }
            | Failure::LimitExceeded { .. }
            | Failure::ChangeNotPossibleNow { .. } => Kind::Unavailable,
            Failure::InvalidChange { .. } | Failure::Removed(_) => Kind::InvalidConfig,
            Failure::OutcomeUnknown => Kind::Timeout,
            Failure::Forbidden { .. } => Kind::PermissionDenied,
        },
    }
}

/// Converts a failed request to the cluster.
pub(crate) fn group(error: &ClusterError, operation: Operation) -> Error {
    let kind = if error.is_transient() { Kind::Unavailable } else { kind(&error.last) };
    let converted = Error::new(kind, operation).with_message(error.to_string());
    if kind == Kind::PermissionDenied { converted.with_source(error.last.clone()) } else { converted }
}

pub(crate) fn is_rejected_certificate(error: &Error) -> bool {
    matches!(error.downcast_ref(), Some(CallError::Tls(_) | CallError::Refused(_)))
}

/// Invalid arguments are `InvalidConfig`. Exceeded limits are `Unavailable`, because a retry may succeed. Those of
/// checkpoints are `Refused`, because only an administrator makes room.
pub(crate) fn refusal_kind(refusal: Refusal) -> Kind {
    match refusal {
        Refusal::Name
        | Refusal::Value
        | Refusal::Ttl
        | Refusal::IdTaken
        | Refusal::IdRemoved
        | Refusal::Attributes
        | Refusal::Checkpoint => Kind::InvalidConfig,
        Refusal::Sessions
        | Refusal::Candidacies
        | Refusal::ClientSessions
        | Refusal::Records
        | Refusal::ClientRecords
        | Refusal::Candidates
        | Refusal::Bytes
        | Refusal::ClientBytes => Kind::Unavailable,
        Refusal::Checkpoints | Refusal::ClientCheckpoints => Kind::Refused,
    }
}

/// Converts a refusal by the state machine.
pub(crate) fn refusal(refusal: Refusal, operation: Operation) -> Error {
    Error::new(refusal_kind(refusal), operation).with_message(refusal.to_string())
}

/// A response of the wrong type, which is a bug.
pub(crate) fn unexpected(operation: Operation, what: impl std::fmt::Debug) -> Error {
    Error::new(Kind::Unexpected, operation).with_message(format!("unexpected answer {what:?}"))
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
            (CallError::Connection(why()), Kind::Unavailable),
            (CallError::Timeout(Duration::ZERO), Kind::Timeout),
            (CallError::Stalled(Duration::ZERO), Kind::Unavailable),
            (refused(HandshakeError::Version { theirs: 2 }), Kind::InvalidConfig),
            (refused(HandshakeError::Cluster { theirs: why(), ours: why() }), Kind::InvalidConfig),
            (refused(HandshakeError::Node { theirs: 1, ours: 2 }), Kind::InvalidConfig),
            (refused(HandshakeError::Incarnation { id: 1 }), Kind::InvalidConfig),
            (refused(HandshakeError::Removed { id: 1, free: 4 }), Kind::InvalidConfig),
            (CallError::WrongDataDirectory(HandshakeError::Incarnation { id: 2 }), Kind::Unavailable),
            (CallError::ClusterRecreated { before: 2, now: 1 }, Kind::InvalidConfig),
            (CallError::TwoClusters("".into()), Kind::InvalidConfig),
            (CallError::ListsDiffer("".into()), Kind::Unavailable),
            (failure(Failure::ChangeNotPossibleNow { why: why() }), Kind::Unavailable),
            (failure(Failure::InvalidChange { why: why() }), Kind::InvalidConfig),
            (failure(Failure::Removed(HandshakeError::Removed { id: 1, free: 4 })), Kind::InvalidConfig),
            (refused(HandshakeError::Unavailable { why: why() }), Kind::Unavailable),
            (refused(HandshakeError::Plaintext), Kind::InvalidConfig),
            (refused(HandshakeError::Identity { shown: why(), claimed: why() }), Kind::PermissionDenied),
            (refused(HandshakeError::TooManyConnections { what: why() }), Kind::Unavailable),
            (CallError::Tls(TlsError::Plaintext), Kind::InvalidConfig),
            (CallError::Tls(TlsError::Theirs(why())), Kind::PermissionDenied),
            (CallError::Tls(TlsError::Clock(why())), Kind::Unavailable),
            (CallError::Tls(TlsError::Ours(why())), Kind::PermissionDenied),
            (failure(Failure::NotLeader { leader: None }), Kind::Unavailable),
            (failure(Failure::NoQuorum), Kind::Unavailable),
            (failure(Failure::VotingSuspended), Kind::Unavailable),
            (failure(Failure::Stopped { why: why() }), Kind::Unavailable),
            (failure(Failure::OutcomeUnknown), Kind::Timeout),
            (failure(Failure::Forbidden { why: why() }), Kind::PermissionDenied),
            (failure(Failure::LimitExceeded { what: why() }), Kind::Unavailable),
        ] {
            assert_eq!(kind(&error), expected, "{error:?}");
        }
    }

    #[test]
    fn every_refusal_names_its_limit_and_a_remedy() {
        for refused in crate::testing::messages::refusals() {
            let error = refusal(refused, Operation::Campaign);
            let (text, remedy) = match error.kind() {
                // It may succeed once there is room.
                Kind::Unavailable => (error.to_string(), ["close some", "withdraw some", "open another"]),
                // It can never succeed.
                Kind::InvalidConfig => (error.to_string(), ["must", "at most", "start it under a new id"]),
                Kind::Refused => (error.to_string(), ["remove some"; 3]),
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
