//! [`PostgresCoordinator`]: core's coordinator on this backend.

use std::sync::Arc;

use election_core::backend::{Backend, GenericCoordinator, LeaderFeed, Sessions};
use election_core::{Candidate, CandidateStatus, ElectionName, Operation, Result, SessionOptions};

use crate::backend::Postgres;
use crate::campaign::Record;
use crate::config::Config;
use crate::database::Database;
use crate::observe;
use crate::session;
use crate::session_row::Session;

/// The coordinator on PostgreSQL: `PostgresCoordinator::connect(config)`.
///
/// It has two connections, one for renewals and one for the rest, unless it uses the application's
/// [client](Config::with_client).
pub type PostgresCoordinator = GenericCoordinator<Postgres>;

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

    async fn end_session(mut config: Config, handle: &str) -> Result<()> {
        config.listen = false;
        session::end(&Database::new(config).await?, handle).await
    }
}
