//! Classifies etcd's errors and converts them to [`Error`].

use std::error::Error as StdError;

use election_core::backend::ErrorExt;
use election_core::{Error, ErrorKind, Operation};
use etcd_client::Error as EtcdError;
use tonic::{Code, Status};

/// The name of this backend in errors and logs.
pub(crate) const BACKEND: &str = "etcd";

/// Creates an error tagged with this backend.
pub(crate) fn new(kind: ErrorKind, operation: Operation) -> Error {
    Error::new(kind, operation).with_backend(BACKEND)
}

/// Converts an etcd-client error.
pub(crate) fn from_etcd(error: EtcdError, operation: Operation) -> Error {
    let text = text_of(&error);
    from_text(text, error, operation)
}

/// Converts an etcd-client error like [`from_etcd`], and prefixes the server's name.
pub(crate) fn from_server(name: &str, error: EtcdError, operation: Operation) -> Error {
    let text = format!("{name}: {}", text_of(&error));
    from_text(text, error, operation)
}

fn from_text(text: String, inner: EtcdError, operation: Operation) -> Error {
    let ours = new(kind_of(&inner), operation);
    match advice(&text) {
        Some(advice) => ours.with_message(advice),
        None => ours,
    }
    .with_source(Cause { text, inner })
}

/// Returns the underlying etcd-client error, if there is one.
fn cause(error: &Error) -> Option<&Cause> {
    error.downcast_ref()
}

fn cause_contains(error: &Error, text: &str) -> bool {
    cause(error).is_some_and(|cause| cause.text.contains(text))
}

/// Returns whether the error's message already has advice specific to its cause.
pub(crate) fn has_advice(error: &Error) -> bool {
    cause(error).is_some_and(|cause| advice(&cause.text).is_some())
}

/// Chooses which of two consecutive failures to report. This is normally the later failure. If the later
/// failure is only a timeout, and the earlier one is retryable and says how to fix the problem, reports the
/// earlier one.
pub(crate) fn most_relevant(before: Option<Error>, now: Error) -> Error {
    match before {
        Some(before) if now.kind() == ErrorKind::Timeout && before.is_retryable() && has_advice(&before) => {
            before
        }
        _ => now,
    }
}

/// Returns whether etcd denied access to a key of the request. Returns `false` for a rejected password or
/// auth token, which affects every request, and for a denial by a proxy.
pub(crate) fn is_key_forbidden(error: &Error) -> bool {
    match cause(error).map(|cause| &cause.inner) {
        Some(EtcdError::GRpcStatus(status)) => {
            status.code() == Code::PermissionDenied && status.message().starts_with("etcdserver:")
        }
        _ => false,
    }
}

/// Returns the `etcdctl` command that grants access to the keys with this prefix. `access` is `read` or
/// `readwrite`.
pub(crate) fn grant_command(access: &str, prefix: &str) -> String {
    format!("etcdctl role grant-permission ROLE --prefix=true {access} '{prefix}'")
}

/// Returns a function that adds the [`grant_command`] to an error if etcd denied access to a key of the
/// request.
pub(crate) fn advise_grant(access: &str, prefix: &str) -> impl Fn(Error) -> Error {
    move |error| {
        if !is_key_forbidden(&error) {
            return error;
        }
        error.with_message(format!(
            "the etcd user lacks a permission: run `{}`",
            grant_command(access, prefix)
        ))
    }
}

/// Returns whether the request itself caused the error, so that every server would reject it.
pub(crate) fn is_request_error(error: &Error) -> bool {
    let caused_by_request =
        matches!(error.kind(), ErrorKind::SessionLost | ErrorKind::InvalidConfig) && !is_tls_failure(error);
    caused_by_request || is_key_forbidden(error) || is_response_too_large(error) || is_compacted(error)
}

/// Returns whether this is a TLS failure that persists until a certificate or a setting is changed.
pub(crate) fn is_tls_failure(error: &Error) -> bool {
    cause(error).is_some_and(|cause| tls_advice(&cause.text).is_some())
}

/// Returns whether etcd rejected the password.
pub(crate) fn is_wrong_password(error: &Error) -> bool {
    cause_contains(error, "authentication failed")
}

/// etcd's response to a client without a login while authentication is on.
pub(crate) const NO_USER: &str = "user name is empty";

pub(crate) fn is_login_missing(error: &Error) -> bool {
    cause_contains(error, NO_USER)
}

/// etcd's response to a login while authentication is off.
pub(crate) const AUTH_IS_OFF: &str = "authentication is not enabled";

pub(crate) fn is_auth_off(error: &Error) -> bool {
    cause_contains(error, AUTH_IS_OFF)
}

/// etcd's response to a read at a revision that it no longer has.
const COMPACTED: &str = "required revision has been compacted";

pub(crate) fn is_compacted(error: &Error) -> bool {
    cause_contains(error, COMPACTED)
}

/// Returns whether the response exceeded our message size limit.
pub(crate) fn is_response_too_large(error: &Error) -> bool {
    !is_compacted(error)
        && matches!(cause(error).map(|cause| &cause.inner), Some(EtcdError::GRpcStatus(status)) if status.code() == Code::OutOfRange)
}

/// Returns whether etcd's users or roles changed after the auth token was issued, or while the request was in
/// flight. etcd-client does not refresh such a stale token: it refreshes a token only if the server reports
/// it as invalid.
pub(crate) fn is_stale_token(error: &Error) -> bool {
    cause(error).is_some_and(|cause| is_stale_auth_revision(&cause.text))
}

/// Returns whether `message` reports a stale auth token. Matches the wording of etcd 3.4 and later, and the
/// wording of older versions, which send no status code (etcd #13300).
fn is_stale_auth_revision(message: &str) -> bool {
    message.contains("revision of auth store is old") || message.contains("auth: revision in header is old")
}

fn kind_of(error: &EtcdError) -> ErrorKind {
    match error {
        EtcdError::InvalidArgs(_) | EtcdError::InvalidUri(_) => ErrorKind::InvalidConfig,
        EtcdError::IoError(_) | EtcdError::EndpointError(_) | EtcdError::WatchError(_) => {
            ErrorKind::Unavailable
        }
        EtcdError::TransportError(error) => transport_kind(&chain(error)),
        EtcdError::GRpcStatus(status) => status_kind(status),
        // "lease not found": the first response on a keep-alive stream had a TTL of zero.
        EtcdError::LeaseKeepAliveError(_) => ErrorKind::SessionLost,
        EtcdError::Utf8Error(_)
        | EtcdError::ElectError(_)
        | EtcdError::InvalidMetadataValue(_)
        | EtcdError::EndpointsNotManaged
        | EtcdError::Internal(_) => ErrorKind::Unexpected,
    }
}

/// Error messages from a server that is temporarily unable to serve requests, although other servers may be
/// able to. The server has no leader, is transferring leadership, is being removed, is lagging, or is a
/// learner. We match the text, because some of these errors have no status code, and the code of others
/// changed in etcd 3.6.
const TRANSIENT: [&str; 5] = [
    "raft proposal dropped",
    "raft: stopped",
    "too many requests",
    "not supported for learner",
    "not capable",
];

fn status_kind(status: &Status) -> ErrorKind {
    let message = status.message();
    match status.code() {
        _ if TRANSIENT.iter().any(|words| message.contains(words)) => ErrorKind::Unavailable,
        // An HTTP proxy or some other server responded. etcd may come back, or another endpoint may work.
        _ if message.contains(NOT_GRPC) => ErrorKind::Unavailable,
        Code::DeadlineExceeded | Code::Cancelled => ErrorKind::Timeout,
        Code::Unauthenticated | Code::PermissionDenied => ErrorKind::PermissionDenied,
        Code::InvalidArgument if is_stale_auth_revision(message) => ErrorKind::Unavailable,
        Code::InvalidArgument if message.contains("auth") || message.contains(NO_USER) => {
            ErrorKind::PermissionDenied
        }
        Code::InvalidArgument
            if message.contains("request is too large") || message.contains("too many operations") =>
        {
            ErrorKind::InvalidConfig
        }
        Code::FailedPrecondition if message.contains(AUTH_IS_OFF) => ErrorKind::InvalidConfig,
        Code::OutOfRange if message.contains(COMPACTED) => ErrorKind::Unavailable,
        Code::NotFound if message.contains("lease not found") => ErrorKind::SessionLost,
        // etcd rejected the request as invalid.
        Code::Ok
        | Code::InvalidArgument
        | Code::NotFound
        | Code::AlreadyExists
        | Code::FailedPrecondition
        | Code::OutOfRange => ErrorKind::Unexpected,
        // A server-side problem that may be temporary: a full disk, corrupt data, a broken connection.
        Code::Unavailable
        | Code::Unknown
        | Code::Aborted
        | Code::ResourceExhausted
        | Code::Unimplemented
        | Code::Internal
        | Code::DataLoss => transport_kind(&chain(status)),
    }
}

/// tonic's message for an HTTP response that is not gRPC.
const NOT_GRPC: &str = "grpc-status header missing";

/// Classifies a connection failure. A rejected certificate is fatal, and most other failures are retryable.
fn transport_kind(text: &str) -> ErrorKind {
    tls_advice(text).map_or(ErrorKind::Unavailable, |(kind, _)| kind)
}

/// Classifies a TLS failure and says how to fix it. The failure is retryable if it can be fixed without
/// changing this client's settings.
fn tls_advice(text: &str) -> Option<(ErrorKind, &'static str)> {
    let says = |words: &[&str]| words.iter().any(|words| text.contains(words));
    if says(&[
        "certificate: Expired",
        "certificate: NotValidYet",
        "certificate expired",
        "certificate not valid yet",
    ]) {
        let advice =
            "the server's certificate has expired or is not valid yet: renew it, or set this machine's clock";
        Some((ErrorKind::Unavailable, advice))
    } else if says(&["CertificateExpired"]) {
        Some((
            ErrorKind::PermissionDenied,
            "the server reports that the client certificate has expired: renew `cert`",
        ))
    } else if says(&["invalid peer certificate", "received fatal alert", "certificate required"]) {
        let advice =
            "the TLS handshake failed: check `ca`, `cert`, `key` and `domain` against the server's TLS setup";
        Some((ErrorKind::PermissionDenied, advice))
    } else if says(&["InvalidContentType"]) {
        Some((ErrorKind::InvalidConfig, "the server does not use TLS: use `etcd://` instead of `etcds://`"))
    } else {
        None
    }
}

/// Error texts that mean that the server closed the connection. They are matched in lower case, because the
/// operating system capitalises them and the HTTP/2 client does not.
const CLOSED: [&str; 3] = ["broken pipe", "connection reset", "tls handshake eof"];

fn advice(text: &str) -> Option<&'static str> {
    if let Some((_, advice)) = tls_advice(text) {
        return Some(advice);
    }
    let says = |words| text.contains(words);
    if says(AUTH_IS_OFF) {
        Some(
            "authentication is off in the etcd cluster: remove the user from the provided client, or connect by URL",
        )
    } else if says(NO_USER) {
        Some("authentication is on in the etcd cluster: put `user:password@` before the hosts")
    } else if says(COMPACTED) {
        Some("etcd compacted its history during the read: retry, and if this persists, compact less often")
    } else if says("database space exceeded") {
        Some(
            "etcd's database is full: compact, defragment, and then run `etcdctl alarm disarm`. To prevent a recurrence, enable \
             `--auto-compaction-retention`",
        )
    } else if says(NOT_GRPC) || says("unknown service") {
        Some("an HTTP proxy or another server has answered instead of etcd: check the address and the proxy")
    } else if ["frame with invalid size", "FRAME_SIZE_ERROR"].into_iter().any(says) {
        Some(
            "the server does not speak HTTP/2, which etcd requires: use etcd's client port (2379 by default), or \
             enable gRPC in the proxy",
        )
    } else if CLOSED.iter().any(|words| text.to_ascii_lowercase().contains(words)) {
        Some(
            "the server closed the connection: it is restarting, it is not etcd, or the scheme is wrong (use `etcds://` \
             with TLS, and `etcd://` without)",
        )
    } else {
        None
    }
}

fn text_of(error: &EtcdError) -> String {
    match error {
        EtcdError::GRpcStatus(status) => chain(status),
        EtcdError::TransportError(error) => chain(error),
        other => other.to_string(),
    }
}

/// Joins the messages of an error and its sources, skipping repetitions.
pub(crate) fn chain(error: &(dyn StdError + 'static)) -> String {
    let mut text = match error.downcast_ref::<Status>() {
        Some(status) => status.message().to_owned(),
        None => error.to_string(),
    };
    let mut below = error.source();
    while let Some(error) = below {
        let more = error.to_string();
        if !text.contains(&more) {
            text = if text.is_empty() { more } else { format!("{text}: {more}") };
        }
        below = error.source();
    }
    text
}

/// Wraps an etcd-client error with a readable message. etcd-client's own `Display` prints the whole error
/// chain in `Debug` form.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
struct Cause {
    text: String,
    /// Deliberately not exposed as `source()`, or error reports would print the `Debug` form too.
    inner: EtcdError,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_closed_connection_gets_advice_whichever_layer_reports_it() {
        for text in [
            "connection error: connection reset",
            "Connection reset by peer (os error 104)",
            "Broken pipe (os error 32)",
            "stream closed because of a broken pipe",
        ] {
            assert!(advice(text).is_some_and(|advice| advice.contains("the scheme is wrong")), "{text}");
        }
    }

    #[test]
    fn etcd_errors_map_to_error_kinds() {
        let status = |code, message: &str| EtcdError::GRpcStatus(Status::new(code, message));
        let table = [
            (status(Code::Unavailable, "etcdserver: no leader"), ErrorKind::Unavailable),
            (status(Code::Unavailable, "etcdserver: request timed out"), ErrorKind::Unavailable),
            (status(Code::DeadlineExceeded, ""), ErrorKind::Timeout),
            (status(Code::Cancelled, "Timeout expired"), ErrorKind::Timeout),
            (status(Code::PermissionDenied, "etcdserver: permission denied"), ErrorKind::PermissionDenied),
            (status(Code::Unauthenticated, "etcdserver: invalid auth token"), ErrorKind::PermissionDenied),
            (
                status(
                    Code::InvalidArgument,
                    "etcdserver: authentication failed, invalid user ID or password",
                ),
                ErrorKind::PermissionDenied,
            ),
            (status(Code::InvalidArgument, "etcdserver: user name is empty"), ErrorKind::PermissionDenied),
            (status(Code::InvalidArgument, "etcdserver: request is too large"), ErrorKind::InvalidConfig),
            (
                status(Code::InvalidArgument, "etcdserver: too many operations in txn request"),
                ErrorKind::InvalidConfig,
            ),
            (
                status(Code::FailedPrecondition, "etcdserver: authentication is not enabled"),
                ErrorKind::InvalidConfig,
            ),
            (status(Code::NotFound, "etcdserver: requested lease not found"), ErrorKind::SessionLost),
            (
                status(Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded"),
                ErrorKind::Unavailable,
            ),
            (status(Code::Unknown, "etcdserver: too many requests"), ErrorKind::Unavailable),
            (
                status(Code::FailedPrecondition, "etcdserver: rpc not supported for learner"),
                ErrorKind::Unavailable,
            ),
            (status(Code::Internal, "h2 protocol error: error reading a body"), ErrorKind::Unavailable),
            (status(Code::Unknown, "raft proposal dropped"), ErrorKind::Unavailable),
            (status(Code::Unknown, "raft: stopped"), ErrorKind::Unavailable),
            (status(Code::Unknown, "auth: revision in header is old"), ErrorKind::Unavailable),
            (
                status(Code::InvalidArgument, "etcdserver: revision of auth store is old"),
                ErrorKind::Unavailable,
            ),
            (status(Code::Unknown, "something new"), ErrorKind::Unavailable),
            (status(Code::Unimplemented, "unknown service etcdserverpb.KV"), ErrorKind::Unavailable),
            (status(Code::DataLoss, "etcdserver: corrupt cluster"), ErrorKind::Unavailable),
            (
                status(
                    Code::PermissionDenied,
                    "grpc-status header missing, mapped from HTTP status code 403",
                ),
                ErrorKind::Unavailable,
            ),
            (status(Code::InvalidArgument, "etcdserver: key is not provided"), ErrorKind::Unexpected),
            (status(Code::OutOfRange, "mvcc: required revision has been compacted"), ErrorKind::Unavailable),
            (EtcdError::InvalidArgs("empty endpoints".into()), ErrorKind::InvalidConfig),
            (EtcdError::IoError(std::io::Error::other("reset")), ErrorKind::Unavailable),
            (EtcdError::WatchError("closed".into()), ErrorKind::Unavailable),
            (EtcdError::EndpointError("gone".into()), ErrorKind::Unavailable),
            (EtcdError::LeaseKeepAliveError("lease not found".into()), ErrorKind::SessionLost),
            (EtcdError::ElectError("never used".into()), ErrorKind::Unexpected),
            (EtcdError::EndpointsNotManaged, ErrorKind::Unexpected),
            (EtcdError::Internal("defect".into()), ErrorKind::Unexpected),
        ];
        for (error, kind) in table {
            let text = error.to_string();
            let ours = from_etcd(error, Operation::Campaign);
            assert_eq!(ours.kind(), kind, "{text}");
            assert!(ours.to_string().starts_with("etcd: campaign: "), "{ours}");
        }
    }

    #[test]
    fn a_rejected_certificate_is_not_retryable() {
        let status = Status::new(Code::Unavailable, "invalid peer certificate: UnknownIssuer");
        let error = from_etcd(EtcdError::GRpcStatus(status), Operation::Connect);
        assert_eq!(error.kind(), ErrorKind::PermissionDenied);
        assert!(error.to_string().contains("check `ca`"), "{error}");
        assert!(error.source().is_none(), "the cause would be printed twice: {error:?}");
    }

    #[test]
    fn a_forbidden_key_is_distinguished_from_a_failed_login() {
        let forbids = |code, message: &str| {
            let status = EtcdError::GRpcStatus(Status::new(code, message));
            is_key_forbidden(&from_etcd(status, Operation::Renew))
        };
        assert!(forbids(Code::PermissionDenied, "etcdserver: permission denied"));
        assert!(!forbids(Code::Unauthenticated, "etcdserver: invalid auth token"));
        assert!(!forbids(
            Code::InvalidArgument,
            "etcdserver: authentication failed, invalid user ID or password"
        ));
    }

    #[test]
    fn advice_outranks_a_timeout_and_a_timeout_outranks_a_fatal_error() {
        let error = |code, message: &str| {
            from_etcd(EtcdError::GRpcStatus(Status::new(code, message)), Operation::Campaign)
        };
        let after = |before| most_relevant(Some(before), error(Code::Cancelled, "Timeout expired")).kind();
        let full = error(Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded");
        assert_eq!(after(full), ErrorKind::Unavailable);
        // Reporting the fatal error would end `lead` permanently.
        let refused = error(Code::Unavailable, "invalid peer certificate: UnknownIssuer");
        assert_eq!(after(refused), ErrorKind::Timeout);
    }
}
