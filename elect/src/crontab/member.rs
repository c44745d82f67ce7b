//! This host's part in the election of the hosts.
//!
//! A host rejoins the queue at the back when its file changes. So a host with the previous file keeps leading, and a
//! new file comes into force when the last host with the previous file has reloaded or left. The leader stores the
//! [cutovers], and cleans up after removed jobs.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    future::pending,
    mem,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result};
use election::{
    Candidate, Coordinator, ElectionName, ElectorExt, ErrorKind, LeadershipHandle,
    schedule::{self, State, Tick, WallClock},
};
use election_core::{
    Backoff,
    backend::{ErrorExt, log_due},
};
use futures::{FutureExt, StreamExt, TryFutureExt, stream};
use serde_json::json;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::file::{Line, checksum};
use crate::{
    crontab_hosts::{Host, Hosts, Jobs, Listing, MARK, hosts_of},
    cutovers,
};

/// How long the record of a job is kept after the last host has stopped listing it.
const RETENTION: Duration = Duration::from_secs(30 * 24 * 3600);

/// How often the leader looks for records to retire or remove.
const CLEAN_UP_EVERY: Duration = Duration::from_secs(3600);

/// How many records it works on at a time.
const REQUESTS_AT_A_TIME: usize = 16;

/// The file of this host.
#[derive(Default)]
pub(super) struct Version {
    pub(super) lines: BTreeMap<String, Line>,
    jobs: Jobs,
}

impl Version {
    /// Returns the version that follows this one.
    pub(super) fn replaced_by(&self, lines: Vec<Line>) -> Self {
        let now = Tick::floor(WallClock::system().now());
        let listing = |line @ Line { job, input, .. }: &Line| {
            let schedule = job.schedule.to_string();
            let since = self
                .jobs
                .get(line.name())
                .filter(|old| old.schedule == schedule)
                .map_or(now, |old| old.since);
            let rest = json!([job.program.command, job.program.detached, job.options, input]);
            Listing { schedule, since, checksum: checksum(&rest.to_string()) as u16 }
        };
        let jobs = lines.iter().map(|line| (line.name().to_owned(), listing(line))).collect();
        Self { jobs, lines: lines.into_iter().map(|line| (line.name().to_owned(), line)).collect() }
    }

    /// Whether it has a line that does the same.
    pub(super) fn has(&self, line: &Line) -> bool {
        self.lines.get(line.name()).is_some_and(|own| own.is_like(line))
    }

    /// What the operator should know about another host, if anything.
    pub(super) fn warning(&self, Host { id, leads, jobs }: &Host) -> Option<String> {
        let Some(jobs) = jobs else {
            return Some(format!(
                "{id:?} is not a host of a crontab, or runs a newer elect: no file is in force while it leads"
            ));
        };
        let differences = &contents(jobs) ^ &contents(&self.jobs);
        let names: BTreeSet<_> = differences.into_iter().map(|(name, ..)| name).collect();
        let in_force = if *leads { ", and that file is in force" } else { "" };
        (!names.is_empty()).then(|| {
            format!(
                "{id:?} has another file{in_force}. These jobs differ: {}. Give all hosts the same file, options and time \
                 zone, and give a different crontab a different NAME",
                Vec::from_iter(names).join(", ")
            )
        })
    }

    /// Returns `candidate` with this version as its value.
    pub(super) fn publish(&self, candidate: &Candidate) -> Result<Candidate> {
        let (version, count) = (checksum(&json!(contents(&self.jobs)).to_string()), self.jobs.len());
        let value = format!("{MARK}version {version:08x}, jobs: {count}\n{}", json!(self.jobs));
        // A priority would reorder the versions.
        candidate
            .clone()
            .with_priority(0)
            .with_value(value)
            .context("the list of the jobs is too long: split the file in two")
    }
}

/// The parts of the listings that are equal on hosts with the same file.
fn contents(jobs: &Jobs) -> BTreeSet<(&str, &str, u16)> {
    jobs.iter().map(|(name, job)| (name.as_str(), job.schedule.as_str(), job.checksum)).collect()
}

/// This process in the election of the hosts.
pub(super) struct Member<'a> {
    pub(super) coordinator: &'a Coordinator,
    pub(super) election: &'a ElectionName,
    pub(super) candidate: &'a Candidate,
}

impl Member<'_> {
    /// Keeps `own` in the queue and `hosts` up to date. Fails only with errors that are not retryable.
    pub(super) async fn run(
        &self,
        own: watch::Receiver<Arc<Version>>,
        hosts: &watch::Sender<Hosts>,
    ) -> Result<Infallible> {
        tokio::select! {
            failed = self.queue(own) => failed,
            failed = self.observe(hosts) => failed,
        }
    }

    async fn queue(&self, mut own: watch::Receiver<Arc<Version>>) -> Result<Infallible> {
        let elector = self.coordinator.elector(self.election.as_str())?;
        loop {
            let queued = own.borrow().clone();
            let lead = |leadership| self.lead(leadership, &queued.jobs);
            tokio::select! {
                Ok(()) = own.wait_for(|own| own.jobs != queued.jobs).map_ok(drop) => {}
                led = elector.lead(queued.publish(self.candidate)?, lead) => drop(unless_retryable(led.flatten())?),
            }
        }
    }

    /// Puts `jobs` in force, and leads until this host is asked to step down.
    async fn lead(&self, leadership: LeadershipHandle, jobs: &Jobs) -> election::Result<()> {
        let work = async {
            tracing::info!(
                event = "in_force",
                jobs = jobs.len(),
                "this host leads, and puts its file in force"
            );
            // Later saves change nothing, unless the service has lost the first.
            loop {
                let mut backoff = Backoff::default();
                while unless_retryable(cutovers::save(&leadership, jobs).await)?.is_none() {
                    sleep(backoff.next_delay()).await;
                }
                // The timeout also ends the wait for a removed job whose last run hangs.
                let _ = timeout(CLEAN_UP_EVERY, self.clean_up(jobs).then(|()| pending::<()>())).await;
            }
        };
        tokio::select! {
            _ = leadership.step_down_requested() => Ok(()),
            failed = work => failed,
        }
    }

    async fn observe(&self, hosts: &watch::Sender<Hosts>) -> Result<Infallible> {
        let mut queues = self.coordinator.observe_candidates(self.election.as_str());
        loop {
            let queue = unless_retryable(queues.next().await.context("the watch of the hosts has ended")?)?;
            let now = Hosts::of(queue.unwrap_or_default());
            hosts.send_if_modified(|hosts| mem::replace(hosts, now) != *hosts);
        }
    }

    /// Cleans up the records of the jobs that are not `in_force`. What fails is left for the next time.
    async fn clean_up(&self, in_force: &Jobs) {
        let failed = |error| tracing::warn!(%error, "cannot clean up the records of removed jobs");
        let own = self.election.as_str();
        let read = tokio::try_join!(
            self.coordinator.elections(),
            self.coordinator.candidates(own).map_ok(Hosts::of)
        );
        let Ok((elections, hosts)) = &read.map_err(failed) else { return };
        let jobs =
            elections.iter().map(ElectionName::as_str).filter(|election| hosts_of(election) == Some(own));
        let clean_up = async |election: &str| {
            let name = &election[own.len() + 1..];
            if !in_force.contains_key(name) {
                let is_listed = hosts.lines().any(|(_, listed, _)| listed == name);
                self.clean_up_job(election, is_listed).await.unwrap_or_else(failed);
            }
        };
        stream::iter(jobs).for_each_concurrent(REQUESTS_AT_A_TIME, clean_up).await;
    }

    /// Retires a job, or removes its record after the [`RETENTION`]. The backend keeps the election's fencing token.
    async fn clean_up_job(&self, election: &str, is_listed: bool) -> election::Result<()> {
        let clock = WallClock::system();
        let Some(state) = State::read(&self.coordinator.checkpoint(election).await?)? else { return Ok(()) };
        match state.retired_at {
            Some(time) if !is_listed && time.time() + RETENTION < clock.now() => {
                self.coordinator.remove_checkpoint(election).await?;
                tracing::info!(
                    event = "deleted",
                    election,
                    "removed the record of a job that no host has had for 30 days"
                );
            }
            Some(_) if !is_listed => {}
            // While a host lists the job, retiring it again restarts the retention.
            _ => {
                schedule::retire(self.coordinator, election, self.candidate.clone(), &clock).await?;
                if !state.is_retired {
                    tracing::info!(event = "retired", election, "the file in force does not have this job");
                }
            }
        }
        Ok(())
    }
}

/// Logs an error after which the request, or else the campaign, is repeated.
fn unless_retryable<T>(result: election::Result<T>) -> election::Result<Option<T>> {
    match result {
        Err(error) if error.is_retryable() || error.kind() == ErrorKind::NotLeader => {
            if log_due(&error.reason()) {
                tracing::warn!(%error, "a request of the crontab failed, retrying");
            }
            Ok(None)
        }
        result => result.map(Some),
    }
}
