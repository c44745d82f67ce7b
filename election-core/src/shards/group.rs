//! [`ShardGroup`]: a group's names and settings, and what any process can read of it.

use std::sync::Arc;
use std::time::Duration;

use crate::candidate::{Candidate, ElectionName, MAX_NAME_BYTES};
use crate::elector::{Coordinator, Elector};
use crate::elector_ext::ElectorExt;
use crate::error::{Error, Result};
use crate::leader::Leader;
use crate::mutex::Mutex;

/// The maximum number of shards in a group.
pub const MAX_SHARDS: u32 = 65_536;

/// What follows a group's name in the names of its elections.
const SUFFIX: &str = ".shards";

/// Leaves room for the suffix of the last shard.
const MAX_GROUP_BYTES: usize = MAX_NAME_BYTES - ".shards.65535".len();

/// Returns the name of the shard group to which an election belongs, going by its name: `billing` for `billing.shards`
/// and `billing.shards.17`. [`find_shard_group`](crate::CoordinatorExt::find_shard_group) tells whether there is such a group.
#[must_use]
pub fn group_of(election: &str) -> Option<&str> {
    let shard = election.rsplit_once('.').filter(|(_, number)| parse_shard(number).is_some());
    shard.map_or(election, |(members, _)| members).strip_suffix(SUFFIX)
}

/// Accepts only the spelling that the library writes: `007` is the name of another election.
fn parse_shard(text: &str) -> Option<u32> {
    text.parse().ok().filter(|shard: &u32| shard.to_string() == text)
}

/// A process's handle to a group of shards: see the [module](crate::shards).
///
/// Workers get it from [`shard_group`](crate::CoordinatorExt::shard_group), and call [`spawn`](Self::spawn).
/// Any process can [find](crate::CoordinatorExt::find_shard_group) the group, and ask for the
/// [shard of a key](Self::shard_of) and its [owner](Self::owner).
#[derive(Debug, Clone)]
pub struct ShardGroup {
    pub(super) coordinator: Arc<dyn Coordinator>,
    name: ElectionName,
    /// The election whose candidates are the members, and whose checkpoint has the number of shards.
    pub(super) election: ElectionName,
    shards: u32,
    pub(super) limit: Option<u32>,
    pub(super) settling_time: Duration,
    pub(super) watchdog: Option<Duration>,
    /// This process's candidate, once it is a member.
    candidate: Arc<Mutex<Option<Candidate>>>,
}

impl ShardGroup {
    pub(crate) fn new(coordinator: Arc<dyn Coordinator>, name: &str, shards: u32) -> Result<Self> {
        if !(1..=MAX_SHARDS).contains(&shards) {
            let why = format!("the shard group {name:?} has {shards} shards: use 1 to {MAX_SHARDS}");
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
            coordinator,
            name,
            election,
            shards,
            limit: None,
            settling_time,
            watchdog: None,
            candidate: Arc::default(),
        })
    }

    pub(crate) async fn find(coordinator: Arc<dyn Coordinator>, name: &str) -> Result<Option<Self>> {
        let group = Self::new(coordinator, name, 1)?;
        let stored = group.coordinator.checkpoint(group.election.as_str()).await?;
        decode_shards(&stored.value).map(|shards| Self::new(group.coordinator, name, shards)).transpose()
    }

    /// Sets the maximum number of shards that this process owns. The default is 1,000, or 64 on Kubernetes, which one
    /// session can renew easily. If the members' limits add up to less than the number of shards, the remaining shards
    /// have no owner, and that is logged.
    ///
    /// With a limit of 1 in all members, one process per shard is active, and the rest stand by; they do not take
    /// turns. With 0, the process is a member but owns nothing.
    #[must_use]
    pub fn with_limit(self, limit: u32) -> Self {
        Self { limit: Some(limit), ..self }
    }

    /// Sets how long this process waits after joining before it gets its share of the shards: 10 s by default. In a
    /// rolling deployment, make it longer than the time for which old and new processes run side by side.
    ///
    /// Until then it gets only the shards of a member that leaves, and those that the others cannot take because of
    /// their limits. When the whole group starts, the wait ends once no process has joined for a tenth of this time.
    /// The wait can be longer after a member has left while its [work was failing](crate::shards#work-that-fails).
    #[must_use]
    pub fn with_settling_time(self, settling_time: Duration) -> Self {
        Self { settling_time, ..self }
    }

    /// Sets how long the application's runtime may hang before this process gives up its shards and leaves the group: two
    /// TTLs by default. A hang is noticed up to a quarter of that time later. It joins again when the runtime recovers.
    ///
    /// Work that takes longer than this to stop, and longer than 10 s, is shown as
    /// [overdue](super::MemberSummary::overdue). It keeps its shard. To end the work of one shard that hangs, use
    /// [`restart_watchdog`](crate::LeadershipHandle::restart_watchdog).
    #[must_use]
    pub fn with_watchdog(self, timeout: Duration) -> Self {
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

    /// Whether the group uses the election of this name: for its members, or for one of its shards.
    #[must_use]
    pub fn has_election(&self, election: &str) -> bool {
        election == self.election.as_str() || self.shard_named(election).is_some()
    }

    fn shard_named(&self, election: &str) -> Option<u32> {
        let number = election.strip_prefix(self.election.as_str())?.strip_prefix('.')?;
        parse_shard(number).filter(|shard| *shard < self.shards)
    }

    /// Returns the shard of a key: its CRC-32 modulo the number of shards. This will never change.
    ///
    /// It is the CRC-32 of zlib and gzip (ISO-HDLC): `zlib.crc32` in Python, `crc32.ChecksumIEEE` in Go,
    /// `java.util.zip.CRC32` in Java.
    #[must_use]
    pub fn shard_of(&self, key: impl AsRef<[u8]>) -> u32 {
        crc32fast::hash(key.as_ref()) % self.shards
    }

    /// Returns the elector of a shard, to [observe](Elector::observe) its owner, or for its [status](Elector::status) in
    /// this process. Do not campaign with it. This sends no request.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::Kind::InvalidConfig) if the group has no such shard.
    pub fn elector(&self, shard: u32) -> Result<Arc<dyn Elector>> {
        if shard >= self.shards {
            let why =
                format!("the shard group {:?} has no shard {shard}: use 0 to {}", self.name, self.shards - 1);
            return Err(Error::invalid_config(why));
        }
        let elector = self.coordinator.elector(&self.election_of(shard))?;
        if let Some(candidate) = &*self.candidate.lock() {
            elector.status().set_candidate(candidate);
        }
        Ok(elector)
    }

    /// Lets the status of each shard [recognise](crate::LeaderStatus::is_self) the records of this process's previous run,
    /// also in the electors that the application already has.
    pub(super) fn set_candidate(&self, candidate: &Candidate) -> Result<()> {
        *self.candidate.lock() = Some(candidate.clone());
        (0..self.shards).try_for_each(|shard| self.elector(shard).map(drop))
    }

    /// Returns the owner of a shard, or `None` if it is vacant. Its value is that of the member's candidate, such as its
    /// address. Its id is the candidate's, a dot, and eight random hexadecimal digits.
    ///
    /// Each call queries the service. To route requests, keep observing the shard's [`elector`](Self::elector) instead.
    ///
    /// # Errors
    /// Those of [`elector`](Self::elector) and [`ElectorExt::leader`].
    ///
    /// # Cancel safety
    /// Cancel safe: it only reads.
    pub async fn owner(&self, shard: u32) -> Result<Option<Leader>> {
        self.elector(shard)?.leader().await
    }

    /// Returns the [`owner`](Self::owner) of each shard, in as few requests as the service allows.
    ///
    /// # Errors
    /// Those of [`Coordinator::leaders`].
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

    /// Fails unless the group's checkpoint, which is not empty, has this handle's number of shards.
    pub(super) fn check_shards(&self, checkpoint: &[u8]) -> Result<()> {
        let Self { name, shards, election, .. } = self;
        let why = match decode_shards(checkpoint) {
            Some(stored) if stored == *shards => return Ok(()),
            Some(stored) => format!(
                "the shard group {name:?} has {stored} shards, but this process was given {shards}: use {stored}, or stop \
                 all members and take a new name for the group"
            ),
            None => "its checkpoint is not that of a shard group: take another name for the group".to_owned(),
        };
        Err(Error::invalid_config(why).with_election(election))
    }
}

/// Returns the existing group that has this name, or an election of this name. `None` also if its checkpoint cannot be read.
pub(crate) async fn existing_group<'a>(coordinator: &dyn Coordinator, name: &'a str) -> Option<&'a str> {
    let group = group_of(name).unwrap_or(name);
    let members = format!("{group}{SUFFIX}");
    let shards = decode_shards(&coordinator.checkpoint(&members).await.ok()?.value)?;
    let shard = name.strip_prefix(members.as_str()).and_then(|rest| parse_shard(rest.strip_prefix('.')?));
    shard.is_none_or(|shard| shard < shards).then_some(group)
}

fn decode_shards(checkpoint: &[u8]) -> Option<u32> {
    str::from_utf8(checkpoint).ok()?.strip_prefix("shards=")?.parse().ok()
}
