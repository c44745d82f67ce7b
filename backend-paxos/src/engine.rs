//! [`PaxosEngine`]: passes clients' writes and renewals to the local proposer while this member is the
//! proposer.

use std::sync::Arc;

use election_embedded::Engine;
use election_embedded::network::Failure;
use election_embedded::state_machine::{Command, NodeId, Outcome};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::watch;

use crate::config::MAX_TTL;
use crate::context::Context;
use crate::proposer::Proposer;

/// A member's current role, in addition to always being an acceptor.
#[derive(Clone)]
pub(crate) enum Role {
    Follower,
    /// The member is bootstrapping a group, or taking over as the proposer.
    Candidate,
    Proposer(Arc<Proposer>),
}

pub(crate) struct PaxosEngine {
    ctx: Arc<Context>,
    role: watch::Sender<Role>,
}

impl PaxosEngine {
    pub(crate) fn new(ctx: Arc<Context>) -> Self {
        Self { ctx, role: watch::Sender::new(Role::Follower) }
    }

    pub(crate) fn set_role(&self, role: Role) {
        self.role.send_replace(role);
    }

    /// Waits until this member's role satisfies `matches`.
    pub(crate) async fn role(&self, matches: impl FnMut(&Role) -> bool) {
        // This cannot fail, because `self` owns the sender.
        self.role.subscribe().wait_for(matches).await.ok();
    }

    fn proposer(&self) -> Result<Arc<Proposer>, Failure> {
        let role = self.role.borrow().clone();
        match role {
            Role::Proposer(proposer) => Ok(proposer),
            Role::Follower | Role::Candidate => Err(Failure::NotLeader { leader: self.leader() }),
        }
    }
}

impl Engine for PaxosEngine {
    fn write(&self, command: Command) -> BoxFuture<'_, Result<(u64, Outcome), Failure>> {
        async move {
            // Bootstrapping is safe only if no session outlasts `MAX_TTL`, so do not rely on the client's own
            // check.
            if let Command::OpenSession { ttl_ms, .. } = command
                && u128::from(ttl_ms) > MAX_TTL.as_millis()
            {
                let why = format!("`ttl` is {ttl_ms} ms: a Paxos group allows at most {MAX_TTL:?}");
                return Err(Failure::Forbidden { why });
            }
            self.proposer()?.write(command).await
        }
        .boxed()
    }

    fn confirm(&self) -> BoxFuture<'_, Result<u64, Failure>> {
        async { self.proposer()?.confirm().await.ok_or(Failure::NoQuorum) }.boxed()
    }

    fn leader(&self) -> Option<NodeId> {
        self.ctx.acceptor().leader().map(|ballot| ballot.node).filter(|node| *node != self.ctx.id)
    }

    fn is_durable(&self) -> bool {
        false
    }
}
