//! [`Job`]: the settings of a scheduled job, and which tick they make due.

use std::time::{Duration, SystemTime};

use super::clock::WallClock;
use super::expression::Schedule;
use super::state::{LastTick, Outcome, State};
use super::tick::Tick;
use crate::backoff::Backoff;

/// A [`Schedule`], and how its ticks are run. Start it with [`run_until`](Self::run_until) or
/// [`run_once`](Self::run_once).
///
/// A leader runs one tick at a time. Ticks that come while there is no leader, or while an earlier one still runs, are
/// *missed*. By default the latest of them is run, however late.
#[derive(Debug, Clone)]
#[must_use]
pub struct Job {
    pub(super) schedule: Schedule,
    pub(super) is_at_most_once: bool,
    attempts: u32,
    backoff: Backoff,
    pub(super) timeout: Duration,
    pub(super) grace: Duration,
    max_lateness: Duration,
    catch_up: u32,
    tolerance: Duration,
    pub(super) clock: WallClock,
}

impl Job {
    /// Creates a job that runs each tick at least once: an attempt that fails or is interrupted is repeated.
    pub fn new(schedule: Schedule) -> Self {
        Self {
            schedule,
            is_at_most_once: false,
            attempts: 3,
            backoff: Backoff::new(Duration::from_secs(1), Duration::from_secs(60)),
            timeout: Duration::MAX,
            grace: Duration::from_secs(10),
            max_lateness: Duration::MAX,
            catch_up: 1,
            tolerance: Duration::from_secs(10),
            clock: WallClock::system(),
        }
    }

    /// Never starts a tick twice: one that fails or is interrupted is not repeated. If the checkpoint
    /// [may be stale](crate::Checkpoint::may_be_stale), the ticks that are already due are skipped too.
    pub fn at_most_once(self) -> Self {
        Self { is_at_most_once: true, ..self }
    }

    /// Sets after how many attempts a tick has failed, and the schedule goes on. The default is 3, and 0 counts as 1.
    ///
    /// An error, a panic, a timeout, a crash and a lost leadership each use up an attempt. A shutdown or a transfer does not.
    ///
    /// After a failed attempt the leader waits out the backoff, resigns and campaigns again. So a waiting process makes the
    /// next attempt, or runs the next tick, and one broken host does not fail every tick.
    pub fn with_attempts(self, attempts: u32) -> Self {
        Self { attempts: attempts.max(1), ..self }
    }

    /// Sets the wait after a failed attempt. The default grows from one second to one minute.
    pub fn with_backoff(self, backoff: Backoff) -> Self {
        Self { backoff, ..self }
    }

    /// Sets after how long an attempt is [told to stop](super::Run::stopped), and has failed. By default there is no limit,
    /// so work that hangs holds up all later ticks.
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Sets how long after its timeout the work is dropped. The default is 10 s; `Duration::MAX` means never. Work that
    /// blocks its thread cannot be dropped, and loses the leadership a little later.
    pub fn with_grace(self, grace: Duration) -> Self {
        Self { grace, ..self }
    }

    /// Sets how long after its tick an attempt may start, in whole seconds. A later tick is skipped, and one that has
    /// failed or was interrupted is not repeated. By default there is no limit.
    pub fn with_max_lateness(self, max_lateness: Duration) -> Self {
        Self { max_lateness, ..self }
    }

    /// Sets how many of the ticks that are due are run: the latest ones, oldest first. The default is 1, 0 counts as 1, and
    /// `u32::MAX` means all.
    pub fn with_catch_up(self, ticks: u32) -> Self {
        Self { catch_up: ticks.max(1), ..self }
    }

    /// Sets how far the clocks of the processes may differ, in whole seconds. The default is 10 s. A saved tick that lies
    /// further [in the future](State::tick_in_future) is an error, and [`run_once`](Self::run_once) may be called that early.
    pub fn with_tolerance(self, tolerance: Duration) -> Self {
        Self { tolerance, ..self }
    }

    /// Sets the wall clock, for tests.
    pub fn with_clock(self, clock: WallClock) -> Self {
        Self { clock, ..self }
    }

    /// The tick for which a one-shot process was started: the latest, or the next if that is nearer and within the
    /// tolerance.
    pub(super) fn tick_at(&self, now: SystemTime) -> Option<Tick> {
        let latest = self.schedule.oldest_of_latest(1, Tick::EPOCH, Tick::floor(now));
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
        let now = Tick::floor(self.clock.now());
        let late = now.seconds_since(tick);
        if let Some(next) = self.schedule.after(now)
            && late >= QUARTER_HOUR
            && late > 3 * next.seconds_since(now)
        {
            tracing::warn!(
                %tick, %next, schedule = %self.schedule,
                "the tick that is due is long past, and the next is near: if a crontab or a timer has started this \
                 process, give both the same schedule and time zone (--time-zone)"
            );
        }
    }

    /// Makes a loaded state this job's. A new or changed schedule has no ticks of its own up to `origin`.
    pub(super) fn adopt(&self, loaded: Option<State>, origin: Tick) -> State {
        let mut state = loaded.unwrap_or_else(|| State::new(&self.schedule, origin));
        let schedule = self.schedule.to_string();
        if state.schedule != schedule {
            tracing::warn!(
                from = state.schedule,
                to = schedule,
                "the schedule has changed: all hosts must have the same schedule and time zone, or the job runs at \
                 the ticks of each"
            );
            // A missed tick that both schedules name is not invented, and stays due.
            let old = state.schedule.parse::<Schedule>().ok();
            let missed = self.schedule.oldest_of_latest(1, state.handled, origin);
            let kept = missed.filter(|tick| old.is_some_and(|old| old.after(tick.minus(1)) == Some(*tick)));
            state.handled = state.handled.max(kept.map_or(origin, |tick| tick.minus(1)));
            state.schedule = schedule;
        }
        state.tolerance = self.tolerance.as_secs();
        state
    }

    /// The tick to start next, of those after `handled` and up to `until`.
    pub(super) fn due(&self, handled: Tick, until: Tick, now: Tick) -> Option<Tick> {
        self.schedule.oldest_of_latest(self.catch_up, handled.max(self.too_late(now)), until)
    }

    /// The latest instant whose tick may not be attempted at `now`.
    fn too_late(&self, now: Tick) -> Tick {
        now.minus(self.max_lateness.as_secs()).minus(1)
    }

    /// The wait after the failed attempt `last`. It grows with the tick's attempts, whichever processes have made them.
    pub(super) fn pause_after(&self, last: LastTick) -> Duration {
        let mut backoff = self.backoff.clone();
        backoff.reset();
        // After 64 doublings, every backoff is at its maximum.
        let failures = last.attempts.saturating_sub(last.stopped).min(64);
        (0..failures).fold(Duration::ZERO, |_, _| backoff.next_delay())
    }

    /// The outcome of a tick whose latest attempt has failed or was cut short: `Started` if it gets another, after
    /// `pause`.
    pub(super) fn verdict(&self, last: LastTick, has_failed: bool, pause: Duration) -> Outcome {
        match self.is_at_most_once || last.tick <= self.too_late(Tick::floor(self.clock.now() + pause)) {
            true if has_failed => Outcome::Failed,
            true => Outcome::Interrupted,
            false if last.attempts.saturating_sub(last.stopped) >= self.attempts => Outcome::Failed,
            false => Outcome::Started,
        }
    }
}
