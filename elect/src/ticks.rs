//! [`Ticks`]: the progress of a scheduled job, as `status` and `serve` report it.

use std::time::Duration;

use election::{
    Coordinator, Kind,
    schedule::{Counts, Gap, LastRun, Outcome, Schedule, State, Tick, WallClock, report},
};
use election_core::backend::log_due;
use serde::Serialize;

use crate::crontab_names::{hosts_of, jobs_of};

/// How late the next tick may be before it is called overdue.
const OVERDUE: Duration = Duration::from_secs(10);

/// The same if a timer or a CronJob has to start a process for it, unless the period is shorter.
const ONE_SHOT_OVERDUE: Duration = Duration::from_secs(120);

/// The same for a job that waits to begin, as while a new crontab reaches the hosts one by one.
const WAITING_OVERDUE: Duration = Duration::from_secs(600);

#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub(crate) struct Ticks {
    pub(crate) schedule: String,
    pub(crate) last: Option<Last>,
    last_success: Option<Tick>,
    pub(crate) last_run: Option<LastRun>,
    /// Whether no process runs the schedule.
    pub(crate) retired: bool,
    /// Set while the job waits to begin.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) waiting_since: Option<Tick>,
    #[serde(skip)]
    was_scheduled: bool,
    /// Whether a host of a crontab has the job, and has not saved that it runs it.
    #[serde(skip)]
    pub(crate) lacks_record: bool,
    pub(crate) counts: Counts,
    /// The latest ticks that have not finished, oldest first.
    pub(crate) gaps: Vec<Explained>,
    /// Whether the job's processes stay between ticks.
    resident: bool,
    /// `None` also while the saved tick lies in the future.
    #[serde(skip)]
    due: Option<Tick>,
    pub(crate) next: Option<String>,
    pub(crate) overdue: bool,
    /// Why no tick runs, and the remedy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) problem: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Last {
    pub(crate) tick: String,
    pub(crate) outcome: Outcome,
    pub(crate) attempts: u32,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Explained {
    #[serde(flatten)]
    gap: Gap,
    outcome: Outcome,
    pub(crate) message: String,
}

impl Ticks {
    /// Whether the latest tick with an outcome has finished, and nothing holds up the next.
    pub(crate) fn is_healthy(&self, has_leader: bool) -> bool {
        let needs_leader =
            self.resident || self.last.as_ref().is_some_and(|last| last.outcome == Outcome::Started);
        let has_recovered = self.gaps.last().is_none_or(|latest| Some(latest.gap.last) < self.last_success);
        self.retired
            || (self.waiting_since.is_some() && !self.overdue)
            || ((has_leader || !needs_leader) && has_recovered && !self.overdue && self.problem.is_none())
    }

    /// For a job that a crontab should run: the election of its hosts, which needs a leader in the job's place.
    pub(crate) fn hosts<'a>(&self, election: &'a str) -> Option<&'a str> {
        hosts_of(election).filter(|_| !self.retired && !self.resident)
    }

    /// Whether it is shown without being named. A job that has only been run by hand is.
    pub(crate) fn is_listed(&self) -> bool {
        !self.retired || (!self.was_scheduled && self.last_run.is_some())
    }

    /// Sets the metrics that the library reports in a job's leader. `counted` has the counts of the last call.
    pub(crate) fn export(&self, election: &str, counted: &mut Counts) {
        report::progress(election, self.due, self.last_success);
        if self.retired {
            report::nothing_due(election);
        }
        let before = std::mem::replace(counted, self.counts);
        // Not `absolute`, which would stand still after the service has lost the record.
        for ((outcome, count), (_, before)) in self.counts.by_outcome().into_iter().zip(before.by_outcome()) {
            report::count(election, outcome, count.saturating_sub(before));
        }
    }

    /// `None` if the election has no schedule, or its checkpoint may not be read: who leads can be told without it.
    /// Fails only with retryable errors.
    pub(crate) async fn read(
        coordinator: &dyn Coordinator,
        election: &str,
    ) -> election::Result<Option<Self>> {
        let read = coordinator.checkpoint(election).await.and_then(|checkpoint| State::read(&checkpoint));
        let state = match read {
            // The job of a crontab is known by its name.
            Err(error) if !error.is_retryable() && hosts_of(election).is_some() => {
                return Ok(Some(Self { problem: Some(error.reason()), ..Self::default() }));
            }
            Err(error) if !error.is_retryable() => {
                if error.kind() != Kind::Refused && log_due("the checkpoint cannot be read") {
                    tracing::warn!(%error, "the ticks of scheduled jobs are not shown");
                }
                return Ok(None);
            }
            read => read?,
        };
        let seems_gone = state.as_ref().is_none_or(|state| state.is_retired && state.waiting_since.is_none());
        // A job can be retired while its only host is cut off, or during a run that goes on when its line is back.
        let is_back = match hosts_of(election).filter(|_| seems_gone) {
            Some(hosts) => jobs_of(coordinator, hosts).await?.iter().any(|job| job.as_str() == election),
            None => false,
        };
        if is_back && !state.as_ref().is_some_and(State::was_scheduled) {
            let problem = "a host has this job, but has saved no record of it: the host's log says why. A record that was \
                           removed is back within an hour";
            return Ok(Some(Self {
                lacks_record: true,
                problem: Some(problem.to_owned()),
                ..Self::default()
            }));
        }
        let Some(state) = state else { return Ok(None) };
        let now = WallClock::system().now();
        let next_after = |time| state.schedule.parse::<Schedule>().ok()?.next_after(time);
        let waited_for = state.waiting_since.and_then(|since| next_after(since.time()));
        let resumes =
            is_back.then(|| next_after(state.unfinished().map_or(now, |last| last.tick.time()))).flatten();
        let next = state.next_tick().or(waited_for).or(resumes);
        let period =
            next.zip(state.last).and_then(|(next, last)| next.time().duration_since(last.tick.time()).ok());
        let patience = if waited_for.is_some() {
            WAITING_OVERDUE
        } else if state.is_resident {
            OVERDUE
        } else {
            period.unwrap_or(Duration::MAX).clamp(OVERDUE, ONE_SHOT_OVERDUE)
        };
        let overdue = next.is_some_and(|tick| tick.time() + patience < now);
        let in_future = state.tick_in_future(now).map(|tick| {
                format!(
                    "the saved tick {tick} lies in the future (it is {} here), and none runs until then: correct the \
                     clock that is wrong, and only if the clock that saved it was ahead, run \
                     `elect checkpoint --rewind {election}`",
                    humantime::format_rfc3339_seconds(now)
                )
        });
        let stuck = state.waiting_since.filter(|_| overdue).map(|since| {
            format!("the job has waited to begin since {since}, and its leader's log says for what: for a crontab, give all hosts the same file")
        });
        let explain =
            |gap: &Gap| Explained { gap: *gap, outcome: gap.reason.outcome(), message: gap.to_string() };
        Ok(Some(Self {
            last: state.last.map(|last| Last {
                tick: last.tick.to_string(),
                outcome: last.outcome,
                attempts: last.attempts,
            }),
            last_success: state.last_success,
            counts: state.counts,
            gaps: state.gaps.iter().map(explain).collect(),
            resident: state.is_resident,
            due: state.due_tick().or(next).filter(|_| state.tick_in_future(now).is_none()),
            next: next.map(|tick| tick.to_string()),
            overdue,
            problem: in_future.or(stuck),
            retired: seems_gone && !is_back,
            waiting_since: state.waiting_since,
            was_scheduled: state.was_scheduled(),
            lacks_record: false,
            last_run: state.last_run,
            schedule: state.schedule,
        }))
    }
}
