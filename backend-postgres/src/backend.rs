//! Implements [`Backend`] for [`Postgres`], so that `election_core::Coordinator` can run on PostgreSQL.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use election_core::backend::{Backend, BackendConfig, LeaderFeed, ListedQueue, Revoke, Sessions};
use election_core::{
    Candidate, CandidateStatus, Checkpoint, ElectionName, Leader, Operation, Result, SessionOptions,
};
use tokio::sync::Notify;

use crate::campaign::Record;
use crate::config::Config;
use crate::database::Database;
use crate::session_row::Session;
use crate::shared::Postgres;
use crate::{checkpoint, mailbox, observe};

impl BackendConfig for Config {
    type Backend = Postgres;
}

impl Backend for Postgres {
    type Config = Config;
    type Record = Record;

    async fn new(config: Config) -> Result<Self> {
        Ok(Self { database: Arc::new(Database::new(config).await?), known: Arc::default() })
    }

    fn options(&self) -> &SessionOptions {
        &self.database.config.session
    }

    async fn record(
        self: &Arc<Self>,
        session: &Arc<Session>,
        election: &ElectionName,
        candidate: &Candidate,
    ) -> Result<Record> {
        Record::new(session, election, candidate).await
    }

    async fn list(&self, sessions: &Sessions<Self>, election: &ElectionName) -> Result<Vec<CandidateStatus>> {
        observe::list(&*sessions.current(Operation::Observe).await?, election).await
    }

    async fn read_queues(
        &self,
        sessions: &Sessions<Self>,
        elections: &[ElectionName],
    ) -> Result<HashMap<ElectionName, ListedQueue>> {
        observe::queues(&*sessions.current(Operation::Observe).await?, elections).await
    }

    async fn confirm_leader(&self, sessions: &Sessions<Self>, election: &ElectionName) -> Result<bool> {
        observe::confirm_leader(&*sessions.current(Operation::Observe).await?, election).await
    }

    async fn follow(
        &self,
        sessions: &Sessions<Self>,
        election: &ElectionName,
        feed: &mut LeaderFeed,
    ) -> Result<()> {
        observe::follow(sessions, self.options().timeout, election, feed).await
    }

    async fn watch_queue(
        &self,
        sessions: &Sessions<Self>,
        election: &ElectionName,
        changed: &Notify,
    ) -> Result<()> {
        observe::watch_queue(sessions, self.options().timeout, election, changed).await
    }

    async fn leaders(
        &self,
        sessions: &Sessions<Self>,
        prefix: &str,
    ) -> Result<BTreeMap<ElectionName, Leader>> {
        observe::leaders(&*sessions.current(Operation::Observe).await?, prefix).await
    }

    async fn checkpoint(&self, sessions: &Sessions<Self>, election: &ElectionName) -> Result<Checkpoint> {
        checkpoint::read(&*sessions.current(Operation::Checkpoint).await?, election).await
    }

    async fn read_checkpoints(
        &self,
        sessions: &Sessions<Self>,
        elections: &[ElectionName],
    ) -> Result<HashMap<ElectionName, Checkpoint>> {
        checkpoint::read_many(&*sessions.current(Operation::Checkpoint).await?, elections).await
    }

    async fn checkpoints(&self, sessions: &Sessions<Self>) -> Result<Vec<ElectionName>> {
        checkpoint::names(&*sessions.current(Operation::Checkpoint).await?).await
    }

    async fn remove_checkpoint(&self, sessions: &Sessions<Self>, election: &ElectionName) -> Result<bool> {
        checkpoint::remove(&*sessions.current(Operation::Checkpoint).await?, election).await
    }

    async fn send(
        &self,
        sessions: &Sessions<Self>,
        election: &ElectionName,
        to: &str,
        request: &str,
    ) -> Result<()> {
        mailbox::send(&*sessions.current(Operation::Transfer).await?, election, to, request).await
    }

    async fn revoker(mut config: Config) -> Result<impl Revoke> {
        config.listen = Some(false);
        Database::new(config).await
    }
}
