//! [`PaxosService`]: a member's request handler. It passes the messages of other members to the acceptor, and requests
//! about sessions and elections to the [`ClientService`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use election_core::backend::should_log;
use election_embedded::network::{
    Answer, BootInfo, Failure, HandshakeError, Hello, Identity, Lifecycle, LocalNode, Principal, Request,
    Response, Security, Sender, Status,
};
use election_embedded::server::{ClientService, ConnectionInfo, Handler, ReadIndex, authenticate};
use election_embedded::state_machine::NodeId;
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{self, BoxStream, StreamExt};
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::address_check::AddressCheck;
use crate::config::LIST_SEPARATOR;
use crate::context::Context;
use crate::engine::{PaxosEngine, Role};
use crate::messages::{Message, decode, encode};
use crate::state_transfer;

/// How long a [`Message::Follow`] long poll is held. It needs a limit, because the server is not told when a
/// follower abandons the request.
const FOLLOW_PERIOD: Duration = Duration::from_secs(1);

pub(crate) struct PaxosService {
    pub(crate) ctx: Arc<Context>,
    pub(crate) addresses: AddressCheck,
    pub(crate) has_port: AtomicBool,
    engine: Arc<PaxosEngine>,
    clients: ClientService,
    reads: ReadIndex,
    snapshots: state_transfer::Receiver,
    local_caller: ConnectionInfo,
    /// The member's runtime, on which in-process requests are served.
    runtime: Handle,
}

impl PaxosService {
    /// Must be called on the member's runtime.
    pub(crate) fn new(ctx: Arc<Context>, engine: Arc<PaxosEngine>, security: &Security) -> Self {
        let patience = ctx.config.request_timeout();
        let reads = ReadIndex::start(engine.clone(), ctx.replica.clone(), patience);
        Self {
            clients: ClientService::new(engine.clone(), ctx.replica.clone(), reads.clone(), patience),
            addresses: AddressCheck::new(ctx.clone()),
            has_port: AtomicBool::new(false),
            ctx,
            engine,
            reads,
            snapshots: state_transfer::Receiver::default(),
            local_caller: ConnectionInfo::local(security),
            runtime: Handle::current(),
        }
    }

    async fn serve_client(&self, caller: &ConnectionInfo, request: Request) -> Answer {
        if !self.is_serving() {
            // A takeover completes within a few round trips, so waiting for it is faster than redirecting the
            // client.
            let decided = self.engine.role(|role| !matches!(role, Role::Candidate));
            timeout(self.ctx.config.heartbeat, decided).await.ok();
        }
        Answer::Once(match request {
            Request::Status => Ok(Response::Status(self.clients.run_expensive(|| self.status()).await)),
            Request::Confirm => self.confirm().await.map(Response::Confirmed),
            Request::ChangeMembership(_) => Err(Failure::InvalidChange {
                why: "cannot change the members of a Paxos group: to replace a host, start the new one with the same id".into(),
            }),
            request => match self.clients.serve(caller, request).await {
                Ok(answer) => return answer,
                Err(failure) => Err(failure),
            },
        })
    }

    async fn serve_member(&self, id: NodeId, boot: BootInfo, request: Request) -> Result<Response, Failure> {
        self.addresses.verify(id, boot.nonce).await?;
        match request {
            Request::Peer(message) => self.serve_message(decode(&message)?).await.map(Response::Peer),
            Request::Confirm => self.read_index().await.map(Response::Confirmed),
            _ => Err(Failure::Forbidden {
                why: "client requests are not allowed on a member's connection".into(),
            }),
        }
    }

    /// Rejects a process that embeds a member with a different member list, even on its client connections.
    /// Otherwise returns the `Hello` with the list's hash removed from the cluster name.
    fn check_list(&self, hello: &Hello, origin: &Result<Principal, String>) -> Result<Hello, HandshakeError> {
        let config = &self.ctx.config;
        let name = hello.cluster.split_once(LIST_SEPARATOR).map_or(hello.cluster.as_str(), |(name, _)| name);
        let has_member = name != hello.cluster || matches!(hello.sender, Sender::Member { .. });
        if has_member && name == config.cluster && hello.cluster != config.cluster_and_list() {
            if let (Sender::Member { id, .. }, Ok(origin)) = (hello.sender, origin)
                && origin.is_node(id)
            {
                self.addresses.met_other_list(id, &origin.to_string());
            }
            let list = config.list();
            if should_log("paxos list") {
                tracing::error!(
                    list,
                    "rejected a member whose member list has different ids or addresses: correct its list, or stop all \
                     members and restart them with the same list"
                );
            }
            let theirs = format!("{name}{LIST_SEPARATOR}{list}");
            let ours = format!("{name} with this process's list");
            return Err(HandshakeError::Cluster { theirs, ours });
        }
        Ok(Hello::new(name, hello.sender, hello.target))
    }

    async fn serve_message(&self, message: Message) -> Result<Bytes, Failure> {
        match message {
            Message::Paxos(request) => encode(&self.ctx.handle(&request)),
            Message::State(chunk) => encode(&self.snapshots.receive(&self.ctx, chunk).await?),
            Message::Clock => encode(&self.ctx.clock()),
            Message::Reaches(node) => encode(&self.ctx.reaches(node).await),
            Message::Follow => {
                let stepped_down = self.engine.role(|role| matches!(role, Role::Follower));
                encode(&timeout(FOLLOW_PERIOD, stepped_down).await.is_err())
            }
        }
    }

    /// Confirms with a majority that this member is the proposer, and returns the applied index.
    async fn read_index(&self) -> Result<u64, Failure> {
        self.reads.confirm().await?;
        Ok(self.ctx.acceptor().index().unwrap_or(0))
    }

    /// Runs the readiness check. This member is ready if a majority confirms the proposer, this member is a
    /// voter and has applied everything chosen before the check, and no reachable member rejects it. The
    /// group can then tolerate the loss of another member.
    pub(crate) async fn confirm(&self) -> Result<u64, Failure> {
        let ctx = &self.ctx;
        let within = self.ctx.config.request_timeout();
        let fail = |why: &str| Failure::Unconfirmed { why: format!("node {} is not ready: {why}", ctx.id) };
        let leader = self.leader().ok_or_else(|| fail("it is not a voter yet, or there is no proposer"))?;
        if let Some(node) = self.addresses.refused_by() {
            return Err(fail(&format!(
                "node {node} has not yet confirmed that it can reach the address that is listed for node {}",
                ctx.id
            )));
        }
        let index = match ctx.peers.get(&leader) {
            None => self.read_index().await.ok(),
            Some(peer) => match peer.call(Request::Confirm, within).await {
                Ok(Response::Confirmed(index)) => Some(index),
                _ => None,
            },
        };
        let index =
            index.ok_or_else(|| fail("the proposer could not confirm that it still has a majority"))?;
        timeout(within, ctx.replica.applied(index)).await.map_err(|_| fail("it lags behind the proposer"))?;
        Ok(index)
    }

    /// Returns the proposer that this member follows, if this member is a voter.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        let acceptor = self.ctx.acceptor();
        acceptor.leader().filter(|_| acceptor.is_seated()).map(|ballot| ballot.node)
    }

    fn status(&self) -> Status {
        let leader = self.leader();
        let replica = &self.ctx.replica;
        let totals = replica.totals();
        let observers = replica.observers();
        let acceptor = self.ctx.acceptor();
        let promised = acceptor.promised();
        let index = acceptor.index().unwrap_or(0);
        Status {
            formed: acceptor.index().is_some(),
            incarnation: acceptor.incarnation(),
            nonce: self.ctx.boot.nonce,
            list: self.ctx.config.group().by_id(),
            // Report the members even before the group is bootstrapped, because a client queries each address
            // only once to check that all addresses belong to the same group.
            members: self.ctx.config.voters(),
            leader,
            term: promised.round,
            last: acceptor.accepted_under(promised).map_or(index, |batch| batch.end()),
            committed: index,
            applied: index,
            sessions: totals.sessions,
            elections: totals.elections,
            observers,
            ..Status::default()
        }
    }
}

#[async_trait::async_trait]
impl Handler for PaxosService {
    async fn authenticate(
        &self,
        hello: &Hello,
        origin: &Result<Principal, String>,
    ) -> Result<Principal, HandshakeError> {
        let Context { id, ids, config, .. } = &*self.ctx;
        let principal = authenticate(&self.check_list(hello, origin)?, origin, &config.cluster, *id)?;
        let node = match hello.sender {
            Sender::Member { id, .. } => Some(id),
            Sender::Client => principal.node(),
        };
        // Reject unlisted ids on client connections too, because a member's certificate also grants admin
        // permissions.
        match node.filter(|node| !ids.contains(node)) {
            Some(node) => Err(HandshakeError::Identity {
                shown: Identity::Node(node).name(&config.cluster),
                claimed: format!("one of the members {ids:?}"),
            }),
            None => Ok(principal),
        }
    }

    fn boot(&self) -> BootInfo {
        self.ctx.boot
    }

    fn address_of(&self, member: NodeId) -> Option<String> {
        self.ctx.peers.get(&member).map(|peer| peer.address().to_owned())
    }

    async fn handle(&self, caller: Arc<ConnectionInfo>, request: Request) -> Answer {
        match caller.sender {
            Sender::Member { id, boot } => Answer::Once(self.serve_member(id, boot, request).await),
            Sender::Client => self.serve_client(&caller, request).await,
        }
    }
}

impl LocalNode for PaxosService {
    fn is_running(&self) -> bool {
        self.has_port.load(Ordering::SeqCst)
    }

    fn is_serving(&self) -> bool {
        self.ctx.replica.serving().is_some()
    }

    fn leaders(&self) -> BoxStream<'static, NodeId> {
        let changes = stream::unfold(self.ctx.acceptor().watch_leader(), |mut leader| async {
            leader.changed().await.ok()?;
            let node = leader.borrow_and_update().map(|ballot| ballot.node);
            Some((node, leader))
        });
        changes.filter_map(std::future::ready).chain(stream::pending()).boxed()
    }

    fn set_lifecycle(&self, lifecycle: Lifecycle) {
        *self.clients.lifecycle.lock() = lifecycle;
    }

    fn call(self: Arc<Self>, request: Request) -> BoxFuture<'static, Answer> {
        let runtime = self.runtime.clone();
        let served = runtime.spawn(async move { self.serve_client(&self.local_caller, request).await });
        let stopped =
            |error: tokio::task::JoinError| Answer::Once(Err(Failure::Stopped { why: error.to_string() }));
        AbortOnDropHandle::new(served).map(move |answer| answer.unwrap_or_else(stopped)).boxed()
    }
}
