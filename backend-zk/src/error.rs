//! Classifies ZooKeeper's errors and converts them to [`Error`].

use election_core::backend::ErrorExt;
use election_core::{Error, ErrorKind, Operation};
use zookeeper_client as zk;

/// The name of this backend in errors and in [`Coordinator::backend_name`](election_core::Coordinator::backend_name).
pub(crate) const BACKEND: &str = "zk";

/// ZooKeeper's error code `EphemeralOnLocalSession`, for which the client has no variant.
const EPHEMERAL_ON_LOCAL_SESSION: i32 = -120;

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
                "the ACL of the election's znode does not let these credentials delete their own records: grant candidates the \
                 create, read, write and delete permissions",
            ),
            zk::Error::NoAuth => base.with_message(
                "access to the root znode is denied for these credentials: put its owner's `user:password@` in the URL, or set another `root`. \
                 To share the root, name all identities with `setAcl -R ROOT`",
            ),
            zk::Error::AuthFailed => base.with_message(
                "the servers rejected the credentials. ZooKeeper 3.9.6 and later reject SASL with DIGEST-MD5 unless they are \
                 configured with `fips-mode=false`",
            ),
            zk::Error::QuotaExceeded => {
                base.with_message("the root znode's quota is exceeded: raise the quota, or wait until other candidates have left")
            }
            zk::Error::Unimplemented => base.with_message("the server does not implement this request: use Apache ZooKeeper 3.6 or later"),
            zk::Error::NotReadOnly => base.with_message("the server is read-only because it has no quorum"),
            zk::Error::UnexpectedErrorCode(EPHEMERAL_ON_LOCAL_SESSION) => base.with_message(
                "the server refuses to create ephemeral znodes on a local session (`EphemeralOnLocalSession`): set \
                 `localSessionsUpgradingEnabled=true` or `localSessionsEnabled=false` on all servers",
            ),
            _ => base,
        };
        base.with_source(error)
    }
}

/// Classifies a client error.
pub(crate) fn kind(error: &zk::Error) -> ErrorKind {
    use zk::Error as E;
    match error {
        // A connection problem. A request in flight may or may not have been applied.
        E::NoHosts | E::ConnectionLoss | E::Throttled | E::NotReadOnly | E::Custom(_) => {
            ErrorKind::Unavailable
        }
        E::UnexpectedErrorCode(EPHEMERAL_ON_LOCAL_SESSION) => ErrorKind::InvalidConfig,
        // A problem with one server or a proxy. The next connection may work.
        E::UnmarshalError { .. }
        | E::UnexpectedError(_)
        | E::UnexpectedErrorCode(_)
        | E::MarshallingError => ErrorKind::Unavailable,
        // Quota is freed when other candidates leave.
        E::QuotaExceeded => ErrorKind::Unavailable,
        E::Timeout => ErrorKind::Timeout,
        // We close a client only after its session has ended.
        E::SessionExpired | E::SessionMoved | E::ClientClosed => ErrorKind::SessionLost,
        E::NoAuth | E::AuthFailed => ErrorKind::PermissionDenied,
        E::BadArguments(_) | E::InvalidAcl | E::NoChildrenForEphemerals => ErrorKind::InvalidConfig,
        E::NoNode
        | E::NodeExists
        | E::NotEmpty
        | E::BadVersion
        | E::NoWatcher
        | E::Unimplemented
        | E::ReconfigDisabled
        | E::RuntimeInconsistent => ErrorKind::Unexpected,
        // The client's enum is non-exhaustive.
        _ => ErrorKind::Unexpected,
    }
}

/// Returns whether to retry the request on the same session once the client has reconnected.
pub(crate) fn is_transient(error: &zk::Error) -> bool {
    matches!(kind(error), ErrorKind::Unavailable | ErrorKind::Timeout) && *error != zk::Error::QuotaExceeded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_error_of_the_client_has_a_kind() {
        use zk::Error as E;
        let table = [
            (E::NoHosts, ErrorKind::Unavailable),
            (E::ConnectionLoss, ErrorKind::Unavailable),
            (E::Throttled, ErrorKind::Unavailable),
            (E::NotReadOnly, ErrorKind::Unavailable),
            (E::Timeout, ErrorKind::Timeout),
            (E::SessionExpired, ErrorKind::SessionLost),
            (E::SessionMoved, ErrorKind::SessionLost),
            (E::ClientClosed, ErrorKind::SessionLost),
            (E::NoAuth, ErrorKind::PermissionDenied),
            (E::AuthFailed, ErrorKind::PermissionDenied),
            (E::QuotaExceeded, ErrorKind::Unavailable),
            (E::BadArguments(&"path"), ErrorKind::InvalidConfig),
            (E::InvalidAcl, ErrorKind::InvalidConfig),
            (E::NoChildrenForEphemerals, ErrorKind::InvalidConfig),
            (E::UnmarshalError { entity: "stat", reason: &"short" }, ErrorKind::Unavailable),
            (E::UnexpectedError("odd".into()), ErrorKind::Unavailable),
            (E::UnexpectedErrorCode(-42), ErrorKind::Unavailable),
            (E::UnexpectedErrorCode(EPHEMERAL_ON_LOCAL_SESSION), ErrorKind::InvalidConfig),
            (E::NoNode, ErrorKind::Unexpected),
            (E::NodeExists, ErrorKind::Unexpected),
            (E::NotEmpty, ErrorKind::Unexpected),
            (E::BadVersion, ErrorKind::Unexpected),
            (E::NoWatcher, ErrorKind::Unexpected),
            (E::MarshallingError, ErrorKind::Unavailable),
            (E::Unimplemented, ErrorKind::Unexpected),
            (E::ReconfigDisabled, ErrorKind::Unexpected),
            (E::RuntimeInconsistent, ErrorKind::Unexpected),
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
