//! The rules of a [`Job`]: which tick is due, which are skipped, and which gets another attempt. Nothing here waits or saves.

use std::time::{Duration, SystemTime};

use super::expression::Schedule;
use super::job::Job;
use super::outcome::{Gap, Outcome, Reason};
use super::state::{Change, LastTick, State};
use super::tick::Tick;

/// How many missed ticks are looked at one by one. Years of them would block the thread.
const LONGEST_WALK: u32 = 10_000;

/// After this many stopped attempts in a row that leave the cursor as it was, a tick has failed.
const MAX_WITHOUT_PROGRESS: u32 = 5;

/// What a leader does next.
#[derive(Default)]
pub(super) struct Plan {
    /// Each with the number of its ticks.
    pub(super) skipped: Vec<(Gap, u64)>,
    pub(super) due: Option<Tick>,
}

impl Job {
    /// The tick for which a one-shot process was started: the latest, or the next if that is nearer and within the
    /// tolerance.
    pub(super) fn tick_at(&self, now: SystemTime) -> Option<Tick> {
        let latest = self.schedule.latest(Tick::EPOCH, Tick::floor(now));
        let late = latest.and_then(|tick| now.duration_since(tick.time()).ok()).unwrap_or(Duration::MAX);
        let is_near = |tick: &Tick| {
            tick.time().duration_since(now).is_ok_and(|early| early <= self.tolerance && early < late)
        };
        self.schedule.next_after(now).filter(is_near).or(latest)
    }

    /// Warns if a one-shot process that runs `tick` seems to have been started for the next one.
    pub(super) fn warn_if_out_of_step(&self, tick: Tick) {
        /// No two time zones are closer.
        const QUARTER_HOUR: u64 = 15 * 60;
        let now = self.now();
        let late = now.seconds_since(tick);
        if let Some(next) = self.schedule.after(now)
            && late >= QUARTER_HOUR
            && late > 3 * next.seconds_since(now)
        {
            tracing::warn!(
                %tick, %next, schedule = %self.schedule,
                "the tick that is due is long past, and the next is near: if a crontab or a timer has started this \
                 process, use the same schedule and time zone there and in the job"
            );
        }
    }

    /// The record of this job before its schedule has begun.
    pub(super) fn unscheduled(&self) -> State {
        let mut state = State::new(&self.schedule, Tick::EPOCH);
        (state.is_retired, state.tolerance) = (true, self.tolerance.as_secs());
        state
    }

    /// Makes a loaded state this job's. A changed schedule has no ticks of its own up to `origin`.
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
                "the time zone has changed: all hosts must have the same"
            );
            state.move_to_zone_of(&self.schedule, origin);
        }
        let to = self.schedule.checksum();
        state.change = match state.change {
            _ if state.schedule == schedule => None,
            Some(change) if change.to == to => Some(Change { to, at: change.at.min(origin) }),
            // With a cutover, only one schedule is in force at a time.
            _ if self.cutover.is_some() => Some(Change { to, at: origin }),
            _ => {
                tracing::warn!(
                    election,
                    from = state.schedule,
                    to = schedule,
                    "the schedule has changed: all hosts must have the same schedule and time zone, or the job runs \
                     at the ticks of each"
                );
                Some(Change { to, at: origin })
            }
        };
    }

    /// Says so if the latest tick had another local time on the host that started it.
    pub(super) fn other_zone_rules(&self, state: &State) -> Option<String> {
        let (tick, saved) = state.local_time.filter(|_| state.schedule == self.schedule.to_string())?;
        (self.schedule.local_time(tick) != Some(saved)).then(|| {
            format!(
                "the tick {tick} ran in another time zone, or by other rules for it: unless you have changed the zone, \
                 give all hosts the same, update tzdata on all, and restart the job's processes"
            )
        })
    }

    /// Finds the tick to start next, of those up to `until`, and records in `state` that the ones before it are skipped.
    /// The catch-up counts back from `latest`.
    pub(super) fn plan(&self, state: &mut State, until: Tick, latest: Tick) -> Plan {
        let mut plan = Plan::default();
        if let Some(Change { at, .. }) = state.change {
            if let Some(old) = state.parsed_schedule() {
                // A missed tick that both schedules name is not invented, and stays due.
                let from = self.schedule.oldest_of_latest(self.catch_up.max(LONGEST_WALK), state.handled, at);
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

    /// Of the ticks up to `until`, skips those that must not start. The catch-up begins after `missed`.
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

    /// The latest instant whose tick may not be attempted after `pause`.
    pub(super) fn too_late(&self, pause: Duration) -> Tick {
        Tick::floor(self.clock.now() + pause).minus(self.max_lateness.as_secs()).minus(1)
    }

    /// The wait after the failed attempt `last`. It grows with the tick's attempts, whichever processes have made them.
    pub(super) fn pause_after(&self, last: LastTick) -> Duration {
        let mut backoff = self.backoff.clone();
        backoff.reset();
        // After 64 doublings, every backoff is at its maximum.
        (0..last.failures().min(64)).fold(Duration::ZERO, |_, _| backoff.next_delay())
    }

    /// Why a tick whose latest attempt has failed or was cut short gets no other after `pause`. `None` if it gets one.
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
    /// Skips all ticks up to `until`. Whatever the reason, one that may have run is recorded as such.
    fn skip(&mut self, state: &mut State, schedule: &Schedule, until: Tick, reason: Reason) {
        for (until, reason) in [(state.in_doubt.min(until), Reason::MayHaveRun), (until, reason)] {
            let mut ticks = schedule.ticks(state.handled, until).take(LONGEST_WALK as usize);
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
