//! openraft's network: the RPCs that a member sends to the others.

mod append_coalescing;
pub(crate) mod snapshot_receiver;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use election_core::backend::Mutex;
use election_embedded::network::{
    CallError, Hello, NodeClient, NodeClientConfig, Request, Response, Security, Sender, Status, VerifyPeer,
    limits,
};
use election_embedded::server::CopyDetector;
use futures::future::BoxFuture;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{Backoff, RPCOption, RPCTypes, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::{BasicNode, OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use tokio::runtime::Handle;

use self::append_coalescing::coalesce;
use crate::raft_messages::{self, RaftRequest, RaftResponse, SnapshotChunk, TransferLeader};
use crate::types::{NodeId, Snapshot, TypeConfig, Vote};

type Rpc<T> = Result<T, RPCError<TypeConfig>>;

/// Timeout of `AppendEntries` and vote requests.
///
/// It is long because the reply waits for the follower's fsync, and possibly for a slow link. After a timeout
/// the entries are sent again and queue behind the first copy, which stalls replication. A broken or silent
/// connection is detected sooner than this.
const REPLY_TIMEOUT: Duration = limits::WRITE_TIMEOUT;
const SNAPSHOT_CHUNK_BYTES: usize = 512 * 1024;
/// Delay before an RPC is retried. It is short so that a node that comes back catches up quickly.
/// `NodeClient` has its own backoff for reconnecting.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
const SNAPSHOT_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The connections to the other members. Each member has three connections (control, log and snapshot), so
/// that neither a batch of entries nor a snapshot delays a heartbeat.
#[derive(Clone)]
pub(crate) struct Peers {
    config: Arc<PeersConfig>,
    clients: Arc<Mutex<BTreeMap<NodeId, [NodeClient; 3]>>>,
    /// The members that have answered [`RaftResponse::Diverged`].
    diverged: Arc<Mutex<BTreeSet<NodeId>>>,
    /// See [`is_log_broken`](Self::is_log_broken).
    broken_logs: Arc<Mutex<BTreeSet<NodeId>>>,
}

pub(crate) struct PeersConfig {
    pub(crate) cluster: String,
    /// This member's id, and the identity that it presents in handshakes.
    pub(crate) id: NodeId,
    pub(crate) sender: Sender,
    /// The configured member list. Its addresses override the addresses in the log, because ids are never
    /// reused and only the local configuration knows how to reach a member from this host.
    pub(crate) list: BTreeMap<NodeId, String>,
    pub(crate) security: Security,
    pub(crate) verify: VerifyPeer,
    pub(crate) boots: Arc<CopyDetector>,
}

/// The purpose of each of the three connections.
#[derive(Clone, Copy)]
enum Traffic {
    Control,
    Log,
    Snapshot,
}

impl Peers {
    /// Creates clients for the listed members. Clients for other members are created on first use.
    pub(crate) fn new(config: PeersConfig) -> Self {
        let peers = Self {
            config: Arc::new(config),
            clients: Arc::default(),
            diverged: Arc::default(),
            broken_logs: Arc::default(),
        };
        for (id, address) in peers.listed_others() {
            peers.client(*id, address);
        }
        peers
    }

    /// Returns the client for a member's control connection. `address` is used only if the member is not in
    /// the list.
    pub(crate) fn client(&self, id: NodeId, address: &str) -> NodeClient {
        self.client_for(Traffic::Control, id, address)
    }

    /// Returns the control connection clients of all members. Each connection carries a probe or a heartbeat
    /// every few seconds, so its last handshake error is up to date.
    pub(crate) fn clients(&self) -> Vec<(NodeId, NodeClient)> {
        let clients = self.clients.lock();
        clients.iter().map(|(id, [control, ..])| (*id, control.clone())).collect()
    }

    /// Creates a client that does not identify as a member, so that neither side records the other's data
    /// directory. Use it until the two nodes are known to belong to the same group.
    pub(crate) fn anonymous_client(&self, id: NodeId, address: &str) -> NodeClient {
        self.connect(id, address, Sender::Client, None)
    }

    /// Creates an anonymous client for each of the other listed nodes.
    pub(crate) fn anonymous_clients(&self) -> Vec<(NodeId, NodeClient)> {
        self.listed_others().map(|(id, address)| (*id, self.anonymous_client(*id, address))).collect()
    }

    pub(crate) fn boots(&self) -> &Arc<CopyDetector> {
        &self.config.boots
    }

    /// Returns the members that have reported that their committed entries conflict with this node's log.
    pub(crate) fn diverged(&self) -> BTreeSet<NodeId> {
        self.diverged.lock().clone()
    }

    /// Returns whether the last attempt to replicate entries to member `id` failed with a connection error.
    pub(crate) fn is_log_broken(&self, id: NodeId) -> bool {
        self.broken_logs.lock().contains(&id)
    }

    /// Returns the configured member list.
    pub(crate) fn list(&self) -> &BTreeMap<NodeId, String> {
        &self.config.list
    }

    fn listed_others(&self) -> impl Iterator<Item = (&NodeId, &String)> {
        self.list().iter().filter(|(id, _)| **id != self.config.id)
    }

    fn resolve<'a>(&'a self, id: NodeId, address: &'a str) -> &'a str {
        self.list().get(&id).map_or(address, String::as_str)
    }

    fn connect(&self, id: NodeId, address: &str, sender: Sender, verify: Option<VerifyPeer>) -> NodeClient {
        NodeClient::new(NodeClientConfig {
            address: self.resolve(id, address).into(),
            hello: Hello::new(&self.config.cluster, sender, id),
            security: self.config.security.clone(),
            verify_peer: verify,
            runtime: Handle::current(),
        })
    }

    fn client_for(&self, traffic: Traffic, id: NodeId, address: &str) -> NodeClient {
        let PeersConfig { sender, verify, .. } = &*self.config;
        let connect = || std::array::from_fn(|_| self.connect(id, address, *sender, Some(verify.clone())));
        let mut clients = self.clients.lock();
        let known = clients.entry(id).or_insert_with(connect);
        if known[0].address() != self.resolve(id, address) {
            *known = connect();
        }
        known[traffic as usize].clone()
    }

    fn peer(&self, target: NodeId, node: &BasicNode, traffic: Traffic) -> Peer {
        let client = self.client_for(traffic, target, &node.addr);
        let retry_interval =
            if let Traffic::Snapshot = traffic { SNAPSHOT_RETRY_INTERVAL } else { RETRY_INTERVAL };
        Peer {
            own: self.config.id,
            target,
            client,
            retry_interval,
            boots: self.boots().clone(),
            diverged: self.diverged.clone(),
            broken_logs: self.broken_logs.clone(),
        }
    }
}

/// Asks a node for its status. The future is boxed because it has many callers.
pub(crate) fn fetch_status(
    client: &NodeClient,
    timeout: Duration,
) -> BoxFuture<'_, Result<Status, CallError>> {
    Box::pin(async move {
        match client.call(Request::Status, timeout).await? {
            Response::Status(status) => Ok(status),
            other => Err(CallError::Connection(format!("unexpected response {other:?}"))),
        }
    })
}

impl RaftNetworkFactory<TypeConfig> for Peers {
    type Network = Peer;

    async fn new_client(&mut self, target: NodeId, node: &BasicNode) -> Peer {
        // Forget replication failures from an earlier term: they say nothing about the new term.
        self.broken_logs.lock().remove(&target);
        self.peer(target, node, Traffic::Log)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &BasicNode) -> Peer {
        self.peer(target, node, Traffic::Control)
    }

    async fn new_snapshot_client(&mut self, target: NodeId, node: &BasicNode) -> Peer {
        self.peer(target, node, Traffic::Snapshot)
    }
}

/// openraft's client for one member and one kind of traffic.
pub(crate) struct Peer {
    own: NodeId,
    target: NodeId,
    client: NodeClient,
    retry_interval: Duration,
    boots: Arc<CopyDetector>,
    diverged: Arc<Mutex<BTreeSet<NodeId>>>,
    broken_logs: Arc<Mutex<BTreeSet<NodeId>>>,
}

impl Peer {
    async fn call(&self, action: RPCTypes, request: &RaftRequest, timeout: Duration) -> Rpc<RaftResponse> {
        let answered = async {
            let request = Request::Peer(raft_messages::encode(request)?);
            match self.client.call(request, timeout).await? {
                Response::Peer(response) => Ok(raft_messages::decode(&response)?),
                other => Err(CallError::Connection(format!("unexpected response {other:?}"))),
            }
        };
        match answered.await {
            Ok(RaftResponse::Diverged) => {
                if self.diverged.lock().insert(self.target) {
                    tracing::error!(
                        node = self.target,
                        "a member is stopping because its committed entries conflict with the Raft leader's: see that member's logs"
                    );
                }
                Err(self.rpc_error(action, CallError::Connection("the member's log has diverged".into())))
            }
            answered => answered.map_err(|error| self.rpc_error(action, error)),
        }
    }

    fn rpc_error(&self, action: RPCTypes, error: CallError) -> RPCError<TypeConfig> {
        match error {
            CallError::Timeout(timeout) => {
                RPCError::Timeout(Timeout { action, id: self.own, target: self.target, timeout })
            }
            CallError::Failure(_) => RPCError::Network(NetworkError::new(&error)),
            _ => RPCError::Unreachable(Unreachable::new(&error)),
        }
    }

    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: Snapshot,
        timeout: Duration,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let Snapshot { meta, snapshot } = snapshot;
        let mut offset = 0;
        loop {
            let end = snapshot.len().min(offset + SNAPSHOT_CHUNK_BYTES);
            let last = end == snapshot.len();
            let bytes = snapshot.slice(offset..end);
            let chunk = SnapshotChunk { vote, meta: meta.clone(), offset: offset as u64, bytes, last };
            match self.call(RPCTypes::InstallSnapshot, &RaftRequest::Snapshot(chunk), timeout).await? {
                RaftResponse::Snapshot(vote) => return Ok(SnapshotResponse::new(vote)),
                RaftResponse::Done if !last => offset = end,
                _ => return Err(StreamingError::from(self.unexpected())),
            }
        }
    }

    async fn wait_until_reachable(&self, timeout: Duration) {
        while let Err(error) = self.client.call(Request::Status, timeout).await {
            if matches!(error, CallError::Failure(_)) {
                return;
            }
            tokio::time::sleep(self.retry_interval).await;
        }
    }

    fn unexpected(&self) -> RPCError<TypeConfig> {
        let error = CallError::Connection(format!("unexpected response from node {}", self.target));
        RPCError::Network(NetworkError::new(&error))
    }
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = Bytes;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<AppendResult<TypeConfig>> {
        let has_entries = !rpc.entries.is_empty();
        let response = self.call(RPCTypes::AppendEntries, &RaftRequest::Append(rpc), option.hard_ttl()).await;
        match response {
            Err(RPCError::Unreachable(_)) if has_entries => drop(self.broken_logs.lock().insert(self.target)),
            Ok(_) if has_entries => drop(self.broken_logs.lock().remove(&self.target)),
            _ => {}
        }
        match response? {
            RaftResponse::Append(response, commits) => {
                self.boots.record_commits(self.target, commits);
                Ok(response.map_err(Into::into))
            }
            _ => Err(self.unexpected()),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Rpc<openraft::base::BoxStream<'s, Rpc<AppendResult<TypeConfig>>>>>
    where
        S: futures::Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        // `coalesce` holds back requests that only advance the commit index, for up to one heartbeat interval
        // (`option.hard_ttl()`). That delays nothing, because heartbeats carry the commit index too, on their
        // own connection.
        let input = coalesce(input, option.hard_ttl());
        stream_append_sequential(self, input, RPCOption::new(REPLY_TIMEOUT))
    }

    async fn vote(&mut self, rpc: VoteRequest<TypeConfig>, _: RPCOption) -> Rpc<VoteResponse<TypeConfig>> {
        match self.call(RPCTypes::Vote, &RaftRequest::Vote(rpc), REPLY_TIMEOUT).await? {
            RaftResponse::Vote(response, commits) => {
                self.boots.record_commits(self.target, commits);
                Ok(response)
            }
            _ => Err(self.unexpected()),
        }
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        match self.call(RPCTypes::Vote, &RaftRequest::PreVote(rpc), REPLY_TIMEOUT).await? {
            RaftResponse::Vote(response, _) => Ok(response),
            _ => Err(self.unexpected()),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let timeout = option.soft_ttl();
        let send = async {
            let sent = self.send_snapshot(vote, snapshot, timeout).await;
            // Each attempt loads the snapshot from disk, which blocks the state machine. So wait until the
            // target node is reachable before openraft retries.
            if let Err(StreamingError::Unreachable(_) | StreamingError::Timeout(_)) = &sent {
                self.wait_until_reachable(timeout).await;
            }
            sent
        };
        tokio::select! {
            sent = send => sent,
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<TransferLeaderResponse<TypeConfig>> {
        let request = RaftRequest::Transfer(TransferLeader {
            from: *req.from_leader(),
            to: *req.to_node_id(),
            last: req.last_log_id().copied(),
        });
        match self.call(RPCTypes::TransferLeader, &request, option.soft_ttl()).await? {
            RaftResponse::Transfer(response) => Ok(response),
            _ => Err(self.unexpected()),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(self.retry_interval)))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// The peers of member 1, without verification of their identity.
    pub(super) fn peers() -> Peers {
        let config = PeersConfig {
            cluster: "c".into(),
            id: 1,
            sender: Sender::Member { id: 1, boot: election_embedded::testing::boot(1) },
            list: [].into(),
            security: Security::Plaintext,
            verify: Arc::new(|_, _| Box::pin(async { Ok(()) })),
            boots: Arc::default(),
        };
        Peers::new(config)
    }

    /// Retries must be rare, because openraft reloads the snapshot from disk before each attempt.
    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn the_next_attempt_to_send_a_snapshot_waits_for_the_node() {
        use election_embedded::testing::members::answering_at;
        use testkit::ports::Port;
        use tokio::time::timeout;

        use crate::tests::samples::vote;

        let port = Port::lease().unwrap();
        let address = port.address().to_string();
        let node = BasicNode::new(&address);
        let mut peer = peers().new_snapshot_client(2, &node).await;
        let snapshot = Snapshot { meta: Default::default(), snapshot: Bytes::from_static(b"state") };
        let never = std::future::pending::<ReplicationClosed>();
        let option = RPCOption::new(Duration::from_secs(1));
        let mut sending = Box::pin(peer.full_snapshot(vote(), snapshot, never, option));
        // First the host accepts connections and never answers, then it refuses them.
        let silent = std::net::TcpListener::bind(&address).unwrap();
        assert!(
            timeout(SNAPSHOT_RETRY_INTERVAL * 4, &mut sending).await.is_err(),
            "the snapshot would be reloaded repeatedly"
        );
        drop(silent);
        assert!(
            timeout(SNAPSHOT_RETRY_INTERVAL * 3, &mut sending).await.is_err(),
            "the snapshot would be reloaded repeatedly"
        );
        answering_at(&address, |request| {
            assert!(matches!(request, Request::Status), "{request:?}");
            Ok(Response::Done)
        })
        .await;
        let sent = timeout(Duration::from_secs(30), sending).await.expect("the node is reachable now");
        assert!(matches!(sent, Err(StreamingError::Timeout(_))), "{sent:?}");
    }
}
