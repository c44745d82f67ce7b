//! The contract of leader election: one trait, [`Elector`], over any coordination service.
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
//! | shard group | elections whose leaders are spread evenly over the processes | [`shards::ShardGroup`] |
//! | leader event | a change of leader, as seen by an observer | [`LeaderEvent`] |
//!
//! This crate does no network I/O. [`backend`] has the building blocks for backends, and [`memory`] is an in-memory
//! backend for tests and for a single instance.

pub mod backend;
mod backoff;
mod candidacy_tracker;
mod candidate;
mod checkpoint;
pub mod clock;
#[cfg(feature = "conformance")]
pub mod conformance;
mod coordinator_ext;
mod credential;
mod deadline;
mod elector;
mod elector_ext;
mod error;
mod failure;
pub mod fencing;
mod health;
mod leader;
mod leader_status;
mod leadership;
mod log_throttle;
pub mod memory;
mod mutex;
mod query;
mod random;
mod runtime;
#[cfg(feature = "schedule")]
pub mod schedule;
pub mod session_file;
mod session_options;
pub mod shards;
mod shutdown;
mod stop_reason;
#[cfg(test)]
mod test_log;
#[cfg(test)]
mod tests;
mod timer_slots;
mod timing;
mod worker;

pub use backoff::Backoff;
pub use candidate::{Candidate, CandidateId, ElectionName, MAX_NAME_BYTES, MAX_VALUE_BYTES};
pub use checkpoint::{Checkpoint, MAX_CHECKPOINT_BYTES};
pub use coordinator_ext::CoordinatorExt;
pub use credential::{Credential, TlsOptions};
pub use deadline::Loss;
pub use elector::{CandidateLists, CandidateStatus, Coordinator, Elector, LeaderEvent, LeaderEvents};
pub use elector_ext::ElectorExt;
pub use error::{Error, Kind, Operation, Result};
pub use failure::BoxError;
pub use fencing::FencingToken;
pub use health::Health;
pub use leader::Leader;
pub use leader_status::{LeaderStatus, LeadershipGuard};
pub use leadership::{Leadership, LeadershipHandle};
pub use session_options::SessionOptions;
pub use shutdown::shutdown_signal;
pub use stop_reason::{StepDown, StopReason};
pub use timing::Timing;
pub use worker::handle::Worker;
pub use worker::status::WorkerStatus;
