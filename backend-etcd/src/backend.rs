//! Implements the [`Backend`] trait for etcd.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use election_core::backend::{Backend, BackendConfig, LeaderFeed, ListedQueue, Mutex, Revoke, Sessions};
use election_core::{
    Candidate, CandidateStatus, Checkpoint, ElectionName, Leader, Operation, Result, SessionOptions,
};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use crate::campaign::OwnKey;
use crate::config::Config;
use crate::observe::{self, newest_own_record};
use crate::own_record_watch::OwnRecordWatch;
use crate::revoker::Revoker;
use crate::servers::Servers;
use crate::session::{Session, open_attempt_timeout};
use crate::shared::Etcd;
use crate::watch::Watches;
use crate::{checkpoint, compaction, lag, listing, mailbox};

impl BackendConfig for Config {
    type Backend = Etcd;
}

impl Backend for Etcd {
    type Config = Config;
    type Record = OwnKey;

    async fn new(config: Config) -> Result<Self> {
        let servers = Servers::new(&config).await?;
        let mut server_checks = JoinSet::new();
        server_checks.spawn(servers.clone().keep_comparing());
        server_checks.spawn(lag::replace_hung_connection(servers.clone(), open_attempt_timeout(&config)));
        // The watch stream gives up on a silent server after 2.5 heartbeat intervals. Choose the interval so
        // that this takes no longer than the TTL, and at most 5 s.
        let heartbeat = config.timing(Duration::MAX).renew_every.min(Duration::from_secs(2));
        let watches = Watches::start(servers.clone(), heartbeat);
        let own_records = OwnRecordWatch::start(watches.clone());
        Ok(Self {
            is_version_accepted: config.session.accept_data_loss.into(),
            servers,
            config,
            watches,
            own_records,
            is_mailbox_denied: false.into(),
            is_near_quota: false.into(),
            server_checks: Mutex::new(server_checks),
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
    ) -> Result<OwnKey> {
        Ok(OwnKey::new(self, session, election, candidate))
    }

    async fn list(&self, sessions: &Sessions<Self>, election: &ElectionName) -> Result<Vec<CandidateStatus>> {
        listing::queue(self, election, newest_own_record(sessions)).await
    }

    async fn read_queues(
        &self,
        sessions: &Sessions<Self>,
        elections: &[ElectionName],
    ) -> Result<HashMap<ElectionName, ListedQueue>> {
        listing::queues(self, elections, newest_own_record(sessions)).await
    }

    async fn follow(
        &self,
        sessions: &Sessions<Self>,
        election: &ElectionName,
        feed: &mut LeaderFeed,
    ) -> Result<()> {
        // `observe::follow` retries through outages itself. Any error that it returns, even a retryable one,
        // must therefore end the observers' streams.
        let Err(error) = observe::follow(self, sessions, election, feed).await;
        Err(feed.fail(error))
    }

    async fn watch_queue(&self, _: &Sessions<Self>, election: &ElectionName, changed: &Notify) -> Result<()> {
        listing::watch_queue(self, election, changed).await
    }

    async fn leaders(
        &self,
        sessions: &Sessions<Self>,
        prefix: &str,
    ) -> Result<BTreeMap<ElectionName, Leader>> {
        listing::leaders(self, prefix, newest_own_record(sessions)).await
    }

    async fn checkpoint(&self, sessions: &Sessions<Self>, election: &ElectionName) -> Result<Checkpoint> {
        let read = checkpoint::read(self, election, newest_own_record(sessions));
        Ok(self.servers.limited_read(self.timeouts(), read).await?.0)
    }

    async fn read_checkpoints(
        &self,
        sessions: &Sessions<Self>,
        elections: &[ElectionName],
    ) -> Result<HashMap<ElectionName, Checkpoint>> {
        checkpoint::read_many(self, elections, newest_own_record(sessions)).await
    }

    async fn checkpoints(&self, _: &Sessions<Self>) -> Result<Vec<ElectionName>> {
        checkpoint::names(self).await
    }

    async fn remove_checkpoint(&self, _: &Sessions<Self>, election: &ElectionName) -> Result<bool> {
        checkpoint::remove(self, election).await
    }

    async fn send(&self, sessions: &Sessions<Self>, _: &ElectionName, to: &str, request: &str) -> Result<()> {
        let session = sessions.current(Operation::Transfer).await?;
        // Hold the lease until the response arrives, so that a concurrent renewal does not revoke it.
        let lease = session.lease_with_room(self, Operation::Transfer).await?;
        mailbox::send(self, lease.id, to, request).await
    }

    async fn service_warning(&self, election: &ElectionName) -> Result<Option<String>> {
        compaction::check(self, election).await
    }

    async fn revoker(config: Config) -> Result<impl Revoke> {
        Ok(Revoker { servers: Servers::new(&config).await?, timeout: config.session.timeout })
    }
}
