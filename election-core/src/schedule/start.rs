//! The ways to start a [`Job`]: for every tick, for the one that is due, for an earlier one again, and for none.

use futures::FutureExt;

use super::job::Job;
use super::repair::Rerun;
use super::run::Run;
use super::runner::{Goal, Runner};
use super::tick::Tick;
use crate::candidate::Candidate;
use crate::error::{Error, Result};
use crate::failure::BoxError;
use crate::worker::handle::Worker;
use crate::worker::warn_if_dropped;
#[cfg(doc)]
use crate::{ElectorExt, Kind};

/// Which process finished the tick of [`Job::run_once`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Once {
    /// This process ran the tick.
    Ran(Tick),
    /// Another process ran the tick.
    AlreadyDone(Tick),
}

impl Job {
    /// Starts a [`Worker`] that runs `work` for each tick while this process leads. It runs [`lead_until`](Self::lead_until)
    /// in a task of the current runtime, for the [default](Candidate::default) candidate.
    ///
    /// # Errors
    /// [`InvalidConfig`](Kind::InvalidConfig) outside a tokio runtime. [`Worker::shutdown`] returns later errors.
    pub fn spawn<W, F, E>(&self, work: W) -> Result<Worker>
    where
        W: FnMut(Run) -> F + Send + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<BoxError> + 'static,
    {
        self.spawn_with(Candidate::default(), work)
    }

    /// Like [`spawn`](Self::spawn), for this candidate.
    ///
    /// # Errors
    /// As [`spawn`](Self::spawn).
    pub fn spawn_with<W, F, E>(&self, candidate: Candidate, work: W) -> Result<Worker>
    where
        W: FnMut(Run) -> F + Send + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<BoxError> + 'static,
    {
        let job = self.clone();
        Worker::spawn(
            self.coordinator.clone(),
            self.election.clone(),
            candidate,
            |status, shutdown, candidate| {
                async move { Runner::new(&job, Goal::Every, candidate, work).run(Some(&status), shutdown).await }.boxed()
            },
        )
    }

    /// Campaigns, and runs `work` for each tick while this process leads, until `shutdown` completes. In a
    /// new election, the job starts with the next tick, and runs no past ones.
    ///
    /// The requirements on the work are those of [`lead`](ElectorExt::lead). At a shutdown or a transfer, running work
    /// may continue for the [drain time](Self::with_drain). It is then [told to stop](Run::lost), and the leader waits
    /// for it to return, within the job's [timeout](Self::with_timeout). If the leadership is lost, the work is dropped.
    ///
    /// A waiting process checks once a minute that the leader runs this job, and logs a warning if it does not.
    ///
    /// # Errors
    /// The non-retryable errors of [`campaign`](crate::Elector::campaign); [`Refused`](Kind::Refused) if the election's
    /// checkpoint is not a schedule's; [`PermissionDenied`](Kind::PermissionDenied) if it may not be saved;
    /// [`SessionLost`](Kind::SessionLost) if the leadership is lost during the shutdown. Exit the process on error.
    /// Errors of the work are logged, not returned.
    ///
    /// # Cancel safety
    /// As [`lead`](ElectorExt::lead). A running attempt counts as one that has crashed.
    pub fn lead_until<S, W, F, E>(
        &self,
        shutdown: S,
        candidate: Candidate,
        work: W,
    ) -> impl Future<Output = Result<()>> + Send + use<S, W, F, E>
    where
        S: Future + Send,
        W: FnMut(Run) -> F + Send,
        F: Future<Output = Result<(), E>> + Send,
        E: Into<BoxError>,
    {
        let job = self.clone();
        warn_if_dropped(self.election.clone(), async move {
            Runner::new(&job, Goal::Every, candidate, work).run(None, shutdown).await
        })
    }

    /// Runs the tick that is due, unless another process has. Returns `Ok` only if that tick has finished, here or
    /// elsewhere. This is for processes that system cron, systemd timers or CronJobs start on several hosts.
    ///
    /// The due tick is the most recent one, even if the job has never run. To allow for clock differences, the next
    /// tick is chosen instead if it is nearer and within the [tolerance](Self::with_tolerance). The process waits in
    /// the queue until the tick is done or the process is elected. `work` may be called several times: for earlier
    /// ticks that were interrupted or missed, and after a failed attempt.
    ///
    /// So that waiting processes do not pile up, a process gives up when both of these hold:
    ///
    /// - Its tick is overdue: it is [too late](Self::with_max_lateness) to start, it is beyond the
    ///   [catch-up limit](Self::with_catch_up), or three newer ticks are due.
    /// - It will not lead soon: another leader is alive, it has been unable to reach the service or join the queue for
    ///   two TTLs, or it is [unfit](Candidate::with_health).
    ///
    /// # Errors
    /// - [`Refused`](Kind::Refused) if the tick has failed, was interrupted or skipped, or has an unknown outcome; or if the
    ///   saved tick lies [in the future](super::State::tick_in_future). [`State::outcome`](super::State::outcome) tells which.
    /// - [`Timeout`](Kind::Timeout) if it has given up waiting, and [`Closed`](Kind::Closed) if the shutdown came first.
    /// - Those of [`lead_until`](Self::lead_until).
    ///
    /// # Cancel safety
    /// As [`lead_until`](Self::lead_until).
    pub fn run_once<S, W, F, E>(
        &self,
        shutdown: S,
        candidate: Candidate,
        work: W,
    ) -> impl Future<Output = Result<Once>> + Send + use<S, W, F, E>
    where
        S: Future + Send,
        W: FnMut(Run) -> F + Send,
        F: Future<Output = Result<(), E>> + Send,
        E: Into<BoxError>,
    {
        let job = self.clone();
        async move {
            let tick = job.tick_at(job.clock.now()).ok_or_else(|| {
                Error::invalid_config(format!(
                    "the schedule \"{}\" has had no tick yet: set the clock",
                    job.schedule
                ))
            })?;
            let runner = Runner::new(&job, Goal::One(tick), candidate, work);
            runner.run(None, shutdown).await?;
            Ok(if runner.has_finished(tick) { Once::Ran(tick) } else { Once::AlreadyDone(tick) })
        }
    }

    /// Makes one more attempt, in this process, at a tick that has failed or was skipped. Returns `Ok` if it succeeds.
    ///
    /// This is for manual repairs. The work gets the original [tick](Run::tick) and the job's current
    /// [cursor](Run::cursor). It runs as the election's leader, so it does not overlap another run: the current leader
    /// resigns between two ticks. Ticks that become due meanwhile count as missed. The schedule is neither changed nor
    /// moved back.
    ///
    /// ```no_run
    /// # use election_core::schedule::{Job, Rerun, Run};
    /// # use election_core::{Candidate, Result, shutdown_signal};
    /// # async fn report(_: Run) -> std::io::Result<()> { Ok(()) }
    /// # async fn run(job: Job) -> Result<()> {
    /// let tick = Rerun::of("2027-01-05T03:00:00Z".parse()?);
    /// job.rerun(tick, shutdown_signal(), Candidate::new("operator")?, report).await
    /// # }
    /// ```
    ///
    /// # Errors
    /// - [`Refused`](Kind::Refused) if:
    ///   - the attempt fails or is interrupted;
    ///   - the schedule has not started or skipped the tick yet;
    ///   - another tick is partly done, and the job has a saved cursor;
    ///   - the rerun is not [forced](Rerun::force), and the tick has finished, may have, has no outcome yet, or is not
    ///     in the schedule.
    /// - [`Closed`](Kind::Closed) if the shutdown came first.
    /// - Those of [`lead_until`](Self::lead_until).
    ///
    /// # Cancel safety
    /// As [`lead_until`](Self::lead_until). No process repeats an attempt that is cut short.
    pub fn rerun<S, W, F, E>(
        &self,
        tick: Rerun,
        shutdown: S,
        candidate: Candidate,
        work: W,
    ) -> impl Future<Output = Result<()>> + Send + use<S, W, F, E>
    where
        S: Future + Send,
        W: FnMut(Run) -> F + Send,
        F: Future<Output = Result<(), E>> + Send,
        E: Into<BoxError>,
    {
        // Otherwise the job's processes could pass it in the queue, or preempt it.
        let candidate = candidate.with_top_priority();
        let job = self.clone();
        async move { Runner::new(&job, Goal::Again(tick), candidate, work).run(None, shutdown).await }
    }

    /// Runs `work` once, now, in this process. Returns `Ok` if it succeeds.
    ///
    /// That is no tick: only the cursor and the [last run](super::State::last_run) change. [`Run::tick`] is the second of
    /// the start, which may also be a tick, so use [`Run::key`] as the idempotency key. Like a [rerun](Self::rerun), it
    /// waits for a tick that runs, and ticks that become due meanwhile count as missed.
    ///
    /// # Errors
    /// - [`Refused`](Kind::Refused) if the work fails or is interrupted, or if a tick is partly done and the job has a
    ///   saved cursor.
    /// - [`Closed`](Kind::Closed) if the shutdown came first.
    /// - Those of [`lead_until`](Self::lead_until).
    ///
    /// # Cancel safety
    /// As [`rerun`](Self::rerun).
    pub fn run_now<S, W, F, E>(
        &self,
        shutdown: S,
        candidate: Candidate,
        work: W,
    ) -> impl Future<Output = Result<()>> + Send + use<S, W, F, E>
    where
        S: Future + Send,
        W: FnMut(Run) -> F + Send,
        F: Future<Output = Result<(), E>> + Send,
        E: Into<BoxError>,
    {
        let (job, candidate) = (self.clone(), candidate.with_top_priority());
        async move { Runner::new(&job, Goal::Now, candidate, work).run(None, shutdown).await }
    }
}
