//! [`Retry`]: when to repeat a failed request, and [`ServerList`]: where to send it.

use std::ops::Deref;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::error::{Error, ErrorKind, Result};
use crate::util::backoff::Backoff;

/// A retry policy: decides whether to retry a failed attempt, and sleeps before the next attempt.
///
/// By default, [`Unavailable`](ErrorKind::Unavailable) and [`Timeout`](ErrorKind::Timeout) errors are
/// transient, and are retried. Any other error is a *refusal*, and is not retried.
#[derive(Debug)]
#[must_use]
pub struct Retry {
    started: Instant,
    limit: Duration,
    backoff: Backoff,
    is_transient: fn(&Error) -> bool,
    servers: usize,
    failures: usize,
    /// The number of refusals since the last transient error.
    refusals: usize,
    last_transient: Option<Error>,
}

impl Retry {
    /// Creates a policy that starts no attempt later than `limit` from now. A running attempt is not
    /// interrupted.
    pub fn within(limit: Duration) -> Self {
        Self {
            started: Instant::now(),
            limit,
            backoff: Backoff::default(),
            is_transient: |error| matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Timeout),
            servers: 1,
            failures: 0,
            refusals: 0,
            last_transient: None,
        }
    }

    /// Creates a policy without a time limit.
    pub fn forever() -> Self {
        Self::within(Duration::MAX)
    }

    /// Sets the initial and the maximum ceiling of the [`Backoff`]. The default is 20 ms to 1 s.
    pub fn with_backoff(self, min: Duration, max: Duration) -> Self {
        Self { backoff: Backoff::new(min, max), ..self }
    }

    /// Sets the predicate that decides which errors are transient.
    pub fn retry_if(self, is_transient: fn(&Error) -> bool) -> Self {
        Self { is_transient, ..self }
    }

    /// Sets the number of servers that the attempts rotate through. The policy then sleeps only after each
    /// server has failed. A refusal is final only if all servers refuse in a row, because one may be
    /// misconfigured.
    pub fn with_servers(self, servers: usize) -> Self {
        Self { servers: servers.max(1), ..self }
    }

    /// Returns the time that remains until the limit.
    #[must_use]
    pub fn left(&self) -> Duration {
        self.limit.saturating_sub(self.started.elapsed())
    }

    /// Records the error of a failed attempt, and waits until the next attempt is due.
    ///
    /// # Errors
    /// Fails if there will be no further attempt. Returns `error` itself if it is a final refusal. At the
    /// time limit, returns the last transient error, or `Unavailable` if only some of the servers have
    /// refused.
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub async fn after(&mut self, error: Error) -> Result<()> {
        self.failures += 1;
        if (self.is_transient)(&error) {
            self.refusals = 0;
            self.last_transient = Some(error.clone());
        } else {
            self.refusals += 1;
            if self.refusals == self.servers {
                return Err(error);
            }
        }
        let ends_round = self.failures.is_multiple_of(self.servers);
        // Cap the delay, so that a single sleep does not use up the time in which the service may recover.
        let pause = if ends_round { self.backoff.next_delay().min(self.limit / 8) } else { Duration::ZERO };
        if pause >= self.left() {
            return Err(self.last_transient.take().unwrap_or_else(|| {
                let why = "one server refused the request, and there was no time left to try the others";
                Error::new(ErrorKind::Unavailable, error.operation()).with_message(why).with_source(error)
            }));
        }
        if ends_round {
            sleep(pause).await;
        }
        Ok(())
    }

    /// Repeats `attempt` until it succeeds.
    ///
    /// # Errors
    /// As [`after`](Self::after).
    ///
    /// # Cancel safety
    /// Cancel safe if `attempt` is.
    pub async fn run<T, F: Future<Output = Result<T>>>(
        mut self,
        mut attempt: impl FnMut() -> F,
    ) -> Result<T> {
        loop {
            match attempt().await {
                Ok(done) => return Ok(done),
                Err(error) => self.after(error).await?,
            }
        }
    }
}

/// The servers of one cluster. Requests stick to one server, so that reads and watches see the same state,
/// and move to the next server when it fails.
#[derive(Debug)]
pub struct ServerList<T> {
    servers: Vec<T>,
    current: AtomicUsize,
}

impl<T> ServerList<T> {
    /// Creates the list. Requests go to the first server.
    ///
    /// # Panics
    /// If `servers` is empty.
    #[must_use]
    pub fn new(servers: Vec<T>) -> Self {
        assert!(!servers.is_empty(), "there is no server");
        Self { servers, current: AtomicUsize::new(0) }
    }

    /// Returns the index of the server that requests go to.
    #[must_use]
    pub fn current(&self) -> usize {
        self.current.load(Ordering::Relaxed)
    }

    /// Sends later requests to the server `index`.
    pub fn prefer(&self, index: usize) {
        self.current.store(index % self.len(), Ordering::Relaxed);
    }

    /// Moves from the server `index` to the next server, unless another request has already done so. Many
    /// requests that fail together therefore advance the list by only one server.
    pub fn fail_over(&self, index: usize) {
        let next = (index + 1) % self.len();
        let _ = self.current.compare_exchange(index, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Sends a request to one server after another until it succeeds. `attempt` gets the server's index, and the time
    /// that is left.
    ///
    /// An abandoned attempt may still be applied, so the request must be idempotent. If the request itself
    /// causes an error that every server would return, `attempt` should return that error inside `R`.
    ///
    /// # Errors
    /// As [`Retry::after`].
    ///
    /// # Cancel safety
    /// Cancel safe if `attempt` is.
    pub async fn call<R, F>(&self, retry: Retry, mut attempt: impl FnMut(usize, Duration) -> F) -> Result<R>
    where
        F: Future<Output = Result<R>>,
    {
        let mut retry = retry.with_servers(self.len());
        let mut index = self.current();
        loop {
            match attempt(index, retry.left()).await {
                Ok(response) => return Ok(response),
                Err(error) => {
                    self.fail_over(index);
                    retry.after(error).await?;
                    // After a refusal, go to the next server in order. Concurrent requests may have moved
                    // `current` back to a server that has already refused, and its refusal would then count
                    // twice.
                    index = if retry.refusals > 0 { (index + 1) % self.len() } else { self.current() };
                }
            }
        }
    }
}

impl<T> Deref for ServerList<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.servers
    }
}

#[cfg(test)]
mod tests;
