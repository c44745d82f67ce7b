//! The options that several commands share.

use std::{ffi::OsString, fs, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use clap::Args;
use election::{Candidate, CandidateId, Coordinator, Health};
use election_core::backend::url;
use futures::future::{BoxFuture, FutureExt, Shared};

use crate::health::HealthCheck;

/// Completes on SIGINT or SIGTERM.
pub(crate) type Shutdown = Shared<BoxFuture<'static, ()>>;

/// Whether a command campaigns.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Role {
    Candidate,
    Observer,
}

// No `Debug` is derived: the URL may hold a password.
#[derive(Args)]
pub(crate) struct Global {
    /// The coordination service, such as postgres://app@db/app or zk://zk1:2181,zk2:2181,zk3:2181
    ///
    /// Every backend takes the parameters ttl and timeout, as in etcd://etcd1:2379?ttl=5s. If the URL holds a password,
    /// set it in the environment: every user of a machine can read command lines.
    #[arg(long, global = true, env = "ELECT_URL", hide_env_values = true, display_order = 100)]
    url: Option<String>,
    /// Prints JSON, one object on each line: results on standard output, the log and errors on standard error
    #[arg(long, global = true, display_order = 100)]
    pub(crate) json: bool,
}

impl Global {
    pub(crate) fn url(&self) -> Result<&str> {
        let url = self.url.as_deref().filter(|url| !url.is_empty());
        url.context("no coordination service: give --url or set ELECT_URL, as in postgres://app@db/app")
    }

    /// Succeeds even if the service is unreachable: see [`election::connect`].
    pub(crate) async fn connect(&self, role: Role) -> Result<Arc<dyn Coordinator>> {
        let url = match role {
            Role::Candidate => self.url()?.to_owned(),
            Role::Observer => for_observer(self.url()?),
        };
        Ok(election::connect(&url).await?)
    }

    /// Connects, runs `work`, which is to return after the shutdown, and closes the coordinator.
    pub(crate) async fn until_shutdown(
        &self,
        role: Role,
        work: impl AsyncFnOnce(&dyn Coordinator, Shutdown) -> Result<()>,
    ) -> Result<()> {
        let shutdown = election::shutdown_signal().boxed().shared();
        let coordinator = tokio::select! {
            // First, so that the signals are handled from the start: process 1 of a container would ignore them.
            biased;
            () = shutdown.clone() => return Ok(()),
            coordinator = self.connect(role) => coordinator?,
        };
        let done = work(&*coordinator, shutdown).await;
        if let Err(error) = coordinator.close().await {
            tracing::warn!(%error, "the session is left to expire");
        }
        done
    }
}

/// Parses the value of an option, with the limits of a duration in the URL.
pub(crate) fn duration(text: &str) -> Result<Duration, &'static str> {
    url::duration("", text)
        .map_err(|_| "give a number and its unit, as in 200ms, 6s or 1m, and at most 100 years")
}

/// Like [`duration`], but refuses zero.
pub(crate) fn positive(text: &str) -> Result<Duration, &'static str> {
    let duration = duration(text).ok().filter(|duration| !duration.is_zero());
    duration.ok_or("give a time above zero with its unit, as in 500ms or 2s")
}

/// An observer may have been given a service's URL. It must not overwrite that service's session file, nor start its member
/// of an embedded group.
fn for_observer(given: &str) -> String {
    const OF_A_MEMBER: [&str; 8] =
        ["node", "data", "listen", "join", "replaces", "epoch", "snapshot_every", "keep_entries"];
    let client = url::without(given, "session_file");
    // `listen` has another meaning on PostgreSQL.
    if url::without(&client, "node") == client {
        return client;
    }
    OF_A_MEMBER.iter().fold(client, |rest, name| url::without(&rest, name))
}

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
    pub(crate) fn candidate(&self) -> Result<Candidate> {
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
            let health = Health::new(self.health_hold_down);
            let check = HealthCheck { script, interval: self.health_interval, timeout: self.health_timeout };
            check.start(health.clone())?;
            candidate = candidate.with_health(health);
        }
        Ok(candidate)
    }
}

fn named_after_host() -> Result<Candidate> {
    Ok(Candidate::new(fs::read_to_string("/proc/sys/kernel/hostname")?.trim())?)
}
