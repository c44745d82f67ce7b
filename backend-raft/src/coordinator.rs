//! [`RaftCoordinator`]: what the electors of one process share.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use election_core::backend::{BusyWarning, Observers, Sessions, runtime};
use election_core::{Error, Result};
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;

use crate::config::RaftConfig;
use crate::error::NodeError;
use crate::network::{ClusterClient, Security};
use crate::node::supervisor::Supervisor;
use crate::session::RaftSessions;

/// How many waiting candidates log at once who leads.
const LOGGED_WAITERS: usize = 10;

/// A coordinator on an embedded Raft group: a member of it, or a client.
///
/// Clones share everything. When the last clone, elector, leadership and observation is dropped, the session
/// is closed and the member stops, in the background; [`close`](election_core::Coordinator::close) does the same and waits.
#[derive(Clone)]
pub struct RaftCoordinator(Arc<Shared>);

pub(crate) struct Shared {
    pub(crate) config: RaftConfig,
    pub(crate) group: Arc<ClusterClient>,
    pub(crate) sessions: Sessions<RaftSessions>,
    pub(crate) observers: Observers,
    /// How long one attempt may take before observers are told that the group is out of reach.
    pub(crate) observe_patience: Duration,
    /// How many more waiting candidates may log who leads.
    pub(crate) logged_waiters: Semaphore,
    /// Set when the session is closed and the member has stopped.
    pub(crate) stopped: watch::Receiver<bool>,
    /// Why the embedded member is out for good; stays `None` in a client.
    member_failed: watch::Receiver<Option<NodeError>>,
    /// Keeps `member_failed` open in a client.
    _no_member: watch::Sender<Option<NodeError>>,
    /// Of the application's runtime.
    _busy: BusyWarning,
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
        tracing::info!(members = config.members.len(), "{}", config.outlook());
        let member = match &config.node {
            Some(own) => Some(Supervisor::start(config.clone(), own.clone(), security.clone()).await?),
            None => None,
        };
        let (is_member, busy) = (member.is_some(), BusyWarning::start());
        let coordinator = {
            // All that is started in there runs on it.
            let _sessions = runtime().enter();
            Self::build(config, member, &security, busy)
        };
        if !is_member {
            coordinator.0.sessions.connected().await?;
        }
        Ok(coordinator)
    }

    fn build(config: RaftConfig, member: Option<Supervisor>, security: &Security, busy: BusyWarning) -> Self {
        let own = member.as_ref().map(Supervisor::local);
        // Long enough for a slow disk: a request that is given up is sent again, and makes it slower still. A
        // member that hangs is noticed earlier, by the renewals.
        let attempt = config.session.attempt_timeout.max(config.raft.election_max * 2);
        let group = Arc::new(ClusterClient::new(&config.cluster, &config.by_id(), own, attempt, security));
        let following = group.clone();
        let stop = CancellationToken::new();
        tokio::spawn(stop.clone().run_until_cancelled_owned(async move {
            tokio::join!(following.verify_single_cluster(), following.follow_members());
        }));
        let sessions = RaftSessions::new(group.clone(), config.session, config.timeout);
        let sessions = Sessions::start(sessions, config.timeout);
        let (no_member, never) = watch::channel(None);
        let member_failed = member.as_ref().map_or(never, Supervisor::failure);
        let (stopping, stopped) = watch::channel(false);
        // The session goes first: closing it needs the group, and so may the own member.
        let closed = sessions.finished();
        tokio::spawn(async move {
            closed.await;
            stop.cancel();
            if let Some(member) = member {
                member.shutdown().await;
            }
            stopping.send_replace(true);
        });
        let shared = Shared {
            observe_patience: config.raft.election_max * 2 + config.session.attempt_timeout,
            config,
            group,
            sessions,
            observers: Observers::new(),
            logged_waiters: Semaphore::new(LOGGED_WAITERS),
            stopped,
            member_failed,
            _no_member: no_member,
            _busy: busy,
        };
        Self(Arc::new(shared))
    }

    /// Waits until the embedded member has stopped for good, and says why: it was removed, say, or its data are
    /// damaged. The coordinator then goes on as a client of the other members. (It also does so while a member that
    /// stopped for a passing reason, such as a full disk, waits to be restarted.) In a client this waits for ever.
    ///
    /// # Cancel safety
    /// Cancel safe: it holds no state.
    pub async fn member_failed(&self) -> Error {
        let mut failed = self.0.member_failed.clone();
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
        self.0.sessions.get().map(|session| session.id)
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.0
    }

    /// The configuration it was connected with.
    #[must_use]
    pub fn config(&self) -> &RaftConfig {
        &self.0.config
    }
}

impl fmt::Debug for RaftCoordinator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RaftCoordinator")
            .field("cluster", &self.0.config.cluster)
            .field("members", &self.0.group.addresses())
            .field("node", &self.0.config.node.as_ref().map(|node| node.id))
            .finish()
    }
}
