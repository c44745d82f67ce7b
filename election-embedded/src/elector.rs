//! The client side of elections, on any engine.
//!
//! | module | what it does |
//! | --- | --- |
//! | `backend` | [`Embedded`]: the backend as core's coordinator sees it, with this process's member if it has one |
//! | `session` | opens, renews, watches and closes the session |
//! | `campaign` | the requests that queue, update and withdraw a candidate's record, and save its checkpoint |
//! | `candidacies` | tracks the session's candidacies, from responses and the session's watch |
//! | `observe` | follows the leader of an election |
//! | `queue` | reads and watches the queue of an election; reads the leaders of many |
//! | `checkpoint` | reads and removes checkpoints |
//! | `shutdown` | keeps this process's member in the group while others that are stopping need it |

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
