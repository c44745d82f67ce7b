//! What the embedded backends of `election` share: replicated sessions and elections, their protocol, server and
//! client.
//!
//! **This crate is internal, and promises no stability.** `election-raft` and `election-paxos` depend on exactly one
//! version of it. Applications add `election` with the feature `raft` or `paxos`. The types on this page are those that
//! both backends re-export, and they are stable under the backends' names.
//!
//! # For maintainers
//! An embedded backend supplies a replicated log, the `Engine`. It applies committed commands to each member's
//! `Replica` in log order, and reports when its member starts and stops leading. Everything else is here, in modules
//! that are hidden from the documentation:
//!
//! | module | role |
//! | --- | --- |
//! | `state_machine` | sessions and elections as a pure function of the log; each member's replica and its watchers |
//! | `elector` | the client side: sessions, campaigns and observers |
//! | `server` | the server side: admits, authorises and serves requests, proves renewals, and expires sessions |
//! | `network` | between the two: protocol, TLS, and the clients of a member and of a group |
//! | `admin` | the administrator's client |
//! | `config` | the settings that both backends have, and their validation |
//! | `host`, `data_dir` | threads, sockets and files: the operating system's, or the simulation's |
//!
//! The *group leader* is the member that leads the group: the Raft leader, or the Paxos proposer.

#[doc(hidden)]
pub mod admin;
#[doc(hidden)]
pub mod blocking;
#[doc(hidden)]
pub mod config;
#[cfg(test)]
mod corruption_tests;
#[doc(hidden)]
pub mod data_dir;
#[doc(hidden)]
pub mod elector;
mod engine;
mod error;
#[cfg(test)]
mod format_tests;
#[doc(hidden)]
pub mod host;
#[doc(hidden)]
pub mod metrics;
#[doc(hidden)]
pub mod network;
#[doc(hidden)]
pub mod server;
#[doc(hidden)]
pub mod state_machine;
#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
pub mod testing;

use futures::FutureExt;
use tokio::task::JoinHandle;

#[doc(inline)]
pub use admin::{Admin, CandidateRecord, ElectionStatus, GroupStatus, MemberStatus, Progress, Role};
#[doc(inline)]
pub use elector::Embedded;
#[doc(hidden)]
pub use engine::Engine;

/// Spawns a task on the current runtime. It is boxed, so that tokio's task code is compiled once rather than per task
/// type.
#[doc(hidden)]
pub fn spawn(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    tokio::spawn(task.boxed())
}
