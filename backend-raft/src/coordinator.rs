//! [`RaftCoordinator`]: what the electors of one process share.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use election_core::{CandidateStatus, Coordinator, Elector, Error, Result};
use election_embedded::Backend;
use election_embedded::elector::{EmbeddedCoordinator, Timeouts};
use tokio::sync::watch;

use crate::config::{BACKEND, RaftConfig};
use crate::error::NodeError;
use crate::network::ClusterClient;
use crate::node::supervisor::Supervisor;

struct Raft;

impl Backend for Raft {
    const NAME: &str = BACKEND;
}

/// A coordinator on an embedded Raft group: a member of it, or a client.
///
/// Clones share everything. When the last clone, elector, leadership and observation is dropped, the session
/// is closed and the member stops, in the background; [`close`](Coordinator::close) does the same and waits.
#[derive(Clone)]
pub struct RaftCoordinator {
    client: EmbeddedCoordinator<Raft>,
    config: Arc<RaftConfig>,
    /// Why the embedded member has stopped for good. `None` in a client.
    member_failed: Option<watch::Receiver<Option<NodeError>>>,
}

impl RaftCoordinator {
    /// Connects to the group.
    ///
    /// A member starts without waiting for the others, so you can start them one by one, in any order. A client waits
    /// until its session is open.
    ///
    /// What may pass by itself is no error: the group is not up yet, the member's own name does not resolve yet, its address
    /// is not assigned yet, its port is still taken. After [`RaftConfig::timeout`] that is logged, and connecting goes on in
    /// the background. Until it has succeeded campaigns fail with a retryable error, and observers see
    /// [`Disconnected`](election_core::LeaderEvent::Disconnected).
    ///
    /// # Errors
    /// `InvalidConfig` if the configuration cannot work, if a certificate file is not in order, if the data
    /// directory belongs to another group or member, or if the other members refuse this process;
    /// `PermissionDenied` if it and the members do not accept each other's certificates, or if it may not read its data or
    /// listen on its port.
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
        // Long enough for a slow disk: a request that is given up is sent again, and makes it slower still. A
        // member that hangs is noticed earlier, by the renewals.
        let attempt = config.session.attempt_timeout.max(config.raft.election_max * 2);
        let group = || ClusterClient::new(&config.cluster, &config.by_id(), own, attempt, &security);
        let observe = config.raft.election_max * 2 + config.session.attempt_timeout;
        let timeouts = Timeouts { session: config.session, request: config.timeout, observe };
        let shutdown = async move {
            if let Some(member) = member {
                member.shutdown().await;
            }
        };
        let client = EmbeddedCoordinator::start(group, timeouts, Box::pin(shutdown));
        if config.node.is_none() {
            client.connected().await?;
        }
        Ok(Self { client, config: Arc::new(config), member_failed })
    }

    /// Waits until the embedded member has stopped for good, and says why: it was removed, say, or its data are
    /// damaged. The coordinator then goes on as a client of the other members. (It also does so while a member that
    /// stopped for a passing reason, such as a full disk, waits to be restarted.) In a client this waits for ever.
    ///
    /// # Cancel safety
    /// Cancel safe: it holds no state.
    pub async fn member_failed(&self) -> Error {
        let Some(mut failed) = self.member_failed.clone() else { return std::future::pending().await };
        let found = failed.wait_for(Option::is_some).await.ok().and_then(|error| error.clone());
        match found {
            Some(error) => error.into(),
            // The member was shut down in good order: that is no failure.
            None => std::future::pending().await,
        }
    }

    /// The id of the present session, if one is open: what [`RaftAdmin::end_session`](crate::RaftAdmin) takes.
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

#[async_trait]
impl Coordinator for RaftCoordinator {
    fn backend(&self) -> &'static str {
        self.client.backend()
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
