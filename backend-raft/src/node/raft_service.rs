//! Answers requests to a node: those about sessions and elections with [`ClientService`].

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use election_core::clock::Instant;
use election_embedded::client_service::ClientService;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};
use openraft::async_runtime::WatchReceiver;
use openraft::raft::{AppendEntriesResponse, TransferLeaderRequest};
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

use super::context::{NodeContext, Reply, recognise};
use super::engine::fatal;
use super::membership::Changes;
use super::status;
use crate::network::{
    Answer, BootInfo, BootTracker, ConnectionInfo, Failure, Handler, HandshakeError, Hello, Identity,
    LocalNode, Principal, Request, Response, Sender, VerifyPeer,
};
use crate::raft_messages::{self, RaftRequest, RaftResponse, SnapshotPart, Transfer};
use crate::raft_network::snapshot_receiver::SnapshotReceiver;
use crate::state_machine::{Incarnation, MemberState, Replica};
use crate::store::LogStore;
use crate::types::{NodeId, Snapshot};

/// The service of one node.
pub(crate) struct RaftService {
    ctx: Arc<NodeContext>,
    clients: ClientService,
    changes: Arc<Changes>,
    arriving: Mutex<SnapshotReceiver>,
    /// The member's own.
    runtime: Handle,
}

impl RaftService {
    /// Lets Raft end by itself.
    #[cfg(test)]
    pub(super) async fn end_raft(&self) {
        self.ctx.raft.shutdown().await.unwrap();
    }

    /// How many commits the data directory has.
    pub(super) fn commits(&self) -> u64 {
        self.ctx.log.commits()
    }

    /// A service made of these parts, on the runtime that it is made on.
    pub(crate) fn new(ctx: Arc<NodeContext>, changes: Arc<Changes>) -> Self {
        let runtime = Handle::current();
        let (engine, replica, reads) = (ctx.engine.clone(), ctx.replica.clone(), ctx.reads.clone());
        let clients = ClientService::new(engine, replica, reads, ctx.patience);
        Self { clients, changes, ctx, arriving: Mutex::default(), runtime }
    }

    /// A node that has just restarted has forgotten when it last heard from the leader. By voting at once it
    /// could help to depose a leader that still counts on it.
    fn may_vote(&self) -> Result<(), Failure> {
        #[cfg(zoo)]
        if election_core::zoo::planted("raft-votes-right-after-a-restart") {
            return Ok(());
        }
        if Instant::now() < self.ctx.votes_from { Err(Failure::VotingSuspended) } else { Ok(()) }
    }

    /// Why a process that was admitted as a member is one no longer.
    fn is_out(&self, id: NodeId, boot: &BootInfo) -> Option<HandshakeError> {
        let replaced = self.ctx.peers.boots().is_current(id, boot.nonce) == Some(false);
        self.was_removed(id, boot.incarnation).or_else(|| {
            let address = || address(&self.ctx, id).unwrap_or_default();
            replaced.then(|| HandshakeError::DuplicateProcess { id, address: address() })
        })
    }

    /// Whoever was removed does not take part any more. That it was removed is told only to the very one, who then stops for good: a
    /// group that was formed anew may have given the id to a member that this one has never met.
    fn was_removed(&self, id: NodeId, incarnation: Incarnation) -> Option<HandshakeError> {
        #[cfg(zoo)]
        if election_core::zoo::planted("raft-removed-member-not-told") {
            return None;
        }
        let replica = &self.ctx.replica;
        let out = replica.member_state(id) == Some(MemberState::Removed);
        out.then(|| match replica.incarnation(id) == Some(incarnation) {
            true => HandshakeError::Removed { id, free: replica.used_ids().0 },
            false => HandshakeError::Incarnation { id },
        })
    }

    async fn raft(&self, sender: NodeId, request: RaftRequest) -> Result<RaftResponse, Failure> {
        // The connection's identity, in every call: no member speaks in another one's name.
        let claimed = request.sender();
        if claimed != sender {
            let why = format!("node {sender} speaks in the name of node {claimed}");
            tracing::error!(why, "a message between members is refused");
            return Err(Failure::Forbidden { why });
        }
        let raft = &self.ctx.raft;
        match request {
            RaftRequest::Append(rpc) => {
                let response = raft.append_entries(rpc).await.map_err(fatal)?;
                if !matches!(response, AppendEntriesResponse::HigherVote(_)) {
                    let mut heard = self.ctx.heard_leader.lock().unwrap_or_else(PoisonError::into_inner);
                    *heard = Some(Instant::now());
                }
                Ok(RaftResponse::Append(response, self.commits()))
            }
            RaftRequest::Vote(rpc) => {
                // A vote that the leader itself has asked for, to hand over, deposes nobody.
                if !rpc.leadership_transfer {
                    self.may_vote()?;
                }
                #[cfg(feature = "sim")]
                let transfer = rpc.leadership_transfer;
                let begun = Instant::now();
                let vote = raft.vote(rpc).await.map_err(fatal)?;
                let (took, waited) =
                    (Instant::now().saturating_duration_since(begun), self.ctx.timing.election_min);
                if took > waited {
                    tracing::warn!(
                        "to put a vote on disk took {took:?}, and the candidate waits for {waited:?}: if this goes on, nobody \
                         is elected; give profile=wan, or a faster disk"
                    );
                }
                #[cfg(feature = "sim")]
                crate::sim::voted(vote.vote_granted, transfer);
                Ok(RaftResponse::Vote(vote, self.commits()))
            }
            RaftRequest::PreVote(rpc) => {
                self.may_vote()?;
                let vote = raft.pre_vote(rpc).await.map_err(fatal)?;
                Ok(RaftResponse::Vote(vote, self.commits()))
            }
            RaftRequest::Snapshot(part) => self.snapshot(sender, part).await,
            RaftRequest::Transfer(Transfer { from, to, last }) => {
                let request = TransferLeaderRequest::new(from, to, last);
                raft.handle_transfer_leader(request).await.map(RaftResponse::Transfer).map_err(fatal)
            }
        }
    }

    async fn snapshot(&self, sender: NodeId, part: SnapshotPart) -> Result<RaftResponse, Failure> {
        let taken = self.arriving.lock().unwrap_or_else(PoisonError::into_inner).take(sender, &part)?;
        let Some(whole) = taken else { return Ok(RaftResponse::Done) };
        let snapshot = Snapshot { meta: part.meta, snapshot: whole };
        let installed = self.ctx.raft.install_full_snapshot(part.vote, snapshot).await;
        installed.map(|response| RaftResponse::Snapshot(response.vote)).map_err(fatal)
    }

    /// A request of a client: what it asks about this node or its group, and not about sessions and elections.
    async fn client(&self, caller: &ConnectionInfo, request: Request) -> Answer {
        let answer = match request {
            Request::Status => {
                Ok(Response::Status(self.clients.run_expensive(|| status::of(&self.ctx)).await))
            }
            Request::Confirm => status::confirm(&self.ctx).await,
            Request::ChangeMembership(change) => match self.clients.require_admin(caller) {
                Ok(()) => self.changes.make(&self.ctx, change).await,
                Err(failure) => Err(failure),
            },
            request => return self.clients.serve(caller, request).await,
        };
        Answer::Once(answer)
    }

    /// A message of another member.
    async fn peer(&self, sender: NodeId, message: &[u8]) -> Reply {
        let response = self.raft(sender, raft_messages::decode(message)?).await?;
        raft_messages::encode(&response).map(Response::Peer)
    }
}

impl Handler for RaftService {
    async fn greet(
        &self,
        hello: &Hello,
        origin: &Result<Principal, String>,
    ) -> Result<Principal, HandshakeError> {
        let own = &self.ctx.identity;
        if hello.cluster != own.cluster {
            return Err(HandshakeError::Cluster { theirs: own.cluster.clone(), ours: hello.cluster.clone() });
        }
        if hello.target != own.node {
            return Err(HandshakeError::Node { theirs: own.node, ours: hello.target });
        }
        let claimed = || match hello.sender {
            Sender::Member { id, .. } => Identity::Node(id).name(&own.cluster),
            Sender::Client => format!("NAME.client.{}", own.cluster),
        };
        let origin =
            origin.clone().map_err(|shown| HandshakeError::Identity { shown, claimed: claimed() })?;
        let Sender::Member { id, boot } = hello.sender else { return Ok(origin) };
        // Before anything is remembered about this id.
        if !origin.is_node(id) {
            return Err(HandshakeError::Identity {
                shown: format!("{origin}.{}", own.cluster),
                claimed: claimed(),
            });
        }
        if id == own.node {
            return Err(HandshakeError::Incarnation { id });
        }
        if let Some(refused) = self.was_removed(id, boot.incarnation) {
            return Err(refused);
        }
        admit(&self.ctx, id, &boot).await.map(|()| origin)
    }

    fn boot(&self) -> BootInfo {
        self.ctx.boot
    }

    async fn handle(&self, caller: Arc<ConnectionInfo>, request: Request) -> Answer {
        if let Sender::Member { id, boot } = caller.sender
            && let Some(refused) = self.is_out(id, &boot)
        {
            return Answer::Once(Err(Failure::Removed(refused)));
        }
        match (caller.sender, request) {
            // What else a member wants of the group, it asks as a client. This does not wait behind what clients ask.
            (Sender::Member { .. }, Request::Status) => {
                Answer::Once(Ok(Response::Status(status::of(&self.ctx))))
            }
            (Sender::Member { .. }, Request::Confirm) => {
                Answer::Once(status::confirm_leader(&self.ctx).await)
            }
            (Sender::Member { id, .. }, Request::Peer(message)) => {
                Answer::Once(self.peer(id, &message).await)
            }
            (Sender::Member { .. }, _) => {
                Answer::Once(Err(Failure::Forbidden { why: "not a request between members".into() }))
            }
            (Sender::Client, request) => self.client(&caller, request).await,
        }
    }
}

impl LocalNode for RaftService {
    fn is_serving(&self) -> bool {
        self.ctx.replica.serving().is_some()
    }

    fn leaders(&self) -> BoxStream<'static, NodeId> {
        let metrics = self.ctx.raft.server_metrics();
        let known = metrics.borrow_watched().current_leader;
        let news = stream::unfold((metrics, known), |(mut metrics, known)| async move {
            loop {
                let now = metrics.borrow_and_update().current_leader;
                if now != known {
                    return Some((now, (metrics, now)));
                }
                metrics.changed().await.ok()?;
            }
        });
        news.filter_map(std::future::ready).chain(stream::pending()).boxed()
    }

    fn call(self: Arc<Self>, request: Request) -> BoxFuture<'static, Answer> {
        let runtime = self.runtime.clone();
        let served = runtime.spawn(async move { self.client(&self.ctx.own, request).await });
        AbortOnDropHandle::new(served)
            .map(|answer| answer.unwrap_or_else(|error| Answer::Once(Err(fatal(error)))))
            .boxed()
    }
}

/// How long a member may take to answer at its address. The process that waits for that gives up after two seconds.
const PATIENCE: Duration = Duration::from_secs(1);

async fn has_its_directory(
    replica: &Replica,
    log: &LogStore,
    id: NodeId,
    incarnation: Incarnation,
) -> Result<(), HandshakeError> {
    match recognise(replica, log, id, incarnation).await {
        Ok(true) => Ok(()),
        Ok(false) => Err(HandshakeError::Incarnation { id }),
        // Not known is not recognised: a vote of another process would count.
        Err(error) => Err(HandshakeError::Unavailable { why: error.to_string() }),
    }
}

/// Tells it of those whom this node calls. What answers at a member's address is the member.
pub(super) fn recogniser(replica: Replica, log: LogStore, boots: Arc<BootTracker>) -> VerifyPeer {
    Arc::new(move |id, boot| {
        let (replica, log, boots) = (replica.clone(), log.clone(), boots.clone());
        async move {
            has_its_directory(&replica, &log, id, boot.incarnation).await?;
            boots.register(id, &boot)
        }
        .boxed()
    })
}

/// Tells it of a process that calls this node. One that is not known yet is called back: a second one, on a copy of the
/// member's data directory, cannot answer at the same address.
pub(super) async fn admit(ctx: &NodeContext, id: NodeId, boot: &BootInfo) -> Result<(), HandshakeError> {
    has_its_directory(&ctx.replica, &ctx.log, id, boot.incarnation).await?;
    let boots = ctx.peers.boots();
    if boots.is_current(id, boot.nonce) == Some(true) {
        return Ok(());
    }
    // The others may have let it in meanwhile, and it may lead by now: to turn it away would be to stay behind for good.
    let Some(address) = address(ctx, id) else { return Ok(()) };
    match ctx.peers.introduction(id, &address).call(Request::Status, PATIENCE).await {
        Ok(Response::Status(status)) if status.nonce == boot.nonce => boots.register(id, boot),
        Ok(Response::Status(_)) => Err(HandshakeError::DuplicateProcess { id, address }),
        Ok(other) => {
            Err(HandshakeError::Unreachable { id, address, why: format!("unexpected answer {other:?}") })
        }
        Err(error) => Err(HandshakeError::Unreachable { id, address, why: error.to_string() }),
    }
}

/// Where this node reaches a member, if it has heard of it.
pub(super) fn address(ctx: &NodeContext, id: NodeId) -> Option<String> {
    let listed = ctx.peers.list().get(&id).cloned();
    let metrics = ctx.raft.metrics();
    let metrics = metrics.borrow_watched();
    listed.or_else(|| Some(metrics.membership_config.membership().get_node(&id)?.addr.clone()))
}
