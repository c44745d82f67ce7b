//! Translates the API server's statuses and the client's errors. Callers set the operation.

use std::error::Error as StdError;
use std::iter::successors;

use election_core::backend::ErrorExt;
use election_core::{BoxError, Error, ErrorKind, Operation};

pub(crate) const BACKEND: &str = "kubernetes";

pub(crate) const NO_CREDENTIAL: &str = "the kubeconfig's credential plugin printed no `ExecCredential`";

/// The messages with which rustls and OpenSSL reject a server's certificate. The application's client may use
/// either library.
const UNTRUSTED: [&str; 2] = ["invalid peer certificate", "certificate verify failed"];

pub(crate) fn error(kind: ErrorKind, message: impl Into<String>) -> Error {
    Error::new(kind, Operation::Connect).with_message(message)
}

pub(crate) fn invalid(message: impl Into<String>) -> Error {
    Error::invalid_config(message).with_backend(BACKEND)
}

/// Translates a response with an error status. `action` is what the request tried, as in "update leases".
pub(crate) fn from_status(action: &str, code: u16, message: &str) -> Error {
    let is_over_quota = code == 403 && message.contains(" quota: ");
    let (kind, advice) = match code {
        401 => {
            (ErrorKind::PermissionDenied, "the credentials were rejected: check the token or the kubeconfig")
        }
        403 if is_over_quota => (
            ErrorKind::Unavailable,
            "the namespace's quota is exhausted: raise `count/leases.coordination.k8s.io` in its ResourceQuota",
        ),
        // Only denials by an authorizer, such as RBAC, mention the user.
        403 if !message.contains("User \"") => (
            ErrorKind::PermissionDenied,
            "an admission policy forbids the request, or the namespace is being deleted",
        ),
        403 => (
            ErrorKind::PermissionDenied,
            "forbidden: bind this user to a Role that grants this verb, without restricting it to named objects",
        ),
        404 => (ErrorKind::InvalidConfig, "not found: check that the namespace exists"),
        400 | 413 | 422 => {
            (ErrorKind::InvalidConfig, "the API server or an admission policy rejected the object")
        }
        408 | 504 => (ErrorKind::Timeout, "the API server timed out: check its etcd"),
        429 => (
            ErrorKind::Unavailable,
            "the API server is overloaded: add a FlowSchema that assigns this user's requests, including `list` and `watch`, to a higher priority level, such as `leader-election`",
        ),
        409 | 410 | 500.. => {
            (ErrorKind::Unavailable, "the API server failed: check that it and its etcd are healthy")
        }
        _ => (ErrorKind::Unexpected, "unexpected status: check that the address points to an API server"),
    };
    let message = message.trim().chars().take(500).collect();
    error(kind, format!("cannot {action}: {advice}")).with_source(Status { code, message, is_over_quota })
}

/// The source of an error that the API server has reported.
#[derive(Debug, thiserror::Error)]
#[error("{code}: {message}")]
struct Status {
    code: u16,
    message: String,
    is_over_quota: bool,
}

/// The source of an error that [`Failure::Foreign`] caused.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct ForeignResponse(String);

/// Returns whether the error is a 404, which means that the namespace is missing. Requests for a Lease that may not
/// exist handle 404 themselves, and never return it as an error.
pub(crate) fn is_namespace_missing(error: &Error) -> bool {
    error.downcast_ref::<Status>().is_some_and(|status| status.code == 404)
}

/// Why a request has failed.
pub(crate) enum Failure {
    Status {
        code: u16,
        message: String,
    },
    /// A response that cannot have come from an API server, such as a gateway's error page.
    Foreign(BoxError),
    /// The request could not be built.
    Malformed(BoxError),
    NoResponse(BoxError),
}

impl From<BoxError> for Failure {
    fn from(cause: BoxError) -> Self {
        Self::NoResponse(cause)
    }
}

impl Failure {
    /// Converts the failure to an error. `action` is what the request tried, as in [`from_status`].
    pub(crate) fn during(&self, action: &str) -> Error {
        let (kind, advice, cause) = match self {
            Self::Status { code, message } => return from_status(action, *code, message),
            Self::Malformed(cause) => (ErrorKind::Unexpected, "the request is malformed", cause),
            Self::Foreign(cause) => {
                let advice = "the response did not come from an API server: check the address, and any gateway in front of the server";
                let source = ForeignResponse(with_causes(&**cause));
                return error(ErrorKind::Unavailable, format!("cannot {action}: {advice}"))
                    .with_source(source);
            }
            Self::NoResponse(cause) if plugin_failure(&**cause).is_some() => {
                (ErrorKind::Unavailable, "no credentials could be obtained", cause)
            }
            Self::NoResponse(cause) if self.is_unauthenticated() => (
                ErrorKind::PermissionDenied,
                "the API server's certificate is not trusted: check `ca` or the kubeconfig, or restart if the client from `with_client` has an old CA",
                cause,
            ),
            Self::NoResponse(cause) => {
                (ErrorKind::Unavailable, "the API server is unreachable: check that it is running", cause)
            }
        };
        error(kind, format!("cannot {action}: {advice}")).with_source(with_causes(&**cause))
    }

    /// Returns whether authentication failed in either direction: the server does not know who we are, or we do not
    /// trust its certificate.
    pub(crate) fn is_unauthenticated(&self) -> bool {
        match self {
            // A request without any credentials, for example from a half-written kubeconfig, gets 403 instead of 401.
            Self::Status { code, message } => *code == 401 || message.contains("\"system:anonymous\""),
            Self::Foreign(_) | Self::Malformed(_) => false,
            Self::NoResponse(cause) => UNTRUSTED.iter().any(|text| with_causes(&**cause).contains(text)),
        }
    }
}

/// Returns whether a failed request should be retried. This includes permission errors, because a token may be
/// about to be rotated, or a Role about to be bound.
pub(crate) fn is_transient(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Timeout | ErrorKind::PermissionDenied)
}

pub(crate) fn is_over_quota(error: &Error) -> bool {
    error.downcast_ref::<Status>().is_some_and(|status| status.is_over_quota)
}

pub(crate) fn is_throttled(error: &Error) -> bool {
    error.downcast_ref::<Status>().is_some_and(|status| status.code == 429)
}

pub(crate) fn is_foreign(error: &Error) -> bool {
    error.downcast_ref::<ForeignResponse>().is_some()
}

/// Formats an error with its causes: hyper's own message is only "client error (Connect)".
pub(crate) fn with_causes(error: &(dyn StdError + 'static)) -> String {
    // A credential plugin's error may contain secrets. Each error quotes its cause, so hide the whole chain.
    if let Some(text) = plugin_failure(error) {
        return text;
    }
    let mut text = String::new();
    for cause in causes(error).map(ToString::to_string) {
        if !text.contains(&cause) {
            text += if text.is_empty() { "" } else { ": " };
            text += &cause;
        }
    }
    text
}

fn causes<'a>(error: &'a (dyn StdError + 'static)) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    successors(Some(error), |&error| error.source())
}

fn plugin_failure(error: &(dyn StdError + 'static)) -> Option<String> {
    causes(error).find_map(without_secret)
}

/// Returns a safe description for the kube errors that quote a credential plugin's arguments, variables or output.
fn without_secret(error: &(dyn StdError + 'static)) -> Option<String> {
    #[cfg(feature = "url")]
    if let Some(kube::client::AuthError::AuthExecRun { out, .. }) = error.downcast_ref() {
        return Some(plugin_failed(out));
    }
    // Match these errors by their text, because the application may use any version of kube.
    let text = error.to_string();
    if text.starts_with("auth exec command") {
        Some("the kubeconfig's credential plugin failed: run `kubectl get leases` to see why".into())
    } else {
        text.starts_with("failed to parse auth exec output").then(|| NO_CREDENTIAL.into())
    }
}

/// Describes a failed credential plugin. Quotes only the exit status and stderr, which `kubectl` shows too.
#[cfg(feature = "url")]
pub(crate) fn plugin_failed(output: &std::process::Output) -> String {
    let said: String = String::from_utf8_lossy(&output.stderr).trim().chars().take(500).collect();
    format!("the kubeconfig's credential plugin failed with {}: {said:?}", output.status)
}

#[cfg(test)]
mod tests;
