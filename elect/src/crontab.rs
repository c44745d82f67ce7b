//! `elect crontab`: runs each line of a crontab as a [`Job`](crate::job::Job), all in one session.

mod daemon;
mod file;
mod member;

use std::{iter::successors, path::PathBuf};

use anyhow::{Context, Result};
use clap::Args;
use election::{
    ElectionName,
    schedule::{Tick, WallClock},
};
use serde_json::json;

use crate::{
    crontab_hosts::SUFFIX,
    exit,
    job::{Goal, JobOptions},
    options::Global,
    output,
    supervise::{input::Input, session::SessionOptions, signals::Signals},
};
use file::{Line, Source};

/// Runs a crontab on several machines, so that each scheduled run (tick) of a job happens on only one of them
///
/// Start `elect crontab` on every machine, as a service. FILE is a user crontab, as printed by `crontab -l`.
/// SIGHUP reloads it. Jobs run as the current user, in that user's home directory. Each line of a job's
/// output is prefixed with the job's election name, NAME.cron.JOB.
///
/// A comment directly above a crontab line can set that job's name, --time-zone and job options:
///
/// # elect: --name backup --timeout 1h --at-most-once
///
/// An unnamed job is identified by its command, so editing the command creates a new job. While the machines
/// have different files, the leading machine's file decides which jobs run. A machine that reloads a changed
/// file moves to the back of the queue for the leadership, behind the machines that still have the old file.
/// A new job or schedule therefore takes effect once every machine has reloaded or left.
///
/// As in cron, a failed command is not retried, unless the job has --attempts or --retry-delay. An
/// interrupted command is repeated.
#[derive(Debug, Args)]
pub(crate) struct Crontab {
    /// Unique name of this crontab, the same on all machines: up to 60 characters from A-Z a-z 0-9 _ -
    #[arg(value_parser = file::name)]
    name: String,
    /// Path of the crontab file
    file: PathBuf,
    /// Validates FILE, prints each job's name, next ticks and command, and exits. Needs no URL
    #[arg(long, conflicts_with = "now")]
    check: bool,
    /// Runs JOB now on this machine, and exits with its exit code. The schedule is not affected
    ///
    /// If JOB is already running, elect waits for that run to end. ELECT_TICK is set to the start time,
    /// including fractional seconds.
    #[arg(long, value_name = "JOB")]
    now: Option<String>,
    /// With --now, makes one more attempt at this failed or skipped tick of JOB
    #[arg(long, value_name = "TICK", requires = "now")]
    rerun: Option<Tick>,
    /// With --rerun, runs the tick even if it has finished or may have finished
    #[arg(long, requires = "rerun")]
    force: bool,
    /// Time zone of the lines that have no CRON_TZ above them [default: the machine's zone, as in cron]
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
    #[command(flatten)]
    session: SessionOptions,
    #[command(
        flatten,
        next_help_heading = "Job options (defaults for all jobs; override one job in a `# elect:` comment)"
    )]
    defaults: JobOptions,
}

impl Crontab {
    pub(crate) async fn execute(self, global: &Global) -> Result<u8> {
        let hosts = ElectionName::new(self.name + SUFFIX)?;
        let source = Source { path: self.file, hosts, time_zone: self.time_zone, defaults: self.defaults };
        if self.check {
            return print_ticks(&source.read()?, global).map(|()| exit::SUCCESS);
        }
        let Some(name) = self.now else { return daemon::run(&source, &self.session, global).await };
        let lines = source.read()?;
        let line = lines.iter().find(|line| line.name() == name || line.election() == name);
        let line = line.with_context(|| {
            let names: Vec<_> = lines.iter().map(Line::name).collect();
            format!(
                "{} has no job named {name:?}: set `--now` to one of {}",
                source.path.display(),
                names.join(", ")
            )
        })?;
        let goal = self.rerun.map_or(Goal::Now, |tick| Goal::Again { tick, force: self.force });
        let input = Input::Text(line.input.clone());
        line.job.run_alone(goal, input, &self.session, global, Signals::catch()?).await
    }
}

fn print_ticks(lines: &[Line], global: &Global) -> Result<()> {
    let mut rows = vec![["LINE", "JOB", "NEXT TICKS", "SCHEDULE", "COMMAND"].map(str::to_owned)];
    let mut objects = Vec::new();
    for line in lines {
        let schedule = &line.job.schedule;
        let next = successors(schedule.next_after(WallClock::system().now()), |tick| {
            schedule.next_after(tick.time())
        });
        let next: Vec<_> = next.take(3).map(|tick| schedule.in_zone(tick)).collect();
        let object = json!({
            "line": line.number, "job": line.name(), "election": line.election(), "schedule": schedule.to_string(),
            "next": next, "command": line.command(),
        });
        objects.push(object.to_string());
        let (number, next, schedule) = (line.number.to_string(), next.join(" "), schedule.to_string());
        rows.push([&number, line.name(), &next, &schedule, line.command()].map(output::printable));
    }
    if global.json { objects } else { output::table(&rows) }.iter().try_for_each(|line| output::print(line))
}
