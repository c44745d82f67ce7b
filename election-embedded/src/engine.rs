//! [`Engine`]: the replicated log under the elections.

use futures::future::BoxFuture;

use crate::network::Failure;
use crate::state_machine::NodeId;
use crate::state_machine::{Command, Outcome};

/// What the elections need of a replicated log. Entries are applied to the [`Replica`](crate::state_machine::Replica) in the order
/// of the log, on every member.
pub trait Engine: Send + Sync {
    /// Appends a command to the log, and waits until it is applied here: its log index, and what it came to. Dropping the future
    /// loses the answer, and takes nothing back.
    fn write(&self, command: Command) -> BoxFuture<'_, Result<(u64, Outcome), Failure>>;

    /// Has a quorum confirm, with messages that are sent after this call, that this member leads. Answers with the index up to
    /// which the log was committed then.
    fn confirm(&self) -> BoxFuture<'_, Result<u64, Failure>>;

    /// The leader, as far as this member knows, if it is another one.
    fn leader(&self) -> Option<NodeId>;
}

/// Identifies an embedded backend to the [client side](crate::elector).
pub trait Backend: Send + Sync + 'static {
    /// The backend's name in errors and logs.
    const NAME: &'static str;
}
