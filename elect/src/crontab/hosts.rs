//! What the hosts of a crontab know of each other.
//!
//! Each queues in one election, with its [`Version`] of the file as the value, and goes to the back when that changes. So
//! older versions stand ahead. A job runs only on the schedule that stands ahead, and one that no host has is retired.
//! This only chooses the jobs of a host: that none runs beside itself is up to its own election.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    future::pending,
    mem,
    pin::pin,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result};
use election::{
    Candidate, CandidateStatus, Coordinator, ElectionName, ElectorExt, LeadershipHandle,
    schedule::{self, Run},
};
use election_core::{Backoff, backend::log_due};
use futures::{StreamExt, TryFutureExt, stream};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::file::{Line, checksum};
use crate::crontab_names::{MARK, decode, hosts_of};

/// How long a job must be missing from all versions before it is retired. A host is out of the queue while it reloads.
pub(super) const MISSING_FOR: Duration = Duration::from_secs(2);

/// How often the warnings about other versions of the file are repeated.
pub(super) const REMIND_EVERY: Duration = Duration::from_secs(600);

/// For the records of removed jobs.
pub(super) const REQUESTS_AT_A_TIME: usize = 16;

/// What other hosts learn of a file: its jobs, by name.
type Jobs = BTreeMap<String, Checksums>;

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) struct Checksums {
    pub(super) schedule: u32,
    pub(super) program: u16,
    /// Of the command, the variables and the options. It is short, so that it tells little of a secret in them.
    rest: u16,
}

/// The file of this host.
#[derive(Default)]
pub(super) struct Version {
    lines: BTreeMap<String, Line>,
    jobs: Jobs,
}

impl Version {
    pub(super) fn of(lines: Vec<Line>) -> Self {
        let checksums = |line @ Line { job, input, .. }: &Line| {
            let rest = json!([job.program.command, job.program.detached, job.options, input]);
            Checksums {
                schedule: checksum(&job.schedule.to_string()),
                program: checksum(line.program()) as u16,
                rest: checksum(&rest.to_string()) as u16,
            }
        };
        let jobs = lines.iter().map(|line| (line.name().to_owned(), checksums(line))).collect();
        Self { jobs, lines: lines.into_iter().map(|line| (line.name().to_owned(), line)).collect() }
    }

    pub(super) fn lines(&self) -> impl ExactSizeIterator<Item = &Line> {
        self.lines.values()
    }

    pub(super) fn line(&self, name: &str) -> Option<&Line> {
        self.lines.get(name)
    }

    /// Whether it has a line that does the same.
    pub(super) fn has(&self, line: &Line) -> bool {
        self.line(line.name()).is_some_and(|own| own.is_like(line))
    }

    /// Whether what another host runs as `from` is `to` here, and `from` is another line.
    pub(super) fn has_moved(&self, job: &Checksums, from: &str, to: &str) -> bool {
        self.jobs.get(to) == Some(job) && self.jobs.get(from).is_some_and(|own| own != job)
    }

    /// The names of the jobs that only one has, or that differ.
    fn differences(&self, other: &Jobs) -> String {
        let names: BTreeSet<_> = self.jobs.keys().chain(other.keys()).map(String::as_str).collect();
        Vec::from_iter(names.into_iter().filter(|name| other.get(*name) != self.jobs.get(*name))).join(", ")
    }

    fn encode(&self) -> String {
        let jobs = json!(self.jobs).to_string();
        format!("{MARK}version {:08x}, jobs: {}\n{jobs}", checksum(&jobs), self.jobs.len())
    }
}

/// The ids in the order of the queue, each with its jobs unless those cannot be read.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Hosts(Arc<[(String, Option<Jobs>)]>);

impl Hosts {
    fn of(queue: Vec<CandidateStatus>) -> Self {
        Self(queue.into_iter().map(|host| (host.id, decode(&host.value))).collect())
    }

    /// The jobs of each host, with its id, its place in the queue, and the job's name.
    pub(super) fn all_jobs(&self) -> impl Iterator<Item = (&str, usize, &str, &Checksums)> {
        self.0.iter().enumerate().flat_map(|(place, (id, jobs))| {
            jobs.iter().flatten().map(move |(name, job)| (id.as_str(), place, name.as_str(), job))
        })
    }

    /// The place of the first host with `own`. `None` until that is in the queue.
    pub(super) fn place_of(&self, own: &Version) -> Option<usize> {
        self.0.iter().position(|(_, jobs)| jobs.as_ref() == Some(&own.jobs))
    }

    /// The jobs of `own` that a host ahead has with another schedule, each with its id. `None` until `own` is in the queue.
    pub(super) fn left_to_others(&self, own: &Version) -> Option<BTreeMap<&str, &str>> {
        let own_place = self.place_of(own)?;
        let left = self.all_jobs().filter(|(_, place, name, job)| {
            *place < own_place && own.jobs.get(*name).is_some_and(|own| own.schedule != job.schedule)
        });
        Some(left.map(|(id, _, name, _)| (name, id)).collect())
    }

    /// What the operator should know of the other versions.
    pub(super) fn warnings(&self, own: &Version) -> impl Iterator<Item = String> {
        self.0.iter().filter(|(_, jobs)| jobs.as_ref() != Some(&own.jobs)).map(|(id, jobs)| {
            match jobs.as_ref().map(|theirs| own.differences(theirs)) {
                None => format!("{id:?} is no host of a crontab, or has a newer elect: no job is retired"),
                Some(jobs) => format!(
                    "{id:?} has another file or other options, for {jobs}. Jobs of one name share a record, and lines \
                     with other programs and schedules both run: give all hosts the same file, and another crontab \
                     another NAME"
                ),
            }
        })
    }

    /// The names of all their jobs, if those are known.
    fn jobs(&self) -> Option<BTreeSet<String>> {
        let all: Vec<_> = self.0.iter().map(|(_, jobs)| jobs.as_ref()).collect::<Option<_>>()?;
        (!all.is_empty()).then(|| all.iter().flat_map(|jobs| jobs.keys().cloned()).collect())
    }
}

/// This process in the election of the hosts.
pub(super) struct Member<'a> {
    pub(super) coordinator: &'a dyn Coordinator,
    pub(super) election: &'a ElectionName,
    pub(super) candidate: Candidate,
}

impl Member<'_> {
    /// Keeps `own` in the queue and `hosts` up to date, and retires jobs. Fails only with errors that are not retryable.
    pub(super) async fn run(
        &self,
        own: watch::Receiver<Arc<Version>>,
        hosts: &watch::Sender<Hosts>,
    ) -> Result<Infallible> {
        tokio::select! {
            failed = self.queue(own) => failed,
            failed = self.observe(hosts) => failed,
            failed = self.retire_removed(hosts.subscribe()) => failed,
        }
    }

    async fn queue(&self, mut own: watch::Receiver<Arc<Version>>) -> Result<Infallible> {
        let elector = self.coordinator.elector(self.election.as_str())?;
        loop {
            let queued = own.borrow().clone();
            let candidate = self.candidate.clone().with_value(queued.encode())?;
            let hold = async |leadership: LeadershipHandle| leadership.step_down_requested().await;
            tokio::select! {
                Ok(()) = own.wait_for(|own| own.jobs != queued.jobs).map_ok(drop) => {}
                led = elector.lead(candidate, hold) => drop(unless_retryable(led)?),
            }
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

    async fn retire_removed(&self, mut hosts: watch::Receiver<Hosts>) -> Result<Infallible> {
        loop {
            let jobs = hosts.borrow_and_update().jobs();
            let retire = async {
                sleep(MISSING_FOR).await;
                if let Some(jobs) = &jobs {
                    self.retire_all_but(jobs).await;
                }
                pending::<Infallible>().await
            };
            tokio::select! {
                changed = hosts.wait_for(|hosts| hosts.jobs() != jobs) => drop(changed?),
                never = retire => match never {},
            }
        }
    }

    async fn retire_all_but(&self, jobs: &BTreeSet<String>) {
        let failed =
            |error: &election::Error| tracing::warn!(%error, "cannot retire the job of a removed line");
        let retire = async |name: String| {
            let election = format!("{}.{name}", self.election);
            let retire = || schedule::retire(self.coordinator, &election, self.candidate.clone());
            if persist(retire).await.inspect_err(failed).unwrap_or_default() {
                log_retirement(&election);
            }
        };
        let removed = persist(|| jobs_except(self.coordinator, self.election, |name| jobs.contains(name)));
        let removed = removed.await.inspect_err(failed).unwrap_or_default();
        // One whose last run goes on must not hold up the others.
        stream::iter(removed).for_each_concurrent(REQUESTS_AT_A_TIME, retire).await;
    }
}

/// Awaits `work`, and retires the job meanwhile if no host has it any more: a run that hangs must not keep it scheduled.
pub(super) async fn retire_if_removed<T>(
    mut hosts: watch::Receiver<Hosts>,
    job: &str,
    run: &Run,
    work: impl Future<Output = T>,
) -> T {
    let is_missing = |hosts: &Hosts| hosts.jobs().is_some_and(|jobs| !jobs.contains(job));
    let removed = async {
        loop {
            hosts.wait_for(is_missing).map_ok(drop).await.ok()?;
            if timeout(MISSING_FOR, hosts.wait_for(|hosts| !is_missing(hosts))).await.is_err() {
                return Some(());
            }
        }
    };
    let mut work = pin!(work);
    tokio::select! {
        biased;
        done = &mut work => return done,
        Some(()) = removed => {}
    }
    // After an error the run is over, and the job is retired like an idle one.
    if run.retire().await.is_ok() {
        log_retirement(run.leadership().election().as_str());
    }
    work.await
}

fn log_retirement(election: &str) {
    tracing::info!(event = "retired", election, "no host has this job any more");
}

/// Repeats a request until it succeeds or fails for good.
pub(super) async fn persist<T, F: Future<Output = election::Result<T>>>(
    request: impl Fn() -> F,
) -> election::Result<T> {
    let mut backoff = Backoff::new(MISSING_FOR, Duration::from_secs(60));
    loop {
        match unless_retryable(request().await)? {
            Some(done) => return Ok(done),
            None => sleep(backoff.next_delay()).await,
        }
    }
}

/// The names of the jobs that the service knows of the crontab of `hosts`, except those that are kept.
pub(super) async fn jobs_except(
    coordinator: &dyn Coordinator,
    hosts: &ElectionName,
    is_kept: impl Fn(&str) -> bool,
) -> election::Result<Vec<String>> {
    let (elections, hosts) = (coordinator.elections().await?, hosts.as_str());
    let jobs =
        elections.iter().map(ElectionName::as_str).filter(|election| hosts_of(election) == Some(hosts));
    Ok(jobs.map(|job| &job[hosts.len() + 1..]).filter(|name| !is_kept(name)).map(str::to_owned).collect())
}

pub(super) fn unless_retryable<T>(result: election::Result<T>) -> election::Result<Option<T>> {
    match result {
        Err(error) if error.is_retryable() => {
            if log_due(&error.reason()) {
                tracing::warn!(%error, "a request of the crontab failed, retrying");
            }
            Ok(None)
        }
        result => result.map(Some),
    }
}
