//! The progress of a scheduled job, as `elect status` and `elect serve` report it.

use std::time::Duration;

use election::{
    Checkpoint, ErrorKind,
    schedule::{Counts, Gap, LastRun, Outcome, State, Tick, WallClock, report},
};
use election_core::backend::should_log;
use serde::Serialize;

/// How late the next tick may be before it counts as overdue.
const OVERDUE: Duration = Duration::from_secs(10);

/// Like `OVERDUE`, for a job whose processes do not stay between ticks, such as a CronJob. If the schedule's
/// period is shorter, the period applies instead, but never less than `OVERDUE`.
const ONE_SHOT_OVERDUE: Duration = Duration::from_secs(120);

#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Ticks {
    pub(crate) schedule: String,
    pub(crate) last: Option<Last>,
    last_success: Option<Tick>,
    pub(crate) last_run: Option<LastRun>,
    /// False if the job has only been run manually, with `--now`.
    pub(crate) scheduled: bool,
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

impl Ticks {
    /// Returns whether the job is healthy: no tick has been left unfinished since the last success, and nothing
    /// blocks the next tick.
    pub(crate) fn is_healthy(&self, has_leader: bool) -> bool {
        let has_recovered = self.gaps.last().is_none_or(|latest| Some(latest.gap.last) < self.last_success);
        (has_leader || !self.needs_leader()) && has_recovered && !self.overdue && self.problem.is_none()
    }

    /// Returns whether the job should have a leader now, because its processes keep campaigning between ticks
    /// or because a tick is unfinished.
    pub(crate) fn needs_leader(&self) -> bool {
        let is_unfinished = self.last.as_ref().is_some_and(|last| last.outcome == Outcome::Started);
        self.resident || is_unfinished
    }

    /// Sets the same metrics that the library reports on a job's leader. `counted` holds the previous call's
    /// counts.
    pub(crate) fn export(&self, election: &str, counted: &mut Counts) {
        report::progress(election, self.due, self.last_success);
        if !self.scheduled {
            report::nothing_due(election);
        }
        let before = std::mem::replace(counted, self.counts);
        // Increment each counter by the difference since the previous call. If the coordination service lost
        // the job's record, the counts would restart from zero, and a counter set with `absolute` would stall.
        for ((outcome, count), (_, before)) in self.counts.by_outcome().into_iter().zip(before.by_outcome()) {
            report::count(election, outcome, count.saturating_sub(before));
        }
    }

    /// Returns how long nothing is due, so that only a new leader would change the job's progress.
    pub(crate) fn idle_for(&self) -> Duration {
        let until = |due: Tick| due.time().duration_since(WallClock::system().now()).unwrap_or_default();
        self.due.map_or(Duration::MAX, until)
    }

    /// Decodes a job's progress from the result of reading its checkpoint. Fails only with retryable errors.
    ///
    /// Returns `None` if the election has no schedule, or if permissions forbid reading its checkpoint. The
    /// leader can still be reported in those cases.
    ///
    /// `start_delay` is how late a timer may start a job whose processes exit between ticks.
    pub(crate) fn of(
        election: &str,
        read: election::Result<Checkpoint>,
        start_delay: Duration,
    ) -> election::Result<Option<Self>> {
        let read = read.and_then(|checkpoint| State::read(&checkpoint));
        let state = match read {
            Err(error) if !error.is_retryable() => {
                if error.kind() != ErrorKind::Refused && should_log("the checkpoint cannot be read") {
                    tracing::warn!(%error, "cannot read a checkpoint, so the ticks of scheduled jobs are not shown");
                }
                return Ok(None);
            }
            read => read?,
        };
        let Some(state) = state else { return Ok(None) };
        let now = WallClock::system().now();
        let next = state.next_tick();
        let period =
            next.zip(state.last).and_then(|(next, last)| next.time().duration_since(last.tick.time()).ok());
        let patience = if state.is_resident {
            OVERDUE
        } else {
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
            scheduled: state.is_scheduled(),
            last_run: state.last_run,
            schedule: state.schedule,
        }))
    }
}
