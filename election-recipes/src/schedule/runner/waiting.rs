//! What a job's process does while it waits in the queue. The leader may never resign, so it reads the checkpoint.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use election_core::recipe::{CandidateExt, ErrorExt, profile, request_turn};
use election_core::{Backoff, CandidateStatus, Error, ErrorKind, Health, Operation, Result};
use futures::FutureExt;
use tokio::time::{Instant, sleep, timeout};

use super::{Activity, Goal, READ_CLOCK_EVERY, Runner, STARTING};
use crate::schedule::store::{read, retry};
use crate::schedule::tick::Tick;

/// The longest time between two looks at what the leader does.
const LOOK_EVERY: Duration = Duration::from_secs(60);

/// How many ticks have a waiting one-shot process, however long the catch-up is. The latest make up the others.
const MAX_WAITING_TICKS: u32 = 3;

/// After this long a process that is away looks at the record, which the service may have lost.
const LONGEST_ABSENCE: Duration = Duration::from_secs(3600);

impl Runner<'_> {
    /// Waits for as long as this process is [away](Activity::Away), unless its clock is set back to before that began.
    pub(super) async fn stay_away(&self) {
        let Activity::Away(until) = *self.activity.borrow() else { return };
        let left = self.job.clock.now();
        while (left..until.min(left + LONGEST_ABSENCE)).contains(&self.job.clock.now()) {
            sleep(READ_CLOCK_EVERY).await;
        }
        self.activity.send_replace(Activity::Waiting);
    }

    /// Returns when this process should campaign no more. It sends no request while the process leads.
    pub(super) async fn wait(&self) -> Result<()> {
        let mut activity = self.activity.subscribe();
        loop {
            activity.wait_for(|activity| *activity == Activity::Waiting).map(drop).await;
            let end = async {
                match self.goal {
                    Goal::Every => pending().await,
                    Goal::One(tick) => self.wait_for_tick(tick).await,
                    Goal::Again(rerun) => {
                        // A rerun that will be refused should move no leader.
                        self.permit(rerun, read(self.coordinator, self.election).await?.0)?;
                        self.ask_for_turn().await
                    }
                    Goal::Now => {
                        // The read fails if the checkpoint is not a job's, and then no leader should move either.
                        read(self.coordinator, self.election).await?;
                        self.ask_for_turn().await
                    }
                }
            };
            tokio::select! {
                biased;
                _ = activity.changed() => {}
                end = end => return end,
                never = self.warn_of_obstacles() => match never {},
            }
        }
    }

    /// Waits until another process is done with `tick`, or until it is time to give up.
    async fn wait_for_tick(&self, tick: Tick) -> Result<()> {
        let unreachable = profile(self.coordinator)?.ttl * 2;
        let mut backoff = Backoff::default();
        let mut in_the_way = None;
        let mut queued = Instant::now();
        let why = loop {
            let Ok(read) = timeout(unreachable, read(self.coordinator, self.election)).await else {
                if self.is_overdue(tick, self.unsaved().is_some()) {
                    break "the service cannot be reached".to_owned();
                }
                continue;
            };
            let (state, _) = read?;
            if let Some(end) = state.as_ref().and_then(|state| self.result(state, tick)) {
                return end;
            }
            let running = state.and_then(|state| state.unfinished()).map(|last| last.tick);
            if !self.is_overdue(tick, running == Some(tick)) {
                (in_the_way, queued) = (None, Instant::now());
            } else if let Some(why) = in_the_way {
                // Only after one more read, because seeing a leader alive takes a while.
                break why;
            } else {
                let queue = self.coordinator.live_candidates(self.election).await.unwrap_or_default();
                if queue.iter().any(|candidate| candidate.id == self.candidate.id().as_str()) {
                    queued = Instant::now();
                }
                let shut_out =
                    (queued.elapsed() > unreachable).then(|| "this process cannot join the queue".to_owned());
                in_the_way = self.in_the_way(&queue, running).or(shut_out);
                if in_the_way.is_some() {
                    continue;
                }
            }
            sleep(backoff.next_delay()).await;
        };
        Err(Error::new(ErrorKind::Timeout, Operation::Lead)
            .with_message(format!("gave up waiting for the tick {tick}, which is overdue: {why}")))
    }

    /// A tick that has started in time may end late.
    fn is_overdue(&self, tick: Tick, has_started: bool) -> bool {
        let job = self.job;
        let waiting = job.catch_up.min(MAX_WAITING_TICKS) as usize;
        let is_superseded = job.schedule.ticks(tick, job.now()).nth(waiting - 1).is_some();
        let is_too_late = !has_started && tick <= job.too_late(Duration::ZERO);
        (is_superseded || is_too_late) && self.began.elapsed() >= STARTING
    }

    /// Why this process will not lead soon. A dead leader does not count: it may stay until a candidate has outwaited it.
    fn in_the_way(&self, queue: &[CandidateStatus], running: Option<Tick>) -> Option<String> {
        if let Some(reason) = self.candidate.health().and_then(Health::unfit_reason) {
            return Some(format!("this process is unfit ({reason})"));
        }
        let own = self.candidate.id().as_str();
        let is_behind = queue.iter().skip(1).any(|candidate| candidate.id == own);
        let leader = queue.first().filter(|first| first.token.is_some() && (first.id != own || is_behind));
        leader.map(|leader| match running {
            Some(tick) => still_runs(&leader.id, tick),
            None => format!("the leader, {:?}, has not started it", leader.id),
        })
    }

    /// Asks each leader to resign after its tick, until this process leads.
    async fn ask_for_turn(&self) -> Result<()> {
        loop {
            retry(|| request_turn(self.coordinator, self.election)).await?;
            sleep(Duration::from_millis(500)).await;
        }
    }

    /// Logs what keeps this process's ticks from running.
    async fn warn_of_obstacles(&self) -> Infallible {
        let look = || self.obstacle().map(|found| found.unwrap_or_else(|error| Some(error.reason())));
        let mut pause = STARTING;
        loop {
            sleep(pause).await;
            pause = (pause * 4).min(LOOK_EVERY);
            let Some(obstacle) = look().await else { continue };
            // A new leader needs a moment for its first save, and on a store must win it against those that join.
            sleep(profile(self.coordinator).map_or(STARTING, |profile| profile.timeout).max(STARTING * 2))
                .await;
            if look().await.as_ref() == Some(&obstacle) {
                tracing::warn!(election = self.election, "the job waits: {obstacle}");
            }
        }
    }

    async fn obstacle(&self) -> Result<Option<String>> {
        let queue = retry(|| self.coordinator.candidates(self.election)).await?;
        let (state, saved_by) = read(self.coordinator, self.election).await?;
        let Some(leader) = queue.first().filter(|first| first.token.is_some()) else { return Ok(None) };
        let id = &leader.id;
        let Some(state) = state.filter(|_| saved_by == leader.token) else {
            return Ok(Some(format!(
                "the leader, {id:?}, runs no scheduled job, so no tick runs: give the job an election of its own"
            )));
        };
        if state.was_scheduled() {
            *self.seen.lock() = Some(state.clone());
        }
        let running = state.unfinished().map(|last| last.tick);
        Ok(match self.goal {
            _ if state
                .last_run
                .as_ref()
                .is_some_and(|run| run.manual && run.host == *id && run.duration_ms.is_none())
                && leader.priority == u64::MAX =>
            {
                Some(format!("the leader, {id:?}, is still at a run by hand"))
            }
            Goal::Again(_) | Goal::Now => running.map(|running| still_runs(id, running)),
            _ if !state.is_retired && !state.follows(&self.job.schedule, state.handled) => {
                Some(format!("the leader, {id:?}, {}", self.mismatch(&state)))
            }
            Goal::One(tick) => {
                running.filter(|running| *running < tick).map(|running| still_runs(id, running))
            }
            Goal::Every => None,
        })
    }
}

fn still_runs(leader: &str, tick: Tick) -> String {
    format!("the leader, {leader:?}, is still at the tick {tick}")
}
