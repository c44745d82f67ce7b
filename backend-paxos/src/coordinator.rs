//! [`PaxosCoordinator`]: the client side from `election-embedded`, plus this process's member if it has one.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use election_core::{CandidateStatus, Coordinator, Elector, Result};
use election_embedded::Backend;
use election_embedded::elector::{self, EmbeddedCoordinator, Timeouts};
use election_embedded::network::{ClusterClient, LocalNode};

use crate::config::{BACKEND, PaxosConfig};
use crate::member::PaxosMember;
use crate::service::PaxosService;

struct Paxos;

impl Backend for Paxos {
    const NAME: &str = BACKEND;
}

/// A coordinator on an embedded Paxos group: a member of it, or a client.
///
/// Clones share one session and one member. When the last clone, elector, leadership and observer is dropped, the
/// session is closed and the member stops in the background. [`close`](Coordinator::close) does the same and waits for
/// it.
#[derive(Clone)]
pub struct PaxosCoordinator {
    client: EmbeddedCoordinator<Paxos>,
    config: Arc<PaxosConfig>,
    member: Option<Arc<PaxosService>>,
}

impl PaxosCoordinator {
    /// Connects to the group.
    ///
    /// A member starts without waiting for the others, so you can start them in any order. A new group serves
    /// [`MAX_TTL`](crate::MAX_TTL) after a majority has started. A client waits until its session is open.
    ///
    /// Transient failures are not errors: after [`PaxosConfig::timeout`] they are logged, and connecting continues in
    /// the background. Until it succeeds, campaigns fail with a retryable error and observers see
    /// [`Disconnected`](election_core::LeaderEvent::Disconnected).
    ///
    /// # Errors
    /// As [`PaxosMember::start`]. For a client also `InvalidConfig` if the members refuse it, and `PermissionDenied` if
    /// either side rejects the other's certificate.
    ///
    /// # Cancel safety
    /// Dropping the future stops what was started.
    pub async fn connect(config: PaxosConfig) -> Result<Self> {
        config.validate()?;
        let security = config.security()?;
        let member = match &config.node {
            Some(own) => Some(PaxosMember::start_with(config.clone(), own.clone(), security.clone()).await?),
            None => None,
        };
        let service = member.as_ref().map(|member| member.service.clone());
        let own = service.clone().map(|service| (service.ctx.id, service as Arc<dyn LocalNode>));
        let attempt = config.attempt_timeout();
        let cluster = if own.is_some() { config.cluster_and_list() } else { config.cluster.clone() };
        let group = || ClusterClient::new(&cluster, &config.group().by_id(), own, attempt, &security);
        let observe = config.quorum_timeout() + config.session.attempt_timeout;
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
        Ok(Self { client, config: Arc::new(config), member: service })
    }

    /// For a readiness probe: whether a majority confirms a proposer, and the embedded member has its seat and the
    /// current state. In a rolling restart, stop the next member only when this one is ready, or the group may lose
    /// its majority and stand still for [`MAX_TTL`](crate::MAX_TTL). A client is ready when it has a session.
    ///
    /// # Cancel safety
    /// Cancel safe: it changes nothing.
    pub async fn is_ready(&self) -> bool {
        match &self.member {
            Some(member) => member.confirm().await.is_ok(),
            None => self.session_id().is_some(),
        }
    }

    /// The id of the current session, if one is open. [`Admin::end_session`](crate::Admin::end_session) takes it.
    #[must_use]
    pub fn session_id(&self) -> Option<u64> {
        self.client.session_id()
    }

    /// The configuration it was connected with.
    #[must_use]
    pub fn config(&self) -> &PaxosConfig {
        &self.config
    }
}

/// Ends another process's session, as a client even if that process was a member.
pub(crate) async fn end_session(config: PaxosConfig, handle: &str) -> Result<()> {
    let config = PaxosConfig { node: None, ..config };
    let members = config.group().by_id();
    let security = config.security()?;
    let group = ClusterClient::new(&config.cluster, &members, None, config.attempt_timeout(), &security);
    elector::end_session::<Paxos>(&group, handle, config.timeout).await
}

#[async_trait]
impl Coordinator for PaxosCoordinator {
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

impl fmt::Debug for PaxosCoordinator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PaxosCoordinator")
            .field("cluster", &self.config.cluster)
            .field("client", &self.client)
            .field("node", &self.config.node.as_ref().map(|node| node.id))
            .finish()
    }
}
