//! [`Failure`]: an error or a panic of the application's work.

use std::any::Any;
use std::fmt;
use std::iter::successors;

use crate::candidate::ElectionName;
use crate::error::{Error, ErrorKind, Operation, with_causes};
use crate::session::deadline::{Loss, STOPPED};

/// A boxed error. A leader's work may return any error that converts into it: every error type that is `Send` and
/// `Sync`, strings, and `anyhow::Error`.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

#[derive(Debug)]
struct Declined(Error);

impl fmt::Display for Declined {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl std::error::Error for Declined {}

/// An error or a panic of the application's work. It is displayed in one line, with its causes.
#[derive(Debug)]
pub struct Failure(BoxError);

impl Failure {
    /// Wraps an error that the work has returned.
    pub fn new(error: impl Into<BoxError>) -> Self {
        Self(error.into())
    }

    /// Wraps the reason why a leader declines to start its work. A worker logs and retries this like any
    /// other failure, but it does not make the worker's shutdown fail.
    #[must_use]
    pub fn declined(why: Error) -> Self {
        Self::new(Declined(why))
    }

    /// Wraps the payload of a panic.
    #[must_use]
    pub fn of_panic(panic: &(dyn Any + Send)) -> Self {
        let message = panic.downcast_ref::<&str>().copied();
        let message = message.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
        Self::new(format!("the work panicked: {}", message.unwrap_or("no message")))
    }

    /// Returns whether the work merely propagated a request to stop, for example with `leadership.check()?`.
    ///
    /// This compares text, because `anyhow`, `io::Error` and transparent wrappers hide the type of what they wrap.
    #[must_use]
    pub fn is_stop(&self) -> bool {
        let text = self.to_string();
        text.contains(STOPPED) || text.contains(&Loss::Closed.to_string())
    }

    /// Returns whether a request of the work may still be in flight, as after a timeout. That is not the case if the
    /// work merely propagated a request to stop, or never started.
    #[must_use]
    pub fn may_have_cut_off(&self) -> bool {
        !self.is_stop() && !self.is_declined()
    }

    pub(crate) fn is_declined(&self) -> bool {
        self.0.is::<Declined>()
    }

    pub(crate) fn log(&self, election: &ElectionName) {
        tracing::error!(%election, error = %self, "the leader's work failed");
    }

    /// Returns the error that a worker ends with if this failure occurs during its shutdown.
    pub(crate) fn at_shutdown(&self, election: &ElectionName) -> Error {
        Error::new(ErrorKind::Unexpected, Operation::Lead)
            .with_election(election)
            .with_message(format!("the work failed during the shutdown: {self}"))
    }
}

/// Returns the error that a worker ends with if its leadership is lost during its shutdown.
pub(crate) fn lost_at_shutdown(loss: Error) -> Error {
    loss.with_message("the leadership was lost before the work had shut down")
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let causes = successors(self.0.source(), |cause| (*cause).source());
        f.write_str(&with_causes(&self.0, causes))
    }
}
