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
    /// The time between two [listings](Store::list): 1 ms to a third of the TTL, and a tenth of it by default. A takeover
    /// takes about a TTL and one poll. Without [hints](Store::changes), a handover takes up to one poll.
    pub poll: Option<Duration>,
    /// Only for a store with [generations](Store::generation): the longest TTL that any process may have, 15 s by default.
    /// No candidate is elected for this long after the store may have lost data, and on its first use.
    ///
    /// **All candidates must have the same.** A campaign with another value than the stored one is refused.
    pub max_ttl: Duration,
    /// Only for a store with generations: whether to open it three more times per `max_ttl`, to notice that its address now
    /// leads to another server. `true` by default.
    pub check_address: bool,
    pub(crate) open: Arc<Open>,
}

impl Config {
    /// Creates the default settings for the store that `open` returns.
    ///
    /// `open` is called when the coordinator connects, after each failed request, and to [check the
    /// address](Self::check_address). It runs on the library's own runtime, and must not block. It should make a new
    /// client: one that the application shares costs the leadership when its pool is busy or its runtime is blocked.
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
            open: Arc::new(move || open().map(|store| Ok(Box::new(store?) as _)).boxed()),
        }
    }

    pub(crate) fn timing(&self) -> Timing {
        self.session.adjust(Timing::for_ttl(self.session.ttl))
    }

    pub(crate) fn poll_interval(&self) -> Duration {
        self.poll.unwrap_or(self.session.ttl / 10)
    }

    /// Leaves an operation, and a renewal, the time for a second attempt.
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
    session.adjust(Timing::for_ttl(session.ttl)).validate(0)?;
    poll.map_or(Ok(()), |poll| check_range("poll", poll, Duration::from_millis(1), session.ttl / 3))
}

/// Checks the setting of a store with generations.
pub(crate) fn validate_max_ttl(ttl: Duration, max_ttl: Duration) -> Result<()> {
    check_range("max_ttl", max_ttl, Timing::MIN_TTL, Timing::MAX_TTL)?;
    if ttl > max_ttl {
        return Err(Error::invalid_config(format!(
            "ttl is {ttl:?}, and max_ttl is {max_ttl:?}: lower ttl, or raise max_ttl in all candidates, which is also the \
             time without a leader after a restart of the store"
        )));
    }
    Ok(())
}

/// The settings of one kind of store. It is not exported.
pub trait Settings: Send + 'static {
    /// The name in errors and logs.
    const BACKEND: &'static str;

    /// Checks the settings and their files. It must not wait for the store.
    fn into_config(self) -> impl Future<Output = Result<Config>> + Send;

    /// As `Backend::runtime`: only a simulation needs another.
    fn runtime() -> Result<Handle> {
        try_runtime()
    }

    /// The clock of that runtime.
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
