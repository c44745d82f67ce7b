//! This host's participation in the election among a crontab's hosts.
//!
//! The leader's file decides which jobs run. When a host loads a changed file, it gives up its place and
//! rejoins the election's queue at the back. Hosts with the old file are then ahead of it, so one of them
//! leads. The new file therefore takes effect only when every such host has reloaded or left. The leader also
//! stores the [cutovers] (the time when each job took effect), and cleans up after removed jobs.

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
    backend::{ErrorExt, should_log},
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

/// How long a job's saved state is kept after the job has been removed from every host's crontab.
const RETENTION: Duration = Duration::from_secs(30 * 24 * 3600);

/// How often the leader cleans up the saved state of jobs that are no longer in its crontab.
const CLEAN_UP_EVERY: Duration = Duration::from_secs(3600);

/// Number of job records that the leader cleans up concurrently.
const REQUESTS_AT_A_TIME: usize = 16;

/// One version of this host's crontab file.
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

    /// Returns whether this version has a line that is equivalent to `line`.
    pub(super) fn has(&self, line: &Line) -> bool {
        self.lines.get(line.name()).is_some_and(|own| own.is_like(line))
    }

    /// Returns a warning if the other host's file differs from this version, or cannot be decoded.
    pub(super) fn warning(&self, Host { id, leads, jobs }: &Host) -> Option<String> {
        let Some(jobs) = jobs else {
            return Some(format!(
                "candidate {id:?} is not a crontab host, or runs a newer version of elect: while it leads, no new crontab takes effect"
            ));
        };
        let differences = &contents(jobs) ^ &contents(&self.jobs);
        let names: BTreeSet<_> = differences.into_iter().map(|(name, ..)| name).collect();
        let in_force = if *leads { ", which is in force because that host leads" } else { "" };
        (!names.is_empty()).then(|| {
            format!(
                "host {id:?} has a different file{in_force}. These jobs differ from this host's crontab: {}. Use the same file, \
                 options and time zone on all hosts. If the files are unrelated crontabs, give each its own NAME",
                Vec::from_iter(names).join(", ")
            )
        })
    }

    /// Returns `candidate` with this version as its value.
    pub(super) fn publish(&self, candidate: &Candidate) -> Result<Candidate> {
        let (version, count) = (checksum(&json!(contents(&self.jobs)).to_string()), self.jobs.len());
        let value = format!("{MARK}version {version:08x}, jobs: {count}\n{}", json!(self.jobs));
        // Clear the priority: the queue must stay in the order in which the hosts loaded their files.
        candidate
            .clone()
            .with_priority(0)
            .with_value(value)
            .context("the job list is too long: split the file into several crontabs")
    }
}

/// Returns each job's name, schedule and checksum. Hosts with the same file get the same result.
fn contents(jobs: &Jobs) -> BTreeSet<(&str, &str, u16)> {
    jobs.iter().map(|(name, job)| (name.as_str(), job.schedule.as_str(), job.checksum)).collect()
}

/// This process as a candidate in the hosts' election.
pub(super) struct Member<'a> {
    pub(super) coordinator: &'a Coordinator,
    pub(super) election: &'a ElectionName,
    pub(super) candidate: &'a Candidate,
}

impl Member<'_> {
    /// Campaigns with the version in `own`, and keeps `hosts` up to date. Fails only with non-retryable
    /// errors.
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

    /// Makes `jobs` the set of jobs that all hosts run, and leads until this host is asked to step down.
    async fn lead(&self, leadership: LeadershipHandle, jobs: &Jobs) -> election::Result<()> {
        let work = async {
            tracing::info!(
                event = "in_force",
                jobs = jobs.len(),
                "this host now leads, so its crontab decides which jobs run on all hosts"
            );
            // Periodically save the time when each job took effect. Only the first save changes anything,
            // unless the coordination service loses that save.
            loop {
                let mut backoff = Backoff::default();
                while unless_retryable(cutovers::save(&leadership, jobs).await)?.is_none() {
                    sleep(backoff.next_delay()).await;
                }
                // Clean up, then wait for the next round. The timeout also cancels a cleanup that is stuck
                // waiting for a removed job's last run.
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
            let queue =
                unless_retryable(queues.next().await.context("cannot track the crontab's hosts any more")?)?;
            let now = Hosts::of(queue.unwrap_or_default());
            hosts.send_if_modified(|hosts| mem::replace(hosts, now) != *hosts);
        }
    }

    /// Cleans up the records of jobs that are not `in_force`. Failures are retried in the next round.
    async fn clean_up(&self, in_force: &Jobs) {
        let failed = |error| tracing::warn!(%error, "cannot clean up the saved state of removed jobs");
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

    /// Marks a job as no longer scheduled (retired), or removes its saved state after the [`RETENTION`]. The
    /// removal does not reset the election's fencing token. `is_listed` says whether any host's crontab still
    /// has the job.
    async fn clean_up_job(&self, election: &str, is_listed: bool) -> election::Result<()> {
        let clock = WallClock::system();
        let Some(state) = State::read(&self.coordinator.checkpoint(election).await?)? else { return Ok(()) };
        match state.retired_at {
            Some(time) if !is_listed && time.time() + RETENTION < clock.now() => {
                self.coordinator.remove_checkpoint(election).await?;
                tracing::info!(
                    event = "deleted",
                    election,
                    "deleted the run history of a job that has been in no host's crontab for 30 days"
                );
            }
            Some(_) if !is_listed => {}
            // While any host still lists the job, retire it again to restart the retention period.
            _ => {
                schedule::retire(self.coordinator, election, self.candidate.clone(), &clock).await?;
                if !state.is_retired {
                    tracing::info!(
                        event = "retired",
                        election,
                        "retired a job: it is not in the leading host's crontab, so it is no longer scheduled"
                    );
                }
            }
        }
        Ok(())
    }
}

/// Logs a retryable or `NotLeader` error and returns `Ok(None)`, so that the caller repeats the request or
/// the campaign.
fn unless_retryable<T>(result: election::Result<T>) -> election::Result<Option<T>> {
    match result {
        Err(error) if error.is_retryable() || error.kind() == ErrorKind::NotLeader => {
            if should_log(&error.reason()) {
                tracing::warn!(%error, "a request in the crontab's election failed, retrying");
            }
            Ok(None)
        }
        result => result.map(Some),
    }
}
