//! Building blocks for backends. `docs/backends.md` in the repository is a step-by-step guide.
//!
//! | a backend implements | and gets |
//! | --- | --- |
//! | [`SessionService`]: open, renew and close a session | [`Sessions`]: a task that renews the session, and replaces it after a loss |
//! | [`CandidateRecord`]: update and remove a record | [`Candidacy`]: a guard that removes the record however the campaign ends |
//! | [`Observe`]: watch an election | [`observe`]: one shared watch for any number of observers |
//!
//! Also here:
//!
//! - [`SessionState`]: the deadline shared by all leaderships of a session.
//! - [`runtime`]: the runtime for connections and sessions, isolated from the application's tasks. [`run_on_task`]
//!   runs a request there.
//! - [`RequestLimiter`]: bounds the requests in flight, so that campaigns cannot starve renewals.
//! - [`log_due`] and [`log_waiting`]: rate-limited logging.
//! - [`record_id`] and [`check_record_format`]: versioning of record names, for rolling upgrades.
//! - [`url`]: parsing of connection URLs.
//! - [`malformed_handle`]: the error of a backend's `end_session`.

mod campaign;
mod candidacy;
mod coordinator;
mod credentials;
mod limiter;
mod observe;
mod record_name;
mod retry;
mod session;
#[cfg(test)]
mod tests;
pub mod url;

pub use crate::deadline::SessionState;
pub use crate::leadership::depose;
pub use crate::log_throttle::{log_due, log_waiting};
pub use crate::runtime::{run_on_task, runtime};
pub use crate::session_options::check_range;
pub use candidacy::{Candidacy, CandidateRecord, Joined, leader_record};
pub use coordinator::{Backend, GenericCoordinator};
pub use credentials::{Credentials, Secret, Secrets};
pub use limiter::{RequestLimiter, RequestPermit};
pub use observe::{LeaderFeed, Observe, Observers, ReadTicket, observe};
pub use record_name::{check_record_format, record_id};
pub use retry::{Retry, ServerList};
pub use session::{SessionService, Sessions, malformed_handle};
