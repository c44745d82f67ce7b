//! [`State`]: what a schedule's checkpoint says.
//!
//! The checkpoint is [`MANAGED_CHECKPOINT`], [`MARK`], a line of JSON, and the job's cursor.

use std::ops::Not;
use std::time::SystemTime;

use bytes::Bytes;
use election_core::recipe::{ErrorExt, MANAGED_CHECKPOINT};
use election_core::{Checkpoint, Error, ErrorKind, MAX_CHECKPOINT_BYTES, Operation, Result};
use serde::{Deserialize, Serialize};

use super::expression::Schedule;
use super::outcome::{Counts, Gap, Outcome, Reason};
use super::tick::Tick;

/// The maximum size of a job's [cursor](super::Run::save_cursor), in bytes (2 KiB).
pub const MAX_CURSOR_BYTES: usize = 2048;

/// How many gaps are remembered.
const MAX_GAPS: usize = 8;

/// Names the format and its version. Unknown fields are ignored, so adding an optional one needs no new version.
const MARK: &str = "schedule/1 ";

/// A job's progress, as stored in its election's checkpoint. Any process can [read](election_core::Coordinator::checkpoint) it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct State {
    /// The [`Schedule`], as it is displayed.
    pub schedule: String,
    /// The latest tick that was started.
    pub last: Option<LastTick>,
    /// The latest tick that has finished.
    pub last_success: Option<Tick>,
    /// How many ticks have had each outcome.
    pub counts: Counts,
    /// The latest ticks that have failed, or were interrupted or skipped: at most eight gaps, oldest first. A
    /// [rerun](super::Job::run_manually) that succeeds takes its tick out.
    pub gaps: Vec<Gap>,
    /// Whether the election has a leader between ticks. It has none with [`run_once`](super::Job::run_once).
    pub is_resident: bool,
    /// The latest call of the work.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_run: Option<LastRun>,
    /// Whether no process runs the schedule: the job is [retired](super::retire), or has only been
    /// [run by hand](super::Job::run_manually).
    #[serde(default, skip_serializing_if = "Not::not")]
    pub is_retired: bool,
    /// When the job was last [retired](super::retire), unless it has been started again since.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retired_at: Option<Tick>,
    /// See [`Run::cursor_may_be_stale`](super::Run::cursor_may_be_stale).
    #[serde(default, skip_serializing_if = "Not::not")]
    pub cursor_may_be_stale: bool,
    /// The job's own [cursor](super::Run::cursor).
    #[serde(skip)]
    pub cursor: Bytes,
    /// Every tick up to this instant has been started or skipped. Only [`rewind`](super::rewind) lowers it.
    pub handled: Tick,
    /// In seconds. It is saved for readers that do not know the job's settings.
    pub(super) tolerance: u64,
    /// Of the handled ticks after this instant, each has finished unless it is in a gap or still started.
    known_after: Tick,
    /// The service may have lost the record of ticks up to this instant.
    pub(super) in_doubt: Tick,
    pub(super) change: Option<Change>,
    /// How often an operator has [rewound](super::rewind) the job. This distinguishes a rewind from lost saves.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) rewinds: Option<u32>,
    /// The latest tick that was started, and its [local time](Schedule::local_time) on the host that first started it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) local_time: Option<(Tick, i64)>,
}

/// Where and when the work was last called, and for how long.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LastRun {
    /// The id of the candidate.
    pub host: String,
    /// The second in which it started, by that host's clock.
    pub started: Tick,
    /// `None` while it runs, and if its process or its leadership was lost.
    pub duration_ms: Option<u64>,
    /// If the work was a program that has ended: its [exit code](super::Run::set_exit_code).
    pub exit_code: Option<u8>,
    /// Whether it was [run by hand](super::Job::run_manually), for no tick.
    pub manual: bool,
}

/// A new schedule. It replaces the saved one when no tick of that is left up to `at`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Change {
    /// Its [checksum](Schedule::checksum).
    pub(super) to: u32,
    pub(super) at: Tick,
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
    /// How many of those in a row have left the cursor as it was.
    #[serde(rename = "fruitless")]
    pub(super) without_progress: u32,
}

impl LastTick {
    pub(super) fn first_attempt(tick: Tick) -> Self {
        Self { tick, outcome: Outcome::Started, attempts: 1, stopped: 0, without_progress: 0 }
    }

    pub(super) fn failures(self) -> u32 {
        self.attempts.saturating_sub(self.stopped)
    }
}

impl State {
    /// Reads a checkpoint. Returns `None` if it is empty.
    ///
    /// # Errors
    /// [`Refused`](ErrorKind::Refused) if it is not a schedule's, or has a newer format.
    pub fn read(checkpoint: &Checkpoint) -> Result<Option<Self>> {
        if checkpoint.value.is_empty() {
            return Ok(None);
        }
        // The value is not quoted: it is another program's, and may be secret.
        Self::decode(&checkpoint.value).map(Some).ok_or_else(|| {
            let why = match format_of(&checkpoint.value) {
                Some(found @ 2..) => format!(
                    "the schedule's checkpoint has format {found}, and this version reads format 1: upgrade this process"
                ),
                _ => format!(
                    "the checkpoint ({} bytes) is not a schedule's, and is left unchanged: give the job an election \
                     of its own, or stop all candidates and remove the checkpoint",
                    checkpoint.value.len()
                ),
            };
            Error::new(ErrorKind::Refused, Operation::Checkpoint).with_message(why)
        })
    }

    /// Returns the first tick that has been neither started nor skipped. If it lies in the past, it is overdue.
    ///
    /// Returns `None` if the job is retired, or this process cannot parse the schedule, as when it lacks the time zone.
    #[must_use]
    pub fn next_tick(&self) -> Option<Tick> {
        self.parsed_schedule().filter(|_| !self.is_retired)?.after(self.handled)
    }

    /// Returns the tick that was started and has no outcome yet, or else the [next](Self::next_tick).
    #[must_use]
    pub fn due_tick(&self) -> Option<Tick> {
        self.unfinished().map(|last| last.tick).or_else(|| self.next_tick())
    }

    /// Returns the outcome of `tick`, or `None` if it is unknown: the tick is still to come, is not in the schedule, or
    /// is older than the schedule or than the [gaps](Self::gaps) that are remembered.
    #[must_use]
    pub fn outcome(&self, tick: Tick) -> Option<Outcome> {
        if let Some(gap) = self.gap_at(tick) {
            return Some(gap.reason.outcome());
        }
        if let Some(last) = self.last.filter(|last| last.tick == tick) {
            return Some(last.outcome);
        }
        let is_known = self.known_after < tick && tick <= self.handled && self.parsed_schedule()?.names(tick);
        (is_known || self.last_success == Some(tick)).then_some(Outcome::Finished)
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
        Self {
            schedule: schedule.to_string(),
            last: None,
            last_success: None,
            counts: Counts::default(),
            gaps: Vec::new(),
            is_resident: false,
            last_run: None,
            is_retired: false,
            retired_at: None,
            cursor_may_be_stale: false,
            cursor: Bytes::new(),
            handled,
            tolerance: 0,
            known_after: handled,
            in_doubt: Tick::EPOCH,
            change: None,
            rewinds: None,
            local_time: None,
        }
    }

    /// Whether `schedule` is the saved one, or a new one that makes up the ticks that were missed up to `tick`.
    pub(super) fn follows(&self, schedule: &Schedule, tick: Tick) -> bool {
        self.schedule == schedule.to_string()
            || self.change.is_some_and(|change| change.to == schedule.checksum() && tick <= change.at)
    }

    /// Returns whether its schedule has ever begun. It has not if the job has only been run by hand.
    #[must_use]
    pub fn was_scheduled(&self) -> bool {
        self.handled > Tick::EPOCH
    }

    pub(super) fn parsed_schedule(&self) -> Option<Schedule> {
        self.schedule.parse().ok()
    }

    /// Returns the tick that was started and has no outcome yet.
    #[must_use]
    pub fn unfinished(&self) -> Option<LastTick> {
        self.last.filter(|last| last.outcome == Outcome::Started)
    }

    /// Every tick up to this instant has an outcome.
    pub(super) fn concluded(&self) -> Tick {
        self.unfinished().map_or(self.handled, |last| last.tick.minus(1))
    }

    /// Orders the states of one job from older to newer.
    pub(super) fn progress(&self) -> (Option<u32>, Tick, Option<(Tick, u32)>, Tick) {
        (self.rewinds, self.handled, self.last.map(|last| (last.tick, last.attempts)), self.concluded())
    }

    /// Whether nothing is left to do for `tick`.
    pub(super) fn is_done_with(&self, tick: Tick) -> bool {
        self.handled >= tick && self.unfinished().is_none_or(|last| last.tick > tick)
    }

    pub(super) fn gap_at(&self, tick: Tick) -> Option<Gap> {
        self.gaps.iter().copied().find(|gap| gap.contains(tick))
    }

    pub(super) fn next_attempt(&self, tick: Tick) -> LastTick {
        let outcome = Outcome::Started;
        match self.last.filter(|last| last.tick == tick) {
            Some(last) => LastTick { outcome, attempts: last.attempts.saturating_add(1), ..last },
            None => LastTick::first_attempt(tick),
        }
    }

    pub(super) fn record(&mut self, last: LastTick) {
        self.last = Some(last);
        self.handled = self.handled.max(last.tick);
    }

    /// Records how the last attempt at a tick has ended. In a rerun, that need not be the latest tick.
    pub(super) fn set_outcome(&mut self, attempt: LastTick, result: Result<(), Reason>) -> Outcome {
        let tick = attempt.tick;
        let outcome = result.map_or_else(Reason::outcome, |()| Outcome::Finished);
        if self.last.is_none_or(|last| last.tick <= tick) {
            self.last = Some(LastTick { outcome, ..attempt });
        }
        self.remove_from_gaps(tick, tick);
        match result {
            Ok(()) => self.last_success = self.last_success.max(Some(tick)),
            Err(reason) => self.add_gap(Gap::of(tick, reason)),
        }
        outcome
    }

    /// Records and counts the outcome of a tick that gets no more attempts.
    pub(super) fn conclude(&mut self, last: LastTick, result: Result<(), Reason>) {
        let outcome = self.set_outcome(last, result);
        self.counts.add(outcome, 1);
    }

    pub(super) fn add_gap(&mut self, gap: Gap) {
        let schedule = self.parsed_schedule();
        self.gaps.insert(self.gaps.partition_point(|other| other.first < gap.first), gap);
        self.gaps.dedup_by(|later, earlier| {
            // Before `known_after`, ticks of an earlier schedule may lie between them.
            let continues = earlier.reason == later.reason
                && earlier.last > self.known_after
                && schedule.as_ref().and_then(|schedule| schedule.after(earlier.last)) == Some(later.first);
            if continues {
                earlier.last = later.last;
            }
            continues
        });
        while self.gaps.len() > MAX_GAPS {
            self.forget_oldest_gap();
        }
    }

    fn forget_oldest_gap(&mut self) {
        self.known_after = self.known_after.max(self.gaps.remove(0).last);
    }

    /// Both ends are included.
    fn remove_from_gaps(&mut self, from: Tick, until: Tick) {
        let hit: Vec<_> = self.gaps.extract_if(.., |gap| gap.first <= until && from <= gap.last).collect();
        for gap in hit {
            let schedule = self.parsed_schedule();
            if gap.first < from {
                let last = schedule.as_ref().and_then(|schedule| schedule.latest(gap.first, from.minus(1)));
                self.add_gap(Gap { last: last.unwrap_or(gap.first), ..gap });
            }
            if until < gap.last {
                let first = schedule.and_then(|schedule| schedule.ticks(until, gap.last).next());
                self.add_gap(Gap { first: first.unwrap_or(gap.last), ..gap });
            }
        }
    }

    /// Whether `schedule` has fixed times of day, and is the saved one but for the time zone.
    pub(super) fn has_times_of(&self, schedule: &Schedule) -> bool {
        schedule.has_fixed_times()
            && self.parsed_schedule().is_some_and(|old| old.expression() == schedule.expression())
    }

    /// Goes on with the ticks of `schedule` after `origin`.
    pub(super) fn switch_to(&mut self, schedule: &Schedule, origin: Tick) {
        self.local_time = self.local_time.filter(|_| self.has_times_of(schedule));
        self.schedule = schedule.to_string();
        self.handled = self.handled.max(origin);
        self.known_after = self.handled;
        self.change = None;
    }

    /// Goes on with a schedule that [has its times](Self::has_times_of), from the local time to which it has come. So no
    /// time of day is lost, and none runs twice.
    pub(super) fn move_to_zone_of(&mut self, schedule: &Schedule, now: Tick) {
        let begun = || Some((self.handled, self.parsed_schedule()?.local_time(self.handled)?));
        let Some((tick, done)) = self.local_time.or_else(begun) else { return };
        let Some(shown) = schedule.local_time(tick) else { return };
        // When a clock in the new zone shows `done`.
        let same =
            if shown < done { tick.plus(done.abs_diff(shown)) } else { tick.minus(done.abs_diff(shown)) };
        self.switch_to(schedule, same.min(now));
        if same <= now {
            self.local_time = self.local_time.and(Some((same, done)));
        }
    }

    /// Keeps what a load has said of lost saves, because after the next save it says so no more.
    pub(super) fn doubt_if_stale(&mut self, loaded: &Checkpoint, now: Tick) {
        if loaded.may_be_stale {
            self.doubt_until(now.minus(loaded.epoch_age.as_secs()));
        }
    }

    /// Notes that leaders whose saves are lost may have led until `time`.
    pub(super) fn doubt_until(&mut self, time: Tick) {
        self.in_doubt = self.in_doubt.max(time.plus(self.tolerance));
        self.cursor_may_be_stale = true;
    }

    /// Forgets the ticks after `to`.
    pub(super) fn rewind(&mut self, to: Tick) {
        self.remove_from_gaps(to.plus(1), self.handled);
        self.handled = to;
        self.local_time = None;
        self.known_after = self.known_after.min(to);
        self.in_doubt = self.in_doubt.min(to.plus(self.tolerance));
        self.change = None;
        self.last = self.last.filter(|last| last.tick <= to);
        self.last_success = self.last_success.filter(|tick| *tick <= to);
    }

    /// Forgets gaps if it must: eight do not fit beside the longest schedule, id and cursor.
    pub(super) fn encode(&mut self) -> Result<Vec<u8>> {
        loop {
            let line = serde_json::to_vec(self).map_err(|error| {
                Error::new(ErrorKind::Unexpected, Operation::Checkpoint).with_source(error)
            })?;
            let value = [MANAGED_CHECKPOINT.as_bytes(), MARK.as_bytes(), &line, b"\n", &self.cursor].concat();
            if value.len() <= MAX_CHECKPOINT_BYTES || self.gaps.len() <= 1 {
                return Ok(value);
            }
            self.forget_oldest_gap();
        }
    }

    fn decode(value: &Bytes) -> Option<Self> {
        let mut parts = value
            .strip_prefix(MANAGED_CHECKPOINT.as_bytes())?
            .strip_prefix(MARK.as_bytes())?
            .splitn(2, |byte| *byte == b'\n');
        let state = serde_json::from_slice(parts.next()?).ok()?;
        Some(Self { cursor: value.slice_ref(parts.next()?), ..state })
    }
}

/// If `value` is the record of a job, returns the version of its format.
fn format_of(value: &[u8]) -> Option<u16> {
    let text = value.utf8_chunks().next()?.valid();
    text.strip_prefix(MANAGED_CHECKPOINT)?.strip_prefix("schedule/")?.split_once(' ')?.0.parse().ok()
}
