//! [`Shared`]: the state of a coordinator.

use std::sync::Arc;

use tokio::runtime::Handle;

use super::feed::Observers;
use super::{Backend, Sessions};
use crate::candidate::ElectionName;
use crate::clock::Clock;
use crate::error::{Error, Kind, Operation, Result};
use crate::leader_status::Statuses;
use crate::runtime::run_on;

/// Kept alive by the coordinator and by each of its electors, candidacies and observers.
pub(crate) struct Shared<B: Backend> {
    pub(crate) backend: Arc<B>,
    pub(crate) sessions: Sessions<B>,
    pub(super) runtime: Handle,
    pub(super) observers: Observers,
    pub(super) statuses: Statuses,
    pub(super) clock: Arc<dyn Clock>,
}

impl<B: Backend> Shared<B> {
    /// Runs [`Backend::confirm_leader`], for as long as the coordinator is open.
    pub(super) async fn confirm_leader(self: &Arc<Self>, election: &ElectionName) -> Result<bool> {
        let shared = self.clone();
        let name = election.clone();
        let confirm = async move {
            tokio::select! {
                biased;
                () = shared.sessions.closed() => Err(Error::new(Kind::Closed, Operation::Observe)),
                is_alive = shared.backend.confirm_leader(&shared.sessions, &name) => is_alive,
            }
        };
        let confirmed = match self.sessions.check_process() {
            Ok(()) => run_on(&self.runtime, confirm).await,
            Err(forked) => Err(forked),
        };
        confirmed.map_err(|error| error.within(B::BACKEND, Operation::Observe, election.as_str()))
    }
}
