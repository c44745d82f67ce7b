//! What becomes of a tick, and why.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::tick::Tick;

/// What has become of a tick.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Outcome {
    /// It has no result yet: it is running, it awaits its next attempt, or its leader was lost while running it.
    Started,
    /// An attempt has succeeded.
    Finished,
    /// Its attempts are used up, or the next would be [too late](super::Job::with_max_lateness).
    Failed,
    /// It was cut short, and is not repeated because the job runs at most once, or because it is too late.
    Interrupted,
    /// The schedule has gone on without starting it.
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

/// Why a tick has not finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Reason {
    /// Its last attempt has returned an error, panicked or timed out.
    Error,
    /// In its last attempt the process died or lost the leadership.
    Crashed,
    /// Five attempts in a row were stopped, and none changed the [cursor](super::Run::cursor).
    NoProgress,
    /// See [`Outcome::Interrupted`].
    CutShort,
    /// A [rerun](super::Job::run_manually) has begun, and has saved no outcome.
    Rerun,
    /// It was missed, and more ticks were due than the [catch-up limit](super::Job::with_catch_up) allows.
    Missed,
    /// It was [too late](super::Job::with_max_lateness) to start.
    TooLate,
    /// It was missed, and the schedule was then changed to one that does not include it.
    ScheduleChanged,
    /// The checkpoint [may be stale](election_core::Checkpoint::may_be_stale), and an earlier leader may have run the tick.
    MayHaveRun,
    /// Its local time has had a tick already, on a host with another time zone, or other rules for it.
    ZoneRules,
}

impl Reason {
    /// Returns the outcome of such a tick: failed, interrupted or skipped.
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

    /// Returns whether the work may nevertheless have been done. A rerun must then be [forced](super::Manual::ForcedRerun).
    #[must_use]
    pub fn is_in_doubt(self) -> bool {
        matches!(self, Self::Crashed | Self::CutShort | Self::Rerun | Self::MayHaveRun | Self::ZoneRules)
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Error => "the last attempt ended with an error or a timeout",
            Self::Crashed => "the last attempt lost its process or its leadership",
            Self::NoProgress => "five attempts in a row were stopped without advancing the cursor",
            Self::CutShort => "cut short, and the job runs at most once, is retired, or a repeat is too late",
            Self::Rerun => "a rerun is under way, or was cut short",
            Self::Missed => "missed, and outside the catch-up",
            Self::TooLate => "past the maximum lateness",
            Self::ScheduleChanged => "missed, and not in the new schedule",
            Self::MayHaveRun => "the service may have lost the record of an earlier run",
            Self::ZoneRules => "its local time has had a run, in another time zone or by other rules: give all hosts one zone, and update tzdata",
        })
    }
}

/// Consecutive ticks that did not finish, all for the same reason. They are not retried automatically.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Gap {
    /// The first of them.
    pub first: Tick,
    /// The last, which may be the first.
    pub last: Tick,
    /// Why they have not finished.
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

/// How many ticks have had each outcome. A [rerun](super::Job::run_manually) changes none of these.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Counts {
    /// See [`Outcome::Finished`].
    pub finished: u64,
    /// See [`Outcome::Failed`].
    pub failed: u64,
    /// See [`Outcome::Interrupted`].
    pub interrupted: u64,
    /// See [`Outcome::Skipped`]. Of the ticks that are skipped at one time, at most 10,000 are counted.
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
