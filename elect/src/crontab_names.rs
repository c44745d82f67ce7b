//! The elections of a crontab: `NAME.cron`, in which its hosts queue, and `NAME.cron.JOB` for each job.

use std::collections::{BTreeMap, BTreeSet};

use election::{Coordinator, ElectionName};
use serde::de::{DeserializeOwned, IgnoredAny};

/// Ends the name of the hosts' election.
pub(crate) const SUFFIX: &str = ".cron";

/// Begins the value of a host. Only the rest of that line is for people.
pub(crate) const MARK: &str = "crontab/1 ";

/// If `election` is named like a job of a crontab: the election of that crontab's hosts.
pub(crate) fn hosts_of(election: &str) -> Option<&str> {
    election.rsplit_once('.').map(|(hosts, _)| hosts).filter(|hosts| hosts.ends_with(SUFFIX))
}

/// The jobs in the value of a host.
pub(crate) fn decode<T: DeserializeOwned>(value: &[u8]) -> Option<BTreeMap<String, T>> {
    let (_, jobs) = str::from_utf8(value).ok()?.strip_prefix(MARK)?.split_once('\n')?;
    serde_json::from_str(jobs).ok()
}

/// The elections of the jobs that the hosts in the election `hosts` have. Fails only with retryable errors.
pub(crate) async fn jobs_of(
    coordinator: &dyn Coordinator,
    hosts: &str,
) -> election::Result<BTreeSet<ElectionName>> {
    let queue = match coordinator.candidates(hosts).await {
        Err(error) if error.is_retryable() => return Err(error),
        queue => queue.unwrap_or_default(),
    };
    let jobs =
        queue.iter().filter_map(|host| decode::<IgnoredAny>(&host.value)).flat_map(BTreeMap::into_keys);
    Ok(jobs.flat_map(|job| ElectionName::new(format!("{hosts}.{job}"))).collect())
}

/// As [`Coordinator::elections`], and with the jobs that a host has, but which have no record.
pub(crate) async fn elections(coordinator: &dyn Coordinator) -> election::Result<BTreeSet<ElectionName>> {
    let mut all = BTreeSet::new();
    for election in coordinator.elections().await? {
        if election.as_str().ends_with(SUFFIX) {
            all.extend(jobs_of(coordinator, election.as_str()).await?);
        }
        all.insert(election);
    }
    Ok(all)
}
