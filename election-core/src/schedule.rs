//! Scheduled jobs that run once per tick, on one of several processes.
//!
//! ```no_run
//! # use election_core::schedule::{Schedule, Tick};
//! # use election_core::{Candidate, Coordinator, CoordinatorExt, Result};
//! # async fn send_report(idempotency_key: Tick) -> std::io::Result<()> { Ok(()) }
//! # async fn run(coordinator: &dyn Coordinator, shutdown: impl Future<Output = ()> + Send) -> Result<()> {
//! let job = coordinator.job("report", Schedule::cron("0 3 * * *", "Europe/Berlin")?)?;
//! job.lead_until(shutdown, Candidate::new("worker-1")?, |run| send_report(run.tick())).await
//! # }
//! ```
//!
//! A [`Tick`] is an instant that a [`Schedule`] names. The leader saves in the election's [checkpoint](crate::Checkpoint)
//! that a tick has started, runs the work only after that save has succeeded, and saves the [`Outcome`]. A successor that
//! finds a tick started repeats it (*at least once*, the default) or skips it ([*at most once*](Job::at_most_once)).
//!
//! - **Wall clocks decide when a tick runs, never whether it runs again.** Ticks only go forward. A saved tick that lies in
//!   the future is logged as an error; [`rewind`] mends it.
//! - **Every tick is accounted for.** One that does not finish is in the log, the metrics and the [`State`], with its
//!   [`Reason`]. [`Job::rerun`] runs it again.
//! - **Nothing gives exactly once at a third party**, unless it takes an idempotency key: give it the tick. The work of a
//!   paused leader can overlap its successor's, as any leader's work can: see [`fencing`](crate::fencing).
//! - **Each job has an election of its own**, and every candidate of that election must run the job. A process runs several
//!   jobs by joining their futures.
//!
//! # Metrics
//! The leader reports these, with the label `election`. Take the maximum of a gauge over all processes.
//!
//! | metric | meaning |
//! | --- | --- |
//! | `election_job_due_timestamp_seconds` | the tick that runs, or else the next one. It is overdue when this is long past |
//! | `election_job_last_success_timestamp_seconds` | the latest tick that has finished |
//! | `election_job_ticks_total` | ticks, by `outcome`: `finished`, `failed`, `interrupted`, `skipped` |
//! | `election_job_tick_in_future_total` | how often a leader has resigned because the saved tick lies in the future |

mod clock;
mod expression;
mod job;
mod outcome;
mod plan;
mod repair;
#[doc(hidden)]
pub mod report;
mod run;
mod runner;
mod start;
mod state;
mod store;
#[cfg(test)]
mod tests;
mod tick;

pub use clock::WallClock;
pub use expression::Schedule;
pub use job::Job;
pub use outcome::{Counts, Gap, Outcome, Reason};
pub use repair::{Rerun, Rewound, rewind};
pub use run::Run;
pub use start::Once;
pub use state::{LastTick, MAX_CURSOR_BYTES, State};
pub use tick::Tick;

pub use crate::backoff::Backoff;
use crate::error::{Error, Kind, Operation};

fn refused(why: String) -> Error {
    Error::new(Kind::Refused, Operation::Lead).with_message(why)
}
