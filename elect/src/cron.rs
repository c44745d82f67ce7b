//! `elect cron`: runs a command once for each tick of a schedule.

use anyhow::{Result, ensure};
use clap::Args;
use election::schedule::{Schedule, Tick};

use crate::{
    job::{Goal, Job, JobOptions},
    options::Global,
    supervise::{signals::Signals, supervisor::Supervision},
};

/// Runs COMMAND on one of the machines at each scheduled time (tick) of SCHEDULE
///
/// Start `elect cron` on every machine. It keeps running, and the leader supervises each run as `elect run`
/// does. Each tick is recorded in the election's checkpoint, so a finished tick does not run again. An
/// interrupted tick is repeated, unless you pass --at-most-once.
///
/// In addition to the environment variables of `elect run`, COMMAND gets ELECT_TICK (such as
/// 2030-01-31T03:00:00Z), ELECT_ATTEMPT and ELECT_IDEMPOTENCY_KEY, which names the job and the tick. Every run gets
/// the same standard input.
///
/// Each job needs its own process and session on every machine. For a whole crontab, run a scheduler under
/// `elect run` instead.
#[derive(Debug, Args)]
pub(crate) struct Cron {
    /// A cron expression such as '0 3 * * *' (an optional sixth field, for seconds, comes first), @daily or
    /// '@every 90s'
    schedule: String,
    /// Time zone of the cron expression, such as Europe/Berlin
    /// [default: UTC, regardless of the machine's zone]
    ///
    /// Required with --once if the machine's zone would give the expression other ticks than UTC does.
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
    /// Runs the due tick, unless another machine has run it, and exits. For crontabs, systemd timers and
    /// CronJobs
    ///
    /// The exit code is 0 only if the tick has finished, on any machine. Otherwise it is the code of this
    /// process's last failed attempt, 75 if this process gave up waiting, 125 if it needs --time-zone, or 1.
    ///
    /// Put any |, && or > inside COMMAND, as in -- sh -c 'a && b'. Anything outside COMMAND runs on every
    /// machine.
    #[arg(long)]
    once: bool,
    /// Runs COMMAND now on this machine, and exits with its exit code. The schedule is not affected
    ///
    /// Add this option to the job's usual command line. If the job is already running, elect waits for that
    /// run to end. ELECT_TICK is set to the start time, including fractional seconds.
    #[arg(long)]
    now: bool,
    /// Makes one more attempt at a failed or skipped tick, such as 2030-01-31T03:00:00Z, and exits
    ///
    /// Add this option to the job's usual command line. COMMAND runs on this machine, with ELECT_TICK set to
    /// TICK. The job's other processes keep running, and let this process lead between two ticks.
    /// `elect status` lists the unfinished ticks.
    #[arg(long, value_name = "TICK")]
    rerun: Option<Tick>,
    /// With --rerun, runs the tick even if it has finished or may have finished
    #[arg(long, requires = "rerun")]
    force: bool,
    #[command(flatten)]
    job: JobOptions,
    #[command(flatten)]
    supervision: Supervision,
}

impl Cron {
    pub(crate) async fn execute(self, global: &Global) -> Result<u8> {
        // Install the handlers first: PID 1 in a container ignores signals that it does not handle.
        let signals = Signals::catch()?;
        let schedule = match &self.time_zone {
            Some(zone) => Schedule::cron(&self.schedule, zone)?,
            None => self.schedule.parse()?,
        };
        ensure!(
            !(self.once && schedule.needs_time_zone()),
            "`--once` needs `--time-zone`, because {:?} has other ticks in this machine's time zone than in UTC: pass the \
             zone of the scheduler that starts elect, such as `--time-zone America/New_York` or `--time-zone UTC`",
            self.schedule
        );
        let goal = match self.rerun {
            Some(tick) => Goal::Again { tick, force: self.force },
            None if self.now => Goal::Now,
            None if self.once => Goal::Due,
            None => Goal::Every,
        };
        Job { supervision: self.supervision, schedule, options: self.job }.run(goal, global, signals).await
    }
}
