//! [`Runner`]: one process's part in a job, through all its leaderships and the waits between them.

mod leading;
mod recovery;
mod waiting;

use std::time::{Duration, SystemTime};

use election_core::recipe::{ErrorExt, Failure, Mutex, WorkerContext};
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

/// For this long after its start, a one-shot process does not count its tick as missed.
const STARTING: Duration = Duration::from_secs(1);

/// How often a wait reads the wall clock, which may have been stepped.
const READ_CLOCK_EVERY: Duration = Duration::from_secs(1);

/// The ticks for which the process was started.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Goal {
    Every,
    /// This one, and the earlier ones that are due.
    One(Tick),
    Again(Rerun),
    /// None: it makes one run beside the schedule.
    Now,
}

/// What the process is doing.
#[derive(Clone, Copy, PartialEq)]
enum Activity {
    /// It does not lead.
    Waiting,
    /// It stays out of the election until this time, shortly before the next tick.
    Away(SystemTime),
    /// It leads, and is between two attempts.
    Leading,
    /// The work runs.
    Attempting,
    /// The work runs, and the process stops when it has returned, or when the drain time is over.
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
    /// This process's latest attempt. It is kept, because its leadership may end before its outcome is saved.
    latest: Mutex<Option<Run>>,
    /// The record as last seen, in case the service loses it.
    seen: Mutex<Option<State>>,
    /// The attempt that this process last postponed after an outage. It postpones each attempt only once.
    postponed: Mutex<Option<LastTick>>,
    activity: watch::Sender<Activity>,
    /// Why it campaigns no more: its goal is reached or out of reach, or an error that no retry mends.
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

    /// With a tick as the goal, it succeeds only if that has finished.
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
        let (lead, drain) = (|leadership| self.lead(leadership), |why| self.drain(why));
        let led = self.context.lead(done, lead, drain, || self.stay_away()).await;
        if let Some(run) = self.unsaved().filter(|run| run.ending() == Some(Ending::Finished)) {
            tracing::warn!(election, tick = %self.job.schedule.in_zone(run.tick()), "the work has succeeded, but saving that was not confirmed");
        }
        let end = self.end.lock().take().or(led.err().map(Err));
        let end = match self.goal {
            Goal::Every => end.unwrap_or(Ok(())),
            Goal::One(tick) | Goal::Again(Rerun { tick, .. }) if self.has_finished(tick) => Ok(()),
            Goal::One(tick) | Goal::Again(Rerun { tick, .. }) => end.unwrap_or_else(|| {
                let why = format!("the shutdown came before the tick {tick} had finished");
                Err(Error::new(ErrorKind::Closed, Operation::Lead).with_message(why))
            }),
            Goal::Now if self.latest.lock().as_ref().and_then(Run::ending) == Some(Ending::Finished) => {
                Ok(())
            }
            Goal::Now => end.unwrap_or_else(|| {
                Err(Error::new(ErrorKind::Closed, Operation::Lead)
                    .with_message("the shutdown came before the run had finished"))
            }),
        };
        end.map_err(|error| error.with_election(election))
    }

    /// Whether the latest attempt of this process was at `tick`, and has succeeded.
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

    /// Gives an attempt that runs the drain time, before it is told to stop.
    async fn drain(&self, why: StopReason) {
        let (election, drain) = (self.election, self.job.drain);
        let is_attempting = *self.activity.borrow() == Activity::Attempting;
        if let Some(run) = self.unsaved().filter(|_| is_attempting && !drain.is_zero()) {
            tracing::info!(election, tick = %self.job.schedule.in_zone(run.tick()), ?drain, "stopping: waiting for the tick to finish");
            self.activity.send_replace(Activity::Draining(why));
            let _ = timeout(drain, WorkerContext::hurried()).await;
        }
    }

    /// What a one-shot process returns. `None` while something is left to do for its tick.
    fn result(&self, state: &State, tick: Tick) -> Option<Result<()>> {
        if let Err(error) = self.refuse_future(state) {
            return Some(Err(error));
        }
        state.is_done_with(tick).then(|| {
            // That host's tick may be this one, which must then not be run again.
            if let Some(why) = self.job.other_zone_rules(state).filter(|_| state.last_success != Some(tick)) {
                return Err(refused(why));
            }
            match state.gap_at(tick) {
                // It may be another job, whose success is not this one's.
                _ if !state.follows(&self.job.schedule, tick) => Err(refused(format!(
                    "the tick {tick} was left to a leader that {}", self.mismatch(state)
                ))),
                Some(Gap { reason, .. }) => {
                    let remedy = if reason.is_in_doubt() { Remedy::ForcedRerun(tick) } else { Remedy::Rerun(tick) };
                    Err(remedy.after(format!("{}: to start it now,", Gap::of(tick, reason))))
                }
                None if state.outcome(tick) == Some(Outcome::Finished) => Ok(()),
                None => Err(Remedy::ForcedRerun(tick).after(format!(
                    "the schedule \"{}\" is past the tick {tick}, and has no record of it: to run it all the same,",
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
            "the saved tick {tick} lies in the future (it is {} here), and no tick runs before it: correct the clock \
             that is wrong, and only if the clock that saved it was ahead,",
            self.job.now(),
        )))
    }
}
