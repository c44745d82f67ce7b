//! [`Shared`]: the state that a coordinator shares with its electors, leaderships and observers.

use std::sync::Arc;

use election_core::Timing;
use election_core::backend::{BusyWarning, Observers, RequestLimiter, Sessions};

use crate::api::Api;
use crate::pod_label::LeaderLabel;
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
