//! [`PostgresCoordinator`] and its electors.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use election_core::backend::{BusyWarning, Observers, RequestLimiter, Sessions, observe, run_on_task};
use election_core::{
    Candidate, CandidateStatus, Coordinator, ElectionName, Elector, LeaderEvents, Leadership, Operation,
    Result,
};

use crate::campaign::campaign;
use crate::config::Config;
use crate::database::Database;
use crate::error::BACKEND;
use crate::fence::RowFence;
use crate::observe::candidates;
use crate::pool::Pool;
use crate::session_service::PostgresSessions;
use crate::shared::Shared;

/// How many requests are in flight at most: on our own connection, and on a pool, where each takes a connection.
const IN_FLIGHT: usize = 16;
const IN_FLIGHT_ON_A_POOL: usize = 4;

/// The connection of one process to PostgreSQL: one session for all its elections.
///
/// It closes on [`close`](Coordinator::close), or when it and everything created from it has been dropped.
pub struct PostgresCoordinator {
    shared: Arc<Shared>,
    fence: RowFence,
}

impl PostgresCoordinator {
    /// Connects to the servers that `config` names, with two connections: one for renewals and one for the rest.
    ///
    /// If no primary answers, this logs the reason, returns the coordinator and keeps trying in the background, so a
    /// service may start before its database.
    ///
    /// # Errors
    /// Only errors that are not retryable: [`InvalidConfig`](election_core::Kind::InvalidConfig), also if the schema is
    /// missing, the TTL exceeds its `max_ttl`, or two servers are unrelated;
    /// [`PermissionDenied`](election_core::Kind::PermissionDenied) if a server rejects us and no primary answers.
    ///
    /// # Cancel safety
    /// Cancel safe: other processes expire a session that was being opened.
    pub async fn connect(config: Config) -> Result<Arc<Self>> {
        Self::start(config, None).await
    }

    /// Creates a coordinator on the application's client or pool. The servers and the connection settings of `config`
    /// are not used. Prefer [`connect`](Self::connect), because with a pool:
    ///
    /// - Renewals wait for a connection like any query, so an exhausted pool or a blocked runtime costs the leadership.
    ///   A single `Client` does not reconnect, and must not be used for transactions.
    /// - There are no notifications, so a handover takes up to [`Config::poll`].
    /// - **We cannot see the server's warning that a wait for a synchronous standby was cancelled.** A former primary
    ///   on which `pg_cancel_backend` is called can then keep a leader valid beside its successor. Stop the old primary
    ///   before you promote a standby.
    ///
    /// # Errors
    /// As [`connect`](Self::connect).
    ///
    /// # Cancel safety
    /// As [`connect`](Self::connect).
    pub async fn with_pool(pool: impl Pool, config: Config) -> Result<Arc<Self>> {
        Self::start(config, Some(Box::new(pool))).await
    }

    async fn start(config: Config, pool: Option<Box<dyn Pool>>) -> Result<Arc<Self>> {
        let (busy, fence, timeout) = (BusyWarning::start(), RowFence::new(&config.schema)?, config.timeout);
        let in_flight = if pool.is_some() { IN_FLIGHT_ON_A_POOL } else { IN_FLIGHT };
        let service = PostgresSessions::new(Arc::new(Database::new(config, pool)?));
        run_on_task(Operation::Connect, async move {
            let (sessions, limiter) = (Sessions::start(service, timeout), RequestLimiter::new(in_flight));
            sessions.connected().await?;
            let shared =
                Arc::new(Shared { sessions, observers: Observers::new(), limiter, timeout, _busy: busy });
            Ok(Arc::new(Self { shared, fence }))
        })
        .await
    }

    /// Returns the fence for this coordinator's leaderships.
    #[must_use]
    pub fn fence(&self) -> &RowFence {
        &self.fence
    }
}

impl fmt::Debug for PostgresCoordinator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresCoordinator").field("sessions", &self.shared.sessions).finish_non_exhaustive()
    }
}

#[async_trait]
impl Coordinator for PostgresCoordinator {
    fn backend_name(&self) -> &'static str {
        BACKEND
    }

    fn elector(&self, name: &str) -> Result<Arc<dyn Elector>> {
        let election = ElectionName::new(name).map_err(|error| error.with_backend(BACKEND))?;
        Ok(Arc::new(PostgresElector { shared: self.shared.clone(), election }))
    }

    async fn candidates(&self, name: &str) -> Result<Vec<CandidateStatus>> {
        let election = ElectionName::new(name).map_err(|error| error.with_backend(BACKEND))?;
        let (shared, name) = (self.shared.clone(), election.clone());
        let listed = run_on_task(Operation::Observe, async move { candidates(&shared, &name).await }).await;
        listed
            .map_err(|error| error.with_backend(BACKEND).during(Operation::Observe).with_election(&election))
    }

    async fn close(&self) -> Result<()> {
        self.shared.sessions.close().await
    }
}

struct PostgresElector {
    shared: Arc<Shared>,
    election: ElectionName,
}

impl fmt::Debug for PostgresElector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PostgresElector").field(&self.election).finish()
    }
}

#[async_trait]
impl Elector for PostgresElector {
    fn election(&self) -> &ElectionName {
        &self.election
    }

    async fn campaign(&self, candidate: Candidate) -> Result<Leadership> {
        let campaign = campaign(self.shared.clone(), self.election.clone(), candidate);
        let won = run_on_task(Operation::Campaign, campaign).await;
        won.map_err(|error| {
            error.with_backend(BACKEND).during(Operation::Campaign).with_election(&self.election)
        })
    }

    fn observe(&self) -> LeaderEvents {
        observe(self.shared.clone(), self.election.clone())
    }
}
