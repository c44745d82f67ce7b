//! Building blocks for *recipes*. A recipe is a specialised worker that is built on elections, such as the
//! scheduled jobs and shard groups of the crate `election-recipes`.
//!
//! **This module is exempt from semantic versioning.** It may change in any release, so a recipe must depend
//! on an exact version of this crate. Applications do not need this module.
//!
//! | to | use |
//! | --- | --- |
//! | run as a [`Worker`](crate::Worker), with the settings of a [`WorkerBuilder`](crate::WorkerBuilder) | [`WorkerContext`], [`Failure`], [`boxed_work`] |
//! | stop or supervise parts of the leader's work | [`LeadershipExt`] |
//! | keep other leaders from overwriting the recipe's checkpoint | [`MANAGED_CHECKPOINT`] |
//! | keep transfers and priorities from moving a candidate | [`CandidateExt`] |
//! | ask a leader to hand over at a convenient moment | [`request_turn`] |
//! | tell whether the worker leads in one of several elections | [`status_in`] |
//! | read many elections in few requests | [`live_candidates`], [`checkpoints`] |
//! | read the backend's limits, and run on its runtime | [`Profile`] |
//!
//! The remaining items are helpers that backends use too.

use crate::candidate::ElectionName;
use crate::checkpoint::Checkpoint;
use crate::coordinator::Coordinator;
use crate::elector::CandidateStatus;
use crate::error::Result;
use crate::worker::status::LeaderStatus;

pub use crate::backend::outage::retryable_if;
pub use crate::backend::url::{duration, parameters};
pub use crate::backend::{Retry, unknown_format};
pub use crate::candidate::CandidateExt;
pub use crate::checkpoint::MANAGED_CHECKPOINT;
pub use crate::clock::rounded;
pub use crate::driver::Profile;
pub use crate::error::ErrorExt;
pub use crate::leadership::ext::LeadershipExt;
pub use crate::util::boxed::boxed_work;
pub use crate::util::log_throttle::should_log;
pub use crate::util::mutex::Mutex;
pub use crate::util::random::random;
pub use crate::worker::context::{MAX_BACKOFF, WORK_BACKOFF, WorkerContext};
pub use crate::worker::failure::Failure;

/// Returns the coordinator's current [`Profile`].
///
/// # Errors
/// [`Closed`](crate::ErrorKind::Closed) in the child of a `fork`.
pub fn profile(coordinator: &Coordinator) -> Result<Profile> {
    coordinator.driver.profile()
}

/// Returns a status of the same worker as `status` that reflects only its leaderships in `election`.
#[must_use]
pub fn status_in(status: &LeaderStatus, election: &ElectionName) -> LeaderStatus {
    status.in_election(election)
}

/// Tells the leader of the election `name` that a candidate is waiting for its turn to lead.
///
/// The request is sent once, and the leader does not acknowledge it. The leader receives it through
/// [`LeadershipExt::turn_requested`].
///
/// # Errors
/// The errors of [`Coordinator::candidates`], and [`Refused`](crate::ErrorKind::Refused) if the leader does
/// not accept requests.
///
/// # Cancel safety
/// If the future is dropped, the request may or may not arrive.
pub async fn request_turn(coordinator: &Coordinator, name: &str) -> Result<()> {
    coordinator.driver.clone().request_turn(coordinator.name(name)?).await
}

/// Returns the result of [`Coordinator::live_candidates`] for each election, in few requests.
///
/// # Errors
/// The first retryable error. Any other error is the result of its election.
///
/// # Cancel safety
/// Cancel safe.
pub async fn live_candidates(
    coordinator: &Coordinator,
    elections: &[ElectionName],
) -> Result<Vec<Result<Vec<CandidateStatus>>>> {
    coordinator.driver.clone().live_queues(elections.into()).await
}

/// Returns the result of [`Coordinator::checkpoint`] for each election, in few requests.
///
/// # Errors
/// As [`live_candidates`].
///
/// # Cancel safety
/// Cancel safe: it only reads.
pub async fn checkpoints(
    coordinator: &Coordinator,
    elections: &[ElectionName],
) -> Result<Vec<Result<Checkpoint>>> {
    coordinator.driver.clone().read_checkpoints(elections.into()).await
}
