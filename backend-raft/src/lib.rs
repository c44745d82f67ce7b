//! Leader election on an embedded Raft group. There is no server to run: the group lives in the application's own
//! processes.
//!
//! | our word | the service's word |
//! | --- | --- |
//! | coordination service | a group of 1 to 9 members, each a Raft node in some process |
//! | session | an entry in the replicated state machine, renewed through the Raft leader |
//! | election | a queue in the replicated state machine, in order of log index |
//! | leader (of an election) | the first candidate in that queue; unrelated to the Raft leader |
//! | fencing token | log index of the entry that granted the leadership, with the group's epoch in the high bits |
//! | proof of a renewal | after the renewal arrived, a quorum confirmed that the Raft leader still leads |
//! | root | the group itself: its `cluster` name |
//!
//! Log events whose names begin with `raft.` have stable fields: the simulation checks Raft's safety properties from them.
//!
//! ```no_run
//! # async fn doc() -> election_core::Result<()> {
//! use election_core::{Candidate, Coordinator};
//!
//! // Members differ only in `node`, `data` and the certificate. Without `node` and `data` the process is a client.
//! let url = "rafts://h1:7001,h2:7001,h3:7001?node=1&data=/var/lib/billing\
//!            &ca=/etc/billing/ca.pem&cert=/etc/billing/node-1.pem&key=/etc/billing/node-1.key";
//! let coordinator = election_raft::connect(url).await?;
//! let elector = coordinator.elector("billing")?;
//! let leadership = elector.campaign(Candidate::new("worker-1")?).await?;
//! println!("leading under token {}", leadership.token());
//! # Ok(()) }
//! ```

mod config;
mod coordinator;
mod error;
mod member;
mod metrics;
mod node;
mod raft_adapter;
mod raft_messages;
mod raft_network;
mod raft_runtime;
mod store;
#[cfg(test)]
mod tests;
mod types;

pub use config::{Join, NodeConfig, Profile, RaftConfig, RaftTiming, Transport};
pub use coordinator::RaftCoordinator;
pub use election_embedded::network::TlsFiles;
pub use election_embedded::{
    Admin, CandidateRecord, ElectionStatus, GroupStatus, MemberStatus, Progress, Role,
};
pub use member::RaftMember;
pub use metrics::serve_metrics;

/// Connects to the group at a URL, as a member or as a client. [`RaftConfig::from_url`] lists the parameters.
///
/// # Errors
/// As [`RaftConfig::from_url`] and [`RaftCoordinator::connect`].
///
/// # Cancel safety
/// Dropping the future stops what was started.
pub async fn connect(url: &str) -> election_core::Result<std::sync::Arc<RaftCoordinator>> {
    Ok(std::sync::Arc::new(RaftCoordinator::connect(RaftConfig::from_url(url)?).await?))
}

/// Ends the session that a [session file](election_core::session_file) names, unless it has already ended.
///
/// **Its process and all that it started must be dead**, or there can be two leaders. `elect revoke` proves that first.
///
/// It starts no member, even if `url` names one. The other members must have a quorum.
///
/// # Errors
/// `InvalidConfig` if `url` or `handle` is invalid. Any other error means that the end was not confirmed: the session
/// then expires with its TTL.
///
/// # Cancel safety
/// Cancel safe: the session ends now or with its TTL.
pub async fn end_session(url: &str, handle: &str) -> election_core::Result<()> {
    Box::pin(coordinator::end_session(RaftConfig::from_url(url)?, handle)).await
}

/// The README's Rust blocks are doc tests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
