//! [`Zk`]: the backend, as core's coordinator sees it.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use election_core::backend::{Backend, GenericCoordinator, LeaderFeed, Sessions};
use election_core::{Candidate, CandidateStatus, ElectionName, Result, SessionOptions};
use tokio::sync::Mutex;

use crate::campaign::Record;
use crate::config::Config;
use crate::connect::SessionFactory;
use crate::session::Session;
use crate::{end_session, observe};

/// The coordinator on ZooKeeper: `ZkCoordinator::connect(config)`.
///
/// Only its own client can close a ZooKeeper session, so [`end_session`](GenericCoordinator::end_session) deletes the
/// session's records instead. Finding them takes one read for each election and each candidate under the root.
pub type ZkCoordinator = GenericCoordinator<Zk>;

/// The backend of a [`ZkCoordinator`].
pub struct Zk {
    pub(crate) config: Arc<Config>,
    /// Locked while a session is being opened, and then by `watch` for as long as that session lasts.
    pub(crate) factory: Mutex<SessionFactory>,
    /// Set once the first attempt to open a session has finished.
    pub(crate) attempted: AtomicBool,
    /// Whether opening a session will keep failing until the servers or the credentials are fixed.
    pub(crate) outage_is_permanent: AtomicBool,
}

impl Backend for Zk {
    type Config = Config;
    type Record = Record;

    async fn new(config: Config) -> Result<Self> {
        let factory = SessionFactory::new(config).await?;
        Ok(Self {
            config: factory.config.clone(),
            factory: Mutex::new(factory),
            attempted: AtomicBool::new(false),
            outage_is_permanent: AtomicBool::new(false),
        })
    }

    fn options(&self) -> &SessionOptions {
        &self.config.session
    }

    async fn record(
        self: &Arc<Self>,
        session: &Arc<Session>,
        election: &ElectionName,
        candidate: &Candidate,
    ) -> Result<Record> {
        Record::new(&self.config, session, election, candidate)
    }

    async fn list(&self, sessions: &Sessions<Self>, election: &ElectionName) -> Result<Vec<CandidateStatus>> {
        observe::candidates(&self.config, sessions, &self.config.path(election)).await
    }

    async fn follow(
        &self,
        sessions: &Sessions<Self>,
        election: &ElectionName,
        feed: &mut LeaderFeed,
    ) -> Result<()> {
        observe::follow(self, sessions, &self.config.path(election), feed).await
    }

    async fn end_session(config: Config, handle: &str) -> Result<()> {
        Box::pin(end_session::delete_records(&SessionFactory::new(config).await?, handle)).await
    }
}

impl fmt::Debug for Zk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Zk").field("config", &self.config).finish_non_exhaustive()
    }
}
