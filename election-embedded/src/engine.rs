//! [`Engine`]: the replicated log under the elections.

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

    /// How long a client waits for a write before it is told that the outcome is unknown. `None` for no limit.
    fn write_timeout(&self) -> Option<Duration> {
        None
    }

    /// Has a quorum confirm that this member leads the group, using only messages sent after this call. Returns the
    /// commit index at that time (the read index).
    fn confirm(&self) -> BoxFuture<'_, Result<u64, Failure>>;

    /// The leader of the group, if it is known and is another member.
    fn leader(&self) -> Option<NodeId>;

    /// Whether the log outlives the members' processes. If not, an earlier group may have had checkpoints.
    fn is_durable(&self) -> bool;
}
