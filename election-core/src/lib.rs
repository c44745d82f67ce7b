//! The vocabulary and the contract of leader election: one trait, [`Elector`], over any coordination service.
//!
//! | word | type |
//! | --- | --- |
//! | election | a named contest: [`ElectionName`] |
//! | candidate | one entrant: [`Candidate`] |
//! | elector | one process's access to one election: [`Elector`] |
//! | coordinator | the connection and the session that the electors of one process share: [`Coordinator`] |
//! | leadership | what a won campaign returns: [`Leadership`]; the work gets a [`LeadershipHandle`] |
//! | fencing token | a number that strictly increases from one leadership to the next: [`FencingToken`] |
//! | loss | why a leadership ended: [`Loss`] |
//! | leader event | what an observer sees: [`LeaderEvent`] |
//!
//! This crate contains no client of a coordination service and opens no socket. [`memory`] is the reference
//! model that the other backends are compared with.

pub mod backend;
mod backoff;
mod candidate;
pub mod clock;
#[cfg(feature = "conformance")]
pub mod conformance;
mod deadline;
mod elector;
mod error;
mod event;
pub mod fencing;
mod lead;
mod leadership;
mod logging;
pub mod memory;
mod runtime;
#[cfg(feature = "sim")]
#[doc(hidden)]
pub mod sim;
mod timing;
mod token;
#[cfg(zoo)]
pub mod zoo;

pub use backoff::Backoff;
pub use candidate::{Candidate, CandidateId, ElectionName, MAX_NAME_BYTES, MAX_VALUE_BYTES};
pub use deadline::Loss;
pub use elector::{Coordinator, Elector};
pub use error::{Error, Kind, Operation, Result};
pub use event::{CandidateStatus, Leader, LeaderEvent, LeaderEvents};
pub use lead::{ElectorExt, LeadUntil, LeaderStatus, LeadershipGuard};
pub use leadership::{Leadership, LeadershipHandle};
pub use timing::Timing;
pub use token::FencingToken;
