//! The [`Error`] type of all backends, with its [`ErrorKind`] and the [`Operation`] that failed.

use std::error::Error as StdError;
use std::fmt;
use std::iter::successors;
use std::sync::Arc;

/// A `Result` whose error type defaults to [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why an operation failed.
///
/// # Which errors end a worker
/// At startup, an error that is not [retryable](Self::is_retryable) usually means a wrong configuration, and
/// ends the worker. In a running service, the same error usually means that an operator has changed something,
/// and will change it back. So once a process has joined an election, the coordinator reports every error of
/// the service in that election as [`Unavailable`](Self::Unavailable), with the original kind in the message.
/// The same applies to an observer after its first event, and to a rejected login after a successful one. The
/// coordinator remembers an election for as long as a worker, an elector or an observer of that election exists.
///
/// Two permissions are separate from joining, so their denial is reported as it is: that for the checkpoint if
/// no save has succeeded and the first join was within the last [`timeout`](crate::SessionOptions::timeout), and
/// that to ask a leader to step down.
///
/// Only these errors stay final, because they show that a safety assumption is broken, or that no retry can
/// help:
///
/// - The `max_ttl` of Redis or another store differs from this process's, or `ttl` exceeds PostgreSQL's.
/// - A store fails the test of its conditional writes.
/// - The address leads to two etcd clusters, to two Raft or Paxos groups, to a re-created Raft group, or back
///   to a Redis server that had been replaced.
/// - A record, a checkpoint or the schema has an unknown format.
/// - A PostgreSQL pooler mixes up the prepared statements of its clients, or an etcd proxy their watches.
/// - The Raft group rejects this process's own member for good.
/// - The caller's own argument is invalid, the coordinator is [closed](Self::Closed), or its task has panicked.
///
/// A request of a leadership that has ended also keeps its kind, [`NotLeader`](Self::NotLeader).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The coordination service cannot be reached, has no quorum, or
    /// [refuses a process that it accepted earlier](Self#which-errors-end-a-worker). Retryable.
    Unavailable,
    /// The service did not answer in time. The operation may or may not have taken
    /// effect. Retryable.
    Timeout,
    /// The session or the candidate's own record is gone. Retryable: campaign again.
    SessionLost,
    /// The leadership had already ended, or a fence rejected the token because a newer leader has written.
    ///
    /// Not retryable, because the same call can never succeed. The process does not need to exit: stop the
    /// work and campaign again.
    NotLeader,
    /// The credentials or the certificate were rejected, or lack the required permissions.
    PermissionDenied,
    /// A setting, name or value is invalid. The message names the invalid item and the limit that it
    /// violates.
    InvalidConfig,
    /// The election is not in a state that allows the operation, such as a transfer to an unknown candidate. The message
    /// gives the reason.
    Refused,
    /// The coordinator was closed.
    Closed,
    /// A malformed response, a record in an unknown format, or a bug.
    Unexpected,
}

impl ErrorKind {
    /// Returns `true` if the same call may succeed later without a change of configuration.
    #[must_use]
    pub const fn is_retryable(self) -> bool {
        match self {
            Self::Unavailable | Self::Timeout | Self::SessionLost => true,
            Self::NotLeader
            | Self::PermissionDenied
            | Self::InvalidConfig
            | Self::Refused
            | Self::Closed
            | Self::Unexpected => false,
        }
    }

    /// Returns the default message, which suggests a remedy.
    const fn advice(self) -> &'static str {
        match self {
            Self::Unavailable => "check that the coordination service is running and reachable, then retry",
            Self::Timeout => "retry; if this persists, the service is overloaded or the timeout is too short",
            Self::SessionLost => "campaign again",
            Self::NotLeader => "stop the work; campaign again to lead",
            Self::PermissionDenied => {
                "check the credentials and the permissions on the path or table that stores the elections"
            }
            Self::InvalidConfig => "correct the setting",
            Self::Refused => "the election's state does not allow this operation: check its candidates",
            Self::Closed => "connect a new coordinator",
            Self::Unexpected => "please report this error, including its source",
        }
    }
}

impl fmt::Display for ErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unavailable => "unavailable",
            Self::Timeout => "timed out",
            Self::SessionLost => "session lost",
            Self::NotLeader => "not the leader",
            Self::PermissionDenied => "permission denied",
            Self::InvalidConfig => "invalid configuration",
            Self::Refused => "refused",
            Self::Closed => "closed",
            Self::Unexpected => "unexpected",
        })
    }
}

/// The operation that failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Operation {
    /// Parsing or validating a configuration, a name or a URL.
    Configure,
    /// Connecting to the coordination service, or opening a session.
    Connect,
    /// [`Elector::campaign`](crate::Elector::campaign).
    Campaign,
    /// Running the leader's work.
    Lead,
    /// [`Elector::resign`](crate::Elector::resign).
    Resign,
    /// [`Elector::observe`](crate::Elector::observe) or [`Coordinator::candidates`](crate::Coordinator::candidates).
    Observe,
    /// [`LeadershipHandle::set_value`](crate::LeadershipHandle::set_value).
    SetValue,
    /// Loading, saving, reading or removing a [`Checkpoint`](crate::Checkpoint).
    Checkpoint,
    /// [`Coordinator::transfer`](crate::Coordinator::transfer), or another request that a candidate give up its place.
    Transfer,
    /// Renewing the session.
    Renew,
    /// Checking a fence, or writing through one.
    Fence,
    /// [`Coordinator::close`](crate::Coordinator::close).
    Close,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Configure => "configure",
            Self::Connect => "connect",
            Self::Campaign => "campaign",
            Self::Lead => "lead",
            Self::Resign => "resign",
            Self::Observe => "observe",
            Self::SetValue => "set value",
            Self::Checkpoint => "checkpoint",
            Self::Transfer => "transfer",
            Self::Renew => "renew",
            Self::Fence => "fence",
            Self::Close => "close",
        })
    }
}

type Source = Arc<dyn StdError + Send + Sync>;

/// The error type of all backends.
///
/// `Display` prints one line with the backend, the operation, the election, the cause and a suggested remedy.
/// The line never contains secrets. `Debug` prints the same line followed by any further causes, so an error
/// that `main` returns is readable. `{:#?}` prints the fields.
///
/// Because the line includes the direct cause, [`source`](StdError::source) skips that cause, as
/// [`std::io::Error`] does. A report of the whole error chain therefore names each cause once. To get the
/// direct cause, use [`downcast_ref`](Self::downcast_ref).
#[derive(Clone)]
pub struct Error(Box<Inner>);

#[derive(Clone)]
struct Inner {
    kind: ErrorKind,
    operation: Operation,
    backend: Option<&'static str>,
    election: Option<Arc<str>>,
    message: Option<String>,
    source: Option<Source>,
    is_final: bool,
}

impl Error {
    /// Creates an error with the default message of its kind, for a [decorated elector](crate::Elector#implementing)
    /// or a test. `kind` decides whether a worker [retries](Self::is_retryable) the operation.
    #[must_use]
    pub fn new(kind: ErrorKind, operation: Operation) -> Self {
        let inner = Inner {
            kind,
            operation,
            backend: None,
            election: None,
            message: None,
            source: None,
            is_final: false,
        };
        Self(Box::new(inner))
    }

    /// Sets the election.
    #[must_use]
    pub fn with_election(mut self, election: impl AsRef<str>) -> Self {
        self.0.election = Some(election.as_ref().into());
        self
    }

    /// Replaces the default message. State what went wrong, the limit if there is one, and the remedy.
    #[must_use]
    pub fn with_message(mut self, message: impl Into<String>) -> Self {
        self.0.message = Some(message.into());
        self
    }

    /// Sets the underlying error, which must not contain secrets.
    #[must_use]
    pub fn with_source(mut self, source: impl Into<Box<dyn StdError + Send + Sync>>) -> Self {
        self.0.source = Some(source.into().into());
        self
    }

    pub(crate) fn with_kind(mut self, kind: ErrorKind) -> Self {
        self.0.kind = kind;
        self
    }

    /// Sets the backend, the operation and the election in which the error occurred.
    pub(crate) fn within(self, backend: &'static str, operation: Operation, election: &str) -> Self {
        self.with_backend(backend).during(operation).with_election(election)
    }

    /// Returns why the operation failed.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        self.0.kind
    }

    /// Returns the operation that failed.
    #[must_use]
    pub fn operation(&self) -> Operation {
        self.0.operation
    }

    /// Returns the name of the election, if the error concerns one.
    #[must_use]
    pub fn election(&self) -> Option<&str> {
        self.0.election.as_deref()
    }

    /// Returns the first cause of type `E` in the error chain, such as a [`Loss`](crate::Loss), a
    /// [`Fenced`](crate::fencing::Fenced), or the error of a client library.
    #[must_use]
    pub fn downcast_ref<E: StdError + 'static>(&self) -> Option<&E> {
        self.causes().find_map(|cause| cause.downcast_ref())
    }

    fn causes(&self) -> impl Iterator<Item = &(dyn StdError + 'static)> {
        let first = self.0.source.as_ref().map(|source| &**source as &(dyn StdError + 'static));
        successors(first, |&cause| match cause.downcast_ref::<Self>() {
            Some(ours) => ours.0.source.as_ref().map(|source| &**source as _),
            None => cause.source(),
        })
    }

    /// Returns `true` if the same call may succeed later. See [`ErrorKind::is_retryable`].
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        self.0.kind.is_retryable()
    }
}

/// The methods of an [`Error`] that only backends and recipes use.
pub trait ErrorExt: Sized {
    /// Shorthand for [`ErrorKind::InvalidConfig`] in [`Operation::Configure`].
    #[must_use]
    fn invalid_config(message: impl Into<String>) -> Self;

    /// Sets the name of the backend.
    #[must_use]
    fn with_backend(self, backend: &'static str) -> Self;

    /// Replaces the operation.
    #[must_use]
    fn during(self, operation: Operation) -> Self;

    /// Keeps the coordinator from making this error retryable. Use this only for the
    /// [listed errors](ErrorKind#which-errors-end-a-worker), and add any new one to that list.
    #[must_use]
    fn into_final(self) -> Self;

    /// Returns whether this error ends a worker even after it has joined its election.
    #[must_use]
    fn is_final(&self) -> bool;

    /// Returns the message and the source on one line, without the backend, operation, election and kind. Use
    /// this to quote the error in another error's message.
    #[must_use]
    fn reason(&self) -> String;
}

impl ErrorExt for Error {
    fn invalid_config(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::InvalidConfig, Operation::Configure).with_message(message)
    }

    fn with_backend(mut self, backend: &'static str) -> Self {
        self.0.backend = Some(backend);
        self
    }

    fn during(mut self, operation: Operation) -> Self {
        self.0.operation = operation;
        self
    }

    fn into_final(mut self) -> Self {
        self.0.is_final = true;
        self
    }

    fn is_final(&self) -> bool {
        self.0.is_final || self.0.kind == ErrorKind::Closed
    }

    fn reason(&self) -> String {
        let message = self.0.message.as_deref().unwrap_or_else(|| self.0.kind.advice());
        match self.causes().next().map(one_line).filter(|cause| !message.contains(cause)) {
            Some(cause) => format!("{message} ({cause})"),
            None => message.to_owned(),
        }
    }
}

/// Formats `cause` on a single line. A cause may quote a multi-line response from the service.
fn one_line(cause: &(impl fmt::Display + ?Sized)) -> String {
    cause.to_string().replace(['\n', '\r'], " ")
}

/// Formats `error`, followed by the `causes` that it does not quote itself.
pub(crate) fn with_causes<'a>(
    error: &dyn fmt::Display,
    causes: impl Iterator<Item = &'a (dyn StdError + 'static)>,
) -> String {
    let mut line = error.to_string();
    for cause in causes.map(one_line) {
        if !one_line(&line).contains(&cause) {
            line = format!("{line}: {cause}");
        }
    }
    line
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Inner { kind, operation, backend, election, .. } = &*self.0;
        if let Some(backend) = backend {
            write!(f, "{backend}: ")?;
        }
        write!(f, "{operation}")?;
        if let Some(election) = election {
            write!(f, " in election {election:?}")?;
        }
        write!(f, ": {kind}: {}", self.reason())
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !f.alternate() {
            return f.write_str(&with_causes(self, self.causes()));
        }
        f.debug_struct("Error")
            .field("kind", &self.0.kind)
            .field("operation", &self.0.operation)
            .field("backend", &self.0.backend)
            .field("election", &self.0.election)
            .field("message", &self.0.message)
            .field("source", &self.0.source)
            .finish()
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        let shown = self.reason();
        self.causes().find(|cause| !shown.contains(&one_line(*cause)))
    }
}
