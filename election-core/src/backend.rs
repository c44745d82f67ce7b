//! What a backend implements, and the parts that it uses. `docs/backends.md` in the repository walks through one.
//!
//! [`GenericCoordinator`] is the [`Coordinator`](crate::Coordinator) on every backend. It needs three traits:
//!
//! | a backend implements | the coordinator adds |
//! | --- | --- |
//! | [`SessionService`]: open, renew and close a session | a task that renews on time, and replaces a lost session |
//! | [`CandidateRecord`]: create, change and remove a record; save the checkpoint | campaigns that leave no record behind, however they end |
//! | [`Backend`]: the settings; read and follow an election; pass on a request to yield | one shared watch for any number of observers; transfers and priorities |
//!
//! The parts:
//!
//! - [`SessionState`]: the deadline shared by all leaderships of a session.
//! - [`url`]: settings from a URL or through serde. [`Credentials`]: passwords and certificates that rotate.
//! - [`Retry`] and [`ServerList`]: when and where to repeat a request.
//! - [`RequestLimiter`]: bounds the requests in flight, so that campaigns cannot starve renewals.
//! - [`about`] and [`at_most`]: sleeps that cost fewer wake-ups.
//! - [`log_due`] and [`log_waiting`]: rate-limited logging.
//! - [`record_id`] and [`check_record_format`]: versioning of record names, for rolling upgrades.

mod campaign;
mod candidacy;
mod coordinator;
mod credentials;
mod feed;
mod grant;
mod limiter;
mod mailbox;
mod observe;
mod record_name;
mod retry;
mod service;
mod session;
mod shared;
#[cfg(test)]
mod tests;
mod transfer;
pub mod url;
mod yielding;

pub use crate::deadline::SessionState;
pub use crate::leadership::{
    check_held, depose, held_until, next_save, until_held_beyond, until_not_held, until_step_down,
};
pub use crate::log_throttle::{log_due, log_waiting};
pub use crate::mutex::Mutex;
pub use crate::runtime::{runtime, try_runtime};
pub use crate::session_options::check_range;
pub use crate::shutdown::{ShutdownNotice, Shutdowns};
pub use crate::timer_slots::{about, at_most, one_thread};
pub use candidacy::leader_record;
pub use coordinator::GenericCoordinator;
pub use credentials::{Credentials, Secret, Secrets};
pub use feed::{LeaderFeed, ReadTicket};
pub use limiter::{RequestLimiter, RequestPermit};
pub use mailbox::{MAX_REQUEST_BYTES, Mailbox};
pub use record_name::{check_record_format, record_id};
pub use retry::{Retry, ServerList};
pub use service::{Backend, CandidateRecord, Joined};
pub use session::{SessionService, Sessions, malformed_handle};
