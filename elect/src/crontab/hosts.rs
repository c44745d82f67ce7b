//! What the hosts of a crontab know of each other.
//!
//! Each queues in one election, with its [`Version`] of the file as the value, and goes to the back when that changes. So
//! older versions stand ahead. An edited line runs only in the form that stands ahead, and a job that no host has is retired.
//! This only chooses the jobs of a host: that none runs beside itself is up to its own election.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    future::pending,
    time::Duration,
};

use anyhow::{Context, Result};
use election::{
    Candidate, CandidateStatus, Coordinator, ElectionName,
    schedule::{self, State},
};
use election_core::{Backoff, backend::log_due};
use futures::{StreamExt, stream};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::file::Line;
use crate::crontab_names::{MARK, hosts_of};

/// How long a job must be missing from all versions before it is retired. A host is out of the queue while it reloads.
const MISSING_FOR: Duration = Duration::from_secs(2);

/// A file's jobs, by name.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Version(BTreeMap<String, Checksums>);

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
struct Checksums {
    schedule: u32,
    /// Of the command, the variables and the options. It is short, so that it tells little of a secret in them.
    rest: u16,
}

impl Version {
    pub(super) fn of(lines: &[Line]) -> Self {
        let entry = |line: &Line| {
            let schedule = crc32fast::hash(line.job.schedule.to_string().as_bytes());
            let rest = crc32fast::hash(format!("{:?}", (&line.job, &line.input)).as_bytes()) as u16;
            (line.name().to_owned(), Checksums { schedule, rest })
        };
        Self(lines.iter().map(entry).collect())
    }

    /// The names of what may be the line `name` of `own` in another form: that job with another schedule, or the jobs with
    /// its schedule that `own` lacks. `None` if there are none.
    pub(super) fn other_forms(&self, name: &str, own: &Self) -> Option<Vec<String>> {
        let schedule = own.0.get(name)?.schedule;
        if let Some(same) = self.0.get(name) {
            return (same.schedule != schedule).then(|| vec![name.to_owned()]);
        }
        let is_replaced =
            |other: &&String| self.0[*other].schedule == schedule && !own.0.contains_key(*other);
        Some(Vec::from_iter(self.0.keys().filter(is_replaced).cloned())).filter(|forms| !forms.is_empty())
    }

    /// The names of the jobs that only one has, or that differ.
    fn differences(&self, other: &Self) -> String {
        let names: BTreeSet<_> = self.0.keys().chain(other.0.keys()).map(String::as_str).collect();
        Vec::from_iter(names.into_iter().filter(|name| other.0.get(*name) != self.0.get(*name))).join(", ")
    }

    fn encode(&self) -> String {
        let jobs = serde_json::json!(self.0).to_string();
        format!("{MARK}version {:08x}, jobs: {}\n{jobs}", crc32fast::hash(jobs.as_bytes()), self.0.len())
    }

    fn decode(value: &[u8]) -> Option<Self> {
        let (_, jobs) = str::from_utf8(value).ok()?.strip_prefix(MARK)?.split_once('\n')?;
        serde_json::from_str(jobs).ok().map(Self)
    }
}

/// The ids in the order of the queue, each with its version unless that cannot be read.
#[derive(Default, PartialEq)]
pub(super) struct Hosts(Vec<(String, Option<Version>)>);

impl Hosts {
    fn of(queue: Vec<CandidateStatus>) -> Self {
        Self(queue.into_iter().map(|host| (host.id, Version::decode(&host.value))).collect())
    }

    /// Of the jobs in `own`, those that are left to a host ahead: with its id, and its forms of the job. `None` until `own`
    /// is in the queue.
    pub(super) fn left_to_others<'a>(
        &'a self,
        own: &'a Version,
    ) -> Option<BTreeMap<&'a str, (&'a str, Vec<String>)>> {
        let ahead = &self.0[..self.0.iter().position(|(_, version)| version.as_ref() == Some(own))?];
        let left = |name: &'a String| {
            let mut versions =
                ahead.iter().filter_map(|(id, version)| Some((id.as_str(), version.as_ref()?)));
            versions.find_map(|(id, version)| Some((name.as_str(), (id, version.other_forms(name, own)?))))
        };
        Some(own.0.keys().filter_map(left).collect())
    }

    /// What the operator should know of the other versions.
    pub(super) fn warnings(&self, own: &Version) -> BTreeSet<String> {
        let mut warnings = BTreeSet::new();
        for (id, version) in self.0.iter().filter(|(_, version)| version.as_ref() != Some(own)) {
            warnings.insert(match version.as_ref().map(|theirs| theirs.differences(own)) {
                None => format!("{id:?} is no host of a crontab, or has a newer elect: no job is retired"),
                Some(jobs) => format!(
                    "{id:?} has another file or other options, for {jobs}. Jobs of one name share a record, \
                     and a line that has got another name and schedule may run twice: give all hosts the same \
                     file, and another crontab another NAME"
                ),
            });
        }
        for (name, (id, forms)) in self.left_to_others(own).unwrap_or_default() {
            let other = forms.join(" or ");
            warnings.insert(format!(
                "{name} does not run here while {id:?} has what may be its earlier form, {other}: give all \
                 hosts the same file and time zone"
            ));
        }
        warnings
    }

    /// The names of all their jobs, if those are known.
    fn jobs(&self) -> Option<BTreeSet<String>> {
        let versions: Vec<_> = self.0.iter().map(|(_, version)| version.as_ref()).collect::<Option<_>>()?;
        (!versions.is_empty())
            .then(|| versions.iter().flat_map(|version| version.0.keys().cloned()).collect())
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
        own: watch::Receiver<Version>,
        hosts: &watch::Sender<Hosts>,
    ) -> Result<Infallible> {
        tokio::select! {
            failed = self.queue(own) => failed,
            failed = self.observe(hosts) => failed,
            failed = self.retire_removed(hosts.subscribe()) => failed,
        }
    }

    async fn queue(&self, mut own: watch::Receiver<Version>) -> Result<Infallible> {
        let elector = self.coordinator.elector(self.election.as_str())?;
        let mut backoff = Backoff::default();
        loop {
            let candidate = self.candidate.clone().with_value(own.borrow_and_update().encode())?;
            let elected = tokio::select! {
                Ok(()) = own.changed() => continue,
                elected = elector.campaign(candidate) => elected,
            };
            let Some(leadership) = unless_retryable(elected)? else {
                sleep(backoff.next_delay()).await;
                continue;
            };
            backoff.reset();
            tokio::select! {
                Ok(()) = own.changed() => {}
                _ = leadership.lost() => {}
                _ = leadership.step_down_requested() => {}
            }
            // If this fails, the record goes with the session.
            let _ = leadership.resign().await;
        }
    }

    async fn observe(&self, hosts: &watch::Sender<Hosts>) -> Result<Infallible> {
        let mut queues = self.coordinator.observe_candidates(self.election.as_str());
        loop {
            let queue = unless_retryable(queues.next().await.context("the watch of the hosts has ended")?)?;
            hosts.send_replace(Hosts::of(queue.unwrap_or_default()));
        }
    }

    async fn retire_removed(&self, mut hosts: watch::Receiver<Hosts>) -> Result<Infallible> {
        loop {
            let jobs = hosts.borrow_and_update().jobs();
            let retire = async {
                let mut backoff = Backoff::new(MISSING_FOR, Duration::from_secs(600));
                sleep(MISSING_FOR).await;
                while let Some(jobs) = &jobs
                    && let Err(error) = self.retire_all_but(jobs).await
                {
                    tracing::warn!(%error, "cannot retire the jobs of removed lines, retrying");
                    sleep(backoff.next_delay()).await;
                }
                pending::<Infallible>().await
            };
            tokio::select! {
                changed = hosts.wait_for(|hosts| hosts.jobs() != jobs) => drop(changed?),
                never = retire => match never {},
            }
        }
    }

    async fn retire_all_but(&self, jobs: &BTreeSet<String>) -> election::Result<()> {
        let (elections, hosts) = (self.coordinator.elections().await?, self.election.as_str());
        let is_removed = |election: &&str| {
            hosts_of(election) == Some(hosts) && !jobs.contains(&election[hosts.len() + 1..])
        };
        let retire = async |election: &str| {
            if schedule::retire(self.coordinator, election, self.candidate.clone()).await? {
                tracing::info!(event = "retired", election, "no host has this job any more");
            }
            Ok(())
        };
        // One whose last run goes on, or whose record is damaged, must not hold up the others.
        let all = stream::iter(elections.iter().map(ElectionName::as_str).filter(is_removed)).map(retire);
        all.buffer_unordered(16).collect::<Vec<_>>().await.into_iter().collect()
    }
}

/// Waits until no host runs the job of `election`, and returns its record.
pub(super) async fn final_record(
    coordinator: &dyn Coordinator,
    election: &str,
) -> election::Result<Option<State>> {
    let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));
    let began = Instant::now();
    loop {
        let queue = unless_retryable(coordinator.live_candidates(election).await)?;
        match queue.as_ref().map(|queue| queue.first().filter(|first| first.token.is_some())) {
            Some(None) => {
                if let Some(record) = unless_retryable(coordinator.checkpoint(election).await)? {
                    return Ok(State::read(&record).unwrap_or_default());
                }
            }
            Some(Some(leader)) if began.elapsed() > MISSING_FOR && log_due(election) => {
                tracing::warn!(
                    "the job waits until {:?} has ended what may be its earlier form, {election}",
                    leader.id
                );
            }
            _ => {}
        }
        sleep(backoff.next_delay()).await;
    }
}

fn unless_retryable<T>(result: election::Result<T>) -> election::Result<Option<T>> {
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
