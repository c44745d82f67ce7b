//! [`EtcdCoordinator`]: core's coordinator on this backend.

use std::sync::Arc;
use std::time::Duration;

use election_core::backend::{Backend, GenericCoordinator, LeaderFeed, Mutex, Sessions};
use election_core::{Candidate, CandidateStatus, ElectionName, Result, SessionOptions};
use tokio::task::JoinSet;

use crate::backend::Etcd;
use crate::campaign::OwnKey;
use crate::config::Config;
use crate::observe;
use crate::own_record_watch::OwnRecordWatch;
use crate::servers::Servers;
use crate::session::{self, Session};
use crate::watch::Watches;

/// The coordinator on etcd: `EtcdCoordinator::connect(config)`.
pub type EtcdCoordinator = GenericCoordinator<Etcd>;

impl Backend for Etcd {
    type Config = Config;
    type Record = OwnKey;

    async fn new(config: Config) -> Result<Self> {
        let servers = Servers::new(&config).await?;
        let mut comparison = JoinSet::new();
        comparison.spawn(servers.clone().keep_comparing());
        // The watch stream gives up on a silent server after 2.5 heartbeat intervals: within the TTL, and within 5 s.
        let heartbeat = config.timing(Duration::MAX).renew_every.min(Duration::from_secs(2));
        let watches = Watches::start(servers.clone(), heartbeat);
        let own_records = OwnRecordWatch::start(watches.clone());
        Ok(Self { servers, config, watches, own_records, comparison: Mutex::new(comparison) })
    }

    fn options(&self) -> &SessionOptions {
        &self.config.session
    }

    async fn record(
        self: &Arc<Self>,
        session: &Arc<Session>,
        election: &ElectionName,
        candidate: &Candidate,
    ) -> Result<OwnKey> {
        Ok(OwnKey::new(self, session, election, candidate))
    }

    async fn list(&self, sessions: &Sessions<Self>, election: &ElectionName) -> Result<Vec<CandidateStatus>> {
        observe::list(self, sessions, election).await
    }

    async fn follow(
        &self,
        sessions: &Sessions<Self>,
        election: &ElectionName,
        feed: &mut LeaderFeed,
    ) -> Result<()> {
        // It rides out outages by itself, so even a retryable error means that it cannot go on.
        let Err(error) = observe::follow(self, sessions, election, feed).await;
        Err(feed.fail(error))
    }

    async fn end_session(config: Config, handle: &str) -> Result<()> {
        session::end(Servers::new(&config).await?, config.session.timeout, handle).await
    }
}
