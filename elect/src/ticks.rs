//! [`Ticks`]: the progress of a scheduled job, as `status` and `serve` report it.

use std::{collections::BTreeMap, time::Duration};

use election::{
    Coordinator, ErrorKind,
    schedule::{Counts, Gap, LastRun, Outcome, Schedule, State, Tick, WallClock, report},
};
use election_core::backend::{ErrorExt, log_due};
use serde::Serialize;

use crate::crontab_hosts::{Hosts, hosts_of, lists};

/// How late the next tick may be before it is called overdue.
const OVERDUE: Duration = Duration::from_secs(10);

/// The same if a timer or a CronJob has to start a process for it, unless the period is shorter.
const ONE_SHOT_OVERDUE: Duration = Duration::from_secs(120);

#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub(crate) struct Ticks {
    pub(crate) schedule: String,
    pub(crate) last: Option<Last>,
    last_success: Option<Tick>,
    pub(crate) last_run: Option<LastRun>,
    /// Whether no process runs the schedule.
    pub(crate) retired: bool,
    /// The lines of a crontab with this job's name that are not in force.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) not_in_force: Vec<NotInForce>,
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

/// A line that some hosts of a crontab have, but not the leading host.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct NotInForce {
    schedule: String,
    hosts: Vec<String>,
    /// The first tick that has passed without a run.
    missed: Option<Tick>,
    pub(crate) message: String,
}

impl NotInForce {
    /// Finds those of the job `name`, whose record is `state`, and whose schedule in force began at `cutover`.
    fn find(hosts: &Hosts, name: &str, state: Option<&State>, cutover: Option<Tick>) -> Vec<Self> {
        let Some(in_force) = hosts.in_force() else { return Vec::new() };
        let mut by_schedule = BTreeMap::<_, Vec<_>>::new();
        for (id, _, line) in
            hosts.lines().filter(|(_, job, line)| *job == name && !lists(in_force, name, &line.schedule))
        {
            by_schedule.entry(&line.schedule).or_default().push((line.since, id.to_owned()));
        }
        let describe = |(schedule, listed): (&String, Vec<(Tick, String)>)| {
            let (since, hosts): (Vec<_>, Vec<_>) = listed.into_iter().unzip();
            // The line may have been in force earlier.
            let handled = state.filter(|state| state.schedule == *schedule).map(|state| state.handled);
            let first = since.into_iter().min().max(handled).max(cutover);
            let first = first.and_then(|since| schedule.parse::<Schedule>().ok()?.next_after(since.time()));
            let missed = first.filter(|tick| tick.time() < WallClock::system().now());
            let message = format!(
                "the line \"{schedule}\" on {} is not in force{}: the leading host has another file. Give all hosts the \
                 same file, and reload them",
                hosts.join(", "),
                missed.map_or_else(String::new, |tick| format!(", and has missed the tick {tick}")),
            );
            Self { schedule: schedule.clone(), hosts, missed, message }
        };
        by_schedule.into_iter().map(describe).collect()
    }
}

impl Ticks {
    /// Whether the latest tick with an outcome has finished, and nothing holds up the next.
    pub(crate) fn is_healthy(&self, has_leader: bool) -> bool {
        let needs_leader =
            self.resident || self.last.as_ref().is_some_and(|last| last.outcome == Outcome::Started);
        let has_recovered = self.gaps.last().is_none_or(|latest| Some(latest.gap.last) < self.last_success);
        let is_running =
            (has_leader || !needs_leader) && has_recovered && !self.overdue && self.problem.is_none();
        (self.retired || is_running) && self.missed().is_none()
    }

    /// The first tick that a line has missed because it is not in force.
    fn missed(&self) -> Option<Tick> {
        self.not_in_force.iter().filter_map(|line| line.missed).min()
    }

    /// For a job that a crontab should run: the election of its hosts, which needs a leader in the job's place.
    pub(crate) fn hosts<'a>(&self, election: &'a str) -> Option<&'a str> {
        hosts_of(election).filter(|_| !(self.resident || self.retired && self.not_in_force.is_empty()))
    }

    /// Whether it is shown without being named. A job that has only been run by hand is.
    pub(crate) fn is_listed(&self) -> bool {
        !self.retired || !self.not_in_force.is_empty() || (!self.was_scheduled && self.last_run.is_some())
    }

    /// Sets the metrics that the library reports in a job's leader. `counted` has the counts of the last call.
    pub(crate) fn export(&self, election: &str, counted: &mut Counts) {
        report::progress(election, self.missed().or(self.due), self.last_success);
        if self.retired && self.missed().is_none() {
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
    ///
    /// `start_delay` is how late a timer may start a job whose processes do not stay between ticks.
    pub(crate) async fn read(
        coordinator: &Coordinator,
        election: &str,
        start_delay: Duration,
    ) -> election::Result<Option<Self>> {
        let read = coordinator.checkpoint(election).await.and_then(|checkpoint| State::read(&checkpoint));
        let state = match read {
            // The job of a crontab is known by its name.
            Err(error) if !error.is_retryable() && hosts_of(election).is_some() => {
                return Ok(Some(Self { problem: Some(error.reason()), ..Self::default() }));
            }
            Err(error) if !error.is_retryable() => {
                if error.kind() != ErrorKind::Refused && log_due("the checkpoint cannot be read") {
                    tracing::warn!(%error, "the ticks of scheduled jobs are not shown");
                }
                return Ok(None);
            }
            read => read?,
        };
        let (in_force, not_in_force) = match hosts_of(election) {
            Some(queue) => {
                let (name, hosts) = (&election[queue.len() + 1..], Hosts::read(coordinator, queue).await?);
                let in_force = hosts.in_force().map(|jobs| jobs.get(name).map(|job| job.schedule.clone()));
                let differs = |schedule: &&String| {
                    hosts.lines().any(|(_, job, line)| job == name && line.schedule != **schedule)
                };
                let cutover = match in_force.iter().flatten().find(differs) {
                    Some(schedule) => crate::cutovers::read(coordinator, queue, name, schedule).await,
                    None => None,
                };
                (in_force, NotInForce::find(&hosts, name, state.as_ref(), cutover))
            }
            None => (None, Vec::new()),
        };
        // After a change of the schedule, the record keeps the previous one until its last run has ended.
        let follows = |state: &State, schedule: &String| {
            !state.is_retired && (state.schedule == *schedule || state.unfinished().is_some())
        };
        if let Some(Some(schedule)) = &in_force
            && !state.as_ref().is_some_and(|state| follows(state, schedule))
        {
            let problem = "a host has this job, but has saved no record of it: the host's log says why. A record that was \
                           removed is back within an hour";
            return Ok(Some(Self {
                lacks_record: true,
                not_in_force,
                problem: Some(problem.to_owned()),
                ..Self::default()
            }));
        }
        let Some(state) = state else {
            let Some(schedule) = not_in_force.first().map(|line| line.schedule.clone()) else {
                return Ok(None);
            };
            return Ok(Some(Self { schedule, retired: true, not_in_force, ..Self::default() }));
        };
        // The record of a removed job is only retired when its last run has ended.
        let retired = state.is_retired || (in_force == Some(None) && !state.is_resident);
        let (now, next) = (WallClock::system().now(), state.next_tick().filter(|_| !retired));
        let period =
            next.zip(state.last).and_then(|(next, last)| next.time().duration_since(last.tick.time()).ok());
        let patience = if state.is_resident {
            OVERDUE
        } else {
            let start_delay = if hosts_of(election).is_some() { Duration::ZERO } else { start_delay };
            period.unwrap_or(Duration::MAX).clamp(OVERDUE, ONE_SHOT_OVERDUE) + start_delay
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
            problem: in_future,
            retired,
            not_in_force,
            was_scheduled: state.was_scheduled(),
            lacks_record: false,
            last_run: state.last_run,
            schedule: state.schedule,
        }))
    }
}
