//! [`Engine`]: the replicated log (Raft or Paxos) on which the elections run.

use std::time::Duration;

use futures::future::BoxFuture;

use crate::network::Failure;
use crate::state_machine::{Command, NodeId, Outcome};

/// What the elections need from a replicated log. Every member must apply the entries to its
/// [`Replica`](crate::state_machine::Replica) in log order.
pub trait Engine: Send + Sync {
    /// Proposes a command, and waits until it is applied locally. Returns its log index and its result. Dropping the
    /// future does not withdraw the proposal.
    fn write(&self, command: Command) -> BoxFuture<'_, Result<(u64, Outcome), Failure>>;

    /// Returns how long a write may take before the client is told that its outcome is unknown, or `None` for
    /// no limit.
    fn write_timeout(&self) -> Option<Duration> {
        None
    }

    /// Confirms with a quorum that this member is the group leader, using only messages sent after this call.
    /// Returns the commit index at that time (the read index).
    fn confirm(&self) -> BoxFuture<'_, Result<u64, Failure>>;

    /// Returns the group leader, or `None` if the leader is unknown or is this member.
    fn leader(&self) -> Option<NodeId>;

    /// Returns whether the log survives a restart of all members. If the log is not durable, a missing
    /// checkpoint may have been lost with an earlier group.
    fn is_durable(&self) -> bool;
}
