//! The checkpoint of a crontab's election, which records each job's *cutover*: the time when the job came
//! into force. A job runs only the ticks after its cutover.
//!
//! Each new leader saves this checkpoint. A job that the previous leader also had, with the same schedule,
//! keeps its cutover and therefore all its ticks. Every other job gets the current time, because earlier
//! ticks belong to the previous file.
#![cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "only `elect crontab` saves cutovers"))]

use std::{
    collections::BTreeMap,
    time::{Duration, UNIX_EPOCH},
};

use election::{
    Coordinator, ElectionName, LeadershipHandle,
    schedule::{Tick, WallClock},
};
use election_core::Backoff;
use tokio::time::sleep;

use crate::crontab_hosts::{Jobs, MARK};

/// Maps a checksum of a job's name and schedule to its cutover, in seconds since the Unix epoch. Zero marks a
/// job of the crontab's first file, which has no cutover.
///
/// Each entry is stored as eight bytes after [`MARK`], so that the largest crontab fits into a checkpoint.
struct Cutovers(BTreeMap<u32, u32>);

impl Cutovers {
    fn decode(value: &[u8]) -> Option<Self> {
        let (words, _) = value.strip_prefix(MARK.as_bytes())?.as_chunks();
        let entries = words.as_chunks().0.iter();
        Some(Self(entries.map(|[key, time]| (u32::from_be_bytes(*key), u32::from_be_bytes(*time))).collect()))
    }

    fn get(&self, name: &str, schedule: &str) -> Option<Tick> {
        self.0
            .get(&key(name, schedule))
            .map(|time| Tick::floor(UNIX_EPOCH + Duration::from_secs((*time).into())))
    }

    fn encode(&self) -> Vec<u8> {
        let words = self.0.iter().flat_map(|(key, time)| [key, time]);
        MARK.bytes().chain(words.flat_map(|word| word.to_be_bytes())).collect()
    }
}

fn key(name: &str, schedule: &str) -> u32 {
    crc32fast::hash(format!("{name} {schedule}").as_bytes())
}

/// Puts `jobs` in force by saving their cutovers.
pub(crate) async fn save(leadership: &LeadershipHandle, jobs: &Jobs) -> election::Result<()> {
    let previous = Cutovers::decode(&leadership.load_checkpoint().await?.value);
    let now = u32::try_from(Tick::floor(WallClock::system().now()).unix_seconds()).unwrap_or(u32::MAX);
    // Cap a saved cutover at the current time, because an earlier leader's clock may have been ahead.
    let kept = |previous: &Cutovers, key| previous.0.get(&key).map_or(now, |time| now.min(*time));
    let cutover = |key| previous.as_ref().map_or(0, |previous| kept(previous, key));
    let keys = jobs.iter().map(|(name, job)| key(name, &job.schedule));
    leadership.save_checkpoint(Cutovers(keys.map(|key| (key, cutover(key))).collect()).encode()).await
}

/// Returns the time when the job came into force with this schedule, or `None` if that time is unknown.
pub(crate) async fn read(coordinator: &Coordinator, hosts: &str, name: &str, schedule: &str) -> Option<Tick> {
    Cutovers::decode(&coordinator.checkpoint(hosts).await.ok()?.value)?.get(name, schedule)
}

/// Waits until the checkpoint says that a job is in force, and returns its cutover.
///
/// A host starts a job as soon as the job appears in the leader's candidate value, but the checkpoint may not
/// list the job at that moment. Either the leader is about to save it, or this host was partitioned and a
/// newer leader has dropped the job. In the second case, the host soon sees the new leader and stops the job.
pub(crate) async fn wait_for(
    coordinator: &Coordinator,
    hosts: &ElectionName,
    name: &str,
    schedule: &str,
) -> election::Result<Option<Tick>> {
    let mut backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(5));
    loop {
        let saved = Cutovers::decode(&coordinator.checkpoint(hosts.as_str()).await?.value);
        match saved.map(|saved| saved.get(name, schedule)) {
            // There is no checkpoint: either no leader has saved one yet, or the service has lost it. Jobs
            // must run in both cases.
            None => return Ok(None),
            Some(Some(cutover)) => return Ok((cutover.time() > UNIX_EPOCH).then_some(cutover)),
            Some(None) => sleep(backoff.next_delay()).await,
        }
    }
}
