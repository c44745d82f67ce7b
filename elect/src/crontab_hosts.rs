//! The summaries that a crontab's hosts publish about their files, and the names of the crontab's elections.
//!
//! The hosts campaign in the election `NAME.cron`, each with a summary of its file as its candidate value.
//! The leader's file is *in force*: it decides which jobs run. Each job has its own election,
//! `NAME.cron.JOB`.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use election::{CandidateStatus, Coordinator, ElectionName, schedule::Tick};
use serde::{Deserialize, Serialize};
use tokio::{sync::Mutex, time::Instant};

/// Suffix of the name of the hosts' election.
pub(crate) const SUFFIX: &str = ".cron";

/// Prefix of a host's candidate value. The rest of the first line is for display, and JSON follows it.
pub(crate) const MARK: &str = "crontab/1 ";

/// Returns the hosts' election (`NAME.cron`), if `election` is named like a crontab job (`NAME.cron.JOB`).
pub(crate) fn hosts_of(election: &str) -> Option<&str> {
    election.rsplit_once('.').map(|(hosts, _)| hosts).filter(|hosts| hosts.ends_with(SUFFIX))
}

/// The jobs in a host's file, by name.
pub(crate) type Jobs = BTreeMap<String, Listing>;

/// The published summary of a crontab line. It omits the command, which may contain secrets.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Listing {
    #[serde(rename = "s")]
    pub(crate) schedule: String,
    /// When the host first read a line with this name and schedule.
    #[serde(rename = "t")]
    pub(crate) since: Tick,
    /// Checksum of the command, the variables and the options. It is short, to reveal little about any
    /// secret.
    #[serde(rename = "c")]
    pub(crate) checksum: u16,
}

/// Returns whether `jobs` has a job with this name and schedule.
pub(crate) fn lists(jobs: &Jobs, name: &str, schedule: &str) -> bool {
    jobs.get(name).is_some_and(|job| job.schedule == schedule)
}

#[derive(Debug, PartialEq)]
pub(crate) struct Host {
    pub(crate) id: String,
    pub(crate) leads: bool,
    /// `None` if the candidate is not a host of a crontab, or runs a newer version of `elect`.
    pub(crate) jobs: Option<Jobs>,
}

/// The hosts of a crontab, in queue order.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Hosts(pub(crate) Arc<[Host]>);

impl Hosts {
    pub(crate) fn of(queue: Vec<CandidateStatus>) -> Self {
        let decode = |value: &[u8]| {
            let (_, jobs) = str::from_utf8(value).ok()?.strip_prefix(MARK)?.split_once('\n')?;
            serde_json::from_str(jobs).ok()
        };
        let host = |host: CandidateStatus| Host {
            jobs: decode(&host.value),
            leads: host.token.is_some(),
            id: host.id,
        };
        Self(queue.into_iter().map(host).collect())
    }

    /// Reads the queue of `election`. Fails only with retryable errors.
    ///
    /// The status of every job depends on the queue, and the values can be large, so results are cached
    /// briefly. The cache can be global because a process has only one coordinator.
    pub(crate) async fn read(coordinator: &Coordinator, election: &str) -> election::Result<Self> {
        const MAX_AGE: Duration = Duration::from_millis(500);
        static RECENT: Mutex<BTreeMap<String, (Instant, Hosts)>> = Mutex::const_new(BTreeMap::new());
        let mut recent = RECENT.lock().await;
        recent.retain(|_, (read_at, _)| read_at.elapsed() < MAX_AGE);
        if let Some((_, hosts)) = recent.get(election) {
            return Ok(hosts.clone());
        }
        let hosts = match coordinator.candidates(election).await {
            Err(error) if error.is_retryable() => return Err(error),
            queue => Self::of(queue.unwrap_or_default()),
        };
        recent.insert(election.to_owned(), (Instant::now(), hosts.clone()));
        Ok(hosts)
    }

    /// Returns the jobs of the leading host, if there is a leader.
    pub(crate) fn in_force(&self) -> Option<&Jobs> {
        self.0.iter().find(|host| host.leads)?.jobs.as_ref()
    }

    /// Returns every line of every host, with the host's id and the job's name.
    pub(crate) fn lines(&self) -> impl Iterator<Item = (&str, &str, &Listing)> {
        self.0.iter().flat_map(|host| {
            host.jobs.iter().flatten().map(|(name, listing)| (host.id.as_str(), name.as_str(), listing))
        })
    }
}

/// Like [`Coordinator::elections`], but also returns the jobs that are in a host's crontab and have no saved
/// state yet.
pub(crate) async fn elections(coordinator: &Coordinator) -> election::Result<BTreeSet<ElectionName>> {
    let mut all = BTreeSet::new();
    for election in coordinator.elections().await? {
        if election.as_str().ends_with(SUFFIX) {
            let hosts = Hosts::read(coordinator, election.as_str()).await?;
            all.extend(hosts.lines().flat_map(|(_, job, _)| ElectionName::new(format!("{election}.{job}"))));
        }
        all.insert(election);
    }
    Ok(all)
}
