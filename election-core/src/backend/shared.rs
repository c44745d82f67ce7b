//! [`Shared`]: the state of a coordinator.

use std::sync::Arc;

use tokio::runtime::Handle;

use super::feed::Observers;
use super::{Backend, Sessions};
use crate::clock::Clock;
use crate::leader_status::Statuses;

/// Kept alive by the coordinator and by each of its electors, candidacies and observers.
pub(crate) struct Shared<B: Backend> {
    pub(crate) backend: Arc<B>,
    pub(crate) sessions: Sessions<B>,
    pub(super) runtime: Handle,
    pub(super) observers: Observers,
    pub(super) statuses: Statuses,
    pub(super) clock: Arc<dyn Clock>,
}
