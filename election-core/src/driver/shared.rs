//! [`Shared`]: the state of a coordinator.

use std::sync::Arc;

use tokio::runtime::Handle;

use super::grant::Grants;
use super::observe_queue::QueueObservers;
use crate::backend::feed::Observers;
use crate::backend::outage::retryable_if;
use crate::backend::{Backend, HandleStore, Sessions};
use crate::candidate::ElectionName;
use crate::clock::{BootClock, Clock};
use crate::elector::CandidateStatus;
use crate::error::{Error, ErrorExt, ErrorKind, Operation, Result};
use crate::util::runtime::run_on;
use crate::worker::registry::Registry;

/// The state of a coordinator. The coordinator and each of its electors, candidacies and observers keep it
/// alive.
pub(crate) struct Shared<B: Backend> {
    pub(crate) backend: Arc<B>,
    pub(crate) sessions: Sessions<B>,
    pub(super) runtime: Handle,
    pub(super) grants: Arc<Grants>,
    pub(super) observers: Observers,
    pub(super) queue_observers: QueueObservers,
    pub(super) registry: Arc<Registry>,
    pub(super) clock: Arc<dyn Clock>,
}

impl<B: Backend> Shared<B> {
    /// Implements [`Coordinator::connect`](crate::Coordinator::connect).
    pub(crate) async fn connect(config: B::Config) -> Result<Arc<Self>> {
        let connect = async {
            let shared = Self::start(B::new(config).await?, Arc::new(BootClock));
            match shared.backend.connected(&shared.sessions).await {
                Err(error) if error.is_retryable() => {
                    tracing::warn!(%error, "not connected yet: retrying in the background");
                    shared.sessions.outage.begin();
                }
                Err(error) => return Err(error),
                Ok(()) => shared.sessions.outage.accepted(),
            }
            Ok(shared)
        };
        run_on(&B::runtime()?, connect).await.map_err(|error| error.with_backend(B::BACKEND))
    }

    /// Starts a coordinator on the current runtime.
    pub(crate) fn start(backend: B, clock: Arc<dyn Clock>) -> Arc<Self> {
        let (backend, runtime) = (Arc::new(backend), Handle::current());
        let options = backend.options();
        let handles = HandleStore::new(options, B::BACKEND);
        let grants = Arc::<Grants>::default();
        let sessions = Sessions::spawn(backend.clone(), options.timeout, handles, grants.clone());
        let registry =
            Arc::new(Registry::new(runtime.clone(), options.timeout, backend.shutdowns().cloned()));
        Arc::new(Self {
            backend,
            sessions,
            runtime,
            grants,
            observers: Observers::default(),
            queue_observers: QueueObservers::default(),
            registry,
            clock,
        })
    }

    /// Decides [whether an error is retryable](ErrorKind#which-errors-end-a-worker). Every error of the backend
    /// passes through here on its way to the application.
    pub(super) fn classify(
        &self,
        error: Error,
        operation: Operation,
        election: Option<&ElectionName>,
    ) -> Error {
        let mut error = error.with_backend(B::BACKEND).during(operation);
        let mut has_worked = self.sessions.outage.is_locked_out(&*self.backend, &error);
        if let Some(election) = election {
            has_worked |= self.registry.tracker(election).has_worked(&error, self.backend.options().timeout);
            error = error.with_election(election);
        }
        retryable_if(has_worked, error)
    }

    /// Runs [`Backend::list`].
    pub(super) async fn list(self: &Arc<Self>, election: &ElectionName) -> Result<Vec<CandidateStatus>> {
        let shared = self.clone();
        let name = election.clone();
        let list = async move { shared.backend.list(&shared.sessions, &name).await };
        self.request(Operation::Observe, Some(election), list).await
    }

    /// Runs [`Backend::confirm_leader`], for as long as the coordinator is open.
    pub(super) async fn confirm_leader(self: &Arc<Self>, election: &ElectionName) -> Result<bool> {
        let shared = self.clone();
        let name = election.clone();
        let confirm = async move {
            tokio::select! {
                biased;
                () = shared.sessions.closed() => Err(Error::new(ErrorKind::Closed, Operation::Observe)),
                is_alive = shared.backend.confirm_leader(&shared.sessions, &name) => is_alive,
            }
        };
        self.request(Operation::Observe, Some(election), confirm).await
    }

    /// Runs a request that belongs to no candidacy on the backend's runtime.
    pub(super) async fn request<T: Send + 'static>(
        &self,
        operation: Operation,
        election: Option<&ElectionName>,
        request: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let within = |error| self.classify(error, operation, election);
        self.sessions.check_process().and_then(|()| self.sessions.check_open()).map_err(within)?;
        run_on(&self.runtime, request).await.map_err(within).inspect(|_| self.sessions.outage.accepted())
    }
}
