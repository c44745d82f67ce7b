//! The part of a job's runner that is active while the process is the leader.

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
use crate::schedule::outcome::{Gap, Reason};
use crate::schedule::plan::Plan;
use crate::schedule::repair::Rerun;
use crate::schedule::run::{Ending, Run, TIMED_OUT};
use crate::schedule::state::{LastRun, LastTick, State};
use crate::schedule::store::{Store, retry};
use crate::schedule::tick::Tick;
use crate::schedule::{refused, report};

/// The scheduler may hang for this long, plus two TTLs, before the watchdog gives up the leadership.
const PATIENCE: Duration = Duration::from_secs(10);

/// A delay before the next attempt is logged only if it is at least this long.
const MIN_LOGGED_DELAY: Duration = Duration::from_secs(10);

/// How the future of an attempt ended.
enum Exit {
    Succeeded,
    Failed(Failure),
    /// The work has panicked, or has asked for a cursor that it may not use.
    Aborted(Failure),
    /// The future was dropped because it ran for longer than the timeout plus the grace period.
    Dropped,
}

impl Exit {
    fn may_have_cut_off(&self) -> bool {
        match self {
            Self::Succeeded => false,
            Self::Failed(error) => error.may_have_cut_off(),
            Self::Aborted(_) | Self::Dropped => true,
        }
    }
}

impl Runner<'_> {
    /// Runs the job for the duration of one leadership. After an error, the process campaigns again with
    /// backoff.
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
            // If the saved tick lies in the future, resign so that `rewind` or a process with a correct clock
            // can become the leader.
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

    /// Loads the job's state, adapts it to this process's goal, and saves it under the new leadership.
    async fn load(&self, leadership: LeadershipHandle) -> Result<Store> {
        expect_progress(&leadership, Duration::ZERO);
        let allows_cursor = match retry(|| leadership.check_durable()).await {
            Err(error) if error.kind() != ErrorKind::InvalidConfig || self.job.keeps_cursor => {
                return Err(error);
            }
            allowed => allowed,
        };
        let checkpoint = retry(|| leadership.load_managed_checkpoint()).await?;
        let loaded = State::read(&checkpoint)?;
        let now = self.job.now();
        let mut state = match self.goal {
            Goal::Every => self.adopt(loaded, now),
            Goal::One(tick) => self.adopt(loaded, tick.minus(1)),
            Goal::Again(rerun) => self.permit(rerun, loaded)?,
            Goal::Now => loaded.unwrap_or_else(|| self.job.unscheduled()),
        };
        state.doubt_if_stale(&checkpoint, now);
        if checkpoint.may_be_stale && !state.cursor.is_empty() {
            tracing::warn!(
                election = self.election,
                "the job's cursor may be stale: the service may have lost the latest saved progress, so some work may be repeated"
            );
        }
        Store::create(leadership, state, allows_cursor).await
    }

    /// Adapts a loaded state to this job. A new or changed schedule begins after `origin`. A new job also
    /// runs the ticks that became due while this process was waiting.
    fn adopt(&self, loaded: Option<State>, origin: Tick) -> State {
        let job = self.job;
        // This process remembers ticks from states that it saw earlier. Ignore any that lie in the future,
        // because an operator may have rewound the schedule since.
        let is_past = |tick: &Tick| *tick <= job.now().plus(job.tolerance.as_secs());
        let concluded = self.seen.lock().as_ref().map(State::concluded).filter(is_past);
        let seen = concluded.max(self.latest.lock().as_ref().map(Run::tick).filter(is_past));
        let mut state = loaded.unwrap_or_else(|| job.unscheduled());
        let was_scheduled = state.is_scheduled();
        if !was_scheduled {
            let started = job.clock.now().checked_sub(self.began.elapsed()).map_or(origin, Tick::floor);
            state.switch_to(&job.schedule, concluded.unwrap_or(started).min(origin));
        }
        self.restore_lost_results(&mut state);
        job.adopt(self.election, &mut state, origin);
        state.is_resident = self.goal == Goal::Every;
        if let Some(seen) = seen.filter(|seen| !was_scheduled || state.handled < *seen) {
            tracing::warn!(
                election = self.election, %seen,
                "the job's saved state is missing or outdated: the service may have lost the outcomes of recent ticks"
            );
            state.doubt_until(job.now());
        }
        state
    }

    /// Runs ticks until this process should resign. Returns an error if the leadership ends first.
    async fn run_ticks(&self, store: &Arc<Store>) -> Result<()> {
        // Resign after a failed attempt, so that another host can try. The failure may be specific to this
        // host.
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
                // Resign between ticks if a manual run has requested the leadership.
                _ => {
                    state.unfinished().is_none() && store.leadership.turn_requested().now_or_never().is_some()
                }
            };
            if is_done || has_failed {
                return Ok(());
            }
            store.leadership.check()?;
            if let Some(started) = self.start_next(store, state, &mut logged).await? {
                let run = self.attempt(store, started).await;
                has_failed = self.settle(store, &run).await?;
            }
        }
    }

    /// Returns the summary that is saved when a run starts.
    fn summary(&self) -> LastRun {
        let (host, manual) = (self.candidate.id().to_string(), self.goal == Goal::Now);
        LastRun { host, started: self.job.now(), duration_ms: None, exit_code: None, manual }
    }

    fn report_progress(&self, state: &State) {
        let due = match (state.unfinished(), state.change) {
            // An idle leader calls this every second, so avoid `due_tick`, which parses the saved schedule.
            (None, None) => self.job.schedule.after(state.handled),
            _ => state.due_tick(),
        };
        report::progress(self.election, due, state.last_success);
    }

    /// Saves that the next attempt has started, and returns the attempt. If no attempt is due, this either
    /// saves the ticks that were skipped or given up, or sleeps briefly, and returns `None`.
    ///
    /// `logged` is the last tick for which "waiting for the next tick" was logged.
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
        // Save the skipped ticks and the new start together. If the skip were saved first on a slow service,
        // the next tick could become due during that save. The tick that was about to start would then be
        // skipped too, and so on for ever.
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
            .for_each(|(gap, ticks)| report::gap(self.election, &self.job.schedule, gap, ticks));
        self.report_progress(&store.state());
        undo_if_stopping(store, state).await?;
        Ok(started)
    }

    /// Runs the work once, and records how it ended in the returned [`Run`].
    async fn attempt(&self, store: &Arc<Store>, started: LastTick) -> Run {
        let (job, election) = (self.job, self.election);
        let LastTick { tick, attempts: attempt, .. } = started;
        if self.goal == Goal::One(tick) && attempt == 1 {
            job.warn_if_out_of_step(tick);
        }
        let time = if self.goal == Goal::Now { manual_run_time(job.clock.now()) } else { tick.to_string() };
        let is_bare = self.goal != Goal::Now && store.state().has_bare_key(tick);
        let key = if is_bare { time.clone() } else { format!("{election}@{time}") };
        let run = Run::new(store.clone(), started, time, key, job);
        *self.latest.lock() = Some(run.clone());
        let cursor = run.saved_cursor();
        let limit = job.timeout.saturating_add(job.grace);
        expect_progress(run.leadership(), limit);
        store.leadership.leave_watchdog();
        let work = async {
            let work = (self.work.lock())(run.clone());
            work.await
        };
        let work = AssertUnwindSafe(work).catch_unwind().map(|returned| match returned {
            Ok(result) => result.map_or_else(Exit::Failed, |()| Exit::Succeeded),
            Err(panic) => Exit::Aborted(Failure::of_panic(&*panic)),
        });
        let work = timeout(limit, work)
            .instrument(tracing::info_span!("job", tick = %self.job.schedule.in_zone(tick), attempt));
        self.activity.send_replace(Activity::Attempting);
        let exit = tokio::select! {
            biased;
            () = run.cursor_refused() => Exit::Dropped,
            exit = work => exit.unwrap_or(Exit::Dropped),
            never = report::long_run(election, job, tick) => never,
        };
        let exit = run.cursor_refusal().map_or(exit, |error| Exit::Aborted(Failure::new(error)));
        if exit.may_have_cut_off() {
            store.leadership.delay_handover(store.leadership.timing().linger);
        }
        let reported = run.reported_stop();
        // Stop any tasks that the attempt spawned and left running.
        run.leadership().stop(StopReason::Ended);
        if let Activity::Draining(why) = self.activity.send_replace(Activity::Leading) {
            store.leadership.stop(why);
        }
        expect_progress(&store.leadership, Duration::ZERO);
        run.leadership().leave_watchdog();
        if let Exit::Dropped = exit {
            // The work may have been dropped just after a successful `check`. Wait for the safety margin, so
            // that an action which followed the check can finish.
            sleep(store.leadership.timing().margin).await;
        }

        let tick = job.schedule.in_zone(tick);
        let failed = |error: Failure| {
            tracing::error!(%election, %tick, attempt, %error, "the leader's work failed");
            Ending::Failed
        };
        let stopped = |error: Option<Failure>| {
            let error = error.filter(|error| !error.is_stop()).map(tracing::field::display);
            tracing::warn!(election, %tick, attempt, error, "the attempt was stopped before the tick finished");
            Ending::Stopped { has_advanced: run.saved_cursor() != cursor }
        };
        run.end(match (exit, reported) {
            (Exit::Succeeded, None) => Ending::Finished,
            // The work has called `Run::complete`.
            (Exit::Succeeded | Exit::Dropped, _) if run.ending() == Some(Ending::Finished) => {
                Ending::Finished
            }
            (Exit::Aborted(error), _) | (Exit::Failed(error), None | Some(TIMED_OUT)) => failed(error),
            (Exit::Dropped, _) | (Exit::Succeeded, Some(TIMED_OUT)) => failed(Failure::new(TIMED_OUT)),
            (Exit::Succeeded, Some(_)) => stopped(None),
            (Exit::Failed(error), Some(_)) => stopped(Some(error)),
        });
        run
    }

    /// Saves the result of an attempt, which may have run under an earlier leadership. Returns whether the
    /// attempt failed.
    async fn settle(&self, store: &Store, run: &Run) -> Result<bool> {
        let mut last = run.started();
        match run.ending() {
            // A dropped or abandoned attempt leaves its tick as `Started`, so it is handled like a crash.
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
                match self.job.verdict(last, true, pause) {
                    None => {
                        run.mark_settled();
                        save_end(store, Some(run), |_| ()).await?;
                        if pause >= MIN_LOGGED_DELAY {
                            tracing::warn!(election = self.election, tick = %self.job.schedule.in_zone(last.tick), "retrying the tick in {:?}", rounded(pause));
                        }
                        // Keep the leadership during the backoff, because a successor would retry
                        // immediately.
                        store.leadership.sleep(pause).await?;
                    }
                    Some(reason) => self.conclude(store, last, Err(reason), Some(run)).await?,
                }
            }
        }
        run.mark_settled();
        Ok(matches!(run.ending(), Some(Ending::Failed | Ending::Abandoned)))
    }

    /// Saves the success of this process's earlier attempt, if another leader has meanwhile recorded the tick
    /// as interrupted and has not repeated it.
    async fn correct(&self, store: &Store, run: &Run) -> Result<()> {
        let (state, own) = (store.state(), run.started());
        let has_no_repeat = self.job.is_at_most_once || own.failures() >= self.job.attempts;
        if has_no_repeat && state.gap_at(own.tick).is_some_and(|gap| gap.reason.is_in_doubt()) {
            save_end(store, Some(run), |state| _ = state.set_outcome(own, Ok(()))).await?;
            tracing::warn!(
                election = self.election, tick = %self.job.schedule.in_zone(own.tick),
                "corrected the tick's outcome to finished: its work had succeeded in this process"
            );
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
            Err(reason) => report::gap(self.election, &self.job.schedule, Gap::of(last.tick, reason), 1),
        }
        Ok(())
    }

    /// Checks that the job's state allows the rerun, and returns the state. If this process has already run
    /// the work and only needs to save the outcome, the checks are relaxed as for a forced rerun.
    pub(super) fn permit(&self, rerun: Rerun, state: Option<State>) -> Result<State> {
        Rerun { is_forced: rerun.is_forced || self.unsaved().is_some(), ..rerun }
            .check(state, &self.job.schedule)
    }

    /// Runs the work of a manual run once, unless this process already ran it under an earlier leadership.
    /// Before the work begins, applies `start` to the job's state and saves the state.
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
        if !before.is_scheduled() {
            tracing::warn!(
                election = self.election,
                "no process runs a schedule in this election: if the job is scheduled in another election, this manual \
                 run may overlap a scheduled run"
            );
        }
        let has_progress =
            |other: &LastTick| !before.cursor_for(&other.tick.to_string(), self.job.keeps_cursor).is_empty();
        if let Some(other) =
            before.unfinished().filter(|other| other.tick != started.tick && has_progress(other))
        {
            return Err(refused(format!(
                "the tick {} is partly done, and this run would share its cursor (saved progress): let the job finish that tick first",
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
            // If the tick has no outcome yet, the rerun was forced after a crash. No other process will
            // record the crashed attempt, so record it here.
            if let Some(crashed) = state.unfinished().filter(|last| last.tick == tick) {
                state.conclude(crashed, Err(Reason::CutShort));
            }
            state.name_key_if_skipped(tick);
            state.set_outcome(started, Err(Reason::Rerun));
        };
        let run = self.attempt_once(store, started, start).await?;
        let result = match run.ending() {
            Some(Ending::Finished) => Ok(()),
            Some(Ending::Failed) => Err(Reason::Error),
            _ => Err(Reason::Rerun),
        };
        // Save the result, unless another forced rerun has replaced this rerun during an outage.
        if store.state().gap_at(tick).is_some_and(|gap| gap.reason == Reason::Rerun) {
            save_end(store, Some(&run), |state| _ = state.set_outcome(run.started(), result)).await?;
        }
        manual_result(&run, &format!("the rerun of {tick}"))
    }

    async fn run_now(&self, store: &Arc<Store>) -> Result<()> {
        let run = self.attempt_once(store, LastTick::first_attempt(self.job.now()), |_| ()).await?;
        save_end(store, Some(&run), |_| ()).await?;
        manual_result(&run, "the run")
    }
}

/// Returns the result of a manual run. Call this after the end of the run has been saved.
fn manual_result(run: &Run, what: &str) -> Result<()> {
    run.mark_settled();
    match run.ending() {
        Some(Ending::Finished) => Ok(()),
        Some(Ending::Failed) => Err(refused(format!("{what} has failed"))),
        _ => Err(refused(format!("{what} was interrupted, and will not be repeated"))),
    }
}

/// Returns the time that identifies a manual run outside the schedule. The time has a non-zero fraction of a
/// second, so it differs from every tick even when it is parsed as a time.
fn manual_run_time(now: SystemTime) -> String {
    let micros = now.duration_since(UNIX_EPOCH).unwrap_or_default().subsec_micros().max(1);
    Tick::floor(now).to_string().replace('Z', &format!(".{micros:06}Z"))
}

/// Saves `change`, together with the duration and exit code of `run`.
async fn save_end(store: &Store, run: Option<&Run>, change: impl FnOnce(&mut State)) -> Result<()> {
    let save = store.save(|state| {
        if let Some(run) = run {
            run.complete_summary(&mut state.last_run);
        }
        change(state);
    });
    save.await
}

/// Restores the state `before` if the leader was told to stop while it was saving the start of an attempt.
/// The work must not run in that case, and undoing the start lets the successor run the tick.
async fn undo_if_stopping(store: &Store, before: State) -> Result<()> {
    let Err(loss) = store.leadership.check() else { return Ok(()) };
    store.save(|state| *state = before).await?;
    Err(loss.into())
}

/// Lets the watchdog end the leadership if the scheduler hangs for much longer than `wait`.
fn expect_progress(leadership: &LeadershipHandle, wait: Duration) {
    leadership.restart_internal_watchdog(wait.saturating_add(leadership.timing().ttl * 2 + PATIENCE));
}

/// A guard that marks the process as leading while the scheduler runs under one leadership.
struct Leading<'a>(&'a watch::Sender<Activity>);

impl<'a> Leading<'a> {
    fn begin(activity: &'a watch::Sender<Activity>) -> Self {
        activity.send_replace(Activity::Leading);
        Self(activity)
    }
}

impl Drop for Leading<'_> {
    fn drop(&mut self) {
        self.0.send_replace(Activity::Waiting);
    }
}
