//! Runs the ticks of a [`Job`] while this process leads.

use std::fmt::Display;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use metrics::{counter, gauge};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tracing::Instrument;

use super::clock::WallClock;
use super::job::Job;
use super::run::{Run, Stop};
use super::state::{LastTick, Outcome, State};
use super::store::{Store, retry};
use super::tick::Tick;
use crate::backoff::Backoff;
use crate::candidate::Candidate;
use crate::elector::{Coordinator, Elector};
use crate::elector_ext::ElectorExt;
use crate::error::{Error, Kind, Operation, Result};
use crate::leadership::LeadershipHandle;
use crate::mutex::Mutex;

/// How often a wait reads the wall clock, which may have been stepped.
const READ_CLOCK_EVERY: Duration = Duration::from_secs(1);

/// With two TTLs, how long the scheduler may hang before the watchdog passes the leadership on.
const PATIENCE: Duration = Duration::from_secs(10);

/// What [`Job::run_once`] has done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Once {
    /// This process has made the last attempt at the tick. The outcome is not `Started`.
    Ran(Tick, Outcome),
    /// Another process has made the last attempt at the tick, or has started a later one. [`State`] has the outcome.
    AlreadyDone(Tick),
    /// No process runs the tick: it is [too late](Job::with_max_lateness), or the job runs at most once and the
    /// checkpoint may be stale.
    Skipped(Tick),
    /// The shutdown came first.
    Stopped,
}

/// What [`rewind`] has done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Rewound {
    /// The tick that it has taken back.
    pub from: Tick,
    /// The time after which the schedule goes on.
    pub to: Tick,
}

impl Job {
    /// Campaigns, and runs `work` for each tick while this process leads, until `shutdown` completes. In a new election, the
    /// first tick is the next one.
    ///
    /// This is built on [`lead_until`](ElectorExt::lead_until), and the requirements on the work are the same. At a shutdown
    /// or a transfer the work is [told to stop](Run::stopped), and is waited for. If the leadership is lost, it is dropped.
    ///
    /// # Errors
    /// Those of [`lead_until`](ElectorExt::lead_until); [`Refused`](Kind::Refused) if the election's checkpoint is not a
    /// schedule's; [`PermissionDenied`](Kind::PermissionDenied) if it may not be saved. Exit the process on error. Errors
    /// of the work are logged, not returned.
    ///
    /// # Cancel safety
    /// As [`lead_until`](ElectorExt::lead_until). A running attempt counts as one that has crashed.
    pub async fn run_until<S, W, F, E>(
        &self,
        elector: &dyn Elector,
        shutdown: S,
        candidate: Candidate,
        work: W,
    ) -> Result<()>
    where
        S: Future + Send,
        W: FnMut(Run) -> F + Send,
        F: Future<Output = Result<(), E>> + Send,
        E: Display + Send,
    {
        Runner::new(self, None, work).run(elector, shutdown, candidate).await.map(drop)
    }

    /// Runs the tick that is due, unless another process has, and returns. This is for processes that system cron, systemd
    /// timers or CronJobs start on several hosts.
    ///
    /// The tick is the latest one, also in a new election; or the next one, if that is nearer and within the
    /// [tolerance](Self::with_tolerance). The process waits in the queue until that tick is done or it leads itself. `work`
    /// may be called several times: for an earlier tick that was interrupted, and after a failed attempt.
    ///
    /// # Errors
    /// Those of [`run_until`](Self::run_until), and [`Refused`](Kind::Refused) if the saved tick lies
    /// [in the future](State::tick_in_future).
    ///
    /// # Cancel safety
    /// As [`run_until`](Self::run_until).
    pub async fn run_once<S, W, F, E>(
        &self,
        coordinator: &dyn Coordinator,
        election: &str,
        shutdown: S,
        candidate: Candidate,
        work: W,
    ) -> Result<Once>
    where
        S: Future + Send,
        W: FnMut(Run) -> F + Send,
        F: Future<Output = Result<(), E>> + Send,
        E: Display + Send,
    {
        let elector = coordinator.elector(election)?;
        let tick = self.tick_at(self.clock.now()).ok_or_else(|| {
            Error::invalid_config(format!(
                "the schedule \"{}\" has had no tick yet: set the clock",
                self.schedule
            ))
        })?;
        self.warn_if_out_of_step(tick);
        let runner = Runner::new(self, Some(tick), work);
        // The leader may never resign, so the checkpoint is read while this process waits.
        let done_elsewhere = async {
            let mut backoff = Backoff::default();
            loop {
                if !elector.status().is_leader()
                    && let Some(state) = read(coordinator, election).await?
                    && state.is_done_with(tick)
                {
                    return Ok(state);
                }
                sleep(backoff.next_delay()).await;
            }
        };
        let shutdown = async {
            tokio::select! {
                biased;
                _ = shutdown => {}
                end = done_elsewhere => runner.finish(end),
            }
        };
        let Some(state) = runner.run(&*elector, shutdown, candidate).await? else { return Ok(Once::Stopped) };
        self.refuse_future(&state, election)?;
        let own = *runner.own_attempt.lock();
        Ok(match state.last {
            Some(last) if own == Some((tick, last.attempts)) && last.tick == tick => {
                Once::Ran(tick, last.outcome)
            }
            Some(last) if last.tick >= tick => Once::AlreadyDone(tick),
            _ => Once::Skipped(tick),
        })
    }

    fn refuse_future(&self, state: &State, election: &str) -> Result<()> {
        let now = self.clock.now();
        let Some(tick) = state.tick_in_future(now) else { return Ok(()) };
        counter!("election_job_tick_in_future_total", "election" => election.to_owned()).increment(1);
        // If this process has reported that tick, its gauges would hide those of the next leader.
        report(election, None, None);
        Err(Error::new(Kind::Refused, Operation::Lead).with_election(election).with_message(format!(
            "the saved tick {tick} lies in the future (it is {} here), and no tick runs before it: correct the clock \
             that is wrong, and only if the clock that saved it was ahead, run `elect checkpoint --rewind {election}`",
            Tick::floor(now)
        )))
    }
}

/// Mends a saved tick that lies [in the future](State::tick_in_future): the schedule goes on from the time of `clock`, and
/// the cursor is kept. Returns `None` if no tick lies in the future.
///
/// Correct the clocks first. **The ticks that ran early run again** when their time comes. If it is `clock` that is
/// behind, so do ticks that have finished on time.
///
/// This campaigns, if there is something to mend. The job's processes can keep running: a leader that finds such a tick
/// resigns.
///
/// # Errors
/// [`Refused`](Kind::Refused) if the checkpoint is not a schedule's, and the errors of [`lead`](ElectorExt::lead) and
/// [`save_checkpoint`](LeadershipHandle::save_checkpoint).
///
/// # Cancel safety
/// If the future is dropped, the schedule may or may not be rewound.
pub async fn rewind(
    coordinator: &dyn Coordinator,
    election: &str,
    candidate: Candidate,
    clock: &WallClock,
) -> Result<Option<Rewound>> {
    if read(coordinator, election).await?.and_then(|state| state.tick_in_future(clock.now())).is_none() {
        return Ok(None);
    }
    let mend = |leadership: LeadershipHandle| async move {
        let Some(mut state) = State::read(&leadership.load_checkpoint().await?)? else { return Ok(None) };
        let Some(tick) = state.tick_in_future(clock.now()) else { return Ok(None) };
        let now = Tick::floor(clock.now());
        state.handled = now;
        state.last = state.last.filter(|last| last.tick <= now);
        state.last_success = state.last_success.filter(|tick| *tick <= now);
        leadership.save_checkpoint(state.encode()?).await?;
        Ok(Some(Rewound { from: tick, to: now }))
    };
    coordinator.elector(election)?.lead(candidate, mend).await?
}

async fn read(coordinator: &dyn Coordinator, election: &str) -> Result<Option<State>> {
    State::read(&retry(|| coordinator.checkpoint(election)).await?)
        .map_err(|error| error.with_election(election))
}

fn report(election: &str, due: Option<Tick>, last_success: Option<Tick>) {
    let seconds = |tick: Option<Tick>| tick.map_or(0.0, |tick| tick.unix_seconds() as f64);
    let labels = [("election", election.to_owned())];
    gauge!("election_job_due_timestamp_seconds", &labels).set(seconds(due));
    gauge!("election_job_last_success_timestamp_seconds", &labels).set(seconds(last_success));
}

/// Lets the watchdog end the leadership if the scheduler hangs for much longer than `wait`.
fn expect_progress(leadership: &LeadershipHandle, wait: Duration) {
    leadership.restart_watchdog(wait.saturating_add(leadership.timing().ttl * 2 + PATIENCE));
}

/// One call of `run_until` or `run_once`, through all its leaderships.
struct Runner<'a, W> {
    job: &'a Job,
    /// The last tick to run, in `run_once`.
    only: Option<Tick>,
    work: Mutex<W>,
    /// The tick and the number of this process's latest attempt.
    own_attempt: Mutex<Option<(Tick, u32)>>,
    /// Why it campaigns no more: `only` is done, or an error that no retry mends.
    end: Mutex<Option<Result<State>>>,
    ended: Notify,
}

impl<'a, W, F, E> Runner<'a, W>
where
    W: FnMut(Run) -> F + Send,
    F: Future<Output = Result<(), E>> + Send,
    E: Display + Send,
{
    fn new(job: &'a Job, only: Option<Tick>, work: W) -> Self {
        let work = Mutex::new(work);
        Self { job, only, work, own_attempt: Mutex::default(), end: Mutex::default(), ended: Notify::new() }
    }

    fn finish(&self, end: Result<State>) {
        self.end.lock().get_or_insert(end);
        self.ended.notify_one();
    }

    /// Returns `None` after a shutdown.
    async fn run(
        &self,
        elector: &dyn Elector,
        shutdown: impl Future + Send,
        candidate: Candidate,
    ) -> Result<Option<State>> {
        let shutdown = async {
            tokio::select! {
                _ = shutdown => {}
                () = self.ended.notified() => {}
            }
        };
        let election = elector.election().as_str();
        let lead = |leadership| async move {
            match self.lead(leadership).await {
                // Resigning gives a process with a better clock its turn, or `rewind`.
                Ok(Some(state)) if self.only.is_none() => return self.job.refuse_future(&state, election),
                Ok(Some(state)) => self.finish(Ok(state)),
                // The fault may be this host's, so another gets its turn.
                Ok(None) => {}
                Err(error)
                    if error.is_retryable() || matches!(error.kind(), Kind::NotLeader | Kind::Closed) => {}
                Err(error) => self.finish(Err(error.with_election(election))),
            }
            Ok(())
        };
        elector.lead_until(shutdown, candidate, lead).await?;
        self.end.lock().take().transpose()
    }

    /// Runs ticks until the leadership ends, which is an error, or until `only` is done or the saved tick lies in the future.
    /// Otherwise it returns `None` after a failed attempt.
    async fn lead(&self, leadership: LeadershipHandle) -> Result<Option<State>> {
        let job = self.job;
        let store = &Arc::new(self.load(leadership).await?);
        let leadership = &store.leadership;
        let mut has_failed = false;
        loop {
            expect_progress(leadership, Duration::ZERO);
            let state = store.state();
            let time = job.clock.now();
            if state.tick_in_future(time).is_some() {
                return Ok(Some(state));
            }
            let next = job.schedule.after(state.handled);
            let unfinished = state.unfinished();
            report(
                leadership.election().as_str(),
                unfinished.map(|last| last.tick).or(next),
                state.last_success,
            );
            if self.only.is_some_and(|tick| state.is_done_with(tick)) {
                return Ok(Some(state));
            }
            if has_failed {
                return Ok(None);
            }
            leadership.check()?;

            let now = Tick::floor(time);
            let until = self.only.unwrap_or(now);
            if let Some(last) = unfinished {
                match job.verdict(last, false, Duration::ZERO) {
                    Outcome::Started => has_failed = self.attempt(store, last).await?,
                    outcome => conclude(store, LastTick { outcome, ..last }).await?,
                }
            } else if let Some(tick) = job.due(state.handled, until, now) {
                if let Some(from) = next.filter(|next| *next < tick) {
                    tracing::warn!(%from, before = %tick, "skipping missed ticks");
                }
                let first = LastTick { tick, outcome: Outcome::Started, attempts: 0, stopped: 0 };
                has_failed = self.attempt(store, first).await?;
            } else if self.only.is_some() || next.is_some_and(|next| next <= now) {
                tracing::warn!(%until, "skipping missed ticks, which are too late");
                store.save(|state| state.handled = until).await?;
            } else {
                let left = next.and_then(|next| next.time().duration_since(time).ok());
                leadership.sleep(left.unwrap_or(Duration::MAX).min(READ_CLOCK_EVERY)).await?;
            }
        }
    }

    /// Loads the state, and saves it if it is new or has changed.
    async fn load(&self, leadership: LeadershipHandle) -> Result<Store> {
        expect_progress(&leadership, Duration::ZERO);
        let checkpoint = retry(|| leadership.load_checkpoint()).await?;
        let loaded = State::read(&checkpoint)?;
        let now = Tick::floor(self.job.clock.now());
        let mut state = self.job.adopt(loaded.clone(), self.only.map_or(now, |tick| tick.minus(1)));
        if checkpoint.may_be_stale && self.job.is_at_most_once {
            state.handled = state.handled.max(now).max(self.only.unwrap_or(now));
            tracing::warn!(until = %state.handled, "the checkpoint may be stale: skipping ticks that may have run");
        }
        let has_changed = loaded.as_ref() != Some(&state);
        let store = Store::new(leadership, state);
        if has_changed || checkpoint.may_be_stale {
            store.save(|_| ()).await?;
        }
        Ok(store)
    }

    /// Makes the attempt after `last`, and saves what has become of it. Returns whether it has failed.
    async fn attempt(&self, store: &Arc<Store>, last: LastTick) -> Result<bool> {
        let job = self.job;
        let leadership = &store.leadership;
        let mut last = LastTick { attempts: last.attempts.saturating_add(1), ..last };
        let before = store.state();
        store.save(|state| state.record(last)).await?;
        if let Err(loss) = leadership.check() {
            // The stop began during the save. The work has not run, so the successor may start it.
            store.save(|state| *state = before).await?;
            return Err(loss.into());
        }

        *self.own_attempt.lock() = Some((last.tick, last.attempts));
        let span = tracing::info_span!("job", tick = %last.tick, attempt = last.attempts);
        let run = Run::new(store.clone(), last, job.timeout);
        let limit = job.timeout.saturating_add(job.grace);
        expect_progress(leadership, limit);
        let work = async {
            let work = (self.work.lock())(run.clone());
            work.await.map_err(|error| format!("{error:#}"))
        };
        let returned = timeout(limit, AssertUnwindSafe(work).catch_unwind()).instrument(span).await;
        expect_progress(leadership, Duration::ZERO);

        let is_complete = run.end();
        let failure = match (returned, run.check().err()) {
            (Ok(Ok(Ok(()))), stop) if is_complete || stop.is_none() => {
                return conclude(store, LastTick { outcome: Outcome::Finished, ..last })
                    .await
                    .map(|()| false);
            }
            (Ok(Err(_)), _) => "the work has panicked".to_owned(),
            (Ok(_), Some(Stop::Leadership(_))) => {
                last.stopped += 1;
                let outcome = job.verdict(last, false, Duration::ZERO);
                return conclude(store, LastTick { outcome, ..last }).await.map(|()| false);
            }
            (Ok(Ok(Err(error))), None) => error,
            _ => Stop::TimedOut.to_string(),
        };
        tracing::warn!(tick = %last.tick, attempt = last.attempts, error = failure, "the attempt has failed");
        let pause = job.pause_after(last);
        match job.verdict(last, true, pause) {
            // It waits as the leader, because a successor would start at once.
            Outcome::Started => leadership.sleep(pause).await?,
            outcome => conclude(store, LastTick { outcome, ..last }).await?,
        }
        Ok(true)
    }
}

/// Saves, logs and counts what has become of a tick.
async fn conclude(store: &Store, last: LastTick) -> Result<()> {
    store.save(|state| state.record(last)).await?;
    let LastTick { tick, outcome, attempts, .. } = last;
    match outcome {
        Outcome::Started => {
            tracing::info!(%tick, "the tick was interrupted, and the next leader repeats it");
            return Ok(());
        }
        Outcome::Finished => tracing::info!(%tick, attempts, "the tick has finished"),
        Outcome::Failed => tracing::error!(%tick, attempts, "the tick has failed, and is not repeated"),
        Outcome::Interrupted => tracing::warn!(%tick, "the tick was interrupted, and is not repeated"),
    }
    let election = store.leadership.election().to_string();
    counter!("election_job_ticks_total", "election" => election, "outcome" => outcome.to_string())
        .increment(1);
    Ok(())
}
