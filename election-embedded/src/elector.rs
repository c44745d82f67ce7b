//! The client side of elections, which is the same for Raft and Paxos.
//!
//! | module | what it does |
//! | --- | --- |
//! | `backend` | [`Embedded`]: implements the `Backend` trait of `election-core`, and owns the local member, if any |
//! | `session` | opens, renews, watches and closes the session |
//! | `campaign` | queues, updates and withdraws a candidate's record, and saves checkpoints |
//! | `candidacies` | tracks the session's candidacies, from responses and the session's watch |
//! | `observe` | follows the leader of an election |
//! | `queue` | reads and watches an election's queue, and lists the leaders of many elections |
//! | `checkpoint` | reads and removes checkpoints |
//! | `shutdown` | delays the local member's shutdown while other stopping members need it for their quorum |

mod backend;
mod campaign;
mod candidacies;
mod checkpoint;
mod observe;
mod queue;
mod session;
mod shutdown;
#[cfg(test)]
mod tests;

pub use backend::{Embedded, GroupConfig, LocalMember};
pub(crate) use queue::read_queue;
