//! [`Revoker`]: ends the sessions of dead processes.

use std::fmt;
use std::sync::Arc;

use futures::future::BoxFuture;
use tokio::runtime::Handle;

use super::{Backend, BackendConfig, SessionService};
use crate::error::{ErrorExt, Operation, Result};
use crate::util::runtime::run_on;

/// A backend's requests to look up and end another process's session, which is identified by its
/// [`handle`](super::SessionService::handle).
///
/// An implementation keeps its connection between requests, and reconnects after a failure. Each request must
/// finish within a bounded time.
pub trait Revoke: Send + Sync + 'static {
    /// Returns whether the session exists in the service, without renewing the session. A supervisor calls
    /// this ahead of time, whereas [`end`](Self::end) delays a failover. So do any preparation for `end`
    /// here, such as opening the connection.
    ///
    /// # Errors
    /// As [`Revoker::exists`].
    fn exists(&self, handle: &str) -> impl Future<Output = Result<bool>> + Send;

    /// Removes the session's records. Must be idempotent, and harmless if the session ended long ago.
    ///
    /// # Errors
    /// As [`Revoker::end`].
    fn end(&self, handle: &str) -> impl Future<Output = Result<()>> + Send;

    /// Ends the session only if this service has it, and returns whether it did. In another cluster, the handle could name an
    /// unrelated session.
    ///
    /// # Errors
    /// As [`Revoker::end`].
    fn end_if_exists(&self, handle: &str) -> impl Future<Output = Result<bool>> + Send {
        async { if self.exists(handle).await? { self.end(handle).await.map(|()| true) } else { Ok(false) } }
    }
}

/// A supervisor's connection, which ends the session of a dead process so that its successor need not wait for the TTL.
///
/// A `handle` is what a [session file](crate::session_file) holds. Clones share the connection.
#[derive(Clone)]
pub struct Revoker {
    requests: Arc<dyn BoxedRevoke>,
    runtime: Handle,
    backend: &'static str,
}

impl Revoker {
    /// Creates a revoker for the service that `config` describes. Does not wait for the service, and does not
    /// start a member of an embedded Raft or Paxos group.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if a setting or a file cannot be used.
    ///
    /// # Cancel safety
    /// Cancel safe: it changes nothing.
    pub async fn new<C: BackendConfig>(config: C) -> Result<Self> {
        let runtime = C::Backend::runtime()?;
        let requests = run_on(&runtime, C::Backend::revoker(config)).await;
        let requests = Arc::new(requests.map_err(|error| error.with_backend(C::Backend::BACKEND))?);
        Ok(Self { requests, runtime, backend: C::Backend::BACKEND })
    }

    /// Returns whether this service has the session. If not, the session has ended, or is in another database or cluster.
    /// On Kubernetes a session exists only while it has a candidate.
    ///
    /// Call this while the session's process is still alive. The call opens the connection, so that a later
    /// failover does not have to wait for it.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if `handle` belongs to another backend. Also fails
    /// if the service rejects the credentials, or does not answer within the timeout.
    ///
    /// # Cancel safety
    /// Cancel safe: it changes nothing.
    pub async fn exists(&self, handle: &str) -> Result<bool> {
        self.run(Operation::Connect, self.requests.clone().boxed_exists(handle.into())).await
    }

    /// Ends the session, unless it has already ended.
    ///
    /// **The session's process, and every process that it started, must be dead**, or there can be two
    /// leaders. The revoker must also be connected to the service in which the session
    /// [`exists`](Self::exists). This function checks neither condition; `elect revoke` checks both. Nor does it
    /// wait for the [linger](crate::Timing::linger): do that first, so that the dead process's requests can complete.
    ///
    /// # Errors
    /// As [`exists`](Self::exists). The session then expires with its TTL.
    ///
    /// # Cancel safety
    /// Cancel safe: the session ends now or with its TTL.
    pub async fn end(&self, handle: &str) -> Result<()> {
        self.run(Operation::Close, self.requests.clone().boxed_end(handle.into())).await
    }

    async fn run<T: Send + 'static>(&self, operation: Operation, request: Request<T>) -> Result<T> {
        run_on(&self.runtime, request)
            .await
            .map_err(|error| error.with_backend(self.backend).during(operation))
    }
}

impl fmt::Debug for Revoker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Revoker").field(&self.backend).finish()
    }
}

type Request<T> = BoxFuture<'static, Result<T>>;

/// [`Revoke`] as a trait object.
trait BoxedRevoke: Send + Sync {
    fn boxed_exists(self: Arc<Self>, handle: String) -> Request<bool>;
    fn boxed_end(self: Arc<Self>, handle: String) -> Request<()>;
}

impl<R: Revoke> BoxedRevoke for R {
    fn boxed_exists(self: Arc<Self>, handle: String) -> Request<bool> {
        Box::pin(async move { self.exists(&handle).await })
    }

    fn boxed_end(self: Arc<Self>, handle: String) -> Request<()> {
        Box::pin(async move { self.end(&handle).await })
    }
}
