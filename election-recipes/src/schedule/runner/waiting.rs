//! The part of a job's runner that is active while the process waits in the queue. The leader may never
//! resign, so a waiting process polls the checkpoint to follow the job's progress.

use std::future::pending;
use std::time::Duration;

use election_core::recipe::{CandidateExt, ErrorExt, profile, request_turn};
use election_core::{Backoff, CandidateStatus, Error, ErrorKind, Health, Operation, Result};
use futures::FutureExt;
use tokio::time::{Instant, sleep, timeout};

use super::{Activity, Goal, Runner, STARTING};
use crate::schedule::store::{read, retry};
use crate::schedule::tick::Tick;

/// The longest interval at which a waiting process checks what the leader is doing.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(60);

/// Limits how many `run_once` processes pile up. A waiting process may give up once this many newer ticks are
/// due, even if the catch-up limit is higher. The processes of the newer ticks then catch up on its tick.
const MAX_WAITING_TICKS: u32 = 3;

impl Runner<'_> {
    /// Returns when this process should stop campaigning. No requests are sent while the process is the
    /// leader.
    pub(super) async fn wait(&self) -> Result<()> {
        let mut activity = self.activity.subscribe();
        loop {
            activity.wait_for(|activity| *activity == Activity::Waiting).map(drop).await;
            let end = async {
                match self.goal {
                    Goal::Every => pending().await,
                    Goal::One(tick) => self.wait_for_tick(tick).await,
                    Goal::Again(rerun) => {
                        // Check first, so that a rerun that will be refused does not displace the leader.
                        self.permit(rerun, read(self.coordinator, self.election).await?.0)?;
                        self.ask_for_turn().await
                    }
                    Goal::Now => {
                        // Read first, so that the leader is not displaced if the checkpoint is not a job's.
                        read(self.coordinator, self.election).await?;
                        self.ask_for_turn().await
                    }
                }
            };
            tokio::select! {
                biased;
                _ = activity.changed() => {}
                end = end => return end,
                never = self.warn_of_obstacles() => never,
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
                // Give up only after reading the state once more. Confirming that the leader is alive takes
                // time, and the tick may have finished meanwhile.
                break why;
            } else {
                let queue = self.coordinator.live_candidates(self.election).await.unwrap_or_default();
                if queue.iter().any(|candidate| candidate.id == self.candidate.id().as_str()) {
                    queued = Instant::now();
                }
                let shut_out = (queued.elapsed() > unreachable)
                    .then(|| "this process cannot join the election".to_owned());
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

    /// Returns whether a process in `run_once` has waited too long for `tick`. The maximum lateness does not
    /// apply to a tick that has already started.
    fn is_overdue(&self, tick: Tick, has_started: bool) -> bool {
        let job = self.job;
        let waiting = job.catch_up.min(MAX_WAITING_TICKS) as usize;
        let is_superseded = job.schedule.ticks(tick, job.now()).nth(waiting - 1).is_some();
        let is_too_late = !has_started && tick <= job.too_late(Duration::ZERO);
        (is_superseded || is_too_late) && self.began.elapsed() >= STARTING
    }

    /// Returns the reason why this process will not lead soon, if any. A dead leader does not count,
    /// because its record may remain until some candidate has waited for its session to expire.
    fn in_the_way(&self, queue: &[CandidateStatus], running: Option<Tick>) -> Option<String> {
        if let Some(reason) = self.candidate.health().and_then(Health::unfit_reason) {
            return Some(format!("the health check reports this process as unfit ({reason})"));
        }
        let own = self.candidate.id().as_str();
        let is_behind = queue.iter().skip(1).any(|candidate| candidate.id == own);
        let leader = queue.first().filter(|first| first.token.is_some() && (first.id != own || is_behind));
        leader.map(|leader| match running {
            Some(tick) => still_runs(&leader.id, tick),
            None => format!("the leader, {:?}, has not started it", leader.id),
        })
    }

    /// Repeatedly asks the current leader to resign once its running tick has ended, until this process
    /// leads.
    async fn ask_for_turn(&self) -> Result<()> {
        loop {
            retry(|| request_turn(self.coordinator, self.election)).await?;
            sleep(Duration::from_millis(500)).await;
        }
    }

    /// Periodically logs a warning if something prevents this process's ticks from running.
    async fn warn_of_obstacles(&self) -> ! {
        let look = || self.obstacle().map(|found| found.unwrap_or_else(|error| Some(error.reason())));
        let mut pause = STARTING;
        loop {
            sleep(pause).await;
            pause = (pause * 4).min(MAX_POLL_INTERVAL);
            let Some(obstacle) = look().await else { continue };
            // Check again before warning. A new leader needs time for its first save, and on a
            // compare-and-swap store that save competes with the writes of joining candidates.
            sleep(profile(self.coordinator).map_or(STARTING, |profile| profile.timeout).max(STARTING * 2))
                .await;
            if look().await.as_ref() == Some(&obstacle) {
                tracing::warn!(election = self.election, "the job is waiting: {obstacle}");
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
        if state.is_scheduled() {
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
                Some(format!("the leader, {id:?}, is still busy with a manual run"))
            }
            Goal::Again(_) | Goal::Now => running.map(|running| still_runs(id, running)),
            _ if state.is_scheduled() && !state.follows(&self.job.schedule, state.handled) => {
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
    format!("the leader, {leader:?}, is still running the tick {tick}")
}
