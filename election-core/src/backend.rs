//! The traits that a backend implements, and helpers for implementing them. For a walkthrough, see
//! `docs/writing-a-backend.md` in the repository.
//!
//! **This module is exempt from semantic versioning.** It may change in any release, so a backend must depend
//! on an exact version of this crate. Applications do not need this module.
//!
//! All backends share one implementation of [`Coordinator`](crate::Coordinator). A backend implements
//! [`BackendConfig`] for its configuration type, and these three traits:
//!
//! | a backend implements | the coordinator adds |
//! | --- | --- |
//! | [`SessionService`]: open, renew and close a session | a task that renews on time, and replaces a lost session |
//! | [`CandidateRecord`]: create, change and remove a record; save the checkpoint | campaigns that leave no record behind, however they end |
//! | [`Backend`]: the settings; read and follow an election; pass on a request to yield | one shared watch for any number of observers; transfers and priorities |
//!
//! The module also provides these helpers:
//!
//! - [`SessionState`]: the deadline shared by all leaderships of a session.
//! - [`url`]: settings from a URL or through serde. [`Credentials`]: passwords and certificates that rotate.
//! - `crypto_provider`, with the `tls` feature: the rustls provider that the application has chosen.
//! - [`Retry`] and [`ServerList`]: when and where to repeat a request.
//! - [`until_address_moves`]: detects a migration to another server.
//! - [`lossy_version`]: refuses a server whose version loses acknowledged writes.
//! - [`is_trusted_host`]: protects an HTTP endpoint on loopback from DNS rebinding.
//! - [`RequestLimiter`]: bounds the requests in flight, so that campaigns cannot starve renewals.
//! - [`Batcher`]: combines concurrent joins and removals into few requests.
//! - [`ExpiryTimers`], [`pad_for_drift`] and [`time_left`]: wait until another process's session has expired.
//! - [`Evictor`]: expires sessions sooner than a server with a minimum TTL would.
//! - [`align_nearest`] and [`align_down`]: sleeps that cost fewer wake-ups.
//! - [`should_log`] and [`log_waiting`]: rate-limited logging.
//! - [`record_id`], [`check_record_format`] and [`unknown_format`]: versioning of stored data, for rolling upgrades.
//!
//! [`ErrorExt`], [`TimingExt`], [`SessionOptionsExt`] and [`TlsOptionsExt`] extend user-facing types with
//! methods that only backends need. Four more such methods are `#[doc(hidden)]`, and documented in the
//! source: `Loss::during`, `Candidate::attributes`, `CandidateStatus::with_key` and
//! `Checkpoint::with_epoch_age`.

mod address_check;
mod batcher;
mod credentials;
mod dns_rebinding;
mod eviction;
mod expiry;
pub(crate) mod feed;
pub(crate) mod handle_store;
mod leader_record;
mod limiter;
mod lossy_version;
pub(crate) mod mailbox;
pub(crate) mod outage;
mod record_name;
mod retry;
mod revoker;
mod service;
pub(crate) mod session;
#[cfg(test)]
mod tests;
pub mod url;

pub use crate::error::ErrorExt;
pub use crate::leadership::{depose, next_save_sequence, until_renewed};
pub use crate::session::credential::TlsOptionsExt;
pub use crate::session::deadline::SessionState;
pub use crate::session::options::{DEFAULT_LOCK_LINGER, SessionOptionsExt, check_range};
pub use crate::session::shutdowns::{ShutdownNotice, Shutdowns};
pub use crate::session::timing::TimingExt;
pub use crate::util::log_throttle::{log_waiting, should_log};
pub use crate::util::mutex::Mutex;
pub use crate::util::random::random;
pub use crate::util::runtime::{runtime, try_runtime};
pub use crate::util::timer_slots::{align_down, align_nearest, one_thread};
pub use address_check::{ProbeResult, log_address_move, until_address_moves};
pub use batcher::{BatchResponse, Batched, Batcher, InFlight};
#[cfg(feature = "tls")]
pub use credentials::crypto_provider;
pub use credentials::{Credentials, Secret, Secrets};
pub use dns_rebinding::is_trusted_host;
pub use eviction::{Evict, Evictor, Heartbeat, MAX_FURTHER_AHEAD};
pub use expiry::{ExpiryTimers, pad_for_drift, time_left};
pub use feed::{LeaderFeed, ReadTicket};
pub use handle_store::{HandleStore, LockHolder};
pub use leader_record::leader_record;
pub use limiter::{RequestLimiter, RequestPermit};
pub use lossy_version::lossy_version;
pub use mailbox::{MAX_REQUEST_BYTES, Mailbox};
pub use record_name::{check_record_format, record_id, unknown_format};
pub use retry::{Retry, ServerList};
pub use revoker::{Revoke, Revoker};
pub use service::{Backend, BackendConfig, CandidateRecord, Joined, ListedQueue};
pub use session::{SessionService, Sessions, malformed_handle};
