//! Classifies ZooKeeper's errors and converts them to [`Error`].

use election_core::{Error, Kind, Operation};
use zookeeper_client as zk;

/// The name of this backend in errors and in [`Coordinator::backend_name`](election_core::Coordinator::backend_name).
pub(crate) const BACKEND: &str = "zk";

/// Creates a configuration error tagged with this backend.
pub(crate) fn invalid(message: impl Into<String>) -> Error {
    Error::invalid_config(message).with_backend(BACKEND)
}

/// A client error, and the operation during which it occurred.
pub(crate) struct ClientError(pub(crate) Operation, pub(crate) zk::Error);

impl From<ClientError> for Error {
    fn from(ClientError(operation, error): ClientError) -> Self {
        let base = Error::new(kind(&error), operation).with_backend(BACKEND);
        let base = match error {
            // We create everything under the chroot, so only the chroot itself can be missing.
            zk::Error::NoNode if operation == Operation::Connect => invalid(
                "the chroot of the provided client does not exist: create it",
            ),
            zk::Error::NoAuth if operation == Operation::Resign => base.with_message(
                "the ACL of the election's znode does not let these credentials delete their own records in it: candidates must \
                 be allowed to create, read, write and delete",
            ),
            zk::Error::NoAuth => base.with_message(
                "the root belongs to other credentials: give user:password of its owner in the URL, or another root",
            ),
            zk::Error::AuthFailed => base.with_message(
                "the servers refused the credentials. From 3.9.6 on they refuse SASL with DIGEST-MD5 unless their configuration \
                 says fips-mode=false",
            ),
            zk::Error::QuotaExceeded => {
                base.with_message("the quota of the root is used up: raise it, or wait until other candidates have left")
            }
            zk::Error::Unimplemented => base.with_message("the server is too old: this request needs ZooKeeper 3.6 or later"),
            zk::Error::NotReadOnly => base.with_message("this server has no quorum"),
            _ => base,
        };
        base.with_source(error)
    }
}

/// Classifies a client error.
pub(crate) fn kind(error: &zk::Error) -> Kind {
    use zk::Error as E;
    match error {
        // A connection problem. A request in flight may or may not have been applied.
        E::NoHosts | E::ConnectionLoss | E::Throttled | E::NotReadOnly | E::Custom(_) => Kind::Unavailable,
        // A problem with one server or a proxy. The next connection may work.
        E::UnmarshalError { .. }
        | E::UnexpectedError(_)
        | E::UnexpectedErrorCode(_)
        | E::MarshallingError => Kind::Unavailable,
        // Quota is freed when other candidates leave.
        E::QuotaExceeded => Kind::Unavailable,
        E::Timeout => Kind::Timeout,
        // We close a client only after its session has ended.
        E::SessionExpired | E::SessionMoved | E::ClientClosed => Kind::SessionLost,
        E::NoAuth | E::AuthFailed => Kind::PermissionDenied,
        E::BadArguments(_) | E::InvalidAcl | E::NoChildrenForEphemerals => Kind::InvalidConfig,
        E::NoNode
        | E::NodeExists
        | E::NotEmpty
        | E::BadVersion
        | E::NoWatcher
        | E::Unimplemented
        | E::ReconfigDisabled
        | E::RuntimeInconsistent => Kind::Unexpected,
        // The client's enum is non-exhaustive.
        _ => Kind::Unexpected,
    }
}

/// Whether to retry the request on the same session once the client has reconnected.
pub(crate) fn is_transient(error: &zk::Error) -> bool {
    matches!(kind(error), Kind::Unavailable | Kind::Timeout) && *error != zk::Error::QuotaExceeded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_error_of_the_client_has_a_kind() {
        use zk::Error as E;
        let table = [
            (E::NoHosts, Kind::Unavailable),
            (E::ConnectionLoss, Kind::Unavailable),
            (E::Throttled, Kind::Unavailable),
            (E::NotReadOnly, Kind::Unavailable),
            (E::Timeout, Kind::Timeout),
            (E::SessionExpired, Kind::SessionLost),
            (E::SessionMoved, Kind::SessionLost),
            (E::ClientClosed, Kind::SessionLost),
            (E::NoAuth, Kind::PermissionDenied),
            (E::AuthFailed, Kind::PermissionDenied),
            (E::QuotaExceeded, Kind::Unavailable),
            (E::BadArguments(&"path"), Kind::InvalidConfig),
            (E::InvalidAcl, Kind::InvalidConfig),
            (E::NoChildrenForEphemerals, Kind::InvalidConfig),
            (E::UnmarshalError { entity: "stat", reason: &"short" }, Kind::Unavailable),
            (E::UnexpectedError("odd".into()), Kind::Unavailable),
            (E::UnexpectedErrorCode(-42), Kind::Unavailable),
            (E::NoNode, Kind::Unexpected),
            (E::NodeExists, Kind::Unexpected),
            (E::NotEmpty, Kind::Unexpected),
            (E::BadVersion, Kind::Unexpected),
            (E::NoWatcher, Kind::Unexpected),
            (E::MarshallingError, Kind::Unavailable),
            (E::Unimplemented, Kind::Unexpected),
            (E::ReconfigDisabled, Kind::Unexpected),
            (E::RuntimeInconsistent, Kind::Unexpected),
        ];
        for (error, expected) in table {
            let text = format!("{error:?}");
            let converted = Error::from(ClientError(Operation::Campaign, error));
            assert_eq!(converted.kind(), expected, "{text}");
            assert_eq!(converted.operation(), Operation::Campaign);
            let shown = converted.to_string();
            assert!(shown.starts_with("zk: campaign: ") && !shown.contains('\n'), "{shown}");
            assert_eq!(shown.contains("fips-mode=false"), text == "AuthFailed", "{shown}");
        }
    }
}
