//! [`Shared`]: the state that a coordinator shares with its electors, leaderships and observers.

use std::sync::Arc;

use election_core::backend::{BusyWarning, Observers, RequestLimiter, Sessions, runtime};
use election_core::{Error, Kind, Operation, Result, Timing};
use tokio::sync::oneshot;

use crate::api::Api;
use crate::label::LeaderLabel;
use crate::rights::Rights;
use crate::session::KubernetesSessions;
use crate::watch::Elections;

pub(crate) struct Shared {
    pub(crate) api: Api,
    pub(crate) timing: Timing,
    pub(crate) sessions: Sessions<KubernetesSessions>,
    pub(crate) elections: Arc<Elections>,
    pub(crate) observers: Observers,
    pub(crate) rights: Rights,
    pub(crate) label: Option<Arc<LeaderLabel>>,
    /// Each request in flight takes a connection. Renewals have a limit of their own.
    pub(crate) limiter: RequestLimiter,
    pub(crate) _busy: BusyWarning,
}

/// Runs a future on its own task, which is cancelled when the caller is dropped. If the caller ran it directly and
/// stopped polling, it could hold a lock that other requests wait for.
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
