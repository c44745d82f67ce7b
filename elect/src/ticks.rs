//! The progress of a scheduled job, as `elect status` and `elect serve` report it.

use std::{collections::BTreeMap, time::Duration};

use election::{
    Coordinator, ErrorKind,
    schedule::{Counts, Gap, LastRun, Outcome, Schedule, State, Tick, WallClock, report},
};
use election_core::backend::{ErrorExt, should_log};
use serde::Serialize;

use crate::crontab_hosts::{Hosts, hosts_of, lists};

/// How late the next tick may be before it counts as overdue.
const OVERDUE: Duration = Duration::from_secs(10);

/// Like `OVERDUE`, for a job whose processes do not stay between ticks, such as a CronJob. If the schedule's
/// period is shorter, the period applies instead, but never less than `OVERDUE`.
const ONE_SHOT_OVERDUE: Duration = Duration::from_secs(120);

#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub(crate) struct Ticks {
    pub(crate) schedule: String,
    pub(crate) last: Option<Last>,
    last_success: Option<Tick>,
    pub(crate) last_run: Option<LastRun>,
    /// Whether the job is no longer scheduled.
    pub(crate) retired: bool,
    /// Crontab lines with this job's name that the leading host's file does not contain.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) not_in_force: Vec<NotInForce>,
    #[serde(skip)]
    was_scheduled: bool,
    /// Whether the job is in a host's crontab, but that host has not yet saved the job's state.
    #[serde(skip)]
    pub(crate) lacks_record: bool,
    pub(crate) counts: Counts,
    /// The most recent unfinished ticks, oldest first.
    pub(crate) gaps: Vec<Explained>,
    /// Whether the job's processes keep campaigning between ticks.
    resident: bool,
    /// The tick that is due next. `None` if there is none, or while the saved tick is in the future.
    #[serde(skip)]
    due: Option<Tick>,
    pub(crate) next: Option<String>,
    pub(crate) overdue: bool,
    /// A problem that prevents ticks from running, with its remedy.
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

/// A crontab line that some hosts have, but that the leading host does not have.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct NotInForce {
    schedule: String,
    hosts: Vec<String>,
    /// The first tick that has passed without a run.
    missed: Option<Tick>,
    pub(crate) message: String,
}

impl NotInForce {
    /// Finds the crontab lines for the job `name` that some hosts have, but the leading host does not.
    /// `state` is the job's saved state, and `cutover` is the time when its current schedule took effect.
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
            // The line may have been in force earlier, so skip the ticks that it has already handled.
            let handled = state.filter(|state| state.schedule == *schedule).map(|state| state.handled);
            let first = since.into_iter().min().max(handled).max(cutover);
            let first = first.and_then(|since| schedule.parse::<Schedule>().ok()?.next_after(since.time()));
            let missed = first.filter(|tick| tick.time() < WallClock::system().now());
            let message = format!(
                "the crontab line with schedule \"{schedule}\" on host {} is not in force{}: a line runs only if the leading host's \
                 crontab has it too; deploy the same crontab to all hosts, and send SIGHUP to each `elect crontab`",
                hosts.join(" and host "),
                missed.map_or_else(String::new, |tick| format!(", and has missed the tick {tick}")),
            );
            Self { schedule: schedule.clone(), hosts, missed, message }
        };
        by_schedule.into_iter().map(describe).collect()
    }
}

impl Ticks {
    /// Returns whether the job is healthy: no tick has been left unfinished since the last success, and nothing
    /// blocks the next tick. A job that is no longer scheduled is unhealthy only if it has a `missed` tick.
    pub(crate) fn is_healthy(&self, has_leader: bool) -> bool {
        let has_recovered = self.gaps.last().is_none_or(|latest| Some(latest.gap.last) < self.last_success);
        let is_running =
            (has_leader || !self.needs_leader()) && has_recovered && !self.overdue && self.problem.is_none();
        (self.retired || is_running) && self.missed().is_none()
    }

    /// Returns whether the job should have a leader now, because its processes keep campaigning between ticks
    /// or because a tick is unfinished.
    pub(crate) fn needs_leader(&self) -> bool {
        let is_unfinished = self.last.as_ref().is_some_and(|last| last.outcome == Outcome::Started);
        !self.retired && (self.resident || is_unfinished)
    }

    /// Returns the first tick that did not run because the leading host's crontab lacks its line.
    fn missed(&self) -> Option<Tick> {
        self.not_in_force.iter().filter_map(|line| line.missed).min()
    }

    /// If a crontab should run this job, returns the election of the crontab's hosts. That election needs a
    /// leader, whereas the job's own election is vacant between ticks.
    pub(crate) fn hosts<'a>(&self, election: &'a str) -> Option<&'a str> {
        hosts_of(election).filter(|_| !(self.resident || self.retired && self.not_in_force.is_empty()))
    }

    /// Returns whether the job is shown when the user has not named it. A job that is no longer scheduled is
    /// hidden, unless some host's crontab still has it. A job that has only been run manually is shown.
    pub(crate) fn is_listed(&self) -> bool {
        !self.retired || !self.not_in_force.is_empty() || (!self.was_scheduled && self.last_run.is_some())
    }

    /// Sets the same metrics that the library reports on a job's leader. `counted` holds the previous call's
    /// counts.
    pub(crate) fn export(&self, election: &str, counted: &mut Counts) {
        report::progress(election, self.missed().or(self.due), self.last_success);
        if self.retired && self.missed().is_none() {
            report::nothing_due(election);
        }
        let before = std::mem::replace(counted, self.counts);
        // Increment each counter by the difference since the previous call. If the coordination service lost
        // the job's record, the counts would restart from zero, and a counter set with `absolute` would stall.
        for ((outcome, count), (_, before)) in self.counts.by_outcome().into_iter().zip(before.by_outcome()) {
            report::count(election, outcome, count.saturating_sub(before));
        }
    }

    /// Reads a job's progress. Fails only with retryable errors.
    ///
    /// Returns `None` if the election has no schedule, or if permissions forbid reading its checkpoint. The
    /// leader can still be reported in those cases.
    ///
    /// `start_delay` is how late a timer may start a job whose processes exit between ticks.
    pub(crate) async fn read(
        coordinator: &Coordinator,
        election: &str,
        start_delay: Duration,
    ) -> election::Result<Option<Self>> {
        let read = coordinator.checkpoint(election).await.and_then(|checkpoint| State::read(&checkpoint));
        let state = match read {
            // The name shows that this is a crontab job, so report its unreadable record as a problem.
            Err(error) if !error.is_retryable() && hosts_of(election).is_some() => {
                return Ok(Some(Self { problem: Some(error.reason()), ..Self::default() }));
            }
            Err(error) if !error.is_retryable() => {
                if error.kind() != ErrorKind::Refused && should_log("the checkpoint cannot be read") {
                    tracing::warn!(%error, "cannot read a checkpoint, so the ticks of scheduled jobs are not shown");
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
        // After the schedule changes, the job's saved state keeps the old schedule until the last run on that
        // schedule has ended.
        let follows = |state: &State, schedule: &String| {
            !state.is_retired && (state.schedule == *schedule || state.unfinished().is_some())
        };
        if let Some(Some(schedule)) = &in_force
            && !state.as_ref().is_some_and(|state| follows(state, schedule))
        {
            let problem = "this job is in a host's crontab, but that host has not saved the job's state: see the host's log. If the \
                           state was removed, elect recreates it within an hour";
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
        // A job that was removed from the crontab counts as retired, even though its record is marked as
        // retired only after its last run has ended.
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
                    "the saved tick {tick} is in the future (this host's time is {}), so no tick will run until then: correct the \
                     wrong clock. If the clock that saved the tick was ahead, and only in that case, also run \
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
