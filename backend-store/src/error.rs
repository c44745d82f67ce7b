//! [`StoreError`]: how an adapter reports a failure.

use std::fmt;

use election_core::backend::{ErrorExt, log_due};
use election_core::{BoxError, Error, ErrorKind, Operation};

/// The failure of a request to a [`Store`](crate::Store). Its cause is logged, so it must not contain a secret.
///
/// `?` converts any error into one that is retried, as [`ErrorKind::Unavailable`]. That is right unless only an operator can
/// help. Because of this conversion, it cannot implement [`std::error::Error`].
#[derive(Debug)]
pub struct StoreError(pub(crate) Error);

impl StoreError {
    /// The store rejects the credentials, or they lack a right. It fails `connect` with [`ErrorKind::PermissionDenied`].
    /// Once the store has worked, it is retried.
    #[must_use]
    pub fn denied(cause: impl Into<BoxError>) -> Self {
        Self::new(ErrorKind::PermissionDenied, cause.into())
    }

    /// A setting is wrong, such as the name of the table. It fails `connect` with [`ErrorKind::InvalidConfig`].
    /// Once the store has worked, it is retried.
    #[must_use]
    pub fn invalid(cause: impl Into<BoxError>) -> Self {
        Self::new(ErrorKind::InvalidConfig, cause.into())
    }

    fn new(kind: ErrorKind, cause: BoxError) -> Self {
        Self(error(kind, cause.to_string().replace(['\n', '\r'], " ")).with_source(cause))
    }
}

impl<E: Into<BoxError>> From<E> for StoreError {
    fn from(cause: E) -> Self {
        Self::new(ErrorKind::Unavailable, cause.into())
    }
}

impl fmt::Display for StoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.reason())
    }
}

/// The coordinator replaces the operation.
pub(crate) fn error(kind: ErrorKind, message: impl Into<String>) -> Error {
    Error::new(kind, Operation::Connect).with_message(message)
}

/// Logs a failure that no caller gets to see.
pub(crate) fn log_failure(what: &str, error: &Error) {
    let why = error.reason();
    // The end of a session has its own line.
    if !matches!(error.kind(), ErrorKind::SessionLost | ErrorKind::Closed) && log_due(&why) {
        tracing::warn!(why, "{what}");
    }
}
