//! [`EtcdCoordinator`], and the state that its electors share.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use election_core::backend::{BusyWarning, Observers, Sessions, runtime};
use election_core::clock::{BootClock, Clock};
use election_core::{Kind, Operation, Result};
use etcd_client::Client;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::task::JoinSet;

use crate::config::Config;
use crate::error;
use crate::own_record_watch::OwnRecordWatch;
use crate::servers::{Servers, Timeouts};
use crate::session::EtcdSessions;
use crate::watch::Watches;

/// The connection to an etcd cluster, and the session that carries the candidacies of this process.
///
/// Share it by cloning the `Arc`. It closes on [`close`](election_core::Coordinator::close), or when it and
/// everything created from it (electors, leaderships, observations) has been dropped.
pub struct EtcdCoordinator {
    shared: Arc<Shared>,
    granted_ttl: Arc<OnceLock<Duration>>,
}

/// The state shared by the electors, candidacies and observers of one coordinator.
pub(crate) struct Shared {
    pub(crate) servers: Arc<Servers>,
    pub(crate) config: Config,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) sessions: Sessions<EtcdSessions>,
    pub(crate) watches: Watches,
    pub(crate) own_records: OwnRecordWatch,
    pub(crate) observers: Observers,
    /// Logs a warning when the application's runtime is blocked. It runs on that runtime.
    _busy: BusyWarning,
}

impl Shared {
    /// The timeouts of one user-facing operation.
    pub(crate) fn timeouts(&self) -> Timeouts {
        // Allow three attempts: if one of three servers hangs, the second or third attempt reaches another.
        Timeouts { attempt: self.config.timeout / 3, total: self.config.timeout }
    }
}

impl EtcdCoordinator {
    /// Uses a client that you have configured, for TLS, credentials or a channel that a URL cannot express.
    ///
    /// Configure it with `with_keep_alive`, `with_keep_alive_while_idle(true)` and `with_require_leader(true)`;
    /// otherwise a stream from a partitioned server hangs. If it logs in as a user, add
    /// `with_auto_token_refresh(true)`.
    ///
    /// **All its endpoints must belong to one cluster**, and none to a copy of it, or there may be two leaders.
    /// [`connect`](crate::connect) checks this for the servers of a URL, but a client's endpoints cannot be addressed
    /// individually.
    ///
    /// The client's connections run on the runtime that created it. Blocking all threads of that runtime also stops
    /// the renewals and may cost the leadership. A client created by [`connect`](crate::connect) runs on a dedicated
    /// thread.
    ///
    /// # Errors
    /// As [`connect`](crate::connect).
    ///
    /// # Cancel safety
    /// Cancel safe: a session that was being opened expires with its TTL.
    pub async fn from_client(client: Client, config: Config) -> Result<Arc<Self>> {
        config.validate()?;
        Self::start(Servers::from_client(client), config).await
    }

    /// Boxed, so that it is compiled once, here, and not in every crate that awaits it.
    pub(crate) fn start(servers: Servers, config: Config) -> BoxFuture<'static, Result<Arc<Self>>> {
        let start = async {
            let busy = BusyWarning::start();
            let started = runtime().spawn(Self::open(servers, config, busy)).await;
            started
                .map_err(|panic| error::new(Kind::Unexpected, Operation::Connect).with_source(panic))
                .flatten()
        };
        start.boxed()
    }

    async fn open(servers: Servers, config: Config, busy: BusyWarning) -> Result<Arc<Self>> {
        let (servers, clock): (_, Arc<dyn Clock>) = (Arc::new(servers), Arc::new(BootClock));
        let granted_ttl = Arc::<OnceLock<Duration>>::default();
        let (mut comparison, compared) = (JoinSet::new(), servers.clone());
        comparison.spawn(async move { compared.keep_comparing().await });
        let sessions = EtcdSessions {
            servers: servers.clone(),
            config: config.clone(),
            clock: clock.clone(),
            granted_ttl: granted_ttl.clone(),
            _comparison: comparison,
        };
        let sessions = Sessions::start(sessions, config.timeout);
        sessions.connected().await?;
        // The watch stream gives up on a silent server after 2.5 heartbeat intervals: within the TTL, and within 5 s.
        let heartbeat = config.timing(Duration::MAX).renew_every.min(Duration::from_secs(2));
        let watches = Watches::start(servers.clone(), heartbeat);
        let own_records = OwnRecordWatch::start(watches.clone());
        let observers = Observers::new();
        let shared =
            Shared { servers, config, clock, sessions, watches, own_records, observers, _busy: busy };
        Ok(Arc::new(Self { shared: Arc::new(shared), granted_ttl }))
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// The TTL that the server granted: whole seconds, and at least the server's minimum. `None` until the first
    /// session has been opened.
    #[must_use]
    pub fn granted_ttl(&self) -> Option<Duration> {
        self.granted_ttl.get().copied()
    }
}

impl fmt::Debug for EtcdCoordinator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EtcdCoordinator")
            .field("servers", &self.shared.servers)
            .field("root", &self.shared.config.root)
            .field("granted_ttl", &self.granted_ttl())
            .finish_non_exhaustive()
    }
}
