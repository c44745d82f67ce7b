//! [`Embedded`]: the implementation of `election-core`'s `Backend` trait for Raft and Paxos.

use std::collections::BTreeMap;
use std::fmt;
use std::future::pending;
use std::sync::Arc;

use election_core::backend::{
    Backend, LeaderFeed, Mutex, Revoke, SessionService, SessionState, Sessions, Shutdowns,
};
use election_core::{
    Candidate, CandidateStatus, Checkpoint, ElectionName, Error, FencingToken, Leader, Operation, Result,
    SessionOptions,
};
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::campaign::{Campaigns, Record};
use super::checkpoint;
use super::observe::LeaderWatch;
use super::queue::{read_leaders, read_queue, watch_queue};
use super::session::{Session, SessionClient};
use super::shutdown::GracefulShutdown;
use crate::config::Group;
use crate::error;
use crate::host::host;
use crate::network::{Answer, ClusterClient, LocalNode, Request, Security};
use crate::state_machine::{CandidacyId, NodeId, QueueEntry};

/// The settings of an embedded backend. The client side depends on the engine only through this trait.
pub trait GroupConfig: Send + Sync + 'static {
    /// The backend's name in errors and logs.
    const BACKEND: &'static str;

    /// See [`CandidateRecord::volatility`](election_core::backend::CandidateRecord::volatility).
    const VOLATILITY: Option<&'static str> = None;

    /// Returns the settings that all embedded backends share.
    fn group(&self) -> Group<'_>;

    /// Validates all settings.
    fn validate(&self) -> Result<()>;

    /// Starts the local member without waiting for the other members. Returns `None` if the settings describe
    /// a client.
    fn start_member(&self, security: &Security) -> impl Future<Output = Result<Option<LocalMember>>> + Send;
}

/// The member that runs in a coordinator's process.
pub struct LocalMember {
    /// The member's id.
    pub id: NodeId,
    /// The cluster name that this process's client sends in its handshakes.
    pub cluster: String,
    /// Serves requests in process, bypassing the network.
    pub node: Arc<dyn LocalNode>,
    /// Completes with the reason if the member stops permanently, and with `None` after a shutdown.
    pub failure: BoxFuture<'static, Option<Error>>,
    /// Stops the member when awaited. Dropping the future stops the member in the background.
    pub shutdown: BoxFuture<'static, ()>,
}

/// The backend of a coordinator that uses an embedded Raft or Paxos group, either as a member or as a client.
/// `C` is the backend's `Config`.
pub struct Embedded<C> {
    config: C,
    client: SessionClient,
    campaigns: Arc<Campaigns>,
    /// The task that verifies that the configured members form one group, and tracks membership changes.
    following: AbortOnDropHandle<()>,
    /// The state of the newest session.
    session: Mutex<Option<Arc<SessionState>>>,
    /// The local member, or `None` if this process is only a client.
    member: Option<RunningMember>,
}

struct RunningMember {
    graceful: GracefulShutdown,
    node: Arc<dyn LocalNode>,
    failure: Shared<BoxFuture<'static, Option<Error>>>,
    shutdown: Shared<BoxFuture<'static, ()>>,
}

impl<C: GroupConfig> Embedded<C> {
    /// Returns the configuration that the coordinator was connected with.
    #[must_use]
    pub fn config(&self) -> &C {
        &self.config
    }

    /// Returns whether this process is ready, for use in a readiness probe.
    ///
    /// A member is ready if a quorum has just confirmed the group leader, and the member's state is up to
    /// date. A client is ready if it has a valid session.
    ///
    /// In a rolling restart, wait until the restarted member is ready before you stop the next member.
    /// Otherwise the group may lose its quorum.
    ///
    /// # Cancel safety
    /// Cancel safe: it changes nothing.
    pub async fn is_ready(&self) -> bool {
        let Some(member) = &self.member else {
            return self.newest_session().is_some_and(|session| session.valid().is_ok());
        };
        let confirmed = timeout(self.client.timeout, member.node.clone().call(Request::Confirm)).await;
        matches!(confirmed, Ok(Answer::Once(Ok(_))))
    }

    /// Waits until this process's member has stopped permanently, and returns the reason. For example, the
    /// member was removed, its data is corrupt, or it lacks permission to bind its address.
    ///
    /// The coordinator then keeps working as a client of the other members. It also works as a client while
    /// the member waits to restart after a transient failure, such as a full disk.
    ///
    /// This never returns if the process is only a client, or if the coordinator has been closed.
    ///
    /// # Cancel safety
    /// Cancel safe: it holds no state.
    pub async fn member_failed(&self) -> Error {
        if let Some(member) = &self.member
            && let Some(error) = member.failure.clone().await
        {
            return error;
        }
        pending().await
    }

    pub(super) fn newest_session(&self) -> Option<Arc<SessionState>> {
        self.session.lock().clone()
    }
}

impl<C: GroupConfig> Backend for Embedded<C> {
    type Config = C;
    type Record = Record;

    async fn new(config: C) -> Result<Self> {
        config.validate()?;
        let security = config.group().security().await?;
        let member = config.start_member(&security).await?;
        let client = client(config.group(), member.as_ref(), &security);
        let group = client.group.clone();
        let following = crate::spawn(async move {
            tokio::join!(group.verify_single_cluster(), group.follow_members());
        });
        let member = member.map(|LocalMember { id, node, failure, shutdown, .. }| RunningMember {
            graceful: GracefulShutdown::new(id, node.clone()),
            node,
            failure: failure.shared(),
            shutdown: shutdown.shared(),
        });
        Ok(Self {
            config,
            campaigns: Arc::new(Campaigns::new(client.group.clone(), C::VOLATILITY)),
            client,
            following: AbortOnDropHandle::new(following),
            session: Mutex::default(),
            member,
        })
    }

    fn options(&self) -> &SessionOptions {
        self.config.group().session
    }

    /// Waits for the first session, unless this process is a member. A member does not wait for its group, so
    /// that the members can be started one after another.
    async fn connected(&self, sessions: &Sessions<Self>) -> Result<()> {
        if self.member.is_none() {
            sessions.current(Operation::Connect).await?;
        }
        Ok(())
    }

    async fn record(
        self: &Arc<Self>,
        session: &Arc<Session>,
        election: &ElectionName,
        candidate: &Candidate,
    ) -> Result<Record> {
        Ok(Record::new(self.campaigns.clone(), session.clone(), election, candidate))
    }

    async fn list(&self, _: &Sessions<Self>, election: &ElectionName) -> Result<Vec<CandidateStatus>> {
        let status = |(entry, attributes): (QueueEntry, String)| {
            let status = CandidateStatus::new(entry.id, entry.value, entry.token.map(FencingToken::new));
            status.with_key(entry.candidacy.to_string(), &attributes)
        };
        let queue = read_queue(&self.client.group, election, self.client.timeout).await?;
        Ok(queue.into_iter().map(status).collect())
    }

    async fn follow(&self, _: &Sessions<Self>, election: &ElectionName, feed: &mut LeaderFeed) -> Result<()> {
        let timeout = self.config.group().election_timeout + self.client.timing.attempt_timeout;
        let watch = LeaderWatch { group: &self.client.group, election: election.as_str(), timeout };
        watch.run(feed).await?
    }

    async fn watch_queue(&self, _: &Sessions<Self>, election: &ElectionName, changed: &Notify) -> Result<()> {
        watch_queue(&self.client.group, election, changed, self.client.timeout).await
    }

    async fn leaders(&self, _: &Sessions<Self>, prefix: &str) -> Result<BTreeMap<ElectionName, Leader>> {
        read_leaders(&self.client.group, prefix, self.client.timeout).await
    }

    async fn checkpoint(&self, _: &Sessions<Self>, election: &ElectionName) -> Result<Checkpoint> {
        checkpoint::read(&self.client.group, election, self.client.timeout, self.client.timing.drift).await
    }

    async fn checkpoints(&self, _: &Sessions<Self>) -> Result<Vec<ElectionName>> {
        checkpoint::list(&self.client.group, self.client.timeout).await
    }

    async fn remove_checkpoint(&self, _: &Sessions<Self>, election: &ElectionName) -> Result<bool> {
        checkpoint::remove(&self.client.group, election, self.client.timeout).await
    }

    async fn send(&self, _: &Sessions<Self>, election: &ElectionName, to: &str, request: &str) -> Result<()> {
        // A key that does not parse cannot belong to any candidacy, so there is no candidate to notify.
        let Some(to) = CandidacyId::parse(to) else { return Ok(()) };
        let request = Request::Send { election: election.as_str().into(), to, request: request.into() };
        let sent = self.client.group.call(request, self.client.timeout).await;
        sent.map(drop).map_err(|failed| error::group(&failed, Operation::Transfer))
    }

    /// Creates the client that revokes a dead process's session. It connects as a client even if the dead
    /// process was a member. With TLS, its certificate must have the same name as the dead process's.
    async fn revoker(config: C) -> Result<impl Revoke> {
        config.validate()?;
        let group = Group { node: None, listen: None, ..config.group() };
        let security = group.security().await?;
        Ok(client(group, None, &security))
    }

    fn runtime() -> Result<Handle> {
        host().try_runtime()
    }
}

impl<C: GroupConfig> SessionService for Embedded<C> {
    const BACKEND: &'static str = C::BACKEND;

    type Session = Session;

    async fn open(&self) -> Result<Session> {
        let session = self.client.open().await?;
        *self.session.lock() = Some(session.state.clone());
        Ok(session)
    }

    async fn renew(&self, session: &Session) -> Result<()> {
        self.client.renew(session).await
    }

    async fn watch(&self, session: &Arc<Session>) {
        self.client.watch(session).await;
    }

    async fn close(&self, session: Arc<Session>) -> Result<()> {
        self.client.close(&session).await
    }

    async fn revoke(&self, _: &Session, handle: &str) -> Result<bool> {
        self.client.end_if_exists(handle).await
    }

    fn rejects_client(&self, error: &Error) -> bool {
        error::is_failed_handshake(error)
    }

    fn shutdowns(&self) -> Option<&watch::Sender<Shutdowns>> {
        self.member.as_ref().map(|member| &member.graceful.shutdowns)
    }

    fn closing(&self) {
        if let Some(member) = &self.member {
            member.graceful.closing();
        }
    }

    /// Stops the local member. This comes last, because closing the session may need the member for a quorum.
    async fn stop(&self) {
        self.following.abort();
        if let Some(member) = &self.member {
            member.graceful.stay(&self.client.group, self.config.group().election_timeout).await;
            member.shutdown.clone().await;
        }
    }

    fn id(session: &Session) -> String {
        session.id.to_string()
    }

    fn handle(session: &Session) -> String {
        session.handle()
    }
}

impl<C> fmt::Debug for Embedded<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Embedded").field("members", &self.client.group.addresses()).finish_non_exhaustive()
    }
}

/// Creates this process's client of the group. It does not connect yet.
fn client(group: Group<'_>, member: Option<&LocalMember>, security: &Security) -> SessionClient {
    let timing = group.timing();
    // Use a timeout that allows for a slow disk, because a request that times out is sent again, which adds
    // to the load. A hung member is still detected early, by the session's renewals.
    let attempt = timing.attempt_timeout.max(group.election_timeout);
    let cluster = member.map_or(group.cluster, |member| &member.cluster);
    let local = member.map(|member| (member.id, member.node.clone()));
    let client = ClusterClient::new(cluster, &group.by_id(), local, attempt, security);
    SessionClient {
        group: Arc::new(client),
        timing,
        slow_timing: group.slow_timing(),
        timeout: group.session.timeout,
        has_failed: false.into(),
    }
}
