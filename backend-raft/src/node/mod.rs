//! Starting and stopping a member.

mod bootstrap;
mod context;
mod engine;
mod health;
mod leader;
mod membership;
mod raft_service;
mod status;
pub(crate) mod supervisor;
#[cfg(test)]
mod tests;

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use election_core::backend::log_due;
use election_core::clock::Instant;
use election_embedded::read_index::ReadIndex;
use election_embedded::spawn;
use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use openraft::{Config, SnapshotPolicy};
use rand::Rng;
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::bootstrap::Others;
use self::context::NodeContext;
use self::engine::RaftEngine;
use self::leader::OfficeTiming;
use self::membership::Changes;
use self::raft_service::{RaftService, recogniser};
use self::status::Meter;
use crate::config::{self, Join, NodeConfig, RaftConfig, RaftTiming};
use crate::error::NodeError;
use crate::network::limits::{self, ConnectionLimits};
use crate::network::{
    BootInfo, BootTracker, ClusterClient, ConnectionInfo, ConnectionLimiter, HandshakeError, Listener,
    Principal, Security, Sender, ServerContext, serve,
};
use crate::raft_adapter::StateMachineAdapter;
use crate::raft_network::{Peers, Reach};
use crate::state_machine::Replica;
use crate::store::{Store, StoreError};
use crate::types::{NodeId, Raft};

/// How long the process that was this member before may take to release its port and its data: it was killed, or shut down,
/// a moment ago.
const RELEASE: Duration = Duration::from_secs(1);
/// The time between two attempts to get hold of them.
const RETRY: Duration = Duration::from_millis(20);

/// Listens at `address`. Waits for what may pass by itself, above all after a boot: the name does not resolve yet, the address
/// is not assigned yet, another process still has the port.
async fn listen(address: &str) -> Result<Listener, NodeError> {
    let failed =
        |error: io::Error| NodeError::Listen { address: address.to_owned(), error: error.to_string() };
    #[cfg(feature = "sim")]
    if let Some(host) = crate::sim::host() {
        return host.listen(address).map(Listener::Simulated).map_err(failed);
    }
    let begun = Instant::now();
    loop {
        let error = match TcpListener::bind(address).await {
            Ok(listener) => return Ok(listener.into()),
            Err(error) => error,
        };
        if matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidInput) {
            return Err(failed(error));
        }
        let waited = Instant::now().saturating_duration_since(begun);
        if waited >= RELEASE && log_due(&format!("listen {address}")) {
            let port = address.rsplit(':').next().unwrap_or_default();
            tracing::warn!(
                "cannot listen on {address} yet, and tries again until it can: {error}. If this machine has another \
                 address than the one in the list, give listen=0.0.0.0:{port}"
            );
        }
        tokio::time::sleep(if waited < RELEASE { RETRY } else { RETRY * 10 }).await;
    }
}

/// A running member of the group.
pub(crate) struct Node {
    raft: Raft,
    service: Arc<RaftService>,
    timing: RaftTiming,
    /// Everything that was started ends with it.
    stop: DropGuard,
    failure: watch::Receiver<Option<NodeError>>,
    server: JoinHandle<()>,
    /// What all of it runs on; nothing if that is the caller's own runtime. Last: fields are dropped in this order.
    _thread: Option<Thread>,
}

impl Node {
    /// Opens the data directory, starts to listen and to take part in Raft, on a thread of its own, and sees to it that the
    /// group is formed. It does not wait for the others.
    ///
    /// Boxed, so that it is compiled once, here, and not in every crate that awaits it.
    pub(crate) fn start(
        config: RaftConfig,
        own: NodeConfig,
        security: Security,
    ) -> BoxFuture<'static, Result<Self, NodeError>> {
        Self::start_after(None, config, own, security)
    }

    /// The same in a process that was this member before, until it had `reached` so many [commits](Self::commits).
    fn start_after(
        reached: Option<u64>,
        config: RaftConfig,
        own: NodeConfig,
        security: Security,
    ) -> BoxFuture<'static, Result<Self, NodeError>> {
        let start = async move {
            #[cfg(feature = "sim")]
            if crate::sim::host().is_some() {
                return Self::open(reached, &config, &own, &security).await;
            }
            let thread = Thread::start().map_err(NodeError::stopped)?;
            let opened = thread.run(async move { Self::open(reached, &config, &own, &security).await }).await;
            Ok(Self { _thread: Some(thread), ..opened.map_err(NodeError::stopped)?? })
        };
        start.boxed()
    }

    /// Starts everything on the runtime of the caller.
    async fn open(
        reached: Option<u64>,
        config: &RaftConfig,
        own: &NodeConfig,
        security: &Security,
    ) -> Result<Self, NodeError> {
        let address = own.listen.clone().unwrap_or_else(|| address(config, own));
        // Before the store: a port in use is the cheaper thing to find out.
        let listener = listen(&address).await?;
        if own.listen.is_none() && listener.is_loopback() && is_for_others(config, &address) {
            return Err(hidden(address));
        }
        let store = open_store(reached, config, own).await?;
        Self::run(config, own, security, listener, store).await
    }

    /// Starts everything on a store that is open.
    async fn run(
        config: &RaftConfig,
        own: &NodeConfig,
        security: &Security,
        listener: impl Into<Listener>,
        store: Store,
    ) -> Result<Self, NodeError> {
        let listener = listener.into();
        if let Some(free) = store.log.removal() {
            let refused = HandshakeError::Removed { id: own.id, free };
            return Err(NodeError::Removed { by: own.id, refused });
        }
        let (log, pristine, replica) = (store.log, store.pristine, Replica::default());
        let incarnation = store.identity.incarnation;
        let boot = BootInfo { incarnation, nonce: rand::rng().random(), commits: log.commits() };
        let boots = Arc::<BootTracker>::default();
        let reach = Reach {
            cluster: config.cluster.clone(),
            sender: Sender::Member { id: own.id, boot },
            list: config.by_id(),
            security: security.clone(),
            recognise: recogniser(replica.clone(), log.clone(), boots.clone()),
            boots,
        };
        let peers = Peers::new(own.id, reach);
        let (snapshot, machine) =
            (store.snapshot.clone(), StateMachineAdapter::new(replica.clone(), store.snapshot));
        let settings = raft_settings(config, own)?;
        let raft = Raft::new(own.id, Arc::new(settings), peers.clone(), log.clone(), machine)
            .await
            .map_err(NodeError::stopped)?;
        let patience = write_patience(&config.raft);
        let embargo = if pristine { Duration::ZERO } else { config.raft.election_max };
        let engine = Arc::new(RaftEngine::start(raft.clone(), patience));
        let ctx = Arc::new(NodeContext {
            identity: store.identity,
            boot,
            joins: own.join != Join::Form,
            pristine,
            raft: raft.clone(),
            peers: peers.clone(),
            replica: replica.clone(),
            log: log.clone(),
            reads: ReadIndex::start(engine.clone(), replica.clone(), patience),
            engine,
            timing: config.raft,
            votes_from: Instant::now() + embargo,
            heard_leader: Mutex::default(),
            patience,
            own: ConnectionInfo::new(Sender::Client, own_origin(security)),
        });
        let changes = Arc::new(Changes::default());
        let service = Arc::new(RaftService::new(ctx.clone(), changes.clone()));
        let stop = CancellationToken::new();
        spawn(end(raft.clone(), stop.clone()));
        let guard = stop.clone().drop_guard();
        let (handler, limiter) = (service.clone(), ConnectionLimiter::new(ConnectionLimits::fitting()));
        let meter = Meter { ctx: ctx.clone(), snapshot, limiter: limiter.clone() };
        spawn(status::report_metrics(meter, stop.clone()));
        let context = Arc::new(ServerContext { handler, security: security.clone(), limiter });
        let server = spawn(serve(listener, context, stop.clone()));
        let timing =
            OfficeTiming { tick: config.raft.heartbeat, lease: config.raft.election_max, epoch: own.epoch };
        let office = spawn(leader::run(raft.clone(), replica, timing, stop.clone()));
        spawn(membership::reconcile(ctx.clone(), changes, stop.clone()));
        spawn(stop.clone().run_until_cancelled_owned(health::explain(ctx.clone())).map(drop));
        let (failed, failure) = watch::channel(None);
        let timing = config.raft;
        let node = Self { raft: raft.clone(), service, timing, stop: guard, failure, server, _thread: None };
        let forms = pristine && own.join == Join::Form;
        let others_listed = Others::new(own.id, peers);
        if forms && let Err(error) = others_listed.ask().await {
            node.abandon().await;
            return Err(error);
        }
        let forming = match own.join {
            Join::Form => forms.then(|| bootstrap::form(raft, others_listed).boxed()),
            Join::Ask | Join::Replace(_) => {
                let replaces = if let Join::Replace(old) = own.join { Some(old) } else { None };
                let group = others(config, own, security);
                Some(bootstrap::ask(ctx.clone(), group, address(config, own), replaces).boxed())
            }
            Join::Wait => None,
        };
        spawn(health::watch(ctx, forming, office, failed, stop));
        Ok(node)
    }

    /// What answers requests to this node.
    pub(crate) fn service(&self) -> &Arc<RaftService> {
        &self.service
    }

    /// How many commits its data directory has.
    fn commits(&self) -> u64 {
        self.service.commits()
    }

    /// Raft itself.
    #[cfg(test)]
    fn raft(&self) -> &Raft {
        &self.raft
    }

    /// The Raft leader, as far as this node knows.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.raft.metrics().borrow_watched().current_leader
    }

    /// Waits until a Raft leader has committed something in this life of the node. The leader of an earlier one is on disk,
    /// and may be gone.
    pub(crate) async fn ready(&self) -> NodeId {
        let mut metrics = self.raft.metrics();
        loop {
            let (committed, leader) = {
                let now = metrics.borrow_watched();
                (now.cluster_committed.is_some(), now.current_leader)
            };
            if let Some(leader) = leader.filter(|_| committed) {
                return leader;
            }
            if metrics.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Waits until the node has stopped by itself, and says why.
    pub(crate) async fn failed(&self) -> NodeError {
        let mut failure = self.failure.clone();
        let found = failure.wait_for(Option::is_some).await.ok().and_then(|error| error.clone());
        found.unwrap_or_else(|| NodeError::stopped("it was shut down"))
    }

    /// Hands the Raft leadership to another member, if this node has it, then stops. Boxed as [`start`](Self::start).
    pub(crate) fn shutdown(self) -> BoxFuture<'static, ()> {
        let shutdown = async move {
            if self.failure.borrow().is_none() {
                leader::hand_over(&self.raft, self.timing).await;
            }
            self.abandon().await;
        };
        shutdown.boxed()
    }

    async fn abandon(self) {
        drop(self.stop);
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "Raft did not stop cleanly");
        }
        self.server.await.ok();
    }
}

/// Ends Raft when everything else ends: also when whoever started it has gone away in the middle of that.
async fn end(raft: Raft, stop: CancellationToken) {
    stop.cancelled().await;
    raft.shutdown().await.ok();
}

/// Whether members on other hosts are to reach this address.
fn is_for_others(config: &RaftConfig, address: &str) -> bool {
    let elsewhere = |other: &String| config::host(other) != config::host(address);
    !config::is_loopback(address) && config.by_id().values().any(elsewhere)
}

/// Debian, for one, gives a host's own name a loopback address in `/etc/hosts`.
fn hidden(address: String) -> NodeError {
    let (host, port) = (config::host(&address), address.rsplit(':').next().unwrap_or_default());
    let error = format!(
        "on this host {host} is a loopback address, and the other members cannot reach that: give \
         listen=0.0.0.0:{port}, or the address of the network that they share"
    );
    NodeError::Listen { address, error }
}

/// The address of this member, as it is in the list.
fn address(config: &RaftConfig, own: &NodeConfig) -> String {
    config.by_id().remove(&own.id).unwrap_or_default()
}

/// The group as a node sees it that is not in it yet.
fn others(config: &RaftConfig, own: &NodeConfig, security: &Security) -> ClusterClient {
    let mut members = config.by_id();
    members.remove(&own.id);
    ClusterClient::new(&config.cluster, &members, None, config.raft.election_max * 2, security)
}

/// As whom this process is known to its own member.
fn own_origin(security: &Security) -> Principal {
    match security {
        Security::Plaintext => Principal::address(std::net::Ipv4Addr::LOCALHOST.into()),
        Security::Tls(credentials) => Principal::Certificate(credentials.own()),
    }
}

/// How long a write or a quorum round may take: one election and some disk.
fn write_patience(timing: &RaftTiming) -> Duration {
    (timing.election_max * 4).max(Duration::from_millis(500))
}

async fn open_store(reached: Option<u64>, config: &RaftConfig, own: &NodeConfig) -> Result<Store, NodeError> {
    let failed = |error| NodeError::Store(Arc::new(error));
    #[cfg(feature = "sim")]
    if let Some(host) = crate::sim::host() {
        return host.disk().open(&config.cluster, own.id).map_err(failed);
    }
    let open = || async {
        let (data, cluster, id) = (own.data.clone(), config.cluster.clone(), own.id);
        let open = move || match reached {
            None => Store::open(&data, &cluster, id),
            Some(commits) => Store::reopen(&data, &cluster, id, commits),
        };
        tokio::task::spawn_blocking(open).await.map_err(NodeError::stopped)?.map_err(failed)
    };
    let begun = Instant::now();
    loop {
        match open().await {
            Err(NodeError::Store(error))
                if matches!(*error, StoreError::InUse { .. })
                    && Instant::now().saturating_duration_since(begun) < RELEASE =>
            {
                tokio::time::sleep(RETRY).await;
            }
            opened => return opened,
        }
    }
}

fn raft_settings(config: &RaftConfig, own: &NodeConfig) -> Result<Config, NodeError> {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let RaftTiming { heartbeat, election_min, election_max } = config.raft;
    let settings = Config {
        cluster_name: config.cluster.clone(),
        heartbeat_interval: millis(heartbeat),
        election_timeout_min: millis(election_min),
        election_timeout_max: millis(election_max),
        // A node that was cut off must not depose a healthy leader when it comes back.
        enable_pre_vote: Some(true),
        // A leader that restarts has forgotten what it promised; it must be elected anew.
        enable_leader_restore: Some(false),
        // A leader without a quorum falls silent, so that those it still reaches can elect another.
        quorum_loss_probe_interval: Some(millis(election_max * 2)),
        // The answer to the last part includes that it is on disk. A connection that is gone is noticed by itself.
        install_snapshot_timeout: millis(Duration::from_secs(60)),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(own.snapshot_every),
        max_in_snapshot_log_to_keep: own.keep_entries,
        replication_lag_threshold: own.snapshot_every.saturating_mul(2).max(5000),
        purge_batch_size: 256.min(own.snapshot_every),
        // One batch is on its way to a follower at a time: far away it would fall behind with few. Their bytes have a bound of their own.
        max_payload_entries: 2048,
        // More than there are writes under way: else Raft itself would wait while a long entry is applied.
        state_machine_channel_size: Some(2 * limits::MAX_PENDING_WRITES as u64),
        ..Config::default()
    };
    settings.validate().map_err(NodeError::stopped)
}

/// A thread with a runtime of its own. All that runs there ends when this is dropped.
///
/// Apart, so that an application that keeps all its threads busy loses its own leaderships at most, and not the group its Raft
/// leader. One thread, because what a member does are short steps, each of which wakes the next: on several, that would be
/// another core each time. The few long ones step [aside](election_embedded::blocking::aside).
struct Thread(Option<Runtime>);

impl Thread {
    /// Starts it.
    fn start() -> io::Result<Self> {
        // The kind that is woken by a system call only if it sleeps.
        let runtime =
            Builder::new_multi_thread().worker_threads(1).thread_name("raft").enable_all().build()?;
        Ok(Self(Some(runtime)))
    }

    /// Runs something there.
    async fn run<T>(&self, work: impl Future<Output = T> + Send + 'static) -> io::Result<T>
    where
        T: Send + 'static,
    {
        let runtime = self.0.as_ref().expect("it was not dropped");
        runtime.spawn(work).await.map_err(io::Error::other)
    }
}

impl Drop for Thread {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            // Does not wait, which a task of another runtime must not.
            runtime.shutdown_background();
        }
    }
}
