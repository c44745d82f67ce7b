//! [`RaftCoordinator`]: the client side from `election-embedded`, plus this process's member if it has one.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use election_core::{CandidateStatus, Coordinator, Elector, Error, Result};
use election_embedded::Backend;
use election_embedded::elector::{self, EmbeddedCoordinator, Timeouts};
use election_embedded::network::ClusterClient;
use tokio::sync::watch;

use crate::config::{BACKEND, RaftConfig};
use crate::error::NodeError;
use crate::node::supervisor::Supervisor;

struct Raft;

impl Backend for Raft {
    const NAME: &str = BACKEND;
}

/// A coordinator on an embedded Raft group: a member of it, or a client.
///
/// Clones share one session and one member. When the last clone, elector, leadership and observer is dropped, the
/// session is closed and the member stops in the background. [`close`](Coordinator::close) does the same and waits for
/// it.
#[derive(Clone)]
pub struct RaftCoordinator {
    client: EmbeddedCoordinator<Raft>,
    config: Arc<RaftConfig>,
    /// Why the embedded member has stopped permanently. `None` in a client.
    member_failed: Option<watch::Receiver<Option<NodeError>>>,
}

impl RaftCoordinator {
    /// Connects to the group.
    ///
    /// A member starts without waiting for the others, so you can start them one by one, in any order. A client waits
    /// until its session is open.
    ///
    /// Transient failures are not errors: the group is not up yet, the member's own name does not resolve, its address
    /// is not assigned, or its port is still in use. After [`RaftConfig::timeout`] they are logged, and connecting
    /// continues in the background. Until it succeeds, campaigns fail with a retryable error and observers see
    /// [`Disconnected`](election_core::LeaderEvent::Disconnected).
    ///
    /// # Errors
    /// `InvalidConfig` if the configuration or a certificate file is invalid, if the data directory belongs to another
    /// group or member, or if the other members refuse this process. `PermissionDenied` if either side rejects the
    /// other's certificate, or if the process may not read its data or listen on its port.
    ///
    /// # Cancel safety
    /// Dropping the future stops what was started.
    pub async fn connect(config: RaftConfig) -> Result<Self> {
        config.validate()?;
        let security = config.security()?;
        tracing::info!(members = config.members.len(), "{}", config.failover_summary());
        let member = match &config.node {
            Some(own) => Some(Supervisor::start(config.clone(), own.clone(), security.clone()).await?),
            None => None,
        };
        let (own, member_failed) = member.as_ref().map(|member| (member.local(), member.failure())).unzip();
        // Allow for a slow disk: a request that times out is sent again, which adds to the load. Renewals detect a
        // hanging member sooner.
        let attempt = config.session.attempt_timeout.max(config.raft.election_max * 2);
        let group = || ClusterClient::new(&config.cluster, &config.by_id(), own, attempt, &security);
        let observe = config.raft.election_max * 2 + config.session.attempt_timeout;
        let timeouts = Timeouts { session: config.session, request: config.timeout, observe };
        let shutdown = async move {
            if let Some(member) = member {
                member.shutdown().await;
            }
        };
        let client =
            EmbeddedCoordinator::start(group, timeouts, config.session_file.clone(), Box::pin(shutdown));
        if config.node.is_none() {
            client.connected().await?;
        }
        Ok(Self { client, config: Arc::new(config), member_failed })
    }

    /// Waits until the embedded member has stopped permanently, and returns why: for example, it was removed or its
    /// data is damaged. The coordinator keeps working as a client of the other members, as it does while a member waits
    /// to restart after a transient failure such as a full disk. In a client this never returns.
    ///
    /// # Cancel safety
    /// Cancel safe: it holds no state.
    pub async fn member_failed(&self) -> Error {
        let Some(mut failed) = self.member_failed.clone() else { return std::future::pending().await };
        let found = failed.wait_for(Option::is_some).await.ok().and_then(|error| error.clone());
        match found {
            Some(error) => error.into(),
            // A clean shutdown is not a failure.
            None => std::future::pending().await,
        }
    }

    /// The id of the current session, if one is open. [`Admin::end_session`](crate::Admin::end_session) takes
    /// it.
    #[must_use]
    pub fn session_id(&self) -> Option<u64> {
        self.client.session_id()
    }

    /// The configuration it was connected with.
    #[must_use]
    pub fn config(&self) -> &RaftConfig {
        &self.config
    }
}

/// Ends another process's session, as a client even if that process was a member.
pub(crate) async fn end_session(config: RaftConfig, handle: &str) -> Result<()> {
    let config = RaftConfig { node: None, ..config };
    let attempt = config.session.attempt_timeout.max(config.raft.election_max * 2);
    let group = ClusterClient::new(&config.cluster, &config.by_id(), None, attempt, &config.security()?);
    elector::end_session::<Raft>(&group, handle, config.timeout).await
}

#[async_trait]
impl Coordinator for RaftCoordinator {
    fn backend_name(&self) -> &'static str {
        self.client.backend_name()
    }

    fn elector(&self, name: &str) -> Result<Arc<dyn Elector>> {
        self.client.elector(name)
    }

    async fn candidates(&self, name: &str) -> Result<Vec<CandidateStatus>> {
        self.client.candidates(name).await
    }

    async fn close(&self) -> Result<()> {
        self.client.close().await
    }
}

impl fmt::Debug for RaftCoordinator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RaftCoordinator")
            .field("cluster", &self.config.cluster)
            .field("client", &self.client)
            .field("node", &self.config.node.as_ref().map(|node| node.id))
            .finish()
    }
}
