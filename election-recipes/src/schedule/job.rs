//! [`Job`]: the settings of a scheduled job.

use std::time::Duration;

use election_core::{Backoff, Candidate, Coordinator, ElectionName, Result, WorkerBuilder};

use super::clock::WallClock;
use super::expression::Schedule;

/// A scheduled job: a [`Schedule`], and the settings for running its ticks. Start the job with
/// [`spawn`](Self::spawn), [`run`](Self::run) or [`run_once`](Self::run_once).
///
/// A leader runs one tick at a time. A tick is *missed* if it becomes due while there is no leader, or while
/// an earlier tick is still running. By default the most recent missed tick is run, however late it is.
#[derive(Debug, Clone)]
#[must_use]
pub struct Job {
    pub(super) coordinator: Coordinator,
    pub(super) election: ElectionName,
    pub(super) worker: WorkerBuilder,
    pub(super) schedule: Schedule,
    pub(super) is_at_most_once: bool,
    pub(super) keeps_cursor: bool,
    pub(super) attempts: u32,
    pub(super) backoff: Backoff,
    pub(super) timeout: Duration,
    pub(super) grace: Duration,
    pub(super) drain: Duration,
    pub(super) max_lateness: Duration,
    pub(super) catch_up: u32,
    pub(super) tolerance: Duration,
    pub(super) clock: WallClock,
}

impl Job {
    /// Creates a job that runs in the election `name`. Use that election for nothing else. This sends no request.
    ///
    /// By default the job runs each tick at least once: an attempt that fails or is interrupted is repeated.
    ///
    /// # Errors
    /// [`InvalidConfig`](election_core::ErrorKind::InvalidConfig) if the name is [invalid](ElectionName).
    pub fn new(coordinator: &Coordinator, name: &str, schedule: Schedule) -> Result<Self> {
        Ok(Self {
            coordinator: coordinator.clone(),
            worker: coordinator.worker(name),
            election: ElectionName::new(name)?,
            schedule,
            is_at_most_once: false,
            keeps_cursor: false,
            attempts: 3,
            backoff: Backoff::new(Duration::from_secs(1), Duration::from_secs(60)),
            timeout: Duration::MAX,
            grace: Duration::from_secs(10),
            drain: Duration::from_secs(10),
            max_lateness: Duration::MAX,
            catch_up: 1,
            tolerance: Duration::from_secs(10),
            clock: WallClock::system(),
        })
    }

    /// Sets the candidate, as [`WorkerBuilder::candidate`] does.
    pub fn candidate(self, candidate: Candidate) -> Self {
        Self { worker: self.worker.candidate(candidate), ..self }
    }

    /// Makes the job stop when `future` completes, as [`WorkerBuilder::stop_on`] does.
    pub fn stop_on(self, future: impl Future + Send + 'static) -> Self {
        Self { worker: self.worker.stop_on(Box::pin(future)), ..self }
    }

    /// Makes the job start each tick at most once. A tick that fails or is interrupted is not repeated.
    ///
    /// After an event such as a database failover, the checkpoint
    /// [may be stale](election_core::Checkpoint::may_be_stale), and may omit ticks that have already run. To
    /// avoid repeating them, the job skips every tick up to the time at which the
    /// [service recovered](election_core::Checkpoint::epoch_age), plus the [tolerance](Self::tolerance).
    pub fn at_most_once(self) -> Self {
        Self { is_at_most_once: true, ..self }
    }

    /// Makes every run start from the [cursor](super::Run::cursor) that was saved last, even if an earlier tick
    /// saved it. By default each tick starts with an empty cursor.
    ///
    /// Use this for work that continues from tick to tick, such as exporting the rows that are new since the
    /// previous export.
    pub fn keep_cursor(self) -> Self {
        Self { keeps_cursor: true, ..self }
    }

    /// Sets how many attempts a tick gets before it counts as failed. The default is 3, and 0 counts as 1.
    ///
    /// An error, a panic, a timeout, a crash and a lost leadership each use up an attempt. A shutdown or a transfer does not,
    /// but the tick also fails when five attempts in a row are stopped without changing the [cursor](super::Run::cursor).
    ///
    /// After a failed attempt, the leader waits for the backoff delay, resigns and campaigns again. This lets
    /// a waiting process make the next attempt or run the next tick, so that one broken host cannot fail
    /// every tick.
    pub fn attempts(self, attempts: u32) -> Self {
        Self { attempts: attempts.max(1), ..self }
    }

    /// Sets the delay after a failed attempt. By default the delay grows from one second to one minute.
    pub fn backoff(self, backoff: Backoff) -> Self {
        Self { backoff, ..self }
    }

    /// Sets how long an attempt may run before it is [told to stop](super::Run::cancelled). An attempt that is stopped this
    /// way counts as failed.
    ///
    /// By default there is no limit, so work that hangs blocks all later ticks. The leader logs a warning
    /// when work runs for longer than the schedule's period. Without a timeout, it also warns after an hour.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Sets the grace period: how long the work may continue after its timeout before it is dropped. The
    /// default is 10 s, and `Duration::MAX` means that the work is never dropped. Work that blocks its thread
    /// cannot be dropped, so the process loses the leadership shortly after the grace period.
    pub fn grace(self, grace: Duration) -> Self {
        Self { grace, ..self }
    }

    /// Sets the *drain time*: how long running work may continue at a shutdown or when the leader steps down, before it
    /// is [told to stop](super::Run::cancelled). The default is 10 s: keep it well below the time after which systemd,
    /// Docker or Kubernetes kills the process.
    ///
    /// If the library [handles the signals](election_core::shutdown_signal), Ctrl-C or a second signal ends this wait.
    pub fn drain(self, drain: Duration) -> Self {
        Self { drain, ..self }
    }

    /// Sets how long after its tick an attempt may start, in whole seconds. After that time, a tick that has
    /// not started is skipped, and a tick that failed or was interrupted is not repeated. By default there is
    /// no limit.
    pub fn max_lateness(self, max_lateness: Duration) -> Self {
        Self { max_lateness, ..self }
    }

    /// Sets how many ticks are run when several are due, for example after an outage. The most recent `ticks` are run,
    /// oldest first, and the rest are skipped. The default is 1, 0 counts as 1, and `u32::MAX` means all.
    pub fn catch_up(self, ticks: u32) -> Self {
        Self { catch_up: ticks.max(1), ..self }
    }

    /// Sets how far the clocks of the processes may differ, in whole seconds. The default is 10 s.
    ///
    /// [`run_once`](Self::run_once) may be called up to this long before its tick. A saved tick that lies more than
    /// this far [in the future](super::State::tick_in_future) is an error.
    pub fn tolerance(self, tolerance: Duration) -> Self {
        Self { tolerance, ..self }
    }

    /// Sets the wall clock, for tests.
    pub fn clock(self, clock: WallClock) -> Self {
        Self { clock, ..self }
    }
}
