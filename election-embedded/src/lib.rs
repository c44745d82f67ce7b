//! What the embedded backends of `election` share: replicated sessions and elections, their protocol, server and
//! client.
//!
//! An embedded backend supplies a replicated log, the [`Engine`]. It applies committed commands to each member's
//! [`Replica`] in log order, and reports when its member starts and stops leading. Everything else is here:
//!
//! | module | role |
//! | --- | --- |
//! | [`state_machine`] | sessions and elections as a pure function of the log; each member's replica and its watchers |
//! | [`elector`] | the client side: sessions, campaigns and observers |
//! | [`client_service`] | the server side: authorises and serves the clients' requests |
//! | [`read_index`] | proves renewals and reads, with one quorum round per batch |
//! | [`expiry`] | ends the sessions that were not renewed |
//! | [`session_auth`] | session ownership |
//! | [`admin`] | the administrator's client |
//! | [`config`], [`url`] | members, transport and session timings |
//! | [`network`] | protocol, server, clients, TLS and limits |
//! | [`host`], [`data_dir`] | threads, sockets and files: the operating system's, or the simulation's |
//!
//! The *group leader* is the member that leads the group: the Raft leader, or the Paxos proposer.
//!
//! [`Replica`]: state_machine::Replica

pub mod admin;
pub mod blocking;
pub mod client_service;
pub mod config;
#[cfg(test)]
mod corruption_tests;
pub mod data_dir;
pub mod elector;
mod engine;
pub mod error;
pub mod expiry;
#[cfg(test)]
mod format_tests;
pub mod host;
pub mod metrics;
pub mod network;
pub mod read_index;
pub mod session_auth;
pub mod state_machine;
#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
pub mod testing;
pub mod url;

use futures::FutureExt;
use tokio::task::JoinHandle;

pub use engine::{Backend, Engine};

/// Spawns a task on the current runtime. It is boxed, so that tokio's task code is compiled once rather than per task
/// type.
pub fn spawn(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    tokio::spawn(task.boxed())
}
