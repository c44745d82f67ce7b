//! [`Runner`]: runs a job in one process, both while the process leads and while it waits to lead.

mod leading;
mod recovery;
mod waiting;

use std::time::Duration;

use election_core::recipe::{Failure, Mutex, WorkerContext};
use election_core::{BoxError, Candidate, Coordinator, Error, ErrorKind, Operation, Result, StopReason};
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

use super::job::Job;
use super::outcome::{Gap, Outcome};
use super::repair::{Remedy, Rerun};
use super::run::{Ending, Run};
use super::state::{LastTick, State};
use super::tick::Tick;
use super::{refused, report};

/// A process in `run_once` runs for at least this long before it may give up on its tick as overdue.
const STARTING: Duration = Duration::from_secs(1);

/// How often a waiting task re-reads the wall clock, in case the clock has been stepped.
const READ_CLOCK_EVERY: Duration = Duration::from_secs(1);

/// The ticks for which the process was started.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Goal {
    /// Every tick of the schedule.
    Every,
    /// The given tick, and any earlier ticks that are due. Such a process is called *one-shot*.
    One(Tick),
    /// A manual rerun of an earlier tick.
    Again(Rerun),
    /// No tick: one manual run outside the schedule.
    Now,
}

/// What the process is doing.
#[derive(Clone, Copy, PartialEq)]
enum Activity {
    /// The process is not the leader.
    Waiting,
    /// The process is the leader, and is between two attempts.
    Leading,
    /// The work is running.
    Attempting,
    /// The work is running, and the process will stop once the work returns or the drain time is over.
    Draining(StopReason),
}

type Work<'a> = Box<dyn FnMut(Run) -> BoxFuture<'a, Result<(), Failure>> + Send + 'a>;

pub(super) struct Runner<'a> {
    job: &'a Job,
    goal: Goal,
    coordinator: &'a Coordinator,
    context: WorkerContext,
    election: &'a str,
    candidate: Candidate,
    work: Mutex<Work<'a>>,
    began: Instant,
    /// This process's latest attempt. The attempt is kept because the leadership may end before the outcome
    /// is saved.
    latest: Mutex<Option<Run>>,
    /// The job's state as this process last saw it, in case the service loses the checkpoint.
    seen: Mutex<Option<State>>,
    /// Before an attempt, this process may wait for another process to save a result for the same tick. This
    /// field holds the last attempt that was delayed in this way, so that no attempt is delayed twice.
    postponed: Mutex<Option<LastTick>>,
    activity: watch::Sender<Activity>,
    /// The final result, set once the process should stop campaigning: its goal is reached or unreachable, or
    /// a non-retryable error has occurred.
    end: Mutex<Option<Result<()>>>,
    ended: Notify,
}

impl<'a> Runner<'a> {
    pub(super) fn new<F, E>(
        job: &'a Job,
        goal: Goal,
        context: WorkerContext,
        mut work: impl FnMut(Run) -> F + Send + 'a,
    ) -> Self
    where
        F: Future<Output = Result<(), E>> + Send + 'a,
        E: Into<BoxError> + 'a,
    {
        Self {
            job,
            goal,
            coordinator: &job.coordinator,
            election: job.election.as_str(),
            candidate: context.candidate().clone(),
            context,
            work: Mutex::new(Box::new(move |run| work(run).map_err(Failure::new).boxed())),
            began: Instant::now(),
            latest: Mutex::default(),
            seen: Mutex::default(),
            postponed: Mutex::default(),
            activity: watch::Sender::new(Activity::Waiting),
            end: Mutex::default(),
            ended: Notify::new(),
        }
    }

    /// Runs the job until it ends. If the goal is a single tick, this returns `Ok` only if that tick
    /// finished.
    pub(super) async fn run(&self) -> Result<()> {
        let election = self.election;
        report::begin(election);
        let done = async {
            tokio::select! {
                biased;
                () = self.ended.notified() => {}
                end = self.wait() => self.finish(end),
            }
        };
        let led = self.context.lead(done, |leadership| self.lead(leadership), |why| self.drain(why)).await;
        if let Some(run) = self.unsaved().filter(|run| run.ending() == Some(Ending::Finished)) {
            tracing::warn!(
                election, tick = %self.job.schedule.in_zone(run.tick()),
                "the tick succeeded, but saving its outcome was not confirmed: unless the job runs at most once, the tick may run again"
            );
        }
        let end = self.end.lock().take().or(led.err().map(Err));
        let end = match self.goal {
            Goal::Every => end.unwrap_or(Ok(())),
            Goal::One(tick) | Goal::Again(Rerun { tick, .. }) if self.has_finished(tick) => Ok(()),
            Goal::One(tick) | Goal::Again(Rerun { tick, .. }) => end.unwrap_or_else(|| {
                let why = format!("the job was shut down before the tick {tick} finished");
                Err(Error::new(ErrorKind::Closed, Operation::Lead).with_message(why))
            }),
            Goal::Now if self.latest.lock().as_ref().and_then(Run::ending) == Some(Ending::Finished) => {
                Ok(())
            }
            Goal::Now => end.unwrap_or_else(|| {
                Err(Error::new(ErrorKind::Closed, Operation::Lead)
                    .with_message("the job was shut down before the manual run finished"))
            }),
        };
        end.map_err(|error| error.with_election(election))
    }

    /// Returns whether this process's latest attempt was for `tick`, and succeeded.
    pub(super) fn has_finished(&self, tick: Tick) -> bool {
        self.latest
            .lock()
            .as_ref()
            .is_some_and(|run| run.tick() == tick && run.ending() == Some(Ending::Finished))
    }

    fn unsaved(&self) -> Option<Run> {
        self.latest.lock().clone().filter(|run| !run.is_settled())
    }

    fn finish(&self, end: Result<()>) {
        self.end.lock().get_or_insert(end);
        self.ended.notify_one();
    }

    /// Lets a running attempt continue for up to the drain time before it is told to stop.
    async fn drain(&self, why: StopReason) {
        let (election, drain) = (self.election, self.job.drain);
        let is_attempting = *self.activity.borrow() == Activity::Attempting;
        if let Some(run) = self.unsaved().filter(|_| is_attempting && !drain.is_zero()) {
            tracing::info!(election, tick = %self.job.schedule.in_zone(run.tick()), ?drain, "stopping: waiting for the tick to finish");
            self.activity.send_replace(Activity::Draining(why));
            let _ = timeout(drain, WorkerContext::force_stop_requested()).await;
        }
    }

    /// Returns the result of `run_once` for `tick`, or `None` while the tick still needs work.
    fn result(&self, state: &State, tick: Tick) -> Option<Result<()>> {
        if let Err(error) = self.refuse_future(state) {
            return Some(Err(error));
        }
        state.is_done_with(tick).then(|| {
            // A host with different time zone rules may have run this same tick at another instant. Do not
            // suggest a rerun in that case.
            if let Some(why) = self.job.other_zone_rules(state).filter(|_| state.last_success != Some(tick)) {
                return Err(refused(why));
            }
            match state.gap_at(tick) {
                // The state may belong to a different job, whose success must not count for this job.
                _ if !state.follows(&self.job.schedule, tick) => Err(refused(format!(
                    "the tick {tick} was handled by a leader that {}",
                    self.mismatch(state)
                ))),
                Some(Gap { reason, .. }) => {
                    let remedy =
                        if reason.is_in_doubt() { Remedy::ForcedRerun(tick) } else { Remedy::Rerun(tick) };
                    Err(remedy.after(format!("{}: to start it now,", Gap::of(tick, reason))))
                }
                None if state.outcome(tick) == Some(Outcome::Finished) => Ok(()),
                None => Err(Remedy::ForcedRerun(tick).after(format!(
                    "the schedule \"{}\" has moved past the tick {tick}, and has no record of its outcome: to run it anyway,",
                    state.schedule
                ))),
            }
        })
    }

    fn mismatch(&self, state: &State) -> String {
        format!(
            "runs the schedule \"{}\", not \"{}\": give all hosts the same schedule and time zone, and each job an \
             election of its own",
            state.schedule, self.job.schedule
        )
    }

    fn refuse_future(&self, state: &State) -> Result<()> {
        let Some(tick) = state.tick_in_future(self.job.clock.now()) else { return Ok(()) };
        report::tick_in_future(self.election);
        Err(Remedy::Rewind.after(format!(
            "the saved tick {tick} lies in the future (this host's time is {}), so no tick runs until then: correct the \
             wrong clock, and only if the clock that saved the tick was ahead,",
            self.job.now(),
        )))
    }
}
