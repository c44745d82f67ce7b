//! [`Config`]: a store, and the settings of the elections in it.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use election_core::backend::{ErrorExt, SessionOptionsExt, TimingExt, check_range, try_runtime};
use election_core::clock::{BootClock, Clock};
use election_core::{Error, Result, SessionOptions, Timing};
use futures::future::{BoxFuture, FutureExt};
use tokio::runtime::Handle;

use crate::error::StoreError;
use crate::store::Store;

pub(crate) const TTL: Duration = Duration::from_secs(10);
pub(crate) const TIMEOUT: Duration = Duration::from_secs(4);
pub(crate) const MAX_TTL: Duration = Duration::from_secs(15);

type Open = dyn Fn() -> BoxFuture<'static, Result<Box<dyn Store>, StoreError>> + Send + Sync;

/// The settings of a [`Coordinator`](election_core::Coordinator).
#[derive(Clone)]
pub struct Config {
    /// The TTL, 10 s by default; the timeout, 4 s; and the other settings that all backends have.
    ///
    /// One request may take half the timeout, and at most a quarter of the TTL.
    pub session: SessionOptions,
    /// The interval between [listings](Store::list) of the store: from 1 ms to a third of the TTL, and a
    /// tenth of the TTL by default. A failover takes about one TTL plus one poll. Without
    /// [hints](Store::changes), a handover takes up to one poll.
    pub poll: Option<Duration>,
    /// The longest TTL that any process may have, 15 s by default. No candidate is elected for this long
    /// after the store may have lost data, and on the store's first use. This applies only to a store that
    /// can lose data, and so implements [`Store::generation`].
    ///
    /// **All candidates must use the same value.** A campaign is refused if its value differs from the stored
    /// value.
    pub max_ttl: Duration,
    /// Whether to open an extra connection three times per `max_ttl`, to detect that the store's address now
    /// leads to another server. `true` by default. This applies only to a store that implements
    /// [`Store::generation`].
    pub check_address: bool,
    /// Whether a write extends the session only if a new connection then reaches the same generation.
    pub(crate) needs_witness: bool,
    /// Whether to check the address of a store without generations, by reading the session's cell on a new connection.
    pub(crate) checks_own_cell: bool,
    /// The explanation for a store that is not [durable](Store::is_durable).
    pub(crate) volatility: &'static str,
    pub(crate) open: Arc<Open>,
}

impl Config {
    /// Creates the default settings for the store that `open` returns.
    ///
    /// `open` is called when the coordinator connects, after each failed request, and to [check the
    /// address](Self::check_address). It runs on the library's own runtime, and must not block. It should
    /// create a new client. If the client is shared with the application, a busy connection pool or a blocked
    /// application runtime can cost the leadership.
    #[must_use]
    pub fn new<S: Store, F>(open: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<S, StoreError>> + Send + 'static,
    {
        Self {
            session: SessionOptions::new(TTL, TIMEOUT),
            poll: None,
            max_ttl: MAX_TTL,
            check_address: true,
            needs_witness: false,
            checks_own_cell: false,
            volatility: "The store has a `generation`, and its `is_durable` returns `false`",
            open: Arc::new(move || Box::pin(open()).map(|store| Ok(Box::new(store?) as _)).boxed()),
        }
    }

    pub(crate) fn timing(&self) -> Timing {
        self.session.adjust(Timing::for_ttl(self.session.ttl), 0)
    }

    pub(crate) fn poll_interval(&self) -> Duration {
        self.poll.unwrap_or(self.session.ttl / 10)
    }

    /// Returns the timeout of one request. It is short enough that an operation or a renewal has time for a
    /// second attempt.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.timing().attempt_timeout.min(self.session.timeout / 2)
    }
}

impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Config")
            .field("session", &self.session)
            .field("poll", &self.poll)
            .field("max_ttl", &self.max_ttl)
            .finish_non_exhaustive()
    }
}

/// Checks the settings that every store has.
pub(crate) fn validate(session: &SessionOptions, poll: Option<Duration>) -> Result<()> {
    session.validate()?;
    session.adjust(Timing::for_ttl(session.ttl), 0).validate(0)?;
    poll.map_or(Ok(()), |poll| check_range("poll", poll, Duration::from_millis(1), session.ttl / 3))
}

/// Checks `max_ttl`, which applies only to a store that can lose data.
pub(crate) fn validate_max_ttl(ttl: Duration, max_ttl: Duration) -> Result<()> {
    check_range("max_ttl", max_ttl, Timing::MIN_TTL, Timing::MAX_TTL)?;
    if ttl > max_ttl {
        return Err(Error::invalid_config(format!(
            "ttl is {ttl:?}, which exceeds max_ttl of {max_ttl:?}: lower `ttl`, or raise `max_ttl` in all candidates. \
             After the store restarts, no leader is elected until `max_ttl` has passed"
        )).into_final());
    }
    Ok(())
}

/// The settings of one kind of store. This trait is not exported from the crate.
pub trait Settings: Send + 'static {
    /// The name of the backend in errors and logs.
    const BACKEND: &'static str;

    /// Validates the settings and their files, and converts them to a `Config`. Must not wait for the store.
    fn into_config(self) -> impl Future<Output = Result<Config>> + Send;

    /// Returns the runtime for the store's requests, as `Backend::runtime` does. Only simulations override
    /// this.
    fn runtime() -> Result<Handle> {
        try_runtime()
    }

    /// Returns the clock that matches the runtime.
    fn clock() -> Arc<dyn Clock> {
        Arc::new(BootClock)
    }
}

impl Settings for Config {
    const BACKEND: &'static str = "store";

    async fn into_config(self) -> Result<Config> {
        Ok(self)
    }
}
