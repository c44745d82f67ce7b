//! What authors of backends build on: see [`docs/backends.md`](https://docs.rs/crate/election-core) for the way.
//!
//! | the author writes | and is given |
//! | --- | --- |
//! | [`SessionService`]: open, renew and close a session | [`Sessions`]: one task that does so in time, and opens the next one after a loss |
//! | [`CandidateRecord`]: change and remove a record | [`Candidacy`]: no record is left behind, whatever becomes of a campaign |
//! | [`Observe`]: follow an election | [`observe`]: any number of observers |
//!
//! Beside them: [`SessionState`], the deadline that all leaderships of a session share; [`runtime`], where connections and
//! sessions live, apart from the application's work; [`RequestLimiter`], which keeps thousands of campaigns from drowning the
//! service, and the renewals with it; [`log_due`] and [`log_waiting`]; [`record_id`] and [`check_record_format`], which let two
//! versions contend on services that name their records; [`url`], what is the same in every backend's URL.

mod candidacy;
mod limiter;
mod observe;
mod record_name;
mod session;
pub mod url;

pub use crate::deadline::SessionState;
pub use crate::logging::{log_due, log_waiting};
pub use crate::runtime::{BusyWarning, runtime};
pub use candidacy::{Candidacy, CandidateRecord};
pub use limiter::{RequestLimiter, RequestPermit};
pub use observe::{LeaderFeed, Observe, Observers, ReadTicket, observe};
pub use record_name::{check_record_format, record_id};
pub use session::{SessionService, Sessions};
