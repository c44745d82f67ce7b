//! An in-memory coordination service and its backend, for tests and for a single instance.
//!
//! Use this backend to test your application without a server. It is also the reference model for the other
//! backends. It implements the whole `Elector` contract, in real time (the default) or in tokio's paused time
//! ([`TokioClock`](crate::clock::TokioClock)). The methods of [`Service`] and the functions of this module inject faults,
//! and the service asserts its invariants after every change.
//!
//! | term | in this backend |
//! | --- | --- |
//! | coordination service | [`Service`], shared by its clones |
//! | coordinator | a simulated process, with a connection that can be cut |
//! | session | an entry with an expiry time, which renewals extend |
//! | candidacy | a record in the election's queue, ordered by token |
//! | fencing token | the value of a service-wide counter when the candidate joined |
//! | proof of renewal | the response to a renewal, because there is no replica that could be stale |
//!
//! ```
//! use election_core::{Candidate, memory};
//! # tokio::runtime::Runtime::new().unwrap().block_on(async {
//! let service = memory::Service::default();
//! let (first, second) = (service.connect(), service.connect());
//! let leader = first.elector("billing")?.campaign(Candidate::new("worker-1")?).await?;
//! leader.resign().await?;
//! let next = second.elector("billing")?.campaign(Candidate::new("worker-2")?).await?;
//! assert!(next.check().is_ok());
//! # Ok::<(), election_core::Error>(()) }).unwrap();
//! ```
//!
//! # The URL
//! `election::connect("memory://")` runs a program without a coordination service. **Every process with this URL leads**,
//! and checkpoints are lost when the process exits. `connect` logs a warning about this.
//!
//! - Within a process, all connections to `memory://` share one service. `memory://NAME` selects a separate
//!   service, so give each test its own name. These services run in real time, and live as long as the
//!   process.
//! - The only parameter is `ttl`, which defaults to 30 s.
//! - Tokens start at the current Unix time in microseconds, so they keep increasing across restarts unless
//!   the wall clock is set back. Other backends may issue lower tokens, so reset your
//!   [fences](crate::fencing) when you switch to another backend.

mod backend;
mod campaign;
mod connection;
mod service;
mod state;
mod url;

#[cfg(test)]
mod property_tests;
#[cfg(test)]
mod tests;

pub use backend::{Memory, crash, delay_requests, expire, fail_requests, heal, sever};
pub use service::{Builder, Service};
