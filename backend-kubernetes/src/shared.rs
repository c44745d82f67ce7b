//! [`Kubernetes`]: the settings and connections that the sessions, campaigns and observers of one coordinator share.

use std::fmt;
use std::sync::Arc;

use election_core::backend::RequestLimiter;
use election_core::clock::RawInstant;
use election_core::{Result, SessionOptions, Timing};
use tokio::sync::Mutex;
use tokio::task::AbortHandle;

use crate::api::{Api, retry};
use crate::object::OwnerReference;
use crate::permissions::Permissions;
use crate::pod_label::LeaderLabel;
use crate::watch::Elections;

/// The Kubernetes backend of a [`Coordinator`](election_core::Coordinator).
pub struct Kubernetes {
    pub(crate) api: Api,
    pub(crate) options: SessionOptions,
    pub(crate) timing: Timing,
    pub(crate) checks_address: bool,
    /// The pod that owns the session Leases, so that Kubernetes deletes them together with the pod.
    pub(crate) owner: Option<OwnerReference>,
    pub(crate) elections: Arc<Elections>,
    /// The task that watches the elections.
    pub(crate) watch: AbortHandle,
    /// When to read the session Leases of the waiting candidates again. The mutex is held during that read.
    pub(crate) waiters_due: Mutex<RawInstant>,
    pub(crate) permissions: Permissions,
    pub(crate) label: Option<Arc<LeaderLabel>>,
    /// Limits the requests in flight, because each takes a connection. Renewals have a separate limit.
    pub(crate) limiter: RequestLimiter,
}

impl Kubernetes {
    /// Sends a request when the limiter allows it.
    pub(crate) async fn limited<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        self.limiter.run(self.api.timeout, request).await
    }

    /// Like `limited`, but retries transient failures until the timeout.
    pub(crate) async fn retried<T, F: Future<Output = Result<T>>>(
        &self,
        request: impl Fn() -> F,
    ) -> Result<T> {
        retry(self.api.timeout).run(|| self.limited(request())).await
    }
}

impl fmt::Debug for Kubernetes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Kubernetes").field("namespace", &self.api.namespace).finish_non_exhaustive()
    }
}
