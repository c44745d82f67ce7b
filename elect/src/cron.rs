//! `elect cron`: runs a command once for each tick of a schedule.

use anyhow::Result;
use clap::Args;
use election::schedule::{Schedule, Tick};

use crate::{
    job::{Goal, Job, JobOptions},
    options::Global,
    supervise::{input::Input, signals::Signals, supervisor::Supervision},
};

/// Runs COMMAND once for each tick of SCHEDULE, on one of the machines
///
/// Start it on every machine. It stays running, and the leader supervises each run as `elect run` does. The election's
/// checkpoint records each tick, so one that has finished does not run again. One that was interrupted does, unless you
/// give --at-most-once.
///
/// Besides the variables of `elect run`, COMMAND finds ELECT_TICK, such as 2030-01-31T03:00:00Z, and ELECT_ATTEMPT. Use
/// the tick as the idempotency key of what COMMAND does. Every run gets the same standard input.
///
/// For several jobs use `elect crontab`, which needs one process and one session for all.
#[derive(Debug, Args)]
pub(crate) struct Cron {
    /// A cron expression, such as '0 3 * * *', with the seconds first if it has six fields; or @daily, '@every 90s'
    schedule: String,
    /// The time zone of the cron expression, such as Europe/Berlin [default: UTC, and never the machine's]
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
    /// Runs the tick that is due, unless another machine has, and exits: for crontabs, systemd timers and CronJobs
    ///
    /// The exit code is 0 only if the tick has finished, here or elsewhere. Otherwise it is that of the last attempt that
    /// has failed here, 75 if it has given up waiting, or 1.
    ///
    /// Put a line with |, && or > inside COMMAND, as in -- sh -c 'a && b'. What stands outside runs on every machine.
    #[arg(long)]
    once: bool,
    /// Runs COMMAND now, on this machine, and exits with its code. That is no tick, and the schedule does not change
    ///
    /// Add it to the job's usual command line. It waits for a run that is under way. ELECT_TICK is the time of the start,
    /// with a fraction of a second.
    #[arg(long)]
    now: bool,
    /// Makes one more attempt at a tick that has failed or was skipped, such as 2030-01-31T03:00:00Z, and exits
    ///
    /// Add it to the job's usual command line. COMMAND runs on this machine, with that ELECT_TICK. The job's other
    /// processes keep running, and make way between two ticks. `elect status` lists the ticks that have not finished.
    #[arg(long, value_name = "TICK")]
    rerun: Option<Tick>,
    /// With --rerun: runs the tick even if it has finished, or may have
    #[arg(long, requires = "rerun")]
    force: bool,
    #[command(flatten)]
    job: JobOptions,
    #[command(flatten)]
    supervision: Supervision,
}

impl Cron {
    pub(crate) async fn execute(self, global: &Global) -> Result<u8> {
        // First of all: process 1 of a container ignores signals that it does not catch.
        let signals = Signals::catch()?;
        let schedule = match &self.time_zone {
            Some(zone) => Schedule::cron(&self.schedule, zone)?,
            None => self.schedule.parse()?,
        };
        let goal = match self.rerun {
            Some(tick) => Goal::Again { tick, force: self.force },
            None if self.now => Goal::Now,
            None if self.once => Goal::Due,
            None => Goal::Every,
        };
        let job = Job { program: self.supervision.program(), schedule, options: self.job, retries: true };
        job.run_alone(goal, Input::repeatable(), &self.supervision.session, global, signals).await
    }
}
