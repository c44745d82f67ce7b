//! [`ZkCoordinator`], and the state that its electors share.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use election_core::backend::{BusyWarning, Observers, Sessions, runtime};
use election_core::clock::{BootClock, Clock, rounded};
use election_core::{ElectionName, Error, Kind, Operation, Result};
use futures::FutureExt;
use futures::future::BoxFuture;
use zookeeper_client as zk;

use crate::config::Config;
use crate::connect::{ClientSource, SessionFactory};
use crate::ensemble_check::Clients;
use crate::error::{BACKEND, invalid};
use crate::session_service::ZkSessions;

/// The connection of one process to a ZooKeeper ensemble: one session for all its elections.
///
/// It closes on [`close`](election_core::Coordinator::close), or when it and everything created from it has been
/// dropped.
pub struct ZkCoordinator(Arc<Shared>);

/// The state shared by a coordinator and its electors, leaderships and observers.
pub(crate) struct Shared {
    pub(crate) config: Arc<Config>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) sessions: Sessions<ZkSessions>,
    /// Whether opening a session will keep failing until the servers or the credentials are fixed.
    pub(crate) outage_is_permanent: Arc<AtomicBool>,
    pub(crate) observers: Observers,
    _busy: BusyWarning,
}

impl ZkCoordinator {
    /// Connects to the servers that `config` names.
    ///
    /// If no server opens a session within [`Config::timeout`], this logs the reason, returns the coordinator and
    /// keeps trying in the background, so a service may start before ZooKeeper. Until then, campaigns fail with
    /// [`Unavailable`](Kind::Unavailable), which `lead` retries, and observers see
    /// [`Disconnected`](election_core::LeaderEvent::Disconnected).
    ///
    /// # Errors
    /// Only errors that are not retryable: [`InvalidConfig`](Kind::InvalidConfig), also if the servers are not one
    /// ensemble; [`PermissionDenied`](Kind::PermissionDenied) if the credentials are rejected or may not write under
    /// the root.
    ///
    /// # Cancel safety
    /// Cancel safe: a session that was being opened expires with its timeout.
    pub async fn connect(config: Config) -> Result<Arc<Self>> {
        Self::start(config, ClientSource::Servers { granted: None }).await
    }

    /// Creates a coordinator on one client that you have configured (TLS, SASL, a chroot).
    ///
    /// The age of its session is unknown, so two renewals must prove it first, which takes a third of the session
    /// timeout. Pass the only clone of the client: the session and our records last until the last clone is dropped.
    /// Once the session has ended, campaigns fail with [`Closed`](Kind::Closed); use
    /// [`with_clients`](Self::with_clients) to get a new session instead.
    ///
    /// The client runs on the runtime that connected it, so blocking all threads of that runtime stops the renewals.
    /// We cannot see the client's server list: make sure that it names one ensemble.
    ///
    /// # Errors
    /// As [`connect`](Self::connect), and [`Unavailable`](Kind::Unavailable) if no server answers.
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub async fn from_client(client: zk::Client, config: Config) -> Result<Arc<Self>> {
        Self::start(config, ClientSource::Provided(Some(client))).await
    }

    /// Creates a coordinator that gets its clients from a callback (for TLS, SASL or a chroot): one now, and another
    /// whenever a session has ended. The callback receives the servers to connect to: all of [`Config::endpoints`],
    /// or a single one for the check that they are one ensemble. List each server by its own name.
    ///
    /// Each call must open a new connection with a **new** session, which counts as proven from the time of the call.
    /// Request the session timeout in [`Config::ttl`], and set `with_connection_timeout` to a quarter of it. Keep no
    /// clone of the client: until the last clone is dropped, our records stay and block other candidates.
    ///
    /// ```no_run
    /// use std::{sync::Arc, time::Duration};
    /// use election_zk::{Clients, Config, ZkCoordinator, zookeeper_client::Client};
    ///
    /// # async fn connect() -> election_core::Result<()> {
    /// // For TLS depend on `zookeeper-client` with the feature `tls`: it adds `with_tls`, and `secure_connect` in place of `connect`.
    /// // Together with the feature `raft` or `etcd`, rustls has two providers: first install one of them as the default.
    /// let ttl = Duration::from_secs(6);
    /// let clients: Clients = Arc::new(move |servers| {
    ///     Box::pin(async move {
    ///         let connector = Client::connector()
    ///             .with_session_timeout(ttl)
    ///             .with_connection_timeout(ttl / 4)
    ///             .with_fail_eagerly();
    ///         connector.connect(&servers).await
    ///     })
    /// });
    /// let endpoints = ["zk1:2281", "zk2:2281", "zk3:2281"].map(String::from).into();
    /// let coordinator = ZkCoordinator::with_clients(clients, Config { endpoints, ttl, ..Config::default() }).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`connect`](Self::connect).
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub async fn with_clients(clients: Clients, config: Config) -> Result<Arc<Self>> {
        Self::start(config, ClientSource::Clients(clients)).await
    }

    /// Boxed, so that it is compiled once, here, and not in every crate that awaits it.
    fn start(config: Config, source: ClientSource) -> BoxFuture<'static, Result<Arc<Self>>> {
        async {
            let busy = BusyWarning::start();
            let opened = runtime().spawn(Self::open(config, source, busy)).await;
            opened.unwrap_or_else(|panic| {
                Err(Error::new(Kind::Unexpected, Operation::Connect).with_source(panic))
            })
        }
        .boxed()
    }

    async fn open(config: Config, source: ClientSource, busy: BusyWarning) -> Result<Arc<Self>> {
        config.validate()?;
        let is_provided = matches!(source, ClientSource::Provided(_));
        if config.endpoints.is_empty() && !is_provided {
            return Err(invalid("no endpoint is given"));
        }
        let (config, clock): (_, Arc<dyn Clock>) = (Arc::new(config), Arc::new(BootClock));
        let mut factory = SessionFactory::new(config.clone(), clock.clone(), source);
        // A provided client has only one session, so it cannot be retried in the background: return any error now.
        let first = if is_provided { Some(factory.open().await?) } else { None };
        let sessions = ZkSessions::new(factory, first);
        let outage_is_permanent = sessions.outage_is_permanent();
        let sessions = Sessions::start(sessions, config.timeout);
        sessions.connected().await?;
        let observers = Observers::new();
        Ok(Arc::new(Self(Arc::new(Shared {
            config,
            clock,
            sessions,
            outage_is_permanent,
            observers,
            _busy: busy,
        }))))
    }

    /// The session timeout that the servers granted; `None` while there is no session.
    #[must_use]
    pub fn granted_timeout(&self) -> Option<Duration> {
        self.0.sessions.get().map(|session| session.timing.ttl)
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.0
    }
}

impl Shared {
    /// The error for a request that timed out.
    pub(crate) fn unavailable(&self, operation: Operation) -> Error {
        Error::new(Kind::Unavailable, operation).with_backend(BACKEND).with_message(format!(
            "no server of {} answered within {:?}: check that ZooKeeper runs and has a quorum, then retry",
            self.config.servers(),
            rounded(self.config.timeout)
        ))
    }

    /// The path of an election's znode.
    pub(crate) fn path(&self, election: &ElectionName) -> String {
        format!("{}/{election}", self.config.root)
    }
}

impl fmt::Debug for ZkCoordinator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ZkCoordinator")
            .field("config", &self.0.config)
            .field("granted_timeout", &self.granted_timeout())
            .finish()
    }
}
