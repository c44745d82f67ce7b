//! [`Node`]: one member of the group. This file starts and stops it.
//!
//! Each module imports only from the modules below it in this table:
//!
//! | module | what it does |
//! | --- | --- |
//! | [`supervisor`] | restarts a failed node inside the application's process |
//! | [`raft_service`] | authenticates peers and dispatches requests |
//! | [`health`] | stops the node after a fatal error; monitors the disk |
//! | [`bootstrap`] | bootstraps a new group or joins an existing one |
//! | [`membership`] | adds, replaces and removes members |
//! | [`status`] | status reports, the readiness check, gauges |
//! | [`reachability`] | replaces a Raft leader that cannot be reached, or cannot commit |
//! | [`leader`] | duties of the Raft leader: the initial barrier entry, session expiry, leadership transfer |
//! | [`inherited_sessions`] | finds out when the earlier Raft leaders last confirmed a renewal |
//! | [`election_timer`] | decides when to start a Raft election, and when to grant a vote |
//! | [`divergence`] | detects a Raft leader whose log conflicts with this node's committed entries |
//! | [`context`] | the state that these modules share |
//! | [`leader_contacts`] | when this node last took part in each term |
//! | [`engine`] | proposals and quorum confirmation, on openraft |

mod bootstrap;
mod context;
mod divergence;
mod election_timer;
mod engine;
mod health;
mod inherited_sessions;
mod leader;
mod leader_contacts;
mod membership;
mod raft_service;
mod reachability;
mod status;
pub(crate) mod supervisor;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use election_core::backend::Mutex;
use election_core::clock::Instant;
use election_embedded::config::{Group, RELEASE_TIMEOUT, RETRY_INTERVAL};
use election_embedded::host::{Listener, MemberRuntime, host};
use election_embedded::network::{BootInfo, HandshakeError, Lifecycle, Security, Sender, limits};
use election_embedded::server::{
    ConnectionLimiter, ConnectionLimits, CopyDetector, ReadIndex, ServerContext, serve,
};
use election_embedded::state_machine::Replica;
use election_embedded::{blocking, spawn};
use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::SnapshotPolicy;
use openraft::async_runtime::WatchReceiver;
use rand::RngExt;
use tokio::sync::{SetOnce, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::context::NodeContext;
use self::engine::RaftEngine;
use self::membership::MembershipChanger;
use self::raft_service::RaftService;
use crate::config::{Config, Join, NodeConfig, RaftTiming};
use crate::error::NodeError;
use crate::raft_adapter::{Raft, StateMachineAdapter};
use crate::raft_network::{Peers, PeersConfig};
use crate::store::{Store, StoreError};
use crate::types::NodeId;

/// A running member of the group. Dropping it stops the member without a leadership transfer.
pub(crate) struct Node {
    ctx: Arc<NodeContext>,
    service: Arc<RaftService>,
    /// Cancels all tasks of the node when dropped.
    stop: DropGuard,
    failure: watch::Receiver<Option<NodeError>>,
    server: JoinHandle<()>,
    /// `None` if the node runs on the caller's runtime. Declared last, so that it is dropped last.
    _runtime: Option<MemberRuntime>,
}

impl Node {
    /// Binds the port, opens the data directory and starts Raft, all on a dedicated runtime. Does not wait
    /// for the other members.
    ///
    /// The future is boxed so that it is compiled once here, and not in every crate that awaits it.
    pub(crate) fn start(
        config: Config,
        own: NodeConfig,
        security: Security,
    ) -> BoxFuture<'static, Result<Self, NodeError>> {
        Self::restart(None, config, own, security)
    }

    /// Like [`start`](Self::start), but if `min_commits` is set, the data directory must exist and have at
    /// least that many commits (fsynced batches) in its write-ahead log. This detects a directory that was
    /// replaced by an older copy.
    fn restart(
        min_commits: Option<u64>,
        config: Config,
        own: NodeConfig,
        security: Security,
    ) -> BoxFuture<'static, Result<Self, NodeError>> {
        let open = async move {
            // Bind the port before reading the log: it is the cheaper way to detect that another process is
            // already running as this member.
            let group = Group { node: Some(own.id), listen: own.listen.as_deref(), ..config.group() };
            let listener = group.listen().await?;
            let store = open_store(min_commits, &config, &own).await?;
            Self::run(&config, &own, &security, listener, store).await
        }
        .boxed();
        Box::pin(async move {
            let runtime = host().member_runtime("raft").map_err(NodeError::stopped)?;
            let node = runtime.run(open).await.map_err(NodeError::stopped)??;
            Ok(Self { _runtime: Some(runtime), ..node })
        })
    }

    /// Starts Raft and the node's tasks on the current runtime.
    async fn run(
        config: &Config,
        own: &NodeConfig,
        security: &Security,
        listener: Listener,
        store: Store,
    ) -> Result<Self, NodeError> {
        if let Some(free) = store.log.removal() {
            return Err(NodeError::Removed {
                by: own.id,
                refused: HandshakeError::Removed { id: own.id, free },
            });
        }
        let snapshot = store.snapshot.clone();
        let ctx = Arc::new(start_raft(config, own, security, store).await?);
        let stop = CancellationToken::new();
        let guard = stop.clone().drop_guard();
        // This task shuts Raft down even if the node, or this future, is dropped without a call to
        // `shutdown`.
        let stopped = stop.clone().cancelled_owned();
        let engine = ctx.engine.clone();
        spawn(async move {
            stopped.await;
            engine.shutdown().await;
        });
        bootstrap::check_not_founded_alone(&ctx).await?;

        let changer = Arc::new(MembershipChanger::new(ctx.clone()));
        let service = Arc::new(RaftService::new(ctx.clone(), changer.clone(), security));
        spawn(status::report_gauges(ctx.clone(), snapshot, stop.clone()));
        spawn(until_stopped(stop.clone(), election_timer::run(ctx.clone())));
        spawn(until_stopped(stop.clone(), reachability::run(ctx.clone())));
        let limiter = ctx.limiter.clone();
        let context =
            Arc::new(ServerContext { handler: service.clone(), security: security.clone(), limiter });
        let server = spawn(serve(listener, context, stop.clone()));
        let leader_task = spawn(leader::run(ctx.clone(), own.epoch, stop.clone()));
        spawn(until_stopped(stop.clone(), changer.reconcile()));

        let (failed, failure) = watch::channel(None);
        let node = Self { ctx: ctx.clone(), service, stop: guard, failure, server, _runtime: None };
        match bootstrap::start(ctx.clone(), config, own.join, security).await {
            Ok(bootstrap) => {
                spawn(health::monitor(ctx, bootstrap, leader_task, failed, stop));
                Ok(node)
            }
            Err(error) => {
                node.stop().await;
                Err(error)
            }
        }
    }

    /// Returns the Raft leader, as far as this node knows.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.ctx.raft.metrics().borrow_watched().current_leader
    }

    /// Waits until a Raft leader has committed an entry since this node started, and returns that leader. A
    /// leader that this node only remembers from before its restart does not count, because that leader may
    /// be gone.
    pub(crate) async fn ready(&self) -> NodeId {
        let mut metrics = self.ctx.raft.metrics();
        loop {
            let leader = {
                let now = metrics.borrow_watched();
                now.current_leader.filter(|_| now.cluster_committed.is_some())
            };
            if let Some(leader) = leader {
                return leader;
            }
            if metrics.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Waits until the node fails and stops, and returns the error.
    pub(crate) async fn failed(&self) -> NodeError {
        let mut failure = self.failure.clone();
        let found = failure.wait_for(Option::is_some).await.ok().and_then(|error| error.clone());
        found.unwrap_or_else(|| NodeError::stopped("it was shut down"))
    }

    /// Transfers the Raft leadership, if this node has it, and then stops the node. The future is boxed for
    /// the same reason as in [`start`](Self::start).
    pub(crate) fn shutdown(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let lifecycle = *self.service.clients.lifecycle.lock();
            if self.failure.borrow().is_none() && lifecycle != Lifecycle::LeavesNoQuorum {
                leader::transfer_leadership(&self.ctx).await;
            }
            self.stop().await;
        })
    }

    async fn stop(self) {
        drop(self.stop);
        self.ctx.engine.shutdown().await;
        self.server.await.ok();
    }
}

/// Runs `task` until `stop` is cancelled. Unlike `run_until_cancelled`, this never polls the task afterwards. Raft
/// may have stopped by then, and openraft would log errors for the task's pending calls.
async fn until_stopped(stop: CancellationToken, task: impl Future) {
    tokio::select! {
        biased;
        () = stop.cancelled() => {}
        _ = task => {}
    }
}

async fn open_store(min_commits: Option<u64>, config: &Config, own: &NodeConfig) -> Result<Store, NodeError> {
    let failed = |error| NodeError::Store(Arc::new(error));
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    loop {
        let data = own.data.clone();
        let cluster = config.cluster.clone();
        let id = own.id;
        let open = move || match min_commits {
            None => Store::open(&data, &cluster, id),
            Some(commits) => Store::reopen(&data, &cluster, id, commits),
        };
        match blocking::run(move || Ok(open())).await.map_err(NodeError::stopped)? {
            Err(StoreError::InUse { .. }) if Instant::now() < deadline => {
                tokio::time::sleep(RETRY_INTERVAL).await
            }
            opened => return opened.map_err(failed),
        }
    }
}

/// Wires openraft to the store, the network and a new replica.
async fn start_raft(
    config: &Config,
    own: &NodeConfig,
    security: &Security,
    store: Store,
) -> Result<NodeContext, NodeError> {
    let id = own.id;
    let log = store.log;
    let replica = Replica::default();
    let boot = BootInfo {
        incarnation: store.identity.incarnation,
        nonce: rand::rng().random(),
        commits: log.commits(),
    };
    let boots = Arc::<CopyDetector>::default();
    let peers = Peers::new(PeersConfig {
        cluster: config.cluster.clone(),
        id,
        sender: Sender::Member { id, boot },
        list: config.by_id(),
        security: security.clone(),
        verify: raft_service::peer_verifier(replica.clone(), log.clone(), boots.clone()),
        boots,
    });
    let state_machine = StateMachineAdapter::new(replica.clone(), store.snapshot);
    let raft =
        Raft::new(id, Arc::new(openraft_config(config, own)?), peers.clone(), log.clone(), state_machine);
    let raft = crate::log_filter::quietly(Box::pin(raft)).await.map_err(NodeError::stopped)?;
    // Long enough for one Raft election plus some disk latency.
    let quorum_timeout = (config.raft.election_max * 4).max(Duration::from_millis(500));
    let engine = Arc::new(RaftEngine::start(raft.clone(), quorum_timeout));
    Ok(NodeContext {
        id,
        cluster: store.identity.cluster,
        boot,
        joins: own.join != Join::Bootstrap,
        started_empty: store.pristine,
        timing: config.raft,
        quorum_timeout,
        reads: ReadIndex::start(engine.clone(), replica.clone(), quorum_timeout),
        raft,
        engine,
        peers,
        replica,
        log,
        limiter: ConnectionLimiter::new(ConnectionLimits::for_open_file_limit()),
        last_leader_contact: Mutex::default(),
        leader_contacts: Mutex::new(leader_contacts::LeaderContacts::new(
            election_core::clock::RawInstant::now(),
        )),
        cannot_commit_since: Mutex::default(),
        last_stepped_down: Mutex::default(),
        diverged: SetOnce::new(),
    })
}

fn openraft_config(config: &Config, own: &NodeConfig) -> Result<openraft::Config, NodeError> {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let RaftTiming { heartbeat, election_max, .. } = config.raft;
    // openraft's leader lease limits how old a quorum's acknowledgement may be for writes to be accepted, and
    // how long a leadership transfer may take. Make it generous, to tolerate round trips that are much longer
    // than the profile expects.
    let lease = millis(election_max * 4);
    let settings = openraft::Config {
        cluster_name: config.cluster.clone(),
        heartbeat_interval: millis(heartbeat),
        // We run our own election timer instead of openraft's: see `election_timer.rs`.
        enable_elect: false,
        election_timeout_min: lease - 1,
        election_timeout_max: lease,
        enable_pre_vote: Some(true),
        // A restarted leader has forgotten the session renewals it granted, so it must not resume its old term.
        enable_leader_restore: Some(false),
        // The timeout is long because the last chunk is acknowledged only after the whole snapshot is on
        // disk. Broken connections are detected independently of this timeout.
        install_snapshot_timeout: millis(Duration::from_secs(60)),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(own.snapshot_every),
        max_in_snapshot_log_to_keep: own.keep_entries,
        replication_lag_threshold: own.snapshot_every.saturating_mul(2).max(5000),
        purge_batch_size: 256.min(own.snapshot_every),
        // Only one batch per follower is in flight, so a distant follower needs large batches to keep up. Their size
        // in bytes is limited separately.
        max_payload_entries: 2048,
        // The channel must hold all pending writes, or the Raft core would block while a slow entry is
        // applied.
        state_machine_channel_size: Some(2 * limits::MAX_PENDING_WRITES as u64),
        ..openraft::Config::default()
    };
    settings.validate().map_err(NodeError::stopped)
}
