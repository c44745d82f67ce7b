//! [`RequestLimiter`]: a bound on the requests in flight.

use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep_until};

use crate::clock::rounded;
use crate::error::{Error, ErrorKind, Operation, Result};
use crate::util::mutex::Mutex;

/// Bounds the number of requests in flight. Permits are granted in FIFO order.
///
/// Ten thousand campaigns sent at once would time out together, be retried, and starve renewals. Sent a few at a time,
/// each is answered within milliseconds. Renewals do not take permits.
#[derive(Debug)]
pub struct RequestLimiter {
    limit: usize,
    permits: Semaphore,
    /// When the last request was answered.
    answered: Mutex<Instant>,
}

impl RequestLimiter {
    /// The default limit: enough to saturate a cluster. Further requests would only queue at the server.
    pub const DEFAULT: usize = 64;

    /// Creates a limiter that allows `limit` requests in flight.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        Self { limit, permits: Semaphore::new(limit), answered: Mutex::new(Instant::now()) }
    }

    /// Waits for a permit, as long as the service keeps answering other requests.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] if no request was answered for `timeout`.
    ///
    /// # Cancel safety
    /// Cancel safe, except that the position in the queue is lost.
    pub async fn acquire(&self, timeout: Duration) -> Result<RequestPermit<'_>> {
        self.acquire_many(1, timeout).await
    }

    /// Runs a request with a permit.
    ///
    /// # Errors
    /// The error of [`acquire`](Self::acquire), or of the request.
    ///
    /// # Cancel safety
    /// As the request.
    pub async fn run<T>(&self, timeout: Duration, request: impl Future<Output = Result<T>>) -> Result<T> {
        let permit = self.acquire(timeout).await?;
        request.await.inspect(|_| permit.answered())
    }

    /// Like [`acquire`](Self::acquire), for a large request that counts as `weight` requests. The weight is capped at
    /// the limit.
    ///
    /// # Errors
    /// As [`acquire`](Self::acquire).
    ///
    /// # Cancel safety
    /// As [`acquire`](Self::acquire).
    pub async fn acquire_many(&self, weight: usize, timeout: Duration) -> Result<RequestPermit<'_>> {
        let start = Instant::now();
        let weight = u32::try_from(weight.min(self.limit)).unwrap_or(u32::MAX);
        let permit = self.permits.acquire_many(weight);
        tokio::pin!(permit);
        loop {
            let until = start.max(self.last_answer()) + timeout;
            tokio::select! {
                biased;
                permit = &mut permit => {
                    let permit = permit.map_err(|_| Error::new(ErrorKind::Closed, Operation::Campaign))?;
                    return Ok(RequestPermit { limiter: self, _permit: permit });
                }
                () = sleep_until(until) => if start.max(self.last_answer()) + timeout <= until {
                    return Err(Error::new(ErrorKind::Unavailable, Operation::Campaign).with_message(format!(
                        "no request was answered for {:?}: check that the service is running and reachable",
                        rounded(timeout)
                    )));
                },
            }
        }
    }

    fn last_answer(&self) -> Instant {
        *self.answered.lock()
    }
}

impl Default for RequestLimiter {
    fn default() -> Self {
        Self::new(Self::DEFAULT)
    }
}

/// A permit for one request in flight. Released when dropped.
#[derive(Debug)]
pub struct RequestPermit<'a> {
    limiter: &'a RequestLimiter,
    _permit: SemaphorePermit<'a>,
}

impl RequestPermit<'_> {
    /// Releases the permit and records that the service answered, which restarts the timeout of waiting requests.
    pub fn answered(self) {
        *self.limiter.answered.lock() = Instant::now();
    }
}
