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

/// Runs a crontab: each line once for each of its ticks, on one of the machines
///
/// Start it on every machine, as a service. FILE is a user's crontab, as `crontab -l` prints it. SIGHUP reads it again.
/// The jobs run as this user, in its home folder, and each line of their output begins with the job's election.
///
/// A comment directly above a line can name its job, and give it --time-zone and the options of the jobs:
///
/// # elect: --name backup --timeout 1h --at-most-once
///
/// Without a name, a line is known by its command: if that is edited, it is a new job. While the machines have different
/// files, the leading machine's is in force. A machine passes the lead on when its file changes.
///
/// As under cron, a command that fails is not tried again, unless it has --attempts or --retry-delay. A command that was
/// interrupted is.
#[derive(Debug, Args)]
pub(crate) struct Crontab {
    /// The same on all machines, and another for each crontab: up to 60 of A-Z a-z 0-9 _ -
    #[arg(value_parser = file::name)]
    name: String,
    /// The crontab
    file: PathBuf,
    /// Checks FILE, prints each job's name, next ticks and command, and exits. It needs no URL
    #[arg(long, conflicts_with = "now")]
    check: bool,
    /// Runs JOB now, on this machine, and exits with its code. That is no tick, and the schedule does not change
    ///
    /// It waits for a run of JOB that is under way. ELECT_TICK is the time of the start, with a fraction of a second.
    #[arg(long, value_name = "JOB")]
    now: Option<String>,
    /// With --now: makes that run one more attempt at a tick that has failed or was skipped
    #[arg(long, value_name = "TICK", requires = "now")]
    rerun: Option<Tick>,
    /// With --rerun: runs the tick even if it has finished, or may have
    #[arg(long, requires = "rerun")]
    force: bool,
    /// The time zone of the lines without a CRON_TZ above them [default: the machine's, as under cron]
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
    #[command(flatten)]
    session: SessionOptions,
    #[command(flatten, next_help_heading = "Options of the jobs, here for all and in a comment for one")]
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
            format!("{} has no job {name:?}: give --now one of {}", source.path.display(), names.join(", "))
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
