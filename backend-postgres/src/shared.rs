//! [`Shared`]: the state that a coordinator shares with its electors, leaderships and observers.

use election_core::backend::{BusyWarning, Observers, RequestLimiter, Sessions};

use crate::session_service::PostgresSessions;

pub(crate) struct Shared {
    pub(crate) sessions: Sessions<PostgresSessions>,
    pub(crate) observers: Observers,
    /// Requests share one connection, where they run one after another and a poll waits behind them.
    pub(crate) limiter: RequestLimiter,
    pub(crate) timeout: std::time::Duration,
    pub(crate) _busy: BusyWarning,
}
