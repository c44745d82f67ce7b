//! The scheduling rules of a [`Job`]: which tick is due, which ticks are skipped, and whether a tick gets
//! another attempt. This module does no I/O and never waits.

use std::time::{Duration, SystemTime};

use super::expression::Schedule;
use super::job::Job;
use super::outcome::{Gap, Outcome, Reason};
use super::state::{Change, LastTick, State};
use super::tick::Tick;

/// The maximum number of missed ticks to iterate over. Iterating over years of ticks would block the thread.
const MAX_SCAN: u32 = 10_000;

/// A tick fails after this many consecutive attempts were stopped without changing the cursor.
const MAX_WITHOUT_PROGRESS: u32 = 5;

/// What a leader does next.
#[derive(Default)]
pub(super) struct Plan {
    /// The ranges of ticks that were just skipped, each with the number of ticks that it contains.
    pub(super) skipped: Vec<(Gap, u64)>,
    pub(super) due: Option<Tick>,
}

impl Job {
    /// Returns the tick for which a one-shot process (`run_once`) was started. This is the most recent tick,
    /// unless the next tick is both nearer and within the tolerance.
    pub(super) fn tick_at(&self, now: SystemTime) -> Option<Tick> {
        let latest = self.schedule.latest(Tick::EPOCH, Tick::floor(now));
        let late = latest.and_then(|tick| now.duration_since(tick.time()).ok()).unwrap_or(Duration::MAX);
        let is_near = |tick: &Tick| {
            tick.time().duration_since(now).is_ok_and(|early| early <= self.tolerance && early < late)
        };
        self.schedule.next_after(now).filter(is_near).or(latest)
    }

    /// Warns if a one-shot process is about to run `tick`, but seems to have been started for the next tick.
    pub(super) fn warn_if_out_of_step(&self, tick: Tick) {
        /// The smallest difference between the UTC offsets of two time zones.
        const QUARTER_HOUR: u64 = 15 * 60;
        let now = self.now();
        let late = now.seconds_since(tick);
        if let Some(next) = self.schedule.after(now)
            && late >= QUARTER_HOUR
            && late > 3 * next.seconds_since(now)
        {
            tracing::warn!(
                %tick, %next, schedule = %self.schedule,
                "running a tick that is long past, although the next tick is near: if cron or a timer started this \
                 process, use the same schedule and time zone in the crontab or timer as in the job"
            );
        }
    }

    /// Returns the initial state of this job, before its schedule has begun.
    pub(super) fn unscheduled(&self) -> State {
        let mut state = State::new(&self.schedule, Tick::EPOCH);
        state.tolerance = self.tolerance.as_secs();
        state
    }

    /// Applies this job's settings to a loaded state. If the schedule has changed, ticks that exist only in
    /// the new schedule run only if they are later than `origin`.
    pub(super) fn adopt(&self, election: &str, state: &mut State, origin: Tick) {
        state.tolerance = self.tolerance.as_secs();
        let schedule = self.schedule.to_string();
        if let Some(warning) = self.other_zone_rules(state) {
            tracing::warn!(election, schedule, "{warning}");
        }
        if state.schedule != schedule && state.has_times_of(&self.schedule) {
            tracing::warn!(
                election,
                from = state.schedule,
                to = schedule,
                "the job's time zone has changed: all hosts must use the same time zone"
            );
            state.move_to_zone_of(&self.schedule, origin);
        }
        let to = self.schedule.checksum();
        state.change = match state.change {
            _ if state.schedule == schedule => None,
            Some(change) if change.to == to => Some(Change { to, at: change.at.min(origin) }),
            _ => {
                tracing::warn!(
                    election,
                    from = state.schedule,
                    to = schedule,
                    "the schedule has changed: all hosts must use the same schedule and time zone, or the job will run \
                     at the ticks of both schedules"
                );
                Some(Change { to, at: origin })
            }
        };
    }

    /// Returns a warning if this host computes a different local time for the latest tick than the host that
    /// started the tick.
    pub(super) fn other_zone_rules(&self, state: &State) -> Option<String> {
        let (tick, saved) = state.local_time.filter(|_| state.schedule == self.schedule.to_string())?;
        (self.schedule.local_time(tick) != Some(saved)).then(|| {
            format!(
                "the tick {tick} ran in another time zone or with different zone rules: unless you changed the zone on \
                 purpose, set the same zone and update tzdata on all hosts, then restart the job's processes"
            )
        })
    }

    /// Finds the next tick to start among the ticks up to `until`, and records the earlier ticks as skipped
    /// in `state`. The catch-up limit is counted backwards from `latest`.
    pub(super) fn plan(&self, state: &mut State, until: Tick, latest: Tick) -> Plan {
        let mut plan = Plan::default();
        if let Some(Change { at, .. }) = state.change {
            if let Some(old) = state.parsed_schedule() {
                // The schedule has changed. A missed tick from before the change stays due only if both the
                // old and the new schedule contain it, and the catch-up limit leaves room for it.
                let from = self.schedule.oldest_of_latest(self.catch_up.max(MAX_SCAN), state.handled, at);
                let missed = self.schedule.ticks(from.map_or(at, |tick| tick.minus(1)), at);
                let kept: Vec<_> = missed.filter(|tick| old.names(*tick)).collect();
                let catch_up = self.catch_up as usize;
                let room = catch_up - self.schedule.ticks(at, latest).take(catch_up).count();
                let (outside, inside) = kept.split_at(kept.len().saturating_sub(room));
                self.skip(&mut plan, state, &old, outside.last().copied().unwrap_or(Tick::EPOCH), at);
                plan.due = inside.iter().copied().find(|tick| *tick > state.handled);
                plan.skip(state, &old, plan.due.map_or(at, |tick| tick.minus(1)), Reason::ScheduleChanged);
            }
            if plan.due.is_some() {
                return plan;
            }
            state.switch_to(&self.schedule, at);
        }
        if let Some(oldest) = self.schedule.oldest_of_latest(self.catch_up, state.handled, latest) {
            self.skip(&mut plan, state, &self.schedule, oldest.minus(1), until);
            plan.due = self.schedule.ticks(state.handled, until).next();
        }
        plan
    }

    /// Skips the ticks up to `until` that must not start. Ticks up to `missed` are beyond the catch-up limit.
    fn skip(&self, plan: &mut Plan, state: &mut State, schedule: &Schedule, missed: Tick, until: Tick) {
        if self.is_at_most_once {
            plan.skip(state, schedule, state.in_doubt.min(until), Reason::MayHaveRun);
        }
        if let Some(last) = state.local_time.and_then(|(tick, done)| schedule.last_repetition(tick, done)) {
            plan.skip(state, schedule, last.min(until), Reason::ZoneRules);
        }
        plan.skip(state, schedule, self.too_late(Duration::ZERO).min(until), Reason::TooLate);
        plan.skip(state, schedule, missed.min(until), Reason::Missed);
    }

    pub(super) fn now(&self) -> Tick {
        Tick::floor(self.clock.now())
    }

    /// Returns a cut-off time. Once `pause` has elapsed, every tick up to the cut-off will be too late to
    /// start, according to the job's maximum lateness.
    pub(super) fn too_late(&self, pause: Duration) -> Tick {
        Tick::floor(self.clock.now() + pause).minus(self.max_lateness.as_secs()).minus(1)
    }

    /// Returns the delay after the failed attempt `last`. The delay grows with the number of the tick's
    /// failed attempts, counted across all processes.
    pub(super) fn pause_after(&self, last: LastTick) -> Duration {
        let mut backoff = self.backoff.clone();
        backoff.reset();
        // After 64 doublings, every backoff is at its maximum.
        (0..last.failures().min(64)).fold(Duration::ZERO, |_, _| backoff.next_delay())
    }

    /// Decides whether a tick whose latest attempt failed or was interrupted may be retried after `pause`.
    /// Returns `None` if it may, or else the reason for giving up.
    pub(super) fn verdict(&self, last: LastTick, has_failed: bool, pause: Duration) -> Option<Reason> {
        let reason = if self.is_at_most_once || last.tick <= self.too_late(pause) {
            Reason::CutShort
        } else if last.failures() >= self.attempts {
            Reason::Crashed
        } else if last.without_progress >= MAX_WITHOUT_PROGRESS {
            Reason::NoProgress
        } else {
            return None;
        };
        Some(if has_failed { Reason::Error } else { reason })
    }
}

impl Plan {
    /// Skips all ticks up to `until`. A tick that may already have run is recorded as [`Reason::MayHaveRun`]
    /// instead of with `reason`.
    fn skip(&mut self, state: &mut State, schedule: &Schedule, until: Tick, reason: Reason) {
        for (until, reason) in [(state.in_doubt.min(until), Reason::MayHaveRun), (until, reason)] {
            let mut ticks = schedule.ticks(state.handled, until).take(MAX_SCAN as usize);
            let Some(first) = ticks.next() else { continue };
            let gap = Gap { first, last: schedule.latest(first, until).unwrap_or(first), reason };
            let count = 1 + ticks.count() as u64;
            state.handled = gap.last;
            state.counts.add(Outcome::Skipped, count);
            state.add_gap(gap);
            self.skipped.push((gap, count));
        }
    }
}
