//! The ways to start a [`Job`]: for every tick, for the tick that is due, and for a manual run.

use election_core::recipe::{CandidateExt, ErrorExt, WorkerContext, boxed_work};
use election_core::{BoxError, Error, Result, Worker};

use super::job::Job;
use super::repair::{Manual, Rerun};
use super::run::Run;
use super::runner::{Goal, Runner};
use super::tick::Tick;
#[cfg(doc)]
use election_core::{ElectorExt, ErrorKind};

/// Which process finished the tick of [`Job::run_once`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Once {
    /// This process ran the tick.
    Ran(Tick),
    /// Another process ran the tick.
    AlreadyDone(Tick),
}

impl Job {
    /// Starts a [`Worker`] that runs `work` for each tick while this process leads. In a new election, the
    /// job starts with the next tick, and runs no earlier ticks.
    ///
    /// The work must meet the same requirements as for [`lead`](ElectorExt::lead). At a shutdown or a
    /// transfer, running work may continue for the [drain time](Self::drain). The work is then
    /// [told to stop](Run::cancelled), and the leader waits for it to return, within the job's
    /// [timeout](Self::timeout). If the leadership is lost, the work is dropped. Errors from the work
    /// are logged, not returned.
    ///
    /// A waiting process checks once a minute that the leader runs this job, and otherwise logs a warning.
    ///
    /// # Errors
    /// [`InvalidConfig`](ErrorKind::InvalidConfig) if called outside a tokio runtime.
    ///
    /// [`Worker::shutdown`] returns later errors. These include [`Refused`](ErrorKind::Refused) if the
    /// election's checkpoint does not belong to a scheduled job, and
    /// [`PermissionDenied`](ErrorKind::PermissionDenied) if the service denies saving the checkpoint at startup.
    pub fn spawn<W, F, E>(&self, work: W) -> Result<Worker>
    where
        W: FnMut(Run) -> F + Send + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<BoxError> + 'static,
    {
        let job = self.clone();
        let work = boxed_work(work);
        WorkerContext::spawn(self.worker.clone(), |context| {
            Ok(async move { Runner::new(&job, Goal::Every, context, work).run().await })
        })
    }

    /// Like [`spawn`](Self::spawn), but runs in the caller's task until the job is [told to stop](Self::stop_on).
    ///
    /// # Errors
    /// The errors of [`spawn`](Self::spawn) and [`Worker::shutdown`]. Exit the process on error.
    ///
    /// # Cancel safety
    /// The same as for [`WorkerBuilder::run`](election_core::WorkerBuilder::run). If the future is dropped, a
    /// running attempt counts as crashed.
    pub fn run<W, F, E>(&self, work: W) -> impl Future<Output = Result<()>> + Send + use<W, F, E>
    where
        W: FnMut(Run) -> F + Send,
        F: Future<Output = Result<(), E>> + Send,
        E: Into<BoxError>,
    {
        let job = self.clone();
        let work = boxed_work(work);
        WorkerContext::run(self.worker.clone(), move |context| async move {
            Runner::new(&job, Goal::Every, context, work).run().await
        })
    }

    /// Runs the tick that is due, unless another process has already run it. Returns `Ok` only if that tick
    /// has finished, in this process or another. Use this method in processes that system cron, systemd
    /// timers or CronJobs start on several hosts.
    ///
    /// The due tick is the most recent one, even if the job has never run. To allow for clock differences, the next
    /// tick is chosen instead if it is nearer and within the [tolerance](Self::tolerance). The process waits in
    /// the queue until the tick is done or the process is elected. `work` may be called several times: for earlier
    /// ticks that were interrupted or missed, and after a failed attempt.
    ///
    /// To keep waiting processes from piling up, a process gives up when both of these conditions hold:
    ///
    /// - Its tick is overdue: it is [too late](Self::max_lateness) to start, it is beyond the
    ///   [catch-up limit](Self::catch_up), or three newer ticks are due.
    /// - The process will not lead soon: another leader is alive, the process has been unable to reach the
    ///   service or join the queue for two TTLs, or it is [unfit](election_core::Candidate::with_health).
    ///
    /// # Errors
    /// - [`Refused`](ErrorKind::Refused) if the tick has failed, was interrupted or skipped, or has an
    ///   unknown outcome; or if the saved tick lies [in the future](super::State::tick_in_future). Use
    ///   [`State::outcome`](super::State::outcome) to distinguish these cases.
    /// - [`InvalidConfig`](ErrorKind::InvalidConfig) if the schedule [needs a time zone](super::Schedule::needs_time_zone).
    ///   Also if it names no zone and the tick has already finished, but a scheduler in another zone could have started
    ///   this process for a later run.
    /// - [`Timeout`](ErrorKind::Timeout) if the process gave up waiting.
    /// - [`Closed`](ErrorKind::Closed) if the job was told to stop before the tick finished.
    /// - The errors of [`run`](Self::run).
    ///
    /// # Cancel safety
    /// The same as for [`run`](Self::run).
    pub fn run_once<W, F, E>(&self, work: W) -> impl Future<Output = Result<Once>> + Send + use<W, F, E>
    where
        W: FnMut(Run) -> F + Send,
        F: Future<Output = Result<(), E>> + Send,
        E: Into<BoxError>,
    {
        let job = self.clone();
        let work = boxed_work(work);
        WorkerContext::run(self.worker.clone(), move |context| async move {
            if job.clock.is_system() && job.schedule.needs_time_zone() {
                return Err(Error::invalid_config(format!(
                    "the schedule \"{0}\" has other ticks in this host's time zone than in UTC: name the zone of the \
                     scheduler that starts this process, as in \"CRON_TZ=UTC {0}\"",
                    job.schedule
                )));
            }
            let started = job.clock.now();
            let tick = job.tick_at(started).ok_or_else(|| {
                Error::invalid_config(format!(
                    "the schedule \"{}\" has no tick before this host's current time: correct the system clock",
                    job.schedule
                ))
            })?;
            let runner = Runner::new(&job, Goal::One(tick), context, work);
            runner.run().await?;
            if runner.has_finished(tick) {
                return Ok(Once::Ran(tick));
            }
            if job.schedule.may_have_been_due_twice(tick, Tick::floor(started)) {
                return Err(Error::invalid_config(format!(
                    "nothing was run, because the latest tick in UTC, {tick}, has finished, but a scheduler in another \
                     time zone may have started this process for a later run: write the schedule as \"CRON_TZ=ZONE {}\", \
                     with the scheduler's zone, such as America/New_York or UTC",
                    job.schedule
                )));
            }
            Ok(Once::AlreadyDone(tick))
        })
    }

    /// Runs `work` once in this process at an operator's request, either to rerun an earlier tick or as an
    /// extra run outside the schedule. Returns `Ok` if the work succeeds.
    ///
    /// See [`Run::cursor`] for the progress that the work starts from. The work runs as the election's leader, so it
    /// does not overlap another run: the current leader resigns between two ticks. Ticks that become due in
    /// the meantime count as missed. The schedule is neither changed nor moved back.
    ///
    /// ```no_run
    /// # use election_recipes::schedule::{Job, Manual, Run};
    /// # async fn report(_: Run) -> std::io::Result<()> { Ok(()) }
    /// # async fn run(job: Job) -> election_core::Result<()> {
    /// job.run_manually(Manual::Rerun("2027-01-05T03:00:00Z".parse()?), report).await
    /// # }
    /// ```
    ///
    /// # Errors
    /// - [`Refused`](ErrorKind::Refused) if:
    ///   - the work fails or is interrupted;
    ///   - another tick is partly done, and the job has a saved cursor;
    ///   - the schedule has not yet started or skipped the tick of a rerun;
    ///   - a rerun is not [forced](Manual::ForcedRerun), and its tick has finished, may have finished, has no
    ///     outcome yet, or is not in the schedule.
    /// - [`Closed`](ErrorKind::Closed) if the job was told to stop before the run finished.
    /// - The errors of [`run`](Self::run).
    ///
    /// # Cancel safety
    /// The same as for [`run`](Self::run). An interrupted manual run is never repeated automatically.
    pub fn run_manually<W, F, E>(
        &self,
        manual: Manual,
        work: W,
    ) -> impl Future<Output = Result<()>> + Send + use<W, F, E>
    where
        W: FnMut(Run) -> F + Send,
        F: Future<Output = Result<(), E>> + Send,
        E: Into<BoxError>,
    {
        let job = self.clone();
        let work = boxed_work(work);
        let goal = match manual {
            Manual::Now => Goal::Now,
            Manual::Rerun(tick) => Goal::Again(Rerun { tick, is_forced: false }),
            Manual::ForcedRerun(tick) => Goal::Again(Rerun { tick, is_forced: true }),
        };
        WorkerContext::run(self.worker.clone(), move |mut context| async move {
            // Use the top priority, so that the job's regular processes can neither overtake this candidate
            // in the queue nor preempt it.
            context.set_candidate(context.candidate().clone().with_top_priority());
            Runner::new(&job, goal, context, work).run().await
        })
    }
}
