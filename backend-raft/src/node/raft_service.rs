//! [`RaftService`]: the node's request handler. It authenticates peers, passes their messages to openraft, and passes
//! requests about sessions and elections to the [`ClientService`].

use std::sync::Arc;
use std::time::Duration;

use election_core::backend::Mutex;
use election_core::clock::{Instant, RawInstant};
use election_embedded::network::{
    Answer, BootInfo, CallError, Failure, HandshakeError, Hello, Lifecycle, LocalNode, Principal, Request,
    Response, Security, Sender, VerifyPeer,
};
use election_embedded::server::{ClientService, ConnectionInfo, CopyDetector, Handler, authenticate};
use election_embedded::state_machine::{Incarnation, Replica};
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{self, BoxStream, StreamExt};
use openraft::async_runtime::WatchReceiver;
use openraft::raft::{AppendError, TransferLeaderRequest, VoteResponse};
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::context::{NodeContext, owns_directory};
use super::engine::fatal;
use super::membership::MembershipChanger;
use super::{divergence, election_timer, inherited_sessions, reachability, status};
use crate::log_filter::quietly;
use crate::raft_messages::{self, RaftRequest, RaftResponse, TransferLeader};
use crate::raft_network::snapshot_receiver::SnapshotReceiver;
use crate::store::LogStore;
use crate::types::{NodeId, Snapshot, TypeConfig};

/// How long a handshake waits for the callback that verifies the connecting member (see `verify_member`).
/// This must be less than the handshake timeout of two seconds.
const CALLBACK_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct RaftService {
    pub(super) ctx: Arc<NodeContext>,
    pub(super) clients: ClientService,
    changer: Arc<MembershipChanger>,
    snapshot: Mutex<SnapshotReceiver>,
    /// See [`check_may_vote`](Self::check_may_vote).
    may_vote_from: Instant,
    local_caller: ConnectionInfo,
    /// The node's runtime, on which in-process requests are served.
    runtime: Handle,
}

impl RaftService {
    /// Must be called on the node's runtime.
    pub(super) fn new(ctx: Arc<NodeContext>, changer: Arc<MembershipChanger>, security: &Security) -> Self {
        let vote_delay = if ctx.started_empty { Duration::ZERO } else { ctx.timing.election_max };
        Self {
            clients: ClientService::new(
                ctx.engine.clone(),
                ctx.replica.clone(),
                ctx.reads.clone(),
                ctx.quorum_timeout,
            ),
            ctx,
            changer,
            snapshot: Mutex::default(),
            may_vote_from: Instant::now() + vote_delay,
            local_caller: ConnectionInfo::local(security),
            runtime: Handle::current(),
        }
    }

    async fn serve_client(&self, caller: &ConnectionInfo, request: Request) -> Answer {
        Answer::Once(match request {
            Request::Status => {
                Ok(Response::Status(self.clients.run_expensive(|| status::local(&self.ctx)).await))
            }
            Request::Confirm => status::confirm(&self.ctx).await.map(Response::Confirmed),
            Request::ChangeMembership(change) => match self.clients.require_admin(caller) {
                Ok(()) => self.changer.change(change).await.map(Response::Members),
                Err(failure) => Err(failure),
            },
            request => match self.clients.serve(caller, request).await {
                Ok(answer) => return answer,
                Err(failure) => Err(failure),
            },
        })
    }

    /// Serves a request on a member's connection: a status, a read index or a Raft RPC. These requests never
    /// queue behind client requests. To make any other request, a member connects as a client.
    async fn serve_member(&self, id: NodeId, boot: BootInfo, request: Request) -> Result<Response, Failure> {
        // Since its handshake, the member may have been removed, or superseded by another process.
        self.check_not_removed(id, boot.incarnation).map_err(Failure::Removed)?;
        if self.ctx.peers.boots().is_current(id, boot.nonce) == Some(false) {
            let address = self.ctx.address_of(id).unwrap_or_default();
            return Err(Failure::Removed(HandshakeError::DuplicateProcess { id, address }));
        }
        match request {
            Request::Status => Ok(Response::Status(status::local(&self.ctx))),
            Request::Confirm => status::confirm_leader(&self.ctx).await.map(Response::Confirmed),
            Request::Peer(message) => {
                let served = self.serve_raft(id, raft_messages::decode(&message)?);
                let response = self.ctx.engine.unless_stopping(served).await??;
                raft_messages::encode(&response).map(Response::Peer)
            }
            _ => Err(Failure::Forbidden {
                why: "client requests are not allowed on a member's connection".into(),
            }),
        }
    }

    async fn serve_raft(&self, sender: NodeId, request: RaftRequest) -> Result<RaftResponse, Failure> {
        // The id in the message must be the one that the connection authenticated.
        let claimed = request.sender();
        if claimed != sender {
            let why = format!("node {sender} claims to be node {claimed}");
            tracing::error!(why, "refused a Raft message");
            return Err(Failure::Forbidden { why });
        }
        let NodeContext { raft, log, last_leader_contact, leader_contacts, diverged, .. } = &*self.ctx;
        if let Some(seen) = divergence::find(&self.ctx, &request).await {
            diverged.set(seen).ok();
        }
        if diverged.initialized() {
            return Ok(RaftResponse::Diverged);
        }
        match request {
            RaftRequest::Append(rpc) => {
                leader_contacts.lock().heard(rpc.vote.leader_id, RawInstant::now());
                let response = raft.append_entries(rpc).await.map_err(fatal)?;
                if !matches!(response, Err(AppendError::HigherVote(_))) {
                    *last_leader_contact.lock() = Some(Instant::now());
                }
                Ok(RaftResponse::Append(response.map_err(Into::into), log.commits()))
            }
            RaftRequest::Vote(rpc) => {
                let transfer = rpc.leadership_transfer_from.is_some();
                let vote = match self.refuse_vote(sender, transfer).await? {
                    Some(refusal) => refusal,
                    None => quietly(raft.vote(rpc)).await.map_err(fatal)?,
                };
                let granted = vote.vote_granted;
                tracing::debug!(name: "raft.vote_answered", granted, transfer, "answered a vote request");
                Ok(RaftResponse::Vote(vote, log.commits()))
            }
            RaftRequest::PreVote(rpc) => {
                let vote = match self.refuse_vote(sender, false).await? {
                    Some(refusal) => refusal,
                    None => quietly(raft.pre_vote(rpc)).await.map_err(fatal)?,
                };
                Ok(RaftResponse::Vote(vote, log.commits()))
            }
            RaftRequest::Reaches { to, .. } => {
                Ok(RaftResponse::Reaches(reachability::reaches(&self.ctx, to).await))
            }
            RaftRequest::EarlierTerms(leader) => {
                Ok(RaftResponse::EarlierTerms(inherited_sessions::answer(&self.ctx, leader).await))
            }
            RaftRequest::Snapshot(chunk) => {
                let complete = self.snapshot.lock().receive(sender, &chunk)?;
                let Some(snapshot) = complete else { return Ok(RaftResponse::Done) };
                leader_contacts.lock().heard(chunk.vote.leader_id, RawInstant::now());
                let installed =
                    raft.install_full_snapshot(chunk.vote, Snapshot { meta: chunk.meta, snapshot }).await;
                installed.map(|response| RaftResponse::Snapshot(response.vote)).map_err(fatal)
            }
            RaftRequest::Transfer(TransferLeader { from, to, last }) => {
                let request = TransferLeaderRequest::new(from, to, last);
                raft.handle_transfer_leader(request).await.map(RaftResponse::Transfer).map_err(fatal)
            }
        }
    }

    /// Returns a rejection for a vote or pre-vote request if this node still has a live leader. A request
    /// that is part of a leadership `transfer` is never rejected here, because the leader itself asked for
    /// the election.
    async fn refuse_vote(
        &self,
        candidate: NodeId,
        transfer: bool,
    ) -> Result<Option<VoteResponse<TypeConfig>>, Failure> {
        if transfer {
            return Ok(None);
        }
        self.check_may_vote()?;
        let allowed = election_timer::allow(&self.ctx, candidate).await;
        Ok(allowed.err().map(|own| VoteResponse::new(own, None, false)))
    }

    /// A restarted node does not vote for one election timeout. It has forgotten when it last heard from the leader,
    /// and could otherwise help to depose a leader that still relies on its acknowledgement.
    fn check_may_vote(&self) -> Result<(), Failure> {
        if Instant::now() < self.may_vote_from { Err(Failure::VotingSuspended) } else { Ok(()) }
    }

    /// Rejects a peer whose id was removed from the group. The `Removed` error stops the peer permanently, so
    /// that error is returned only if the peer has the removed member's data directory (`incarnation`). A
    /// peer with a different directory may be an unrelated node that has the same id in a newly bootstrapped
    /// group.
    fn check_not_removed(&self, id: NodeId, incarnation: Incarnation) -> Result<(), HandshakeError> {
        if !self.ctx.was_removed(id) {
            Ok(())
        } else if self.ctx.replica.incarnation(id) == Some(incarnation) {
            Err(HandshakeError::Removed { id, free: self.ctx.free_id() })
        } else {
            Err(HandshakeError::Incarnation { id })
        }
    }

    /// Verifies an incoming connection from member `id`. If the connecting process is not known yet, this
    /// node calls back to the member's address and checks that the same process answers. This detects a
    /// second process that runs on a copy of the data directory.
    async fn verify_member(&self, id: NodeId, boot: &BootInfo) -> Result<(), HandshakeError> {
        let ctx = &self.ctx;
        if id == ctx.id {
            return Err(HandshakeError::Incarnation { id });
        }
        self.check_not_removed(id, boot.incarnation)?;
        check_directory(&ctx.replica, &ctx.log, id, boot.incarnation).await?;
        let boots = ctx.peers.boots();
        if boots.is_current(id, boot.nonce) == Some(true) {
            return Ok(());
        }
        // An id without a known address is accepted with no callback. That member may have been added, and even
        // elected, while this node was behind. If this node refused it, this node could never catch up.
        let Some(address) = ctx.address_of(id) else { return Ok(()) };
        let unreachable = {
            let address = address.clone();
            move |error: CallError| HandshakeError::Unreachable { id, address, why: error.to_string() }
        };
        let (client, boots, boot) = (ctx.peers.anonymous_client(id, &address), boots.clone(), *boot);
        // On a slow link the callback can outlast this handshake. Run it in its own task, so that it still
        // completes and the member's next attempt succeeds.
        let callback = tokio::spawn(async move {
            let found = client.identify().await?;
            let is_same = found.nonce == boot.nonce;
            Ok(if is_same {
                boots.register(id, &boot)
            } else {
                Err(HandshakeError::DuplicateProcess { id, address })
            })
        });
        let found = timeout(CALLBACK_TIMEOUT, callback).await.ok().and_then(Result::ok);
        found.unwrap_or(Err(CallError::Timeout(CALLBACK_TIMEOUT))).map_err(unreachable)?
    }
}

/// Returns the verifier for outgoing connections. These need no callback, because the process that answers at
/// a member's address is that member by definition.
pub(super) fn peer_verifier(replica: Replica, log: LogStore, boots: Arc<CopyDetector>) -> VerifyPeer {
    Arc::new(move |id, boot| {
        let replica = replica.clone();
        let log = log.clone();
        let boots = boots.clone();
        Box::pin(async move {
            check_directory(&replica, &log, id, boot.incarnation).await?;
            boots.register(id, &boot)
        })
    })
}

async fn check_directory(
    replica: &Replica,
    log: &LogStore,
    id: NodeId,
    incarnation: Incarnation,
) -> Result<(), HandshakeError> {
    match owns_directory(replica, log, id, incarnation).await {
        Ok(true) => Ok(()),
        Ok(false) => Err(HandshakeError::Incarnation { id }),
        // Reject the peer if the check cannot be made. Otherwise the vote of a process that is not the real
        // member could count.
        Err(error) => Err(HandshakeError::Unavailable { why: error.to_string() }),
    }
}

#[async_trait::async_trait]
impl Handler for RaftService {
    async fn authenticate(
        &self,
        hello: &Hello,
        origin: &Result<Principal, String>,
    ) -> Result<Principal, HandshakeError> {
        // Authenticate before anything is recorded about this id.
        let origin = authenticate(hello, origin, &self.ctx.cluster, self.ctx.id)?;
        let Sender::Member { id, boot } = hello.sender else { return Ok(origin) };
        self.verify_member(id, &boot).await.map(|()| origin)
    }

    fn boot(&self) -> BootInfo {
        self.ctx.boot
    }

    fn address_of(&self, member: NodeId) -> Option<String> {
        Some(self.ctx.other_voter(member)?.address().to_owned())
    }

    async fn handle(&self, caller: Arc<ConnectionInfo>, request: Request) -> Answer {
        match caller.sender {
            Sender::Member { id, boot } => Answer::Once(self.serve_member(id, boot, request).await),
            Sender::Client => {
                // A remote readiness check fails if another member's log conflicts with this leader's. An
                // in-process check ignores such a conflict, because the local application is still being
                // served and should stay ready.
                if matches!(request, Request::Confirm)
                    && let Err(failure) = status::check_no_member_diverged(&self.ctx)
                {
                    return Answer::Once(Err(failure));
                }
                self.serve_client(&caller, request).await
            }
        }
    }
}

impl LocalNode for RaftService {
    fn is_running(&self) -> bool {
        true
    }

    fn is_serving(&self) -> bool {
        self.ctx.is_serving()
    }

    fn leaders(&self) -> BoxStream<'static, NodeId> {
        let metrics = self.ctx.raft.server_metrics();
        let known = metrics.borrow_watched().current_leader;
        let changes = stream::unfold((metrics, known), |(mut metrics, known)| async move {
            loop {
                let now = metrics.borrow_and_update().current_leader;
                if now != known {
                    return Some((now, (metrics, now)));
                }
                metrics.changed().await.ok()?;
            }
        });
        changes.filter_map(std::future::ready).chain(stream::pending()).boxed()
    }

    fn set_lifecycle(&self, lifecycle: Lifecycle) {
        *self.clients.lifecycle.lock() = lifecycle;
    }

    fn call(self: Arc<Self>, request: Request) -> BoxFuture<'static, Answer> {
        let runtime = self.runtime.clone();
        let served = runtime.spawn(async move { self.serve_client(&self.local_caller, request).await });
        AbortOnDropHandle::new(served)
            .map(|answer| answer.unwrap_or_else(|error| Answer::Once(Err(fatal(error)))))
            .boxed()
    }
}
