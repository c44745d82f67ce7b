//! [`Candidacy`]: the options of the commands that campaign.

use std::{ffi::OsString, time::Duration};

use anyhow::{Context, Result};
use clap::Args;
use election::{Candidate, CandidateId, Health};

use crate::options::{Global, duration, positive};

/// Who this candidate is, and when it should lead.
#[derive(Debug, Args)]
pub(crate) struct Candidacy {
    /// This candidate's name: up to 128 of A-Z a-z 0-9 . _ - [default: the host name]
    #[arg(long)]
    id: Option<CandidateId>,
    /// What observers see while this candidate leads, such as its address: up to 64 KiB
    #[arg(long)]
    value: Option<String>,
    /// After the leader, the waiting candidate with the highest priority leads
    #[arg(long, value_name = "N", default_value_t = 0)]
    priority: u64,
    /// Asks a leader of lower priority to step down, once this candidate has been next for this long [default: never]
    ///
    /// If its work fails, it stops a healthy leader after each restart; a longer delay only makes that rarer. Let
    /// --health-cmd fail while the work would, or use --priority alone.
    #[arg(long, value_name = "DURATION", value_parser = duration, requires = "priority")]
    preempt_after: Option<Duration>,
    /// A shell command that exits with 0 while this machine is fit to lead
    ///
    /// While it fails, this candidate stays out of the queue, and as the leader it steps down. It also runs while the
    /// candidate waits, so it must not need what runs only on the leader.
    #[arg(long, value_name = "SCRIPT")]
    health_cmd: Option<OsString>,
    /// The pause between two runs of --health-cmd
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = positive, requires = "health_cmd")]
    health_interval: Duration,
    /// After this long --health-cmd is killed, and has failed
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = positive, requires = "health_cmd")]
    health_timeout: Duration,
    /// After a failure, how long --health-cmd must succeed before this candidate joins the queue again
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration, requires = "health_cmd")]
    health_hold_down: Duration,
}

impl Candidacy {
    /// Starts the health check, if there is one, and waits for its first result.
    pub(crate) fn candidate(&self, global: &Global) -> Result<Candidate> {
        let candidate = match &self.id {
            Some(id) => Candidate::new(id)?,
            None => named_after_host().context("the host name cannot serve as the id, so give --id")?,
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
        Err(crate::needs_linux::refusal("--health-cmd"))
    }
}

fn named_after_host() -> Result<Candidate> {
    Ok(Candidate::new(whoami::hostname()?)?)
}
