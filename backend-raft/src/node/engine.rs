//! [`RaftEngine`]: openraft as the [`Engine`].

use std::sync::Arc;
use std::time::Duration;

use election_core::clock::Instant;
use election_embedded::{Engine, spawn};
use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::ReadPolicy;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, Fatal, LinearizableReadError, RaftError};
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResult;
use tokio::sync::mpsc;

use crate::network::Failure;
use crate::network::limits::MAX_PENDING_WRITES;
use crate::state_machine::{Command, Outcome};
use crate::types::{NodeId, Raft, TypeConfig};

pub(super) fn fatal(error: impl std::fmt::Display) -> Failure {
    Failure::Stopped { why: error.to_string() }
}

type Proposal = (Arc<Command>, ProgressResponder<TypeConfig, ClientWriteResult<TypeConfig>>);

/// Hands commands to openraft, those of one moment together: it makes one batch of what waits, with one flush and one message to
/// each member.
pub(crate) struct RaftEngine {
    raft: Raft,
    proposals: mpsc::Sender<Proposal>,
    /// How long a write or a quorum round may take.
    patience: Duration,
}

impl RaftEngine {
    pub(super) fn start(raft: Raft, patience: Duration) -> Self {
        let (proposals, waiting) = mpsc::channel(MAX_PENDING_WRITES);
        spawn(propose(raft.clone(), waiting));
        Self { raft, proposals, patience }
    }

    async fn write_once(
        &self,
        command: Arc<Command>,
    ) -> Result<(u64, Outcome), RaftError<TypeConfig, ClientWriteError<TypeConfig>>> {
        let (responder, answer) = ProgressResponder::complete_only();
        // If nobody proposes any more, the responder is dropped.
        self.proposals.send((command, responder)).await.ok();
        match answer.await {
            Ok(applied) => {
                applied.map(|applied| (applied.log_id.index, applied.data)).map_err(RaftError::APIError)
            }
            Err(_) => {
                let ended = self.raft.metrics().borrow_watched().running_state.clone();
                Err(RaftError::Fatal(ended.err().unwrap_or(Fatal::Stopped)))
            }
        }
    }

    /// As [`Engine::write`].
    pub(super) async fn write(&self, command: Command) -> Result<(u64, Outcome), Failure> {
        let (command, started) = (Arc::new(command), Instant::now());
        loop {
            let left = self.patience.saturating_sub(Instant::now().saturating_duration_since(started));
            let error = match tokio::time::timeout(left, self.write_once(command.clone())).await {
                Err(_) => return Err(Failure::OutcomeUnknown),
                Ok(Ok(applied)) => return Ok(applied),
                Ok(Err(error)) => error,
            };
            match error {
                RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
                    // A fresh leader takes no writes before its first word from a quorum. That is a matter of one round trip,
                    // shorter than sending the client away.
                    let own = *self.raft.node_id();
                    let fresh = forward.leader_id.is_none_or(|id| id == own) && self.raft.is_leader();
                    if !fresh || left.is_zero() {
                        return Err(Failure::NotLeader { leader: forward.leader_id });
                    }
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
                RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => {
                    return Err(Failure::OutcomeUnknown);
                }
                RaftError::APIError(other) => return Err(Failure::Forbidden { why: other.to_string() }),
                RaftError::Fatal(error) => return Err(fatal(error)),
            }
        }
    }

    /// openraft gives a heartbeat one interval to be answered, which a busy machine does not always keep. There is another one
    /// soon, and any of them will do. If two in a row were not answered, an empty entry is committed as well: that is the same
    /// proof (each member that accepts it has given its vote to no later leader before), and it has more time. But it takes the
    /// disks, and a member answers no heartbeat before what it was sent until then is flushed: so a moment in which this process
    /// itself stood still does not count.
    async fn confirm(&self) -> Result<u64, Failure> {
        let raft = &self.raft;
        #[cfg(zoo)]
        if election_core::zoo::planted("raft-renewal-without-quorum") {
            return Ok(0);
        }
        let by_heartbeat = async {
            loop {
                match raft.get_read_linearizer(ReadPolicy::ReadIndex).await {
                    Ok(read) => return Ok(read.read_log_id().index()),
                    // It has waited for the longest election time.
                    Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {}
                    Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                        return Err(Failure::NotLeader { leader: forward.leader_id });
                    }
                    Err(RaftError::Fatal(error)) => return Err(fatal(error)),
                }
            }
        };
        let by_entry = async {
            // One after the other: of a pause, however long, only one of them sees the end.
            for _ in 0..3 {
                tokio::time::sleep(Duration::from_millis(raft.config().heartbeat_interval)).await;
            }
            match raft.write_blank().await {
                Ok(written) => Ok(written.log_id.index),
                Err(_) => std::future::pending().await,
            }
        };
        let confirmed = async {
            tokio::select! {
                confirmed = by_heartbeat => confirmed,
                confirmed = by_entry => confirmed,
            }
        };
        tokio::time::timeout(self.patience, confirmed).await.unwrap_or(Err(Failure::NoQuorum))
    }
}

impl Engine for RaftEngine {
    fn write(&self, command: Command) -> BoxFuture<'_, Result<(u64, Outcome), Failure>> {
        self.write(command).boxed()
    }

    fn confirm(&self) -> BoxFuture<'_, Result<u64, Failure>> {
        self.confirm().boxed()
    }

    fn leader(&self) -> Option<NodeId> {
        let own = *self.raft.node_id();
        self.raft.server_metrics().borrow_watched().current_leader.filter(|leader| *leader != own)
    }
}

async fn propose(raft: Raft, mut waiting: mpsc::Receiver<Proposal>) {
    while let Some(first) = waiting.recv().await {
        // Tasks run one after the other: those that are about to write do so now.
        tokio::task::yield_now().await;
        let mut next = Some(first);
        while let Some((command, responder)) = next {
            if raft.client_write_ff(command, Some(responder)).await.is_err() {
                return;
            }
            next = waiting.try_recv().ok();
        }
    }
}
