//! Leader election on an embedded Paxos group. It needs no server and no disk: the group lives in the memory
//! of the application's own processes. The trade-off is that if a majority of the members restart at once,
//! every leadership ends, and no leader is elected for [`MAX_TTL`]. The same delay applies when a group first
//! starts.
//!
//! | concept | implementation in this backend |
//! | --- | --- |
//! | coordination service | a group of 1 to 9 members, each an acceptor in some process; one of them is the proposer |
//! | session | an entry in the replicated state machine, renewed through the proposer |
//! | election | a queue in the replicated state machine, ordered by command index |
//! | leader (of an election) | the first candidate in that queue; unrelated to the proposer |
//! | fencing token | index of the command that granted the leadership; a group's indices start at the wall clock, in µs |
//! | proof of a renewal | a majority confirms the proposer's ballot after the renewal request has arrived |
//! | checkpoint | an entry in the replicated state machine; it is lost when a majority restarts, and then reads as empty with `may_be_stale` set |
//! | request to step down or requeue | a message that the proposer passes to the session's watch, without a command |
//! | root | the group itself: its `cluster` name |
//!
//! ```no_run
//! # async fn doc() -> election_core::Result<()> {
//! use election_core::{Coordinator, LeadershipHandle};
//! use election_paxos::Config;
//!
//! // Members differ only in `node` and the certificate. Without `node` the process is a client.
//! let url = "paxos+tls://h1:7001,h2:7001,h3:7001?node=1\
//!            &ca=/etc/billing/ca.pem&cert=/etc/billing/node-1.pem&key=/etc/billing/node-1.key";
//! let coordinator = Coordinator::connect(url.parse::<Config>()?).await?;
//! let work = |leadership: LeadershipHandle| async move {
//!     println!("leading with token {}", leadership.token()); // your work goes here
//!     leadership.cancelled().await; // also completes on shutdown
//!     Ok::<_, election_core::Error>(())
//! };
//! let worker = coordinator.spawn("billing", work)?;
//! worker.stopping_on_signal().await; // Ctrl-C, SIGTERM or a fatal error
//! worker.shutdown().await?;
//! coordinator.close().await.ok(); // if this fails, the session expires by itself
//! Ok(())
//! # }
//! ```
//!
//! To check the engine against Lamport's "Paxos Made Simple", read `messages.rs`, `acceptor.rs`,
//! `proposer.rs`, `takeover.rs` and `founding.rs` (bootstrapping), in that order. Log events whose names
//! begin with `paxos.` have stable fields, because the simulation tests use them to check safety.

mod acceptor;
mod address_check;
mod backend;
mod config;
mod context;
mod engine;
mod founding;
mod link;
mod member;
mod messages;
mod metrics;
mod proposer;
mod service;
mod state_transfer;
mod takeover;
#[cfg(test)]
mod tests;

pub use backend::Paxos;
pub use config::{Config, MAX_TTL, NodeConfig, Profile};
pub use election_embedded::{
    Admin, CandidateRecord, ElectionStatus, Embedded, GroupStatus, MemberStatus, Progress, Role,
};
pub use member::Member;
#[doc(hidden)]
pub use messages::{reencode_request, reencode_response};

/// Runs the README's Rust code blocks as doc tests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
