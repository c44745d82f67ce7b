//! What embedded backends of `election` share: replicated sessions and elections, their protocol, server and client.
//!
//! An embedded backend brings a replicated log, the [`Engine`]. It applies committed commands to the [`Replica`] of each member, in
//! the order of the log, and says when its member begins and ceases to lead. Everything else is here:
//!
//! | module | what it does |
//! | --- | --- |
//! | [`state_machine`] | sessions and elections, as pure functions of the log; each member's copy, and who watches it |
//! | [`elector`] | the client side: sessions, campaigns and observers |
//! | [`client_service`] | answers requests of clients |
//! | [`read_index`] | proves renewals and reads: one quorum round for all that wait |
//! | [`session_auth`] | to whom a session belongs |
//! | [`network`] | connections between members and clients, TLS, limits, and a client's view of the group |
//!
//! [`Replica`]: state_machine::Replica

pub mod blocking;
pub mod client_service;
#[cfg(test)]
mod corruption_tests;
pub mod elector;
mod engine;
pub mod error;
#[cfg(test)]
mod format_tests;
pub mod metrics;
pub mod network;
pub mod read_index;
pub mod session_auth;
#[cfg(feature = "sim")]
#[doc(hidden)]
pub mod sim;
pub mod state_machine;
#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
pub mod testing;

use futures::FutureExt;
use tokio::task::JoinHandle;

pub use engine::{Backend, Engine};

/// Spawns a task on the present runtime. Boxed, so that tokio's part of it is compiled once, and not for every task.
pub fn spawn(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    tokio::spawn(task.boxed())
}
