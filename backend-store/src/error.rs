//! [`StoreError`]: how an adapter reports a failure.

use std::fmt;

use election_core::backend::{ErrorExt, should_log};
use election_core::{BoxError, Error, ErrorKind, Operation};

/// The failure of a request to a [`Store`](crate::Store). Its cause is logged, so it must not contain a secret.
///
/// The `?` operator converts any error into a retryable `StoreError` of the kind [`ErrorKind::Unavailable`].
/// This is the right choice unless only an operator can fix the problem. Because of this blanket conversion,
/// `StoreError` cannot implement [`std::error::Error`].
#[derive(Debug)]
pub struct StoreError(pub(crate) Error);

impl StoreError {
    /// Creates the error for rejected credentials or a missing permission. It makes `connect` fail with
    /// [`ErrorKind::PermissionDenied`]. If the store has worked before, the request is retried instead.
    #[must_use]
    pub fn denied(cause: impl Into<BoxError>) -> Self {
        Self::new(ErrorKind::PermissionDenied, cause.into())
    }

    /// Creates the error for a wrong setting, such as the name of the table. It makes `connect` fail with
    /// [`ErrorKind::InvalidConfig`]. If the store has worked before, the request is retried instead.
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

/// Creates an error. `Operation::Connect` is a placeholder, which the coordinator replaces with the real
/// operation.
pub(crate) fn error(kind: ErrorKind, message: impl Into<String>) -> Error {
    Error::new(kind, Operation::Connect).with_message(message)
}

/// Logs a failure that is not returned to any caller.
pub(crate) fn log_failure(what: &str, error: &Error) {
    let why = error.reason();
    // The end of a session is logged elsewhere.
    if !matches!(error.kind(), ErrorKind::SessionLost | ErrorKind::Closed) && should_log(&why) {
        tracing::warn!(why, "{what}");
    }
}
