//! [`ShardGroup`]: the names and settings of a group, and the queries that any process can make.

use std::sync::Arc;
use std::time::Duration;

use election_core::recipe::{ErrorExt, status_in};
use election_core::{
    Candidate, Coordinator, ElectionName, Elector, Error, Leader, LeaderStatus, MAX_NAME_BYTES, Result,
    WorkerBuilder,
};

/// The maximum number of shards in a group.
pub const MAX_SHARDS: u32 = 65_536;

/// The suffix that is appended to a group's name to form the names of its elections.
const SUFFIX: &str = ".shards";

/// The maximum length of a group's name, which leaves room for the longest shard suffix.
const MAX_GROUP_BYTES: usize = MAX_NAME_BYTES - ".shards.65535".len();

/// Derives the name of a shard group from the name of one of its elections: `billing` for both
/// `billing.shards` and `billing.shards.17`. Use [`ShardGroup::find`] to check that the group exists.
#[must_use]
pub fn group_of(election: &str) -> Option<&str> {
    let shard = election.rsplit_once('.').filter(|(_, number)| parse_shard(number).is_some());
    shard.map_or(election, |(members, _)| members).strip_suffix(SUFFIX)
}

/// Parses a shard number in its canonical form only. A suffix such as `007` names a different election.
fn parse_shard(text: &str) -> Option<u32> {
    text.parse().ok().filter(|shard: &u32| shard.to_string() == text)
}

/// A process's handle to a group of shards. See the [module documentation](crate::shards) for an overview.
///
/// To own shards, create the handle with [`new`](Self::new) and call [`spawn`](Self::spawn).
/// Any process can [find](Self::find) the group, and ask for the
/// [shard of a key](Self::shard_of) and its [owner](Self::owner).
#[derive(Debug, Clone)]
pub struct ShardGroup {
    pub(super) coordinator: Coordinator,
    pub(super) worker: WorkerBuilder,
    name: ElectionName,
    /// The election whose candidates are the members, and whose checkpoint has the number of shards.
    pub(super) election: ElectionName,
    shards: u32,
    pub(super) limit: Option<u32>,
    pub(super) settling_time: Duration,
    pub(super) watchdog: Option<Duration>,
}

impl ShardGroup {
    /// Returns a handle to the group `name`, whose shards are numbered from 0 to `shards - 1`. This sends no request.
    ///
    /// **A group's number of shards can never change**, because processes that disagree on the number would
    /// give one key two owners. The first member stores the number, and a member with a different number is
    /// refused.
    ///
    /// # Errors
    /// [`InvalidConfig`](election_core::ErrorKind::InvalidConfig) if the name is [invalid](ElectionName) or longer than 115
    /// bytes, or `shards` is not between 1 and [`MAX_SHARDS`].
    pub fn new(coordinator: &Coordinator, name: &str, shards: u32) -> Result<Self> {
        if !(1..=MAX_SHARDS).contains(&shards) {
            let why = format!("the shard group {name:?} cannot have {shards} shards: use 1 to {MAX_SHARDS}");
            return Err(Error::invalid_config(why));
        }
        let name = ElectionName::new(name)?;
        let length = name.as_str().len();
        if length > MAX_GROUP_BYTES {
            return Err(Error::invalid_config(format!(
                "the name of the shard group has {length} bytes, the limit is {MAX_GROUP_BYTES}: shorten {name:?}"
            )));
        }
        let election = ElectionName::new(format!("{name}{SUFFIX}"))?;
        let settling_time = Duration::from_secs(10);
        Ok(Self {
            coordinator: coordinator.clone(),
            worker: coordinator.worker(election.as_str()),
            name,
            election,
            shards,
            limit: None,
            settling_time,
            watchdog: None,
        })
    }

    /// Returns a handle to the existing group `name`, with the number of shards that its members have stored.
    /// Returns `None` if the group has never had a member. Use this in a process that only routes requests,
    /// so that the process always uses the same number of shards as the members.
    ///
    /// # Errors
    /// The errors of [`new`](Self::new) and [`Coordinator::checkpoint`].
    ///
    /// # Cancel safety
    /// Cancel safe: it only reads.
    pub async fn find(coordinator: &Coordinator, name: &str) -> Result<Option<Self>> {
        let group = Self::new(coordinator, name, 1)?;
        let stored = group.coordinator.checkpoint(group.election.as_str()).await?;
        decode_shards(&stored.value).map(|shards| Self::new(coordinator, name, shards)).transpose()
    }

    /// Sets the candidate, as [`WorkerBuilder::candidate`] does.
    #[must_use]
    pub fn candidate(self, candidate: Candidate) -> Self {
        Self { worker: self.worker.candidate(candidate), ..self }
    }

    /// Makes the member stop when `future` completes, as [`WorkerBuilder::stop_on`] does.
    #[must_use]
    pub fn stop_on(self, future: impl Future + Send + 'static) -> Self {
        Self { worker: self.worker.stop_on(Box::pin(future)), ..self }
    }

    /// Sets the maximum number of shards that this process owns. The default is a number that one session can
    /// renew easily: 1,000, or 64 on Kubernetes. If the members' limits add up to less than the number of
    /// shards, the remaining shards have no owner, and a warning is logged.
    ///
    /// If every member has a limit of 1, one process per shard is active and the others are standbys. The
    /// processes do not take turns. With a limit of 0, the process is a member but owns no shards.
    #[must_use]
    pub fn limit(self, limit: u32) -> Self {
        Self { limit: Some(limit), ..self }
    }

    /// Sets how long this process waits after joining before it gets its share of the shards. The default is
    /// 10 s. For rolling deployments, choose a time longer than the overlap of the old and new processes.
    ///
    /// During the settling time, the process gets only the shards of a member that leaves, and the shards
    /// that other members cannot take because of their limits. When the whole group starts, the wait ends
    /// once no process has joined for a tenth of the settling time. The wait can be longer after a member has
    /// left while its [work was failing](crate::shards#work-that-fails).
    #[must_use]
    pub fn settling_time(self, settling_time: Duration) -> Self {
        Self { settling_time, ..self }
    }

    /// Sets how long the application's runtime may hang before this process gives up its shards and leaves
    /// the group. The default is two TTLs, or the longest timeout that a shard's work has passed to
    /// [`restart_watchdog`](election_core::LeadershipHandle::restart_watchdog). Detecting a hang can take an
    /// additional half of the timeout. The process rejoins when the runtime recovers.
    ///
    /// Work that has set its own watchdog is never cut off by this one. It is told to stop, and keeps its shard
    /// until it returns or its own watchdog fires.
    ///
    /// If a shard's work takes longer to stop than this timeout, its own watchdog's timeout and 10 s, the shard is
    /// reported as [overdue](super::MemberSummary::overdue), but keeps its owner.
    #[must_use]
    pub fn watchdog(self, timeout: Duration) -> Self {
        Self { watchdog: Some(timeout), ..self }
    }

    /// Returns the name of the group.
    #[must_use]
    pub fn name(&self) -> &str {
        self.name.as_str()
    }

    /// Returns the number of shards.
    #[must_use]
    pub fn shards(&self) -> u32 {
        self.shards
    }

    /// Returns whether `election` is the group's membership election or the election of one of its shards.
    #[must_use]
    pub fn has_election(&self, election: &str) -> bool {
        election == self.election.as_str() || self.shard_named(election).is_some()
    }

    fn shard_named(&self, election: &str) -> Option<u32> {
        let number = election.strip_prefix(self.election.as_str())?.strip_prefix('.')?;
        parse_shard(number).filter(|shard| *shard < self.shards)
    }

    /// Returns the shard of a key: the key's CRC-32 modulo the number of shards. This mapping will never
    /// change.
    ///
    /// The checksum is the CRC-32 of zlib and gzip (ISO-HDLC): `zlib.crc32` in Python, `crc32.ChecksumIEEE`
    /// in Go, `java.util.zip.CRC32` in Java.
    #[must_use]
    pub fn shard_of(&self, key: impl AsRef<[u8]>) -> u32 {
        crc32fast::hash(key.as_ref()) % self.shards
    }

    /// Returns the elector of a shard, to [observe](Elector::observe) its owner. Do not campaign with it. This sends
    /// no request.
    ///
    /// # Errors
    /// [`InvalidConfig`](election_core::ErrorKind::InvalidConfig) if the group has no such shard.
    pub fn elector(&self, shard: u32) -> Result<Arc<dyn Elector>> {
        self.check_shard(shard)?;
        self.coordinator.elector(&self.election_of(shard))
    }

    fn check_shard(&self, shard: u32) -> Result<()> {
        if shard >= self.shards {
            let why =
                format!("the shard group {:?} has no shard {shard}: use 0 to {}", self.name, self.shards - 1);
            return Err(Error::invalid_config(why));
        }
        Ok(())
    }

    /// Returns a status that tells whether this process owns `shard`. `member` is the
    /// [status](election_core::Worker::status) of the worker that [`spawn`](Self::spawn) returned. This sends no
    /// request.
    ///
    /// A handler that receives a routed request holds the status's [guard](LeaderStatus::leadership), so that the
    /// shard does not move in the middle of the request.
    ///
    /// # Errors
    /// [`InvalidConfig`](election_core::ErrorKind::InvalidConfig) if the group has no such shard, or if `member` is not
    /// the status of a member of this group.
    pub fn status(&self, member: &LeaderStatus, shard: u32) -> Result<LeaderStatus> {
        self.check_shard(shard)?;
        if *member.election() != self.election {
            return Err(Error::invalid_config(format!(
                "the status belongs to a worker in the election {:?}, not to a member of the shard group {:?}: pass the \
                 status of the worker that the group's `spawn` returned",
                member.election(),
                self.name
            )));
        }
        Ok(status_in(member, &ElectionName::new(self.election_of(shard))?))
    }

    /// Returns the owner of a shard, or `None` if the shard is vacant. The owner's value is the value of the
    /// member's candidate, such as an address. The owner's id is the candidate's id, followed by a dot and
    /// eight random hexadecimal digits.
    ///
    /// Each call queries the service. To route requests, keep observing the shard's [`elector`](Self::elector) instead.
    ///
    /// # Errors
    /// The errors of [`elector`](Self::elector) and [`Elector::leader`].
    ///
    /// # Cancel safety
    /// Cancel safe: it only reads.
    pub async fn owner(&self, shard: u32) -> Result<Option<Leader>> {
        self.elector(shard)?.leader().await
    }

    /// Returns the [`owner`](Self::owner) of each shard, in as few requests as the service allows.
    ///
    /// # Errors
    /// The errors of [`Coordinator::leaders`].
    ///
    /// # Cancel safety
    /// Cancel safe: it only reads.
    pub async fn owners(&self) -> Result<Vec<Option<Leader>>> {
        let prefix = format!("{}.", self.election);
        let mut owners = vec![None; self.shards as usize];
        for (election, leader) in self.coordinator.leaders(&prefix).await? {
            if let Some(shard) = self.shard_named(election.as_str()) {
                owners[shard as usize] = Some(leader);
            }
        }
        Ok(owners)
    }

    pub(super) fn election_of(&self, shard: u32) -> String {
        format!("{}.{shard}", self.election)
    }

    /// Returns the value of the group's checkpoint.
    pub(super) fn encode_shards(&self) -> String {
        format!("shards={}", self.shards)
    }

    /// Checks that the group's non-empty checkpoint stores the same number of shards as this handle.
    pub(super) fn check_shards(&self, checkpoint: &[u8]) -> Result<()> {
        let Self { name, shards, election, .. } = self;
        super::announcement::Announcement::check_format(checkpoint)?;
        let why = match decode_shards(checkpoint) {
            Some(stored) if stored == *shards => return Ok(()),
            Some(stored) => format!(
                "the shard group {name:?} has {stored} shards, but this process was given {shards}: use {stored}, or stop \
                 all members and choose a new name for the group"
            ),
            None => "the election's checkpoint does not belong to a shard group: rename the group".to_owned(),
        };
        Err(Error::invalid_config(why).with_election(election))
    }
}

fn decode_shards(checkpoint: &[u8]) -> Option<u32> {
    str::from_utf8(checkpoint).ok()?.strip_prefix("shards=")?.parse().ok()
}
