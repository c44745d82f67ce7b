//! [`TimeLimit`]: the time that a request has left.

use std::time::Duration;

use election_core::clock::rounded;
use election_core::{BoxError, Error, ErrorKind, Operation, Result};
use tokio::time::{Instant, timeout_at};

use crate::error::from_client;

#[derive(Clone, Copy)]
pub(crate) struct TimeLimit {
    pub(crate) operation: Operation,
    pub(crate) timeout: Duration,
    pub(crate) deadline: Instant,
}

impl TimeLimit {
    pub(crate) fn start(operation: Operation, timeout: Duration) -> Self {
        Self { operation, timeout, deadline: Instant::now() + timeout }
    }

    /// Awaits one step of the request, and translates its error.
    pub(crate) async fn wait<T>(self, step: impl Future<Output = Result<T, BoxError>>) -> Result<T> {
        let outcome = timeout_at(self.deadline, step).await.map_err(|_| self.exceeded())?;
        outcome.map_err(|error| from_client(error, self.operation))
    }

    pub(crate) fn exceeded(self) -> Error {
        Error::new(ErrorKind::Timeout, self.operation).with_message(format!(
            "no answer within {:?}: check that the primary and its synchronous standbys are reachable, and that no other \
             program holds a lock in the election schema; if the servers are just slow, raise `{}`",
            rounded(self.timeout),
            if self.operation == Operation::Renew { "ttl" } else { "timeout" }
        ))
    }
}
