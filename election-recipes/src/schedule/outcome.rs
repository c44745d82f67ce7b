//! The outcome of a tick, and the reasons why a tick may not finish.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::tick::Tick;

/// The outcome of a tick.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Outcome {
    /// The tick has no result yet: it is running, it is waiting for its next attempt, or its leader was lost
    /// while running it.
    Started,
    /// An attempt has succeeded.
    Finished,
    /// The tick has no attempts left, or the next attempt would be [too late](super::Job::max_lateness).
    Failed,
    /// The tick was interrupted, and is not repeated: the job runs at most once, or another attempt would be
    /// too late. A tick also has this outcome from the start of a [rerun](super::Job::run_manually) until the
    /// rerun saves its result.
    Interrupted,
    /// The schedule moved past the tick without starting it.
    Skipped,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Started => "started",
            Self::Finished => "finished",
            Self::Failed => "failed",
            Self::Interrupted => "interrupted",
            Self::Skipped => "skipped",
        })
    }
}

/// The reason why a tick did not finish.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Reason {
    /// The last attempt returned an error, panicked or timed out.
    Error,
    /// During the last attempt, the process died or lost the leadership.
    Crashed,
    /// Five attempts in a row were stopped, and none changed the [cursor](super::Run::cursor).
    NoProgress,
    /// The tick was [interrupted](Outcome::Interrupted), and is not repeated.
    CutShort,
    /// A [rerun](super::Job::run_manually) of the tick has started, but has not saved an outcome.
    Rerun,
    /// The tick was missed, and more ticks were due than the [catch-up limit](super::Job::catch_up)
    /// allows.
    Missed,
    /// It was [too late](super::Job::max_lateness) to start the tick.
    TooLate,
    /// The tick was missed, and the job then switched to a different schedule.
    ScheduleChanged,
    /// The checkpoint [may be stale](election_core::Checkpoint::may_be_stale), and an earlier leader may have run the tick.
    MayHaveRun,
    /// A tick for the same local time has already run, on a host with a different time zone or different time
    /// zone rules.
    ZoneRules,
}

impl Reason {
    /// Returns the outcome of a tick with this reason: failed, interrupted or skipped.
    #[must_use]
    pub fn outcome(self) -> Outcome {
        match self {
            Self::Error | Self::Crashed | Self::NoProgress => Outcome::Failed,
            Self::CutShort | Self::Rerun => Outcome::Interrupted,
            Self::Missed | Self::TooLate | Self::ScheduleChanged | Self::MayHaveRun | Self::ZoneRules => {
                Outcome::Skipped
            }
        }
    }

    /// Returns whether the work may have been done even though the tick is not recorded as finished. A rerun
    /// of such a tick must be [forced](super::Manual::ForcedRerun).
    #[must_use]
    pub fn is_in_doubt(self) -> bool {
        matches!(self, Self::Crashed | Self::CutShort | Self::Rerun | Self::MayHaveRun | Self::ZoneRules)
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Error => "the last attempt ended with an error or a timeout",
            Self::Crashed => "the process crashed or lost the leadership during the last attempt",
            Self::NoProgress => "five attempts in a row were stopped without saving any progress to the job's cursor",
            Self::CutShort => "not retried because the job runs at most once, or is past its maximum lateness",
            Self::Rerun => "a rerun is in progress, or was interrupted",
            Self::Missed => "missed, and more ticks were due than the job's catch-up limit allows",
            Self::TooLate => "past the maximum lateness",
            Self::ScheduleChanged => "missed, and then the job switched to a different schedule",
            Self::MayHaveRun => "the tick may already have run, because the service may have lost the record of a run",
            Self::ZoneRules => "this local time already ran under another time zone or tzdata version: use the same zone and \
                                tzdata on all hosts",
        })
    }
}

/// Consecutive ticks that did not finish, all for the same reason. They are not retried automatically.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Gap {
    /// The first of the consecutive ticks that did not finish.
    pub first: Tick,
    /// The last of the consecutive ticks that did not finish. It equals `first` if there is only one.
    pub last: Tick,
    /// The reason why the ticks did not finish.
    pub reason: Reason,
}

impl Gap {
    pub(super) fn of(tick: Tick, reason: Reason) -> Self {
        Self { first: tick, last: tick, reason }
    }

    /// Returns a sentence about the gap, with each tick formatted by `show`.
    pub(super) fn describe(&self, show: impl Fn(Tick) -> String) -> String {
        let (first, last, reason) = (show(self.first), show(self.last), self.reason);
        match (first == last, reason.outcome()) {
            (true, Outcome::Failed) => format!("the tick {first} has failed ({reason})"),
            (true, outcome) => format!("the tick {first} was {outcome} ({reason})"),
            (false, Outcome::Failed) => format!("the ticks from {first} to {last} have failed ({reason})"),
            (false, outcome) => format!("the ticks from {first} to {last} were {outcome} ({reason})"),
        }
    }

    pub(super) fn contains(&self, tick: Tick) -> bool {
        (self.first..=self.last).contains(&tick)
    }
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe(|tick| tick.to_string()))
    }
}

/// The number of ticks with each outcome. A [rerun](super::Job::run_manually) does not change these counts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Counts {
    /// The number of [finished](Outcome::Finished) ticks.
    pub finished: u64,
    /// The number of [failed](Outcome::Failed) ticks.
    pub failed: u64,
    /// The number of [interrupted](Outcome::Interrupted) ticks.
    pub interrupted: u64,
    /// The number of [skipped](Outcome::Skipped) ticks. When many ticks are skipped at once, at most 10,000
    /// of them are counted.
    pub skipped: u64,
}

impl Counts {
    /// Returns each count with its outcome.
    #[must_use]
    pub fn by_outcome(self) -> [(Outcome, u64); 4] {
        [
            (Outcome::Finished, self.finished),
            (Outcome::Failed, self.failed),
            (Outcome::Interrupted, self.interrupted),
            (Outcome::Skipped, self.skipped),
        ]
    }

    pub(super) fn add(&mut self, outcome: Outcome, ticks: u64) {
        let count = match outcome {
            Outcome::Started => return,
            Outcome::Finished => &mut self.finished,
            Outcome::Failed => &mut self.failed,
            Outcome::Interrupted => &mut self.interrupted,
            Outcome::Skipped => &mut self.skipped,
        };
        *count = count.saturating_add(ticks);
    }
}
