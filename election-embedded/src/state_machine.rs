//! The replicated state machine: sessions and elections.
//!
//! [`State`] is pure and deterministic. [`Replica`] holds this node's copy of the state, together with the
//! watchers and the session deadlines.

mod checkpoints;
mod command;
#[cfg(test)]
mod corruption_tests;
mod deadlines;
mod event_log;
mod members;
mod queries;
mod quotas;
mod replica;
mod state;
#[cfg(test)]
mod tests;
mod watchers;

pub(crate) use command::TTL_BOUNDS_MS;
pub use command::{CandidacyId, Command, Incarnation, NodeId, Outcome, Refusal, SessionId};
pub use members::MemberState;
pub use queries::{CandidacyState, ElectionSummary, LeaderRecord, Member};
pub use replica::{Replica, Term};
pub(crate) use state::KEY_BITS;
pub use state::{INDEX_BITS, MAX_EPOCH, QueueEntry, State};
pub use watchers::{SessionEvent, View};
