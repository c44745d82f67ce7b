//! Scheduled jobs that run once per tick, on one of several processes.
//!
//! ```no_run
//! # use election_recipes::schedule::{Job, Run, Schedule};
//! # use election_core::{Coordinator, Result};
//! # async fn send_report(idempotency_key: &str) -> std::io::Result<()> { Ok(()) }
//! # async fn run(coordinator: Coordinator) -> Result<()> {
//! let job = Job::new(&coordinator, "report", Schedule::cron("0 3 * * *", "Europe/Berlin")?)?;
//! let worker = job.spawn(async |run: Run| send_report(run.key()).await)?;
//! worker.stopping_on_signal().await;
//! worker.shutdown().await?;
//! coordinator.close().await.ok(); // if this fails, the session expires by itself
//! Ok(())
//! # }
//! ```
//!
//! A [`Tick`] is a time at which a [`Schedule`] fires. For each tick, the leader records in the election's
//! [checkpoint](election_core::Checkpoint) that the tick has started, then runs the work, and then records
//! the [`Outcome`]. If a new leader finds a tick that was started but has no outcome, the leader either runs
//! the tick again (*at least once*, the default) or moves on ([*at most once*](Job::at_most_once)).
//!
//! - **A wrong clock can make a tick run early or late, but cannot repeat it.** The schedule never goes back
//!   before the saved tick. A saved tick that lies in the future is logged as an error, and [`rewind`]
//!   repairs it.
//! - **Every tick is accounted for.** A tick that does not finish appears in the log, the metrics and the
//!   [`State`], with its [`Reason`]. [`Job::run_manually`] runs such a tick again.
//! - **An effect in another service happens exactly once only if that service supports idempotency keys.**
//!   Derive the key from [`Run::key`]. A paused leader's work can also overlap its successor's work: see
//!   [`fencing`](election_core::fencing).
//! - **Each job needs a dedicated election**, and every candidate of that election must run the job. To run
//!   several jobs in one process, spawn each job separately.
//!
//! # Metrics
//! The leader reports the following metrics, with the label `election`. To aggregate a gauge, take its
//! maximum over all processes.
//!
//! | metric | meaning |
//! | --- | --- |
//! | `election_job_due_timestamp_seconds` | the running tick, or else the next one. If this is long past, the job is overdue |
//! | `election_job_last_success_timestamp_seconds` | the latest tick that has finished |
//! | `election_job_ticks_total` | ticks, by `outcome`: `finished`, `failed`, `interrupted`, `skipped` |
//! | `election_job_tick_in_future_total` | how often a leader has resigned because the saved tick lies in the future |

use election_core::{Error, ErrorKind, Operation};

mod clock;
mod expression;
mod job;
mod outcome;
mod plan;
mod repair;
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
pub use repair::{Manual, Remedy, Rewound, rewind};
pub use run::Run;
pub use start::Once;
pub use state::{LastRun, LastTick, MAX_CURSOR_BYTES, State};
pub use tick::Tick;

pub use election_core::Backoff;

fn refused(why: String) -> Error {
    Error::new(ErrorKind::Refused, Operation::Lead).with_message(why)
}
