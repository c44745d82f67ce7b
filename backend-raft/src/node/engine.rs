//! [`RaftEngine`]: implements [`Engine`] with openraft.

use std::sync::Arc;
use std::time::Duration;

use election_embedded::network::{Failure, limits};
use election_embedded::state_machine::{Command, Outcome};
use election_embedded::{Engine, spawn};
use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::ReadPolicy;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, Fatal, LinearizableReadError, RaftError};
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResult;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::raft_adapter::Raft;
use crate::types::{NodeId, TypeConfig};

type Proposal = (Arc<Command>, ProgressResponder<TypeConfig, ClientWriteResult<TypeConfig>>);

/// Builds the failure that is returned for a request after Raft has stopped.
pub(super) fn fatal(error: impl std::fmt::Display) -> Failure {
    Failure::Stopped { why: error.to_string() }
}

pub(super) struct RaftEngine {
    raft: Raft,
    proposals: mpsc::Sender<Proposal>,
    /// How long a write or a quorum round may take.
    timeout: Duration,
    /// Cancelled before Raft is shut down.
    stopping: CancellationToken,
}

impl RaftEngine {
    pub(super) fn start(raft: Raft, timeout: Duration) -> Self {
        let (proposals, queue) = mpsc::channel(limits::MAX_PENDING_WRITES);
        spawn(propose_in_batches(raft.clone(), queue));
        Self { raft, proposals, timeout, stopping: CancellationToken::new() }
    }

    /// Stops Raft and waits for it. May be called more than once.
    pub(super) async fn shutdown(&self) {
        self.stopping.cancel();
        if let Err(error) = self.raft.try_shutdown().await {
            tracing::warn!(%error, "Raft did not stop cleanly");
        }
    }

    /// Awaits `call`, but abandons it when the shutdown begins. openraft logs errors for every call that is still
    /// waiting when Raft stops, even in an orderly shutdown.
    pub(super) async fn unless_stopping<T>(&self, call: impl Future<Output = T>) -> Result<T, Failure> {
        tokio::select! {
            biased;
            () = self.stopping.cancelled() => Err(fatal("the node is shutting down")),
            output = call => Ok(output),
        }
    }

    /// Like [`Engine::write`], but gives up after the timeout.
    pub(super) async fn try_write(&self, command: Command) -> Result<(u64, Outcome), Failure> {
        timeout(self.timeout, self.write(command)).await.unwrap_or(Err(Failure::OutcomeUnknown))
    }

    /// Proposes `command` and waits for its outcome. The timeout limits only the retries: once the entry is
    /// in the log, this waits until the entry is applied or discarded.
    async fn propose(&self, command: Arc<Command>) -> Result<(u64, Outcome), Failure> {
        let deadline = Instant::now() + self.timeout;
        while Instant::now() < deadline {
            let (responder, result) = ProgressResponder::complete_only();
            // If the proposing task has ended, the responder is dropped and `result` fails.
            self.proposals.send((command.clone(), responder)).await.ok();
            match result.await {
                Ok(Ok(applied)) => return Ok((applied.log_id.index, applied.data)),
                Ok(Err(ClientWriteError::ForwardToLeader(forward))) => {
                    // A new leader rejects writes until a quorum has acknowledged it. That takes one round trip, so
                    // waiting is faster than redirecting the client.
                    let own = *self.raft.node_id();
                    if forward.leader_id.is_some_and(|id| id != own) || !self.raft.is_leader() {
                        return Err(Failure::NotLeader { leader: forward.leader_id });
                    }
                    sleep(Duration::from_millis(1)).await;
                }
                Ok(Err(ClientWriteError::LogEntryDiscarded(_))) => return Err(Failure::OutcomeUnknown),
                Ok(Err(other)) => return Err(Failure::Forbidden { why: other.to_string() }),
                Err(_) => {
                    let state = self.raft.metrics().borrow_watched().running_state.clone();
                    return Err(fatal(state.err().unwrap_or(Fatal::Stopped)));
                }
            }
        }
        Err(Failure::OutcomeUnknown)
    }

    async fn ask_quorum(&self) -> Result<u64, Failure> {
        loop {
            match self.unless_stopping(self.raft.get_read_linearizer(ReadPolicy::ReadIndex)).await? {
                Ok(read) => return Ok(read.read_log_id().index()),
                // Retry. This is not a busy loop, because openraft returns this error only after waiting for
                // its maximum election timeout.
                Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {}
                Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                    return Err(Failure::NotLeader { leader: forward.leader_id });
                }
                Err(RaftError::Fatal(error)) => return Err(fatal(error)),
            }
        }
    }
}

impl Engine for RaftEngine {
    fn write(&self, command: Command) -> BoxFuture<'_, Result<(u64, Outcome), Failure>> {
        self.propose(Arc::new(command)).boxed()
    }

    fn write_timeout(&self) -> Option<Duration> {
        Some(self.timeout)
    }

    fn confirm(&self) -> BoxFuture<'_, Result<u64, Failure>> {
        let confirmed = timeout(self.timeout, self.ask_quorum());
        confirmed.map(|confirmed| confirmed.unwrap_or(Err(Failure::NoQuorum))).boxed()
    }

    fn leader(&self) -> Option<NodeId> {
        let own = *self.raft.node_id();
        self.raft.server_metrics().borrow_watched().current_leader.filter(|leader| *leader != own)
    }

    fn is_durable(&self) -> bool {
        true
    }
}

/// Passes concurrent proposals to openraft back to back, so that they share one fsync and one message per follower.
async fn propose_in_batches(raft: Raft, mut queue: mpsc::Receiver<Proposal>) {
    while let Some(first) = queue.recv().await {
        // The runtime is single-threaded, so yield to let other ready tasks add their proposals to this
        // batch.
        tokio::task::yield_now().await;
        let mut next = Some(first);
        while let Some((command, responder)) = next {
            if raft.client_write_ff(command, Some(responder)).await.is_err() {
                return;
            }
            next = queue.try_recv().ok();
        }
    }
}
