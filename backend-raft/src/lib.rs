//! Leader election on an embedded Raft group. There is no server to run: the group lives in the application's own
//! processes.
//!
//! | concept | implementation in this backend |
//! | --- | --- |
//! | coordination service | a group of 1 to 9 members, each a Raft node in some process |
//! | session | an entry in the replicated state machine, renewed through the Raft leader |
//! | election | a queue in the replicated state machine, ordered by log index |
//! | leader (of an election) | the first candidate in that queue; unrelated to the Raft leader |
//! | fencing token | log index of the entry that granted the leadership, with the `epoch` setting in the high bits |
//! | successful renewal, which extends the leader's deadline | a quorum confirms the Raft leader after the renewal request has arrived |
//! | checkpoint | an entry in the replicated state machine; it may be stale after the group was recreated or restored with a higher `epoch` |
//! | request to step down or requeue | a message that the Raft leader passes to the session's watch, without a log entry |
//! | root (the namespace of the elections) | the group itself: its `cluster` name |
//!
//! Log events whose names begin with `raft.` have stable fields, because the simulation tests use them to
//! check Raft's safety properties.
//!
//! ```no_run
//! # async fn doc() -> election_core::Result<()> {
//! use election_core::{Coordinator, LeadershipHandle};
//! use election_raft::Config;
//!
//! // Members differ only in `node`, `data` and the certificate. Without `node` and `data` the process is a client.
//! let url = "rafts://h1:7001,h2:7001,h3:7001?node=1&data=/var/lib/billing\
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

mod backend;
mod config;
mod error;
mod log_filter;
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

pub use backend::Raft;
pub use config::{Config, Join, NodeConfig, Profile, RaftTiming};
pub use election_embedded::{
    Admin, CandidateRecord, ElectionStatus, Embedded, GroupStatus, MemberStatus, Progress, Role,
};
pub use member::Member;
pub use metrics::serve_metrics;
#[doc(hidden)]
pub use raft_messages::{reencode_request, reencode_response};

/// Runs the README's Rust code blocks as doc tests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
