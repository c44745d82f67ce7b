//! What a backend implements, and the parts that it uses. `docs/backends.md` in the repository walks through one.
//!
//! **This module is outside semantic versioning**: it may change in any release, so a backend depends on one exact version
//! of this crate. Applications need nothing from it.
//!
//! One implementation of [`Coordinator`](crate::Coordinator) serves every backend. A backend names its settings with
//! [`BackendConfig`], and implements three traits:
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
//! - `crypto_provider`, with the feature `tls`: the cryptography that the application has chosen. A backend never chooses.
//! - [`Retry`] and [`ServerList`]: when and where to repeat a request.
//! - [`until_address_moves`]: detects a migration to another server.
//! - [`RequestLimiter`]: bounds the requests in flight, so that campaigns cannot starve renewals.
//! - [`outlast`] and [`time_left`]: the allowance for clock drift when waiting for another session to expire.
//! - [`about`] and [`at_most`]: sleeps that cost fewer wake-ups.
//! - [`log_due`] and [`log_waiting`]: rate-limited logging.
//! - [`record_id`] and [`check_record_format`]: versioning of record names, for rolling upgrades.
//!
//! [`ErrorExt`], [`TimingExt`], [`SessionOptionsExt`] and [`TlsOptionsExt`] add to the users' types what only backends need.
//! Four single methods are hidden instead, and documented in the source: `Loss::during`, `Candidate::attributes`,
//! `CandidateStatus::with_key` and `Checkpoint::with_epoch_age`.

mod address_check;
mod campaign;
mod candidacy;
mod credentials;
mod drift;
pub(crate) mod driver;
mod feed;
mod grant;
mod handle_store;
mod limiter;
mod mailbox;
mod observe;
mod outage;
mod record_name;
mod responder;
mod retry;
mod revoker;
mod service;
mod session;
pub(crate) mod shared;
mod supervisor;
#[cfg(test)]
mod tests;
mod transfer;
pub mod url;
mod yielding;

pub use crate::error::ErrorExt;
pub use crate::leadership::{depose, next_save, until_renewed};
pub use crate::session::credential::TlsOptionsExt;
pub use crate::session::deadline::SessionState;
pub use crate::session::options::{SessionOptionsExt, check_range};
pub use crate::session::shutdowns::{ShutdownNotice, Shutdowns};
pub use crate::session::timing::TimingExt;
pub use crate::util::log_throttle::{log_due, log_waiting};
pub use crate::util::mutex::Mutex;
pub use crate::util::random::random;
pub use crate::util::runtime::{runtime, try_runtime};
pub use crate::util::timer_slots::{about, at_most, one_thread};
pub use address_check::{Answered, until_address_moves};
pub use candidacy::leader_record;
#[cfg(feature = "tls")]
pub use credentials::crypto_provider;
pub use credentials::{Credentials, Secret, Secrets};
pub use drift::{outlast, time_left};
pub use feed::{LeaderFeed, ReadTicket};
pub use handle_store::HandleStore;
pub use limiter::{RequestLimiter, RequestPermit};
pub use mailbox::{MAX_REQUEST_BYTES, Mailbox};
pub use record_name::{check_record_format, record_id};
pub use retry::{Retry, ServerList};
pub use revoker::{Revoke, Revoker};
pub use service::{Backend, BackendConfig, CandidateRecord, Joined};
pub use session::{SessionService, Sessions, malformed_handle};
