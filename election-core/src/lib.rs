//! The core API of leader election: one trait, [`Elector`], that works with any coordination service.
//!
//! Applications use this crate through the facade crate `election`. Depend on it directly to write a backend.
//!
//! | term | meaning | type |
//! | --- | --- | --- |
//! | election | a named queue of candidates; the first one leads | [`ElectionName`] |
//! | candidate | a participant in an election | [`Candidate`] |
//! | elector | a process's handle to one election | [`Elector`] |
//! | coordinator | the connection and session shared by the electors of a process | [`Coordinator`] |
//! | session | a process's lease in the service, which expires unless it is renewed within its TTL | [`SessionOptions`] |
//! | candidacy, record | one campaign's place in the queue, and the entry that the service stores for it | |
//! | leadership | the result of a successful campaign | [`Leadership`], [`LeadershipHandle`] |
//! | worker | a task that campaigns, and runs the leader's work whenever it is elected | [`Worker`] |
//! | fencing token | a number that strictly increases from one leadership to the next | [`FencingToken`] |
//! | loss | the reason a leadership ended | [`Loss`] |
//! | checkpoint | a value that leaders save for their successors | [`Checkpoint`] |
//! | step down | to stop the work and resign, when asked to | [`StepDown`] |
//! | leader event | a change of leader, as seen by an observer | [`LeaderEvent`] |
//!
//! Applications use the types above. Two modules are for code that extends the library, and are exempt from
//! semantic versioning: [`backend`] has the traits that a backend implements, and [`recipe`] has the building
//! blocks of the crate `election-recipes`.
//!
//! This crate does no network I/O. [`memory`] is an in-memory backend for tests and for a single instance.

pub mod backend;
mod candidate;
mod checkpoint;
pub mod clock;
mod coordinator;
mod driver;
mod elector;
mod error;
pub mod fencing;
mod leadership;
pub mod memory;
pub mod recipe;
mod session;
mod stop_reason;
#[cfg(test)]
mod tests;
mod util;
mod worker;

pub use async_trait::async_trait;
pub use candidate::health::Health;
pub use candidate::{Candidate, CandidateId, ElectionName, MAX_NAME_BYTES, MAX_VALUE_BYTES};
pub use checkpoint::{Checkpoint, MAX_CHECKPOINT_BYTES};
pub use coordinator::Coordinator;
pub use elector::{CandidateStatus, Elector, LeaderEvent, LeaderEvents};
pub use error::{Error, ErrorKind, Operation, Result};
pub use fencing::FencingToken;
pub use leadership::leader::Leader;
pub use leadership::{Leadership, LeadershipHandle};
pub use session::credential::{Credential, TlsOptions};
pub use session::deadline::Loss;
pub use session::file as session_file;
pub use session::options::SessionOptions;
pub use session::timing::Timing;
pub use stop_reason::{StepDown, StopReason};
pub use util::backoff::Backoff;
pub use worker::builder::WorkerBuilder;
pub use worker::elector_ext::ElectorExt;
pub use worker::failure::BoxError;
pub use worker::guard::LeadershipGuard;
pub use worker::handle::Worker;
pub use worker::signals::shutdown_signal;
pub use worker::status::LeaderStatus;
