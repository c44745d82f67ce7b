//! [`Shared`]: the state that a coordinator shares with its electors, leaderships and observers.

use election_core::backend::{BusyWarning, Observers, RequestLimiter, Sessions, runtime};
use election_core::{Error, Kind, Operation, Result};
use tokio::sync::oneshot;

use crate::session_service::PostgresSessions;

pub(crate) struct Shared {
    pub(crate) sessions: Sessions<PostgresSessions>,
    pub(crate) observers: Observers,
    /// Requests share one connection, where they run one after another and a poll waits behind them.
    pub(crate) limiter: RequestLimiter,
    pub(crate) timeout: std::time::Duration,
    pub(crate) _busy: BusyWarning,
}

/// Runs a future on its own task, which is cancelled when the caller is dropped. If the caller ran it directly and
/// stopped polling, its unread response would block all later ones on the connection.
pub(crate) async fn run_on_task<T: Send + 'static>(
    operation: Operation,
    future: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    let (mut sender, receiver) = oneshot::channel();
    runtime().spawn(async move {
        tokio::select! {
            biased;
            () = sender.closed() => {}
            output = future => drop(sender.send(output)),
        };
    });
    receiver.await.unwrap_or_else(|_| Err(Error::new(Kind::Unexpected, operation).message("a task panicked")))
}
