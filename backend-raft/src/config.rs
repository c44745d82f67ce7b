//! [`Config`]: members, timings and TLS, and their validation.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use election_core::backend::url::Url;
use election_core::backend::{ErrorExt, SessionOptionsExt};
use election_core::{Error, Result, SessionOptions, Timing, TlsOptions};
use election_embedded::admin::{Admin, admin};
use election_embedded::config::{Group, Schemes, node_parameter};
use election_embedded::state_machine::{MAX_EPOCH, NodeId};
use serde::{Deserialize, Deserializer};

/// The name of this backend in errors and logs.
pub(crate) const BACKEND: &str = "raft";
const SCHEMES: Schemes = Schemes { plain: BACKEND, tls: "rafts" };

/// A longer election timeout is a mistake in units, and could overflow openraft's arithmetic.
const MAX_ELECTION: Duration = Duration::from_secs(3600);

/// The settings of a member or client of a Raft group. Parse them from a URL, deserialise them from a URL or a map of
/// its parameters, or set the fields of `Config::default()`.
///
/// `rafts://h1:7001,h2:7001,h3:7001?…` uses mutual TLS, and `raft://…` does not encrypt.
///
/// | URL | field | default |
/// | --- | --- | --- |
/// | `h1:7001,4@h4:7001` | [`servers`](Self::servers) | none |
/// | `cluster=billing` | [`cluster`](Self::cluster) | `election` |
/// | `ca`, `cert`, `key` | [`tls`](Self::tls) | required with TLS |
/// | `plaintext=yes` | [`plaintext`](Self::plaintext) | `no` |
/// | `node=1` | [`NodeConfig::id`] | none: a client |
/// | `listen=0.0.0.0:7001` | [`NodeConfig::listen`] | its address in the list |
/// | `epoch=1` | [`NodeConfig::epoch`] | `0` |
/// | `data=/var/lib/billing` | [`NodeConfig::data`] | required with `node` |
/// | `join=yes`, `join=yes&replaces=2`, `join=wait` | [`NodeConfig::join`] | `no` |
/// | `snapshot_every`, `keep_entries` | [`NodeConfig::snapshot_every`], [`NodeConfig::keep_entries`] | 10000, 1000 |
/// | `profile=fast`, `profile=lan`, `profile=wan` | [`with_profile`](Self::with_profile) | `default`; `fast` with a `ttl` below 2 s |
/// | `ttl`, `timeout`, `drift`, `margin`, `lock_dir`, `lock_linger`, `session_file` | [`session`](Self::session) | the profile's TTL, a timeout of 5 s |
///
/// ```
/// let config: election_raft::Config = "raft://127.0.0.1:7001,127.0.0.1:7002?node=1&data=/var/lib/x&profile=lan".parse()?;
/// assert_eq!(config.servers.len(), 2);
/// assert_eq!(config.node.unwrap().id, 1);
/// # Ok::<(), election_core::Error>(())
/// ```
///
/// # Connecting
/// A client waits for its first session. A member does not wait for the others, so start them in any order. If its name
/// does not resolve, its address is not assigned or its port is in use, it logs why and keeps trying. Connecting fails
/// with `InvalidConfig` if the data directory belongs to another group or member, and with `PermissionDenied` if the
/// process may not read it. The member stops when the coordinator closes.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Config {
    /// Every member as `host:port` or `id@host:port`. Without an id, a member's id is its position in the list, from 1.
    /// After a membership change it is enough that one entry is still a member: it reports the others.
    pub servers: Vec<String>,
    /// The group's name. Processes and data directories that carry another cluster name are refused.
    pub cluster: String,
    /// The member that this process embeds; without it the process is a client.
    pub node: Option<NodeConfig>,
    /// Raft's timings. They must be the same on every member.
    pub raft: RaftTiming,
    /// The TTL of the session, in whole milliseconds, and the other settings that all backends have. A TTL of 2 to 5 s is
    /// raised to 5 s, with a warning, for a session that is opened while renewals take more than a quarter of it.
    pub session: SessionOptions,
    /// The certificates for mutual TLS 1.3: all of `ca`, `cert` and `key`. Use a CA that is dedicated to this group.
    /// New certificates take effect within seconds, even on open connections. Replace each file by an atomic rename.
    pub tls: Option<TlsOptions>,
    /// Without TLS, allows addresses other than loopback, and logs a warning. Any process that can reach a member's port
    /// can then read everything, vote, and end any leadership, so use it only on a trusted network.
    pub plaintext: bool,
}

/// The member that a process embeds.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeConfig {
    /// The member's id in [`Config::servers`].
    pub id: u64,
    /// The data directory. It is tied to the id: a member that loses it must join under a new id.
    pub data: PathBuf,
    /// The address to listen on, if it differs from the member's address in the list (behind a NAT, for example).
    pub listen: Option<String>,
    /// The number of log entries between snapshots.
    pub snapshot_every: u64,
    /// How many entries to keep behind a snapshot, so that slightly lagging members can catch up from the log.
    pub keep_entries: u64,
    /// Whether it forms a new group or joins an existing one: see [`Join`].
    pub join: Join,
    /// How many times the group was formed again after losing its data. Tokens of a higher epoch are higher, so fenced
    /// resources accept the new leaders. It must be the same on every member.
    pub epoch: u64,
}

/// How a member with an empty data directory enters its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Join {
    /// Forms a new group with the other listed members, once all of them are up and none has data. The default.
    #[default]
    Form,
    /// Asks the existing group to add it: `join=yes`.
    Ask,
    /// Like `Ask`, and replaces the member with this id in the same step: `join=yes&replaces=ID`.
    Replace(u64),
    /// Waits for an administrator to add it: `join=wait`.
    Wait,
}

impl NodeConfig {
    /// A member with the default snapshot policy: every 10,000 entries, keeping 1,000.
    #[must_use]
    pub fn new(id: u64, data: impl Into<PathBuf>) -> Self {
        let join = Join::default();
        Self {
            id,
            data: data.into(),
            listen: None,
            snapshot_every: 10_000,
            keep_entries: 1_000,
            join,
            epoch: 0,
        }
    }
}

/// The timings of Raft.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct RaftTiming {
    /// The time between two heartbeats of the Raft leader.
    pub heartbeat: Duration,
    /// Lower bound of the randomized election timeout, which starts when the leader lease has run out (see
    /// [`election_max`](Self::election_max)).
    pub election_min: Duration,
    /// Upper bound of the election timeout. It is also the length of the leader lease (a follower grants no vote for
    /// this long after a heartbeat or a restart), and how long a Raft leader keeps serving without a quorum. So a
    /// follower starts an election between `election_max + election_min` and `2 × election_max` after the last
    /// heartbeat, or at once when the leader's connections close. Each election that fails doubles the timeout, up to
    /// 16 times its length.
    pub election_max: Duration,
}

/// A named set of timings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
#[non_exhaustive]
pub enum Profile {
    /// One rack or one availability zone: heartbeat 10 ms, election timeout 20–40 ms, session TTL 100 ms. A crash of
    /// the Raft leader ends every leadership.
    Lan,
    /// One region, on hosts with processor time to spare: heartbeat 30 ms, election timeout 60–120 ms, session TTL
    /// 600 ms. A crashed election leader is replaced within a second, even if the Raft leader crashed with it.
    /// Leaderships in other processes survive that.
    Fast,
    /// One region, even on busy hosts or under a CPU limit: heartbeat 100 ms, election timeout 250–450 ms, session TTL
    /// 2 s. Leaderships survive a crash of the Raft leader.
    #[default]
    Default,
    /// Between regions: heartbeat 300 ms, election timeout 750–1500 ms, session TTL 5 s. Leaderships survive a crash of
    /// the Raft leader.
    Wan,
}

impl Profile {
    /// The timings of Raft.
    #[must_use]
    pub fn raft(self) -> RaftTiming {
        let timing = |heartbeat, min, max| RaftTiming {
            heartbeat: Duration::from_millis(heartbeat),
            election_min: Duration::from_millis(min),
            election_max: Duration::from_millis(max),
        };
        match self {
            Self::Lan => timing(10, 20, 40),
            Self::Fast => timing(30, 60, 120),
            Self::Default => timing(100, 250, 450),
            Self::Wan => timing(300, 750, 1500),
        }
    }

    /// The TTL of a session.
    #[must_use]
    pub fn ttl(self) -> Duration {
        Duration::from_millis(match self {
            Self::Lan => 100,
            Self::Fast => 600,
            Self::Default => 2000,
            Self::Wan => 5000,
        })
    }
}

/// A client without servers, with the timings of the default profile.
impl Default for Config {
    fn default() -> Self {
        Self {
            servers: Vec::new(),
            cluster: "election".into(),
            node: None,
            raft: Profile::Default.raft(),
            session: SessionOptions::new(Profile::Default.ttl(), Duration::from_secs(5)),
            tls: None,
            plaintext: false,
        }
    }
}

impl FromStr for Config {
    type Err = Error;

    fn from_str(url: &str) -> Result<Self> {
        let config = SCHEMES.syntax().parse(url, Self::read)?;
        config.validate().map(|()| config)
    }
}

impl<'de> Deserialize<'de> for Config {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        SCHEMES.syntax().deserialize(deserializer)
    }
}

impl Config {
    fn read(url: &mut Url<'_>) -> Result<Self> {
        let config =
            Self { servers: url.servers(), node: read_node(url)?, tls: url.tls()?, ..Self::default() };
        // Before `ttl`, which overrides the profile's.
        let profile = url.take::<String>("profile")?;
        let mut config = config.with_profile(match profile.as_deref() {
            Some("lan") => Profile::Lan,
            Some("fast") => Profile::Fast,
            Some("default") | None => Profile::Default,
            Some("wan") => Profile::Wan,
            Some(other) => return invalid(format!("profile is {other:?}: give lan, fast, default or wan")),
        });
        url.read_session(&mut config.session)?;
        // Shorter sessions might not outlast a failover at the default timings.
        if profile.is_none() && config.session.ttl < Profile::Default.ttl() {
            config.raft = Profile::Fast.raft();
        }
        url.read("cluster", &mut config.cluster)?;
        url.read("plaintext", &mut config.plaintext)?;
        Ok(config)
    }

    /// Sets the timings of Raft, and the TTL, to those of `profile`.
    #[must_use]
    pub fn with_profile(mut self, profile: Profile) -> Self {
        self.raft = profile.raft();
        self.session.ttl = profile.ttl();
        self
    }

    /// How long a session stays valid after a crash of the Raft leader, in the worst case: the crash comes just before
    /// the next renewal, one renewal interval after the last.
    #[must_use]
    pub fn validity_at_crash(&self) -> Duration {
        let timing = self.group().timing();
        timing.validity().saturating_sub(timing.renew_every)
    }

    /// Whether sessions are long enough to outlast a [failover](RaftTiming::failover) of the Raft leader. If not, a
    /// crash of the Raft leader ends every leadership in the group, and candidates campaign again. That is safe, and a
    /// trade-off: shorter sessions replace a crashed leader sooner.
    ///
    /// ```
    /// use election_raft::{Config, Profile};
    /// let config = Config::default();
    /// assert!(config.survives_failover());
    /// assert!(config.clone().with_profile(Profile::Wan).survives_failover());
    /// assert!(!config.with_profile(Profile::Lan).survives_failover());
    /// ```
    #[must_use]
    pub fn survives_failover(&self) -> bool {
        self.validity_at_crash() >= self.raft.failover()
    }

    /// [`survives_failover`](Self::survives_failover) as a sentence for the log.
    pub(crate) fn failover_summary(&self) -> String {
        let Timing { ttl, renew_every, .. } = self.group().timing();
        let left = self.validity_at_crash();
        let failover = self.raft.failover();
        let (verb, advice) = if self.survives_failover() {
            ("survive", "")
        } else {
            ("do not survive", " (raise ttl if they should)")
        };
        format!(
            "sessions of {ttl:?}, renewed every {renew_every:?}, {verb} a crash of the Raft leader: {left:?} remain, \
             and a failover takes {failover:?}{advice}"
        )
    }

    /// Creates an administrative client of the group. It sends nothing yet.
    ///
    /// # Errors
    /// `InvalidConfig` as [`validate`](Self::validate), or if a certificate cannot be used.
    ///
    /// # Cancel safety
    /// Cancel safe: it only reads the certificates.
    pub async fn admin(&self) -> Result<Admin> {
        self.validate()?;
        admin(self.group()).await
    }

    /// The part that every embedded backend has.
    pub(crate) fn group(&self) -> Group<'_> {
        Group {
            schemes: &SCHEMES,
            servers: &self.servers,
            cluster: &self.cluster,
            node: self.node.as_ref().map(|node| node.id),
            listen: self.node.as_ref().and_then(|node| node.listen.as_deref()),
            session: &self.session,
            tls: self.tls.as_ref(),
            plaintext: self.plaintext,
            election_timeout: self.raft.election_max.saturating_mul(2),
        }
    }

    /// The members by id.
    pub(crate) fn by_id(&self) -> BTreeMap<NodeId, String> {
        self.group().by_id()
    }

    /// Checks that the settings are in range and consistent with each other. Parsing and connecting do so too.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidConfig`](election_core::ErrorKind::InvalidConfig); the message names the field, its value, the
    /// limit and what to do.
    pub fn validate(&self) -> Result<()> {
        self.validate_node()?;
        self.raft.validate()?;
        self.group().validate().map_err(|error| error.with_backend(BACKEND))
    }

    fn validate_node(&self) -> Result<()> {
        let Some(node) = &self.node else { return Ok(()) };
        if node.join != Join::Form && self.servers.len() == 1 {
            return invalid(
                "join is given with a list of this member alone: list a member of the group, too".into(),
            );
        }
        if node.join == Join::Replace(node.id) {
            return invalid(format!(
                "replaces is {0}, this member itself: a new member has a new id",
                node.id
            ));
        }
        if node.data.as_os_str().is_empty() {
            return invalid("data is empty: give the member's data directory".into());
        }
        if node.epoch > MAX_EPOCH {
            return invalid(format!("epoch is {}: give at most {MAX_EPOCH}", node.epoch));
        }
        if node.snapshot_every == 0 {
            return invalid("snapshot_every is 0: give a number of log entries, 10000 if in doubt".into());
        }
        Ok(())
    }
}

impl RaftTiming {
    /// The longest time without a Raft leader after its machine has died: `election_max` for the leader lease, up to another for the
    /// election timeout, and one heartbeat for the new leader's first commit. A split vote adds up to one more
    /// `election_max`. If only its process has died, the next is elected at once.
    #[must_use]
    pub fn failover(&self) -> Duration {
        self.election_max.saturating_mul(2).saturating_add(self.heartbeat)
    }

    fn validate(&self) -> Result<()> {
        let Self { heartbeat, election_min, election_max } = *self;
        if heartbeat < Duration::from_millis(2) {
            return invalid(format!("heartbeat is {heartbeat:?}: give at least 2 ms"));
        }
        if election_min < heartbeat.saturating_mul(2) {
            return invalid(format!(
                "election_min is {election_min:?} with a heartbeat of {heartbeat:?}: give at least twice the \
                 heartbeat"
            ));
        }
        if election_max < election_min.saturating_add(heartbeat) {
            return invalid(format!(
                "election_max is {election_max:?} with an election_min of {election_min:?}: give at least \
                 election_min plus the heartbeat of {heartbeat:?}, so that split votes are rare"
            ));
        }
        if election_max > MAX_ELECTION {
            return invalid(format!("election_max is {election_max:?}: give at most {MAX_ELECTION:?}"));
        }
        Ok(())
    }
}

fn read_node(url: &mut Url<'_>) -> Result<Option<NodeConfig>> {
    let id = url.take("node")?;
    let data: PathBuf = node_parameter(url, id, "data")?.unwrap_or_default();
    let mut node = NodeConfig::new(id.unwrap_or_default(), data);
    node.listen = node_parameter(url, id, "listen")?;
    node.epoch = node_parameter(url, id, "epoch")?.unwrap_or(node.epoch);
    node.snapshot_every = node_parameter(url, id, "snapshot_every")?.unwrap_or(node.snapshot_every);
    node.keep_entries = node_parameter(url, id, "keep_entries")?.unwrap_or(node.keep_entries);
    let join: Option<String> = node_parameter(url, id, "join")?;
    node.join = match (join.as_deref().unwrap_or("no"), node_parameter(url, id, "replaces")?) {
        ("no" | "false", None) => Join::Form,
        ("yes" | "true", None) => Join::Ask,
        ("yes" | "true", Some(old)) => Join::Replace(old),
        ("wait", None) => Join::Wait,
        (other, None) => return invalid(format!("join is {other:?}: give yes, wait or no")),
        (_, Some(old)) => {
            url.defer(invalid(format!("replaces is {old} without join=yes: give both, or neither")));
            Join::Replace(old)
        }
    };
    Ok(id.map(|_| node))
}

pub(crate) fn invalid<T>(message: String) -> Result<T> {
    Err(Error::invalid_config(message).with_backend(BACKEND))
}
