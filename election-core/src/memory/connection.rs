//! [`Connection`]: a simulated network connection from one process to the service.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};

use super::service::Inner;
use super::state::State;
use crate::clock::Instant;
use crate::error::{Error, ErrorKind, Operation, Result};
use crate::util::mutex::Mutex;

/// A connection that can be cut. Requests and responses are then held back, as with TCP, until the attempt times out.
pub(super) struct Connection {
    service: Arc<Inner>,
    up: watch::Sender<bool>,
    crashed: AtomicBool,
    attempt_timeout: Duration,
    pub(super) delay: Mutex<Option<Delay>>,
    pub(super) fault: Mutex<Option<Fault>>,
}

pub(super) type Delay = Arc<dyn Fn(Operation) -> Duration + Send + Sync>;
pub(super) type Fault = Arc<dyn Fn(Operation) -> Option<ErrorKind> + Send + Sync>;

impl Connection {
    pub(super) fn new(service: Arc<Inner>, attempt_timeout: Duration) -> Self {
        Self {
            service,
            up: watch::Sender::new(true),
            crashed: AtomicBool::new(false),
            attempt_timeout,
            delay: Mutex::default(),
            fault: Mutex::default(),
        }
    }

    pub(super) fn service(&self) -> &Arc<Inner> {
        &self.service
    }

    pub(super) fn attempt_timeout(&self) -> Duration {
        self.attempt_timeout
    }

    pub(super) fn sever(&self) {
        self.up.send_replace(false);
    }

    /// Does nothing after a crash.
    pub(super) fn heal(&self) {
        if !self.crashed.load(Ordering::SeqCst) {
            self.up.send_replace(true);
        }
    }

    pub(super) fn crash(&self) {
        self.crashed.store(true, Ordering::SeqCst);
        self.sever();
    }

    /// Sends a request and waits for the response, for at most the attempt timeout.
    ///
    /// The future yields once before the request is served and once after, so that tests can drop it or cut the
    /// connection on either side of the moment it takes effect.
    pub(super) async fn call<T>(
        &self,
        operation: Operation,
        request: impl FnOnce(&mut State, Instant) -> T,
    ) -> Result<T> {
        let exchange = async {
            self.until_up().await;
            self.travel(operation).await;
            self.check_fault(operation)?;
            let stopped = || Error::new(ErrorKind::Unavailable, operation);
            let answer = self.service.serve(request).ok_or_else(stopped)?;
            self.travel(operation).await;
            self.until_up().await;
            Ok(answer)
        };
        let late = |_| Err(Error::new(ErrorKind::Timeout, operation));
        timeout(self.attempt_timeout, exchange).await.unwrap_or_else(late)
    }

    /// Fails if [`fail_requests`](super::fail_requests) selects this request.
    pub(super) fn check_fault(&self, operation: Operation) -> Result<()> {
        let fault = self.fault.lock().clone();
        match fault.and_then(|fault| fault(operation)) {
            Some(kind) => {
                Err(Error::new(kind, operation).with_message("`fail_requests` has failed the request"))
            }
            None => Ok(()),
        }
    }

    async fn travel(&self, operation: Operation) {
        let delay = self.delay.lock().clone().map_or(Duration::ZERO, |delay| delay(operation));
        if delay.is_zero() { yield_now().await } else { sleep(delay).await }
    }

    async fn until_up(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.up.subscribe().wait_for(|up| *up).await;
    }

    /// Waits until the connection is known to be broken: immediately if the service is stopped, and after the attempt
    /// timeout if the connection is cut. Cancel safe.
    pub(super) async fn broken(&self) {
        let mut up = self.up.subscribe();
        let mut running = self.service.running();
        loop {
            tokio::select! {
                _ = running.wait_for(|running| !running) => return,
                _ = up.wait_for(|up| !up) => {}
            }
            if timeout(self.attempt_timeout, self.until_up()).await.is_err() {
                return;
            }
        }
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection").field("up", &*self.up.borrow()).finish_non_exhaustive()
    }
}
