//! The code that the embedded Raft and Paxos backends of `election` share: the state machine for sessions and
//! elections, and the network protocol with its server and client.
//!
//! **This crate is internal, and has no stability guarantees.** `election-raft` and `election-paxos` pin its
//! exact version. Applications should depend on `election` with the `raft` or `paxos` feature. Both backends
//! re-export the types on this page, and those re-exports are stable.
//!
//! # For maintainers
//! An embedded backend supplies a replicated log by implementing `Engine`. The backend applies committed
//! commands to each member's `Replica` in log order, and tells the replica when the member becomes or stops
//! being the group leader. This crate does everything else, in modules that are hidden from the
//! documentation:
//!
//! | module | role |
//! | --- | --- |
//! | `state_machine` | sessions and elections as a pure function of the log; each member's replica and its watchers |
//! | `elector` | the client side: sessions, campaigns and observers |
//! | `server` | the server side: admits, authorises and serves requests, confirms renewals, and expires sessions |
//! | `network` | the transport: the protocol, TLS, and the clients for one member and for a whole group |
//! | `admin` | the administrator's client |
//! | `config` | the settings that both backends have, and their validation |
//! | `host`, `data_dir` | abstractions of threads, sockets and files, which the simulation replaces |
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

/// Spawns a task on the current runtime. The future is boxed, so that tokio's task code is compiled once
/// rather than once per future type.
#[doc(hidden)]
pub fn spawn(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    tokio::spawn(task.boxed())
}
