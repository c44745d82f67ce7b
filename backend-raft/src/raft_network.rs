//! openraft's network: how a member reaches the others.

mod append_coalescing;
pub(crate) mod snapshot_receiver;

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{Backoff, RPCOption, RPCTypes, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{BasicNode, OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use tokio::runtime::Handle;

use self::append_coalescing::merged;
use crate::network::{
    BootTracker, CallError, Hello, NodeClient, NodeClientConfig, Request, Response, Security, Sender,
    VerifyPeer, limits,
};
use crate::raft_messages::{self, RaftRequest, RaftResponse, SnapshotPart, Transfer};
use crate::types::{NodeId, Snapshot, TypeConfig, Vote};

type Rpc<T> = Result<T, RPCError<TypeConfig>>;

/// How long an answer to entries may take: it includes an fsync over there, and the way over a slow link. Entries that are given up
/// are sent again, behind themselves, and then nothing moves any more. A connection that breaks or falls silent ends the wait.
const APPEND_PATIENCE: Duration = limits::WRITE_TIMEOUT;
/// How many bytes of a snapshot travel in one message.
const PART_BYTES: usize = 512 * 1024;
/// How long after a node could not be reached the next attempt to send it a snapshot begins.
const SNAPSHOT_PAUSE: Duration = Duration::from_secs(1);

/// The other members. Each is reached over three connections, so that neither a batch of entries nor a
/// snapshot delays a heartbeat.
#[derive(Clone)]
pub(crate) struct Peers(Arc<Shared>);

struct Shared {
    own: NodeId,
    reach: Reach,
    lanes: Mutex<BTreeMap<NodeId, Lanes>>,
}

/// How this member reaches others.
pub(crate) struct Reach {
    pub(crate) cluster: String,
    /// As whom it speaks.
    pub(crate) sender: Sender,
    /// The addresses that this process was given. They come before what the group says: an id is never used twice,
    /// and only here can it be known by which way a member is reached from here.
    pub(crate) list: BTreeMap<NodeId, String>,
    pub(crate) security: Security,
    pub(crate) recognise: VerifyPeer,
    /// What is known of the other members' processes.
    pub(crate) boots: Arc<BootTracker>,
}

type Lanes = [NodeClient; 3];

#[derive(Debug, Clone, Copy)]
enum Lane {
    Control,
    Log,
    Snapshot,
}

impl Peers {
    /// The members in the list, and whoever is called later.
    pub(crate) fn new(own: NodeId, reach: Reach) -> Self {
        let peers = Self(Arc::new(Shared { own, reach, lanes: Mutex::default() }));
        for (id, address) in peers.0.reach.list.iter().filter(|(id, _)| **id != own) {
            peers.lanes(*id, address);
        }
        peers
    }

    /// The connections to a node, which is at `address` if this process was given no other one.
    fn lanes(&self, id: NodeId, address: &str) -> Lanes {
        let Reach { cluster, sender, list, security, recognise, .. } = &self.0.reach;
        let address = list.get(&id).map_or(address, String::as_str);
        let link = || {
            NodeClient::new(NodeClientConfig {
                address: address.into(),
                hello: Hello::new(cluster, *sender, id),
                security: security.clone(),
                recognise: Some(recognise.clone()),
                runtime: Handle::current(),
            })
        };
        let mut lanes = self.0.lanes.lock().unwrap_or_else(PoisonError::into_inner);
        let fresh = || std::array::from_fn(|_| link());
        let known = lanes.entry(id).or_insert_with(fresh);
        if known[0].address() != address {
            *known = fresh();
        }
        known.clone()
    }

    /// The connection for short messages to a node at `address`.
    pub(crate) fn link(&self, id: NodeId, address: &str) -> NodeClient {
        let [control, ..] = self.lanes(id, address);
        control
    }

    /// A connection to a node as anybody makes one: neither end remembers the other for it. For the questions before
    /// it is known whether the two belong to one group at all.
    pub(crate) fn introduction(&self, id: NodeId, address: &str) -> NodeClient {
        let Reach { cluster, list, security, .. } = &self.0.reach;
        NodeClient::new(NodeClientConfig {
            address: list.get(&id).map_or(address, String::as_str).into(),
            hello: Hello::new(cluster, Sender::Client, id),
            security: security.clone(),
            recognise: None,
            runtime: Handle::current(),
        })
    }

    /// The connections for short messages, by node. One of them or a heartbeat goes to each member every few seconds, so these know
    /// who refuses to talk to this node now.
    pub(crate) fn links(&self) -> Vec<(NodeId, NodeClient)> {
        let lanes = self.0.lanes.lock().unwrap_or_else(PoisonError::into_inner);
        lanes.iter().map(|(id, [control, ..])| (*id, control.clone())).collect()
    }

    /// What is known of the other members' processes.
    pub(crate) fn boots(&self) -> &Arc<BootTracker> {
        &self.0.reach.boots
    }

    /// The list that this process was given.
    pub(crate) fn list(&self) -> &BTreeMap<NodeId, String> {
        &self.0.reach.list
    }

    fn peer(&self, target: NodeId, node: &BasicNode, lane: Lane) -> Peer {
        let link = self.lanes(target, &node.addr)[lane as usize].clone();
        // The link itself keeps a node that is down from being hammered; waiting longer would only delay the first entries to
        // a node that has come back.
        let pause = if let Lane::Snapshot = lane { SNAPSHOT_PAUSE } else { Duration::from_millis(20) };
        Peer { own: self.0.own, target, link, pause, boots: self.boots().clone() }
    }
}

impl RaftNetworkFactory<TypeConfig> for Peers {
    type Network = Peer;

    async fn new_client(&mut self, target: NodeId, node: &BasicNode) -> Peer {
        self.peer(target, node, Lane::Log)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &BasicNode) -> Peer {
        self.peer(target, node, Lane::Control)
    }

    async fn new_snapshot_client(&mut self, target: NodeId, node: &BasicNode) -> Peer {
        self.peer(target, node, Lane::Snapshot)
    }
}

/// One of the other members.
pub(crate) struct Peer {
    own: NodeId,
    target: NodeId,
    link: NodeClient,
    /// The time between two attempts at a node that cannot be reached.
    pause: Duration,
    boots: Arc<BootTracker>,
}

impl Peer {
    async fn call(&self, action: RPCTypes, request: &RaftRequest, patience: Duration) -> Rpc<RaftResponse> {
        let answered = async {
            let request = Request::Peer(raft_messages::encode(request)?);
            match self.link.call(request, patience).await? {
                Response::Peer(response) => Ok(raft_messages::decode(&response)?),
                other => Err(CallError::Connection(format!("an unexpected answer {other:?}"))),
            }
        };
        answered.await.map_err(|error| self.rpc_error(action, error))
    }

    fn rpc_error(&self, action: RPCTypes, error: CallError) -> RPCError<TypeConfig> {
        match error {
            CallError::Timeout(timeout) => {
                RPCError::Timeout(Timeout { action, id: self.own, target: self.target, timeout })
            }
            CallError::Connection(_)
            | CallError::Refused(_)
            | CallError::WrongDataDirectory(_)
            | CallError::ClusterRecreated { .. }
            | CallError::TwoClusters(_)
            | CallError::Stalled(_)
            | CallError::Tls(_) => RPCError::Unreachable(Unreachable::new(&error)),
            CallError::Failure(_) => RPCError::Network(NetworkError::new(&error)),
        }
    }

    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: Snapshot,
        patience: Duration,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let Snapshot { meta, snapshot } = snapshot;
        let mut offset = 0;
        loop {
            let end = snapshot.len().min(offset + PART_BYTES);
            let last = end == snapshot.len();
            let bytes = snapshot.slice(offset..end);
            let part = SnapshotPart { vote, meta: meta.clone(), offset: offset as u64, bytes, last };
            match self.call(RPCTypes::InstallSnapshot, &RaftRequest::Snapshot(part), patience).await? {
                RaftResponse::Snapshot(vote) => return Ok(SnapshotResponse::new(vote)),
                RaftResponse::Done if !last => offset = end,
                _ => return Err(StreamingError::from(self.unexpected())),
            }
        }
    }

    /// Waits until the node can be reached.
    async fn answers(&self, patience: Duration) {
        while let Err(error) = self.link.call(Request::Status, patience).await {
            if matches!(error, CallError::Failure(_)) {
                return;
            }
            tokio::time::sleep(self.pause).await;
        }
    }

    fn unexpected(&self) -> RPCError<TypeConfig> {
        let error =
            CallError::Connection(format!("node {} gave the answer to another question", self.target));
        RPCError::Network(NetworkError::new(&error))
    }
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = Bytes;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<AppendEntriesResponse<TypeConfig>> {
        match self.call(RPCTypes::AppendEntries, &RaftRequest::Append(rpc), option.hard_ttl()).await? {
            RaftResponse::Append(response, commits) => {
                self.boots.record_commits(self.target, commits);
                Ok(response)
            }
            _ => Err(self.unexpected()),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> openraft::base::BoxFuture<'s, Rpc<openraft::base::BoxStream<'s, Rpc<StreamAppendResult<TypeConfig>>>>>
    where
        S: futures::Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        // Heartbeats tell what is committed, too. They have a connection of their own, and openraft waits no longer for them than
        // the one interval that it offers here.
        let input = merged(input, option.hard_ttl());
        stream_append_sequential(self, input, RPCOption::new(APPEND_PATIENCE))
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        // It includes an fsync over there, and openraft waits no longer than this either.
        match self.call(RPCTypes::Vote, &RaftRequest::Vote(rpc), option.hard_ttl()).await? {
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
        option: RPCOption,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        match self.call(RPCTypes::Vote, &RaftRequest::PreVote(rpc), option.soft_ttl()).await? {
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
        let patience = option.soft_ttl();
        let send = async {
            let sent = self.send_snapshot(vote, snapshot, patience).await;
            // Before each attempt the snapshot is read from the disk, and nothing is applied meanwhile: not for a node that is down.
            if let Err(StreamingError::Unreachable(_) | StreamingError::Timeout(_)) = &sent {
                self.answers(patience).await;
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
        let request = RaftRequest::Transfer(Transfer {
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
        Some(Backoff::new(std::iter::repeat(self.pause)))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use testkit::ports::Port;
    use tokio::time::timeout;

    use super::*;
    use crate::tests::samples::vote;
    use election_embedded::testing::members::answering_at;

    /// How member 1 reaches the others: whoever answers is the right one.
    pub(super) fn peers() -> Peers {
        let reach = Reach {
            cluster: "c".into(),
            sender: Sender::Member { id: 1, boot: election_embedded::testing::boot(1) },
            list: [].into(),
            security: Security::Plaintext,
            recognise: Arc::new(|_, _| Box::pin(async { Ok(()) })),
            boots: Arc::default(),
        };
        Peers::new(1, reach)
    }

    /// openraft reads the snapshot from the disk before each attempt.
    #[tokio::test]
    async fn the_next_attempt_to_send_a_snapshot_waits_for_the_node() {
        let port = Port::lease().unwrap();
        let address = port.address().to_string();
        let node = BasicNode::new(&address);
        let mut peer = peers().new_snapshot_client(2, &node).await;
        let snapshot = Snapshot { meta: Default::default(), snapshot: Bytes::from_static(b"state") };
        let never = std::future::pending::<ReplicationClosed>();
        let option = RPCOption::new(Duration::from_secs(1));
        let mut sending = Box::pin(peer.full_snapshot(vote(), snapshot, never, option));
        // Its host swallows what is sent to it; then it refuses.
        let silent = std::net::TcpListener::bind(&address).unwrap();
        assert!(timeout(SNAPSHOT_PAUSE * 4, &mut sending).await.is_err(), "it would be read again and again");
        drop(silent);
        assert!(timeout(SNAPSHOT_PAUSE * 3, &mut sending).await.is_err(), "it would be read again and again");
        answering_at(&address, |request| {
            assert!(matches!(request, Request::Status), "{request:?}");
            Ok(Response::Done)
        })
        .await;
        let sent = timeout(Duration::from_secs(30), sending).await.expect("it hears that the node is there");
        assert!(matches!(sent, Err(StreamingError::Timeout(_))), "{sent:?}");
    }
}
