//! [`Failure`]: an error or a panic of the application's work.

use std::any::Any;
use std::fmt;
use std::iter::successors;

use crate::candidate::ElectionName;
use crate::error::{Error, ErrorExt, ErrorKind, Operation};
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

    /// Says why a leader starts no work. A worker logs and retries this like any failure, but its shutdown does not fail.
    #[must_use]
    pub fn declined(why: Error) -> Self {
        Self::new(Declined(why))
    }

    /// Wraps the payload of a panic.
    #[must_use]
    pub fn of_panic(panic: &(dyn Any + Send)) -> Self {
        let message = panic.downcast_ref::<&str>().copied();
        let message = message.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
        Self::new(format!("it panicked: {}", message.unwrap_or("no message")))
    }

    /// Whether the work has only passed on that it was told to stop, as `leadership.check()?` does.
    ///
    /// This compares text, because `anyhow`, `io::Error` and transparent wrappers hide the type of what they wrap.
    #[must_use]
    pub fn is_stop(&self) -> bool {
        let text = self.to_string();
        text.contains(STOPPED) || text.contains(&Loss::Closed.to_string())
    }

    pub(crate) fn is_declined(&self) -> bool {
        self.0.is::<Declined>()
    }

    pub(crate) fn log(&self, election: &ElectionName) {
        tracing::error!(%election, error = %self, "the leader's work failed");
    }

    /// What a worker returns if this happens during the shutdown.
    pub(crate) fn at_shutdown(&self, election: &ElectionName) -> Error {
        Error::new(ErrorKind::Unexpected, Operation::Lead)
            .with_election(election)
            .with_message(format!("the work failed during the shutdown: {self}"))
    }
}

/// What a worker returns if a leadership is lost during the shutdown.
pub(crate) fn lost_at_shutdown(loss: Error) -> Error {
    loss.with_message("the leadership was lost before the work had shut down")
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut line = self.0.to_string();
        for cause in successors(self.0.source(), |cause| (*cause).source()).map(ToString::to_string) {
            // Many errors quote their cause themselves.
            if !line.contains(&cause) {
                line = format!("{line}: {cause}");
            }
        }
        f.write_str(&line)
    }
}
