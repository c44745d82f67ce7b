//! [`Retry`]: when to repeat a failed request, and [`ServerList`]: where to send it.

use std::ops::Deref;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::error::{Error, ErrorExt, ErrorKind, Result};
use crate::util::backoff::Backoff;

/// Decides whether a failed attempt is repeated, and pauses before the next one.
///
/// By default, [`Unavailable`](ErrorKind::Unavailable) and [`Timeout`](ErrorKind::Timeout) are repeated, and any other error is a
/// refusal, which is final.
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
    /// Starts no attempt later than `limit` from now. It does not interrupt one.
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

    /// Repeats without a time limit.
    pub fn forever() -> Self {
        Self::within(Duration::MAX)
    }

    /// Sets the bounds of the pauses: see [`Backoff`]. The default is 20 ms to 1 s.
    pub fn with_backoff(self, min: Duration, max: Duration) -> Self {
        Self { backoff: Backoff::new(min, max), ..self }
    }

    /// Sets which errors are repeated.
    pub fn retry_if(self, is_transient: fn(&Error) -> bool) -> Self {
        Self { is_transient, ..self }
    }

    /// Says that the attempts go to this many servers in turn. It then pauses only after each has failed, and a refusal
    /// is final only if all refuse in a row: one server may be configured differently.
    pub fn among(self, servers: usize) -> Self {
        Self { servers: servers.max(1), ..self }
    }

    /// Returns the time until the limit.
    #[must_use]
    pub fn left(&self) -> Duration {
        self.limit.saturating_sub(self.started.elapsed())
    }

    /// Takes the error of an attempt, and returns when the next one is due.
    ///
    /// # Errors
    /// If there is no next attempt: `error` if it is a final refusal; at the time limit, the last transient error, or
    /// `Unavailable` if only some of the servers have refused.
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
        // A long pause would use up the time in which the service may come back.
        let pause = if ends_round { self.backoff.next_delay().min(self.limit / 8) } else { Duration::ZERO };
        if pause >= self.left() {
            return Err(self.last_transient.take().unwrap_or_else(|| {
                let why = "one server refused, and there was no time left to ask the others";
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

/// The servers of one cluster. Requests stick to one of them, which gives reads and watches the same view, and move to
/// the next when it fails.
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

    /// Moves from the server `index` to the next, unless another request already has. So a thousand requests that fail
    /// together move by one server.
    pub fn fail_over(&self, index: usize) {
        let next = (index + 1) % self.len();
        let _ = self.current.compare_exchange(index, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Sends a request to one server after another until it succeeds. `attempt` gets the server's index, and the time
    /// that is left.
    ///
    /// An abandoned attempt may still be applied, so the request must be idempotent. Return an error that the request
    /// itself caused, and that no other server would change, inside `R`.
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
        let mut retry = retry.among(self.len());
        let mut index = self.current();
        loop {
            match attempt(index, retry.left()).await {
                Ok(response) => return Ok(response),
                Err(error) => {
                    self.fail_over(index);
                    retry.after(error).await?;
                    // Other requests may have moved back to a server that has refused, whose refusal would count twice.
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
