//! Leader election on an embedded Paxos group. It needs no server and no disk: the group lives in the memory of the
//! application's own processes. The price: when a majority of them restarts at once, every leadership ends, and the
//! next one begins [`MAX_TTL`] later. A new group waits as long.
//!
//! | our word | the service's word |
//! | --- | --- |
//! | coordination service | a group of 1 to 9 members, each an acceptor in some process; one of them is the proposer |
//! | session | an entry in the replicated state machine, renewed through the proposer |
//! | election | a queue in the replicated state machine, in order of index |
//! | leader (of an election) | the first candidate in that queue; unrelated to the proposer |
//! | fencing token | index of the command that granted the leadership; a group's indices start at the wall clock, in µs |
//! | proof of a renewal | after the renewal arrived, a majority confirmed the proposer's ballot |
//! | root | the group itself: its `cluster` name |
//!
//! ```no_run
//! # async fn doc() -> election_core::Result<()> {
//! use election_core::{Candidate, Coordinator};
//!
//! // Members differ only in `node` and the certificate. Without `node` the process is a client.
//! let url = "paxos+tls://h1:7001,h2:7001,h3:7001?node=1\
//!            &ca=/etc/billing/ca.pem&cert=/etc/billing/node-1.pem&key=/etc/billing/node-1.key";
//! let coordinator = election_paxos::connect(url).await?;
//! let elector = coordinator.elector("billing")?;
//! let leadership = elector.campaign(Candidate::new("worker-1")?).await?;
//! println!("leading under token {}", leadership.token());
//! # Ok(()) }
//! ```
//!
//! To check the engine against Lamport's "Paxos Made Simple", read `messages.rs`, `acceptor.rs`, `proposer.rs`,
//! `takeover.rs` and `founding.rs`, in that order. Log events whose names begin with `paxos.` have stable fields: the
//! simulation checks safety from them.

mod acceptor;
mod clock;
mod config;
mod context;
mod coordinator;
mod engine;
mod founding;
mod member;
mod messages;
mod metrics;
mod proposer;
mod service;
mod state_transfer;
mod takeover;
#[cfg(test)]
mod tests;

pub use config::{MAX_TTL, NodeConfig, PaxosConfig};
pub use coordinator::PaxosCoordinator;
pub use election_embedded::config::Transport;
pub use election_embedded::network::TlsFiles;
pub use election_embedded::{
    Admin, CandidateRecord, ElectionStatus, GroupStatus, MemberStatus, Progress, Role,
};
pub use member::PaxosMember;

/// Connects to the group at a URL, as a member or as a client. [`PaxosConfig::from_url`] lists the parameters.
///
/// # Errors
/// As [`PaxosConfig::from_url`] and [`PaxosCoordinator::connect`].
///
/// # Cancel safety
/// Dropping the future stops what was started.
pub async fn connect(url: &str) -> election_core::Result<std::sync::Arc<PaxosCoordinator>> {
    Ok(std::sync::Arc::new(PaxosCoordinator::connect(PaxosConfig::from_url(url)?).await?))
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
    Box::pin(coordinator::end_session(PaxosConfig::from_url(url)?, handle)).await
}

/// The README's Rust blocks are doc tests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
