//! Options of the subcommands that campaign.

use std::{ffi::OsString, time::Duration};

use anyhow::{Context, Result};
use clap::Args;
use election::{Candidate, CandidateId, Health};

use crate::options::{Global, duration, positive};

/// The candidate's identity, priority and health check.
#[derive(Debug, Args)]
pub(crate) struct Candidacy {
    /// This candidate's name: up to 128 characters from A-Z a-z 0-9 . _ - [default: the host name]
    #[arg(long)]
    id: Option<CandidateId>,
    /// Value that observers see while this candidate leads, such as its address (up to 64 KiB)
    #[arg(long)]
    value: Option<String>,
    /// This candidate's priority. The waiting candidate with the highest priority becomes the next leader
    #[arg(long, value_name = "N", default_value_t = 0)]
    priority: u64,
    /// Asks a lower-priority leader to step down after this candidate has been next in line this long
    /// [default: never]
    ///
    /// If this candidate's work keeps failing, it displaces a healthy leader after every restart, and a
    /// longer delay only makes that less frequent. Use a --health-cmd that fails whenever the work would
    /// fail, or use --priority without preemption.
    #[arg(long, value_name = "DURATION", value_parser = duration, requires = "priority")]
    preempt_after: Option<Duration>,
    /// Shell command that exits with 0 if this machine is healthy enough to lead
    ///
    /// While the command fails, this candidate stays out of the queue, and steps down if it leads. The
    /// command also runs on waiting candidates, so it must not depend on anything that runs only on the
    /// leader.
    #[arg(long, value_name = "SCRIPT")]
    health_cmd: Option<OsString>,
    /// Delay between two runs of --health-cmd
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = positive, requires = "health_cmd")]
    health_interval: Duration,
    /// How long --health-cmd may run before it is killed and counts as failed
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = positive, requires = "health_cmd")]
    health_timeout: Duration,
    /// After a failure, how long --health-cmd must keep succeeding before this candidate rejoins the queue
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration, requires = "health_cmd")]
    health_hold_down: Duration,
}

impl Candidacy {
    /// Builds the candidate. If there is a health check, starts it and blocks until its first result.
    pub(crate) fn candidate(&self, global: &Global) -> Result<Candidate> {
        let candidate = match &self.id {
            Some(id) => Candidate::new(id)?,
            None => {
                named_after_host().context("cannot use the host name as the candidate id, so pass `--id`")?
            }
        };
        let mut candidate =
            candidate.with_value(self.value.clone().unwrap_or_default())?.with_priority(self.priority);
        if let Some(after) = self.preempt_after {
            candidate = candidate.with_preemption(after);
        }
        if let Some(script) = self.health_cmd.clone() {
            candidate = candidate.with_health(self.check_health(script, global)?);
        }
        Ok(candidate)
    }

    #[cfg(target_os = "linux")]
    fn check_health(&self, script: OsString, global: &Global) -> Result<Health> {
        use crate::health::HealthCheck;
        let health = Health::new(self.health_hold_down);
        let check = HealthCheck { script, interval: self.health_interval, timeout: self.health_timeout };
        check.start(health.clone(), global)?;
        Ok(health)
    }

    #[cfg(not(target_os = "linux"))]
    fn check_health(&self, _: OsString, _: &Global) -> Result<Health> {
        Err(crate::needs_linux::refusal("`--health-cmd`"))
    }
}

fn named_after_host() -> Result<Candidate> {
    Ok(Candidate::new(whoami::hostname()?)?)
}
