//! The [metrics](super#metrics) of a job. The job's leader sets them, and a monitoring process can also set
//! them from the job's [`State`](super::State).

use std::time::Duration;

use metrics::{counter, gauge};
use tokio::time::sleep;

use super::expression::Schedule;
use super::job::Job;
use super::outcome::{Counts, Gap, Outcome};
use super::tick::Tick;

/// Sets the gauges for the tick that is due and for the last successful tick. `None` is reported as 0.
pub fn progress(election: &str, due: Option<Tick>, last_success: Option<Tick>) {
    let seconds = |tick: Option<Tick>| tick.map_or(0.0, |tick| tick.unix_seconds() as f64);
    let labels = [("election", election.to_owned())];
    gauge!("election_job_due_timestamp_seconds", &labels).set(seconds(due));
    gauge!("election_job_last_success_timestamp_seconds", &labels).set(seconds(last_success));
}

/// Sets the gauge of the due tick to NaN, so that a job that no process runs any more never appears overdue.
pub fn nothing_due(election: &str) {
    gauge!("election_job_due_timestamp_seconds", "election" => election.to_owned()).set(f64::NAN);
}

/// Initialises the counters to 0, because Prometheus detects no increase in a counter that first appears
/// with the value 1.
pub(super) fn begin(election: &str) {
    Counts::default().by_outcome().into_iter().for_each(|(outcome, zero)| count(election, outcome, zero));
}

pub(super) fn waiting(election: &str, schedule: &Schedule, tick: Tick) {
    tracing::info!(election, tick = %schedule.in_zone(tick), "waiting for the next tick");
}

pub(super) fn finished(election: &str, schedule: &Schedule, tick: Tick, attempts: u32) {
    tracing::info!(election, tick = %schedule.in_zone(tick), attempts, "the tick has finished");
    count(election, Outcome::Finished, 1);
}

pub(super) fn gap(election: &str, schedule: &Schedule, gap: Gap, ticks: u64) {
    let outcome = gap.reason.outcome();
    let gap = gap.describe(|tick| schedule.in_zone(tick));
    if outcome == Outcome::Failed {
        tracing::error!(election, %outcome, ticks, "{gap}");
    } else {
        tracing::warn!(election, %outcome, ticks, "{gap}");
    }
    count(election, outcome, ticks);
}

pub(super) fn tick_in_future(election: &str) {
    counter!("election_job_tick_in_future_total", "election" => election.to_owned()).increment(1);
    // Reset the gauges. They are aggregated by maximum, so a future tick that this process has reported would
    // hide the values of the next leader.
    progress(election, None, None);
}

/// Logs warnings at growing intervals once an attempt has run for longer than the schedule's period. If the
/// job has no timeout, the first warning comes after an hour at the latest.
pub(super) async fn long_run(election: &str, job: &Job, tick: Tick) -> ! {
    const HOUR: Duration = Duration::from_hours(1);
    let period = job.schedule.after(tick).map_or(HOUR, |next| Duration::from_secs(next.seconds_since(tick)));
    let (mut pause, advice) = match job.timeout {
        Duration::MAX => (period.min(HOUR), ": if it hangs, stop it, and give the job a timeout"),
        _ => (period, ""),
    };
    let mut running = Duration::ZERO;
    loop {
        sleep(pause).await;
        running += pause;
        pause = running.min(HOUR);
        let time = humantime::format_duration(running);
        tracing::warn!(election, tick = %job.schedule.in_zone(tick), "the tick is still running after {time}, and blocks later ticks{advice}");
    }
}

/// Adds `ticks` to the counter `election_job_ticks_total` for `outcome`.
pub fn count(election: &str, outcome: Outcome, ticks: u64) {
    counter!("election_job_ticks_total", "election" => election.to_owned(), "outcome" => outcome.to_string())
        .increment(ticks);
}
