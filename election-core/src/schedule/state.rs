//! [`State`]: what a schedule's checkpoint says.
//!
//! The checkpoint is [`MARK`], a line of JSON, and the job's cursor.

use std::fmt;
use std::time::SystemTime;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::expression::Schedule;
use super::tick::Tick;
use crate::checkpoint::Checkpoint;
use crate::error::{Error, Kind, Operation, Result};

/// The maximum size of a job's [cursor](super::Run::save_cursor), in bytes (3 KiB).
pub const MAX_CURSOR_BYTES: usize = 3072;

/// Names the format and its version. Unknown fields are ignored, so adding one needs no new version.
const MARK: &[u8] = b"schedule/1 ";

/// What a schedule's checkpoint says. Any process can [read](crate::Coordinator::checkpoint) it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct State {
    /// The [`Schedule`], as it is displayed.
    pub schedule: String,
    /// The latest tick that was started.
    pub last: Option<LastTick>,
    /// The latest tick that has finished.
    pub last_success: Option<Tick>,
    /// The job's own [cursor](super::Run::cursor).
    #[serde(skip)]
    pub cursor: Bytes,
    /// Every tick up to this instant has been started or skipped. Only `rewind` lowers it.
    pub(super) handled: Tick,
    /// In seconds. It is saved for readers that do not know the job's settings.
    pub(super) tolerance: u64,
}

/// The latest tick that was started, and what has become of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LastTick {
    /// The tick.
    pub tick: Tick,
    /// What has become of it.
    pub outcome: Outcome,
    /// How often it was started.
    pub attempts: u32,
    /// How many of the attempts were stopped gracefully. Those do not count towards the limit.
    pub(super) stopped: u32,
}

/// What has become of a tick that was started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Outcome {
    /// It runs, it waits for its next attempt, or its leader is gone.
    Started,
    /// An attempt has succeeded.
    Finished,
    /// Its attempts are used up, or the next would be [too late](super::Job::with_max_lateness).
    Failed,
    /// It was cut short, and is not repeated because the job runs at most once, or because it is
    /// [too late](super::Job::with_max_lateness).
    Interrupted,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Started => "started",
            Self::Finished => "finished",
            Self::Failed => "failed",
            Self::Interrupted => "interrupted",
        })
    }
}

impl State {
    /// Reads a checkpoint. Returns `None` if it is empty.
    ///
    /// # Errors
    /// [`Refused`](Kind::Refused) if it is not a schedule's, or has a newer format.
    pub fn read(checkpoint: &Checkpoint) -> Result<Option<Self>> {
        if checkpoint.value.is_empty() {
            return Ok(None);
        }
        // The value is not quoted: it is another program's, and may be secret.
        Self::decode(&checkpoint.value).map(Some).ok_or_else(|| {
            let text = String::from_utf8_lossy(&checkpoint.value);
            let format = text.strip_prefix("schedule/").and_then(|rest| rest.split_once(' ')?.0.parse::<u16>().ok());
            let why = match format {
                Some(found @ 2..) => format!(
                    "the schedule's checkpoint has format {found}, and this version reads format 1: upgrade this process"
                ),
                _ => format!(
                    "the checkpoint ({} bytes) is not a schedule's, and is left unchanged: give the job an election \
                     of its own, or stop all candidates and remove the checkpoint",
                    checkpoint.value.len()
                ),
            };
            Error::new(Kind::Refused, Operation::Checkpoint).with_message(why)
        })
    }

    /// Returns the first tick that has been neither started nor skipped. If it lies in the past, it is overdue.
    ///
    /// Returns `None` if this process cannot parse the schedule, for example because it lacks the time zone.
    #[must_use]
    pub fn next_tick(&self) -> Option<Tick> {
        self.schedule.parse::<Schedule>().ok()?.after(self.handled)
    }

    /// Returns the saved tick if it lies after `now` by more than the job's [tolerance](super::Job::with_tolerance).
    ///
    /// Either this clock is behind, or the clock of a leader was ahead. In the second case no tick runs until that time,
    /// unless the schedule is [rewound](super::rewind).
    #[must_use]
    pub fn tick_in_future(&self, now: SystemTime) -> Option<Tick> {
        // One more second, because `now` is rounded down.
        (self.handled > Tick::floor(now).plus(self.tolerance).plus(1)).then_some(self.handled)
    }

    pub(super) fn new(schedule: &Schedule, handled: Tick) -> Self {
        let schedule = schedule.to_string();
        Self { schedule, last: None, last_success: None, cursor: Bytes::new(), handled, tolerance: 0 }
    }

    /// The tick that was started and has no outcome yet.
    pub(super) fn unfinished(&self) -> Option<LastTick> {
        self.last.filter(|last| last.outcome == Outcome::Started)
    }

    /// Whether nothing is left to do for `tick`.
    pub(super) fn is_done_with(&self, tick: Tick) -> bool {
        self.handled >= tick && self.unfinished().is_none_or(|last| last.tick > tick)
    }

    pub(super) fn record(&mut self, last: LastTick) {
        self.last = Some(last);
        self.handled = self.handled.max(last.tick);
        if last.outcome == Outcome::Finished {
            self.last_success = Some(last.tick);
        }
    }

    pub(super) fn encode(&self) -> Result<Vec<u8>> {
        let line = serde_json::to_vec(self)
            .map_err(|error| Error::new(Kind::Unexpected, Operation::Checkpoint).with_source(error))?;
        Ok([MARK, &line, b"\n", &self.cursor].concat())
    }

    fn decode(value: &Bytes) -> Option<Self> {
        let mut parts = value.strip_prefix(MARK)?.splitn(2, |byte| *byte == b'\n');
        let state = serde_json::from_slice(parts.next()?).ok()?;
        Some(Self { cursor: value.slice_ref(parts.next()?), ..state })
    }
}
