//! What a job's process does while it leads.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use election_core::recipe::{Failure, LeadershipExt, rounded};
use election_core::{ErrorKind, LeadershipHandle, Result, StopReason};
use futures::FutureExt;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::Instrument;

use super::{Activity, Goal, READ_CLOCK_EVERY, Runner, STARTING};
use crate::schedule::job::ReadCutover;
use crate::schedule::outcome::{Gap, Reason};
use crate::schedule::plan::Plan;
use crate::schedule::repair::Rerun;
use crate::schedule::run::{Ending, Run, TIMED_OUT};
use crate::schedule::state::{LastRun, LastTick, State};
use crate::schedule::store::{Store, retry};
use crate::schedule::tick::Tick;
use crate::schedule::{refused, report};

/// With two TTLs and the tolerance, how long before a tick a process comes back to the election. That is enough to
/// outwait a dead leader.
const BACK_EARLY: Duration = Duration::from_secs(30);

/// With two TTLs, how long the scheduler may hang before the watchdog passes the leadership on.
const PATIENCE: Duration = Duration::from_secs(10);

/// A wait for the next attempt is logged from this length on.
const WORTH_A_LINE: Duration = Duration::from_secs(10);

/// What has become of the future of an attempt.
enum Exit {
    Succeeded,
    Failed(Failure),
    Panicked(Failure),
    /// It has outlasted the timeout and the grace time.
    Dropped,
}

impl Runner<'_> {
    /// The work of one leadership. After an error the process campaigns again, with backoff.
    pub(super) async fn lead(&self, leadership: LeadershipHandle) -> Result<(), Failure> {
        let _leading = Leading::begin(&self.activity);
        let ticks = async {
            let store = Arc::new(self.load(leadership.clone()).await?);
            match self.goal {
                Goal::Again(rerun) => self.run_again(&store, rerun).await?,
                Goal::Now => self.run_now(&store).await?,
                Goal::Every | Goal::One(_) => self.run_ticks(&store).await?,
            }
            Result::<_>::Ok(store.state())
        };
        match (ticks.await, self.goal) {
            (Ok(_), Goal::Every) if leadership.check().is_err() => {}
            // Resigning gives a process with a better clock its turn, or `rewind`.
            (Ok(state), Goal::Every) => return self.refuse_future(&state).map_err(Failure::declined),
            (Ok(state), Goal::One(tick)) => {
                if let Some(end) = self.result(&state, tick) {
                    self.finish(end);
                }
            }
            (Ok(_), Goal::Again(_) | Goal::Now) => self.finish(Ok(())),
            (Err(error), _)
                if error.is_retryable()
                    || matches!(error.kind(), ErrorKind::NotLeader | ErrorKind::Closed) => {}
            (Err(error), _) => self.finish(Err(error)),
        }
        Ok(())
    }

    /// Loads the state, and makes it this leadership's.
    async fn load(&self, leadership: LeadershipHandle) -> Result<Store> {
        expect_progress(&leadership, Duration::ZERO);
        let cutover = self.cutover(&leadership).await?;
        let checkpoint = retry(|| leadership.load_checkpoint()).await?;
        let loaded = State::read(&checkpoint)?;
        let now = self.job.now();
        let mut state = match self.goal {
            Goal::Every => self.adopt(loaded, now, cutover),
            Goal::One(tick) => self.adopt(loaded, tick.minus(1), cutover),
            Goal::Again(rerun) => self.permit(rerun, loaded)?,
            Goal::Now => loaded.unwrap_or_else(|| self.job.unscheduled()),
        };
        state.doubt_if_stale(&checkpoint, now);
        if checkpoint.may_be_stale && !state.cursor.is_empty() {
            tracing::warn!(
                election = self.election,
                "the job's cursor may be stale: the service may have lost a later save"
            );
        }
        Store::create(leadership, state).await
    }

    /// Calls the function of [`with_cutover`](crate::schedule::Job::with_cutover), unless this is a run by hand.
    async fn cutover(&self, leadership: &LeadershipHandle) -> Result<Option<Tick>> {
        let (Some(ReadCutover(read)), Goal::Every | Goal::One(_)) = (&self.job.cutover, self.goal) else {
            return Ok(None);
        };
        // A cutover from a clock that was far ahead would keep the job from running until then.
        let is_credible = |cutover: &Tick| *cutover <= self.job.now().plus(self.job.tolerance.as_secs());
        Ok(leadership.idle(retry(|| read())).await??.filter(is_credible))
    }

    /// Makes a loaded record this job's. A new or changed schedule begins after the cutover, or else after `origin`. A new
    /// job also gets the ticks for which this process has waited.
    fn adopt(&self, loaded: Option<State>, origin: Tick, cutover: Option<Tick>) -> State {
        let job = self.job;
        // A tick in the future may have been rewound.
        let is_past = |tick: &Tick| *tick <= job.now().plus(job.tolerance.as_secs());
        let concluded = self.seen.lock().as_ref().map(State::concluded).filter(is_past);
        let seen = concluded.max(self.latest.lock().as_ref().map(Run::tick).filter(is_past));
        let mut state = loaded.unwrap_or_else(|| job.unscheduled());
        let was_scheduled = state.was_scheduled();
        if state.is_retired {
            let after = if was_scheduled {
                cutover.unwrap_or(origin)
            } else {
                let started = job.clock.now().checked_sub(self.began.elapsed()).map_or(origin, Tick::floor);
                let default = concluded.unwrap_or(started).min(origin);
                // A job without a record long after its cutover has lost that record, and its ticks may have run.
                cutover.filter(|cutover| default <= cutover.plus(job.tolerance.as_secs())).unwrap_or(default)
            };
            (state.is_retired, state.retired_at) = (false, None);
            if let Some(from) = state.next_tick().filter(|next| was_scheduled && *next <= after) {
                tracing::warn!(election = self.election, from = %job.schedule.in_zone(from), "the job was retired, and its ticks since then are not made up");
            }
            state.switch_to(&job.schedule, after);
        }
        self.restore_lost_results(&mut state);
        // The job was taken out of force and put back before it could be retired. The ticks in between are not its own.
        if let Some(cutover) = cutover.filter(|cutover| state.handled < *cutover)
            && state.schedule == job.schedule.to_string()
        {
            if let Some(from) = state.next_tick().filter(|next| *next <= cutover) {
                tracing::warn!(election = self.election, from = %job.schedule.in_zone(from), "the job was not in force, and its ticks since then are not made up");
            }
            state.switch_to(&job.schedule, cutover);
        }
        job.adopt(self.election, &mut state, cutover.unwrap_or(origin));
        state.is_resident = self.goal == Goal::Every && !job.leaves_between_ticks;
        if let Some(seen) = seen.filter(|seen| !was_scheduled || state.handled < *seen) {
            tracing::warn!(election = self.election, %seen, "the job's record is gone, or older than this process has seen it");
            state.doubt_until(job.now());
        }
        state
    }

    /// Runs ticks until the leadership ends, which is an error, or until this process should resign.
    async fn run_ticks(&self, store: &Arc<Store>) -> Result<()> {
        // After a failure, which may be this host's fault, another gets its turn.
        let mut has_failed = false;
        if let Some(run) = self.unsaved() {
            if store.state().unfinished() == Some(run.started()) {
                has_failed = self.settle(store, &run).await?;
            } else if run.ending() == Some(Ending::Finished) {
                self.correct(store, &run).await?;
            }
            run.mark_settled();
        }
        if !has_failed && self.should_yield_for_result(store).await? {
            return Ok(());
        }
        let mut logged = None;
        loop {
            expect_progress(&store.leadership, Duration::ZERO);
            let state = store.state();
            if state.tick_in_future(self.job.clock.now()).is_some() {
                return Ok(());
            }
            *self.seen.lock() = Some(state.clone());
            self.report_progress(&state);
            let is_done = match self.goal {
                Goal::One(tick) => state.is_done_with(tick),
                // A rerun waits for its turn.
                _ => {
                    state.unfinished().is_none() && store.leadership.turn_requested().now_or_never().is_some()
                }
            };
            if is_done || has_failed {
                return Ok(());
            }
            store.leadership.check()?;
            if let Some(until) = self.away_until(&state, store.leadership.timing().ttl) {
                self.activity.send_replace(Activity::Away(until));
                return Ok(());
            }
            if let Some(started) = self.start_next(store, state, &mut logged).await? {
                let run = self.attempt(store, started).await;
                has_failed = self.settle(store, &run).await?;
            }
        }
    }

    /// When to come back, if it is worth leaving the election until the next tick.
    fn away_until(&self, state: &State, ttl: Duration) -> Option<SystemTime> {
        let job = self.job;
        let is_idle = self.goal == Goal::Every && state.unfinished().is_none() && state.change.is_none();
        let leaves = job.leaves_between_ticks && self.candidate.priority() == 0;
        let next = (leaves && is_idle).then(|| job.schedule.after(state.handled))??.time();
        let early = (ttl * 2 + BACK_EARLY).saturating_add(job.tolerance);
        (next.duration_since(job.clock.now()).ok()? / 2 > early).then(|| next - early)
    }

    /// What is saved with the start of a run.
    fn summary(&self) -> LastRun {
        let (host, manual) = (self.candidate.id().to_string(), self.goal == Goal::Now);
        LastRun { host, started: self.job.now(), duration_ms: None, exit_code: None, manual }
    }

    fn report_progress(&self, state: &State) {
        let due = match (state.unfinished(), state.change) {
            // An idle leader comes here every second, and need not parse its own schedule.
            (None, None) => self.job.schedule.after(state.handled),
            _ => state.due_tick(),
        };
        report::progress(self.election, due, state.last_success);
    }

    /// Saves that the next attempt has started, and returns it. If none is due, it saves what it has given up, or waits.
    /// `logged` is the last tick whose wait was logged.
    async fn start_next(
        &self,
        store: &Store,
        mut state: State,
        logged: &mut Option<Tick>,
    ) -> Result<Option<LastTick>> {
        let job = self.job;
        let now = job.now();
        let plan = match (state.unfinished(), self.goal) {
            (Some(last), _) => match job.verdict(last, false, Duration::ZERO) {
                None => Plan { due: Some(last.tick), ..Plan::default() },
                Some(reason) => return self.conclude(store, last, Err(reason), None).await.map(|()| None),
            },
            (None, Goal::One(tick)) if self.began.elapsed() < STARTING => job.plan(&mut state, tick, tick),
            (None, Goal::One(tick)) => job.plan(&mut state, tick, tick.max(now)),
            (None, _) => job.plan(&mut state, now, now),
        };
        let started = plan.due.map(|tick| state.next_attempt(tick));
        if started.is_none() && state == store.state() {
            let next = job.schedule.after(state.handled);
            if let Some(tick) = next
                && logged.replace(tick) != next
            {
                report::waiting(self.election, &job.schedule, tick);
            }
            let left = next.map(|next| next.time().duration_since(job.clock.now()).unwrap_or_default());
            store.leadership.sleep(left.unwrap_or(Duration::MAX).min(READ_CLOCK_EVERY)).await?;
            return Ok(None);
        }
        // In one save, or on a slow service each tick could be missed while the skip of the last is saved.
        let mut next = state.clone();
        if let Some(started) = started {
            next.record(started);
            next.last_run = Some(self.summary());
            if started.attempts == 1 && next.change.is_none() {
                next.local_time = job.schedule.local_time(started.tick).map(|time| (started.tick, time));
            }
        }
        store.save(|saved| *saved = next).await?;
        plan.skipped
            .into_iter()
            .for_each(|(gap, ticks)| report::gap(self.election, Some(&self.job.schedule), gap, ticks));
        self.report_progress(&store.state());
        undo_if_stopping(store, state).await?;
        Ok(started)
    }

    /// Runs the work, and notes in the [`Run`] how it has ended.
    async fn attempt(&self, store: &Arc<Store>, started: LastTick) -> Run {
        let (job, election) = (self.job, self.election);
        let LastTick { tick, attempts: attempt, .. } = started;
        if self.goal == Goal::One(tick) && attempt == 1 {
            job.warn_if_out_of_step(tick);
        }
        let key = if self.goal == Goal::Now { key_of_no_tick(job.clock.now()) } else { tick.to_string() };
        let run = Run::new(store.clone(), started, key, job.timeout);
        *self.latest.lock() = Some(run.clone());
        let cursor = run.cursor();
        let limit = job.timeout.saturating_add(job.grace);
        expect_progress(run.leadership(), limit);
        store.leadership.leave_watchdog();
        let work = async {
            let work = (self.work.lock())(run.clone());
            work.await
        };
        let work = AssertUnwindSafe(work).catch_unwind().map(|returned| match returned {
            Ok(result) => result.map_or_else(Exit::Failed, |()| Exit::Succeeded),
            Err(panic) => Exit::Panicked(Failure::of_panic(&*panic)),
        });
        let work = timeout(limit, work)
            .instrument(tracing::info_span!("job", tick = %self.job.schedule.in_zone(tick), attempt));
        self.activity.send_replace(Activity::Attempting);
        let exit = tokio::select! {
            biased;
            exit = work => exit.unwrap_or(Exit::Dropped),
            never = report::long_run(election, job, tick) => match never {},
        };
        let reported = run.reported_stop();
        // For the tasks that the attempt has left behind.
        run.leadership().stop(StopReason::Ended);
        if let Activity::Draining(why) = self.activity.send_replace(Activity::Leading) {
            store.leadership.stop(why);
        }
        expect_progress(&store.leadership, Duration::ZERO);
        run.leadership().leave_watchdog();
        if let Exit::Dropped = exit {
            // That may have been just after a check.
            sleep(store.leadership.timing().margin).await;
        }

        let tick = job.schedule.in_zone(tick);
        let failed = |error: Failure| {
            tracing::error!(%election, %tick, attempt, %error, "the leader's work failed");
            Ending::Failed
        };
        let stopped = |error: Option<Failure>| {
            let error = error.filter(|error| !error.is_stop()).map(tracing::field::display);
            tracing::warn!(election, %tick, attempt, error, "the attempt was stopped");
            Ending::Stopped { has_advanced: run.cursor() != cursor }
        };
        run.end(match (exit, reported) {
            (Exit::Succeeded, None) => Ending::Finished,
            // It has called `complete`.
            (Exit::Succeeded | Exit::Dropped, _) if run.ending() == Some(Ending::Finished) => {
                Ending::Finished
            }
            (Exit::Panicked(error), _) | (Exit::Failed(error), None | Some(TIMED_OUT)) => failed(error),
            (Exit::Dropped, _) | (Exit::Succeeded, Some(TIMED_OUT)) => failed(Failure::new(TIMED_OUT)),
            (Exit::Succeeded, Some(_)) => stopped(None),
            (Exit::Failed(error), Some(_)) => stopped(Some(error)),
        });
        run
    }

    /// Saves what has become of an attempt, which may be an earlier leadership's. Returns whether it has failed.
    async fn settle(&self, store: &Store, run: &Run) -> Result<bool> {
        let mut last = run.started();
        match run.ending() {
            // Both are treated like any attempt that is found started.
            None => {}
            Some(Ending::Abandoned) => save_end(store, Some(run), |_| ()).await?,
            Some(Ending::Finished) => self.conclude(store, last, Ok(()), Some(run)).await?,
            Some(Ending::Stopped { has_advanced }) => {
                last.stopped = last.stopped.saturating_add(1);
                last.without_progress =
                    if has_advanced { 0 } else { last.without_progress.saturating_add(1) };
                match self.job.verdict(last, false, Duration::ZERO) {
                    None => save_end(store, Some(run), |state| state.record(last)).await?,
                    Some(reason) => self.conclude(store, last, Err(reason), Some(run)).await?,
                }
            }
            Some(Ending::Failed) => {
                let pause = self.job.pause_after(last);
                match self.job.verdict(last, true, pause).or(run.has_given_up().then_some(Reason::Error)) {
                    None => {
                        run.mark_settled();
                        save_end(store, Some(run), |_| ()).await?;
                        if pause >= WORTH_A_LINE {
                            tracing::warn!(election = self.election, tick = %self.job.schedule.in_zone(last.tick), "the next attempt is in {:?}", rounded(pause));
                        }
                        // It waits as the leader, because a successor would start at once.
                        store.leadership.sleep(pause).await?;
                    }
                    Some(reason) => self.conclude(store, last, Err(reason), Some(run)).await?,
                }
            }
        }
        run.mark_settled();
        Ok(matches!(run.ending(), Some(Ending::Failed | Ending::Abandoned)))
    }

    /// Saves that an attempt of this process has succeeded. Another leader has meanwhile recorded its tick as interrupted,
    /// and has not repeated it.
    async fn correct(&self, store: &Store, run: &Run) -> Result<()> {
        let (state, own) = (store.state(), run.started());
        let has_no_repeat = self.job.is_at_most_once || own.failures() >= self.job.attempts;
        if has_no_repeat && state.gap_at(own.tick).is_some_and(|gap| gap.reason.is_in_doubt()) {
            save_end(store, Some(run), |state| _ = state.set_outcome(own, Ok(()))).await?;
            tracing::warn!(election = self.election, tick = %self.job.schedule.in_zone(own.tick), "the tick had succeeded after all");
        }
        Ok(())
    }

    /// Saves, logs and counts the outcome of a tick.
    async fn conclude(
        &self,
        store: &Store,
        last: LastTick,
        result: Result<(), Reason>,
        run: Option<&Run>,
    ) -> Result<()> {
        save_end(store, run, |state| state.conclude(last, result)).await?;
        match result {
            Ok(()) => report::finished(self.election, &self.job.schedule, last.tick, last.attempts),
            Err(reason) => {
                report::gap(self.election, Some(&self.job.schedule), Gap::of(last.tick, reason), 1)
            }
        }
        Ok(())
    }

    /// Returns the state if it allows the rerun. Once the attempt is made, only its outcome is left to save.
    pub(super) fn permit(&self, rerun: Rerun, state: Option<State>) -> Result<State> {
        Rerun { is_forced: rerun.is_forced || self.unsaved().is_some(), ..rerun }
            .check(state, &self.job.schedule)
    }

    /// Makes the one attempt that an operator has asked for, unless an earlier leadership has. `start` is saved before it.
    async fn attempt_once(
        &self,
        store: &Arc<Store>,
        started: LastTick,
        start: impl FnOnce(&mut State),
    ) -> Result<Run> {
        if let Some(run) = self.unsaved() {
            return Ok(run);
        }
        let before = store.state();
        if before.is_retired {
            tracing::warn!(
                election = self.election,
                "the job's schedule is not running: if a process has the job under another name, this run may overlap its ticks"
            );
        }
        if let Some(other) =
            before.unfinished().filter(|other| other.tick != started.tick && !before.cursor.is_empty())
        {
            return Err(refused(format!(
                "the tick {} is half done, and this run would share its cursor: let the job end that tick first",
                other.tick
            )));
        }
        let save = store.save(|state| {
            state.last_run = Some(self.summary());
            start(state);
        });
        save.await?;
        undo_if_stopping(store, before).await?;
        Ok(self.attempt(store, started).await)
    }

    async fn run_again(&self, store: &Arc<Store>, Rerun { tick, .. }: Rerun) -> Result<()> {
        let started = store.state().next_attempt(tick);
        let start = |state: &mut State| {
            // The rerun was forced, and no process is left to count the attempt that crashed.
            if let Some(crashed) = state.unfinished().filter(|last| last.tick == tick) {
                state.conclude(crashed, Err(Reason::CutShort));
            }
            state.set_outcome(started, Err(Reason::Rerun));
        };
        let run = self.attempt_once(store, started, start).await?;
        let result = match run.ending() {
            Some(Ending::Finished) => Ok(()),
            Some(Ending::Failed) => Err(Reason::Error),
            _ => Err(Reason::Rerun),
        };
        // Unless a forced rerun has overtaken this one during an outage.
        if store.state().gap_at(tick).is_some_and(|gap| gap.reason == Reason::Rerun) {
            save_end(store, Some(&run), |state| _ = state.set_outcome(run.started(), result)).await?;
        }
        verdict_of_one(&run, &format!("the rerun of {tick}"))
    }

    async fn run_now(&self, store: &Arc<Store>) -> Result<()> {
        let run = self.attempt_once(store, LastTick::first_attempt(self.job.now()), |_| ()).await?;
        save_end(store, Some(&run), |_| ()).await?;
        verdict_of_one(&run, "the run")
    }
}

/// What is returned for the one attempt that an operator has asked for, once its end is saved.
fn verdict_of_one(run: &Run, what: &str) -> Result<()> {
    run.mark_settled();
    match run.ending() {
        Some(Ending::Finished) => Ok(()),
        Some(Ending::Failed) => Err(refused(format!("{what} has failed"))),
        _ => Err(refused(format!("{what} was cut short, and is not repeated"))),
    }
}

/// Its fraction is never zero, so it differs from every tick also when it is parsed.
fn key_of_no_tick(now: SystemTime) -> String {
    let micros = now.duration_since(UNIX_EPOCH).unwrap_or_default().subsec_micros().max(1);
    Tick::floor(now).to_string().replace('Z', &format!(".{micros:06}Z"))
}

/// Saves `change`, and how `run` has ended.
async fn save_end(store: &Store, run: Option<&Run>, change: impl FnOnce(&mut State)) -> Result<()> {
    let save = store.save(|state| {
        if let Some(run) = run {
            run.complete_summary(&mut state.last_run);
        }
        change(state);
    });
    save.await
}

/// If the stop began while a start was saved, the work must not run, and the successor may start it.
async fn undo_if_stopping(store: &Store, before: State) -> Result<()> {
    let Err(loss) = store.leadership.check() else { return Ok(()) };
    store.save(|state| *state = before).await?;
    Err(loss.into())
}

/// Lets the watchdog end the leadership if the scheduler hangs for much longer than `wait`.
fn expect_progress(leadership: &LeadershipHandle, wait: Duration) {
    leadership.restart_internal_watchdog(wait.saturating_add(leadership.timing().ttl * 2 + PATIENCE));
}

/// Lasts as long as the scheduler runs under one leadership.
struct Leading<'a>(&'a watch::Sender<Activity>);

impl<'a> Leading<'a> {
    fn begin(activity: &'a watch::Sender<Activity>) -> Self {
        activity.send_replace(Activity::Leading);
        Self(activity)
    }
}

impl Drop for Leading<'_> {
    fn drop(&mut self) {
        if !matches!(*self.0.borrow(), Activity::Away(_)) {
            self.0.send_replace(Activity::Waiting);
        }
    }
}
