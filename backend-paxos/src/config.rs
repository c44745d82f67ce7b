//! [`Config`]: members, timings and TLS, their URL and their validation.

use std::str::FromStr;
use std::time::Duration;

use election_core::backend::url::Url;
use election_core::backend::{ErrorExt, SessionOptionsExt};
use election_core::{Error, Result, SessionOptions, TlsOptions};
use election_embedded::admin::{Admin, admin};
use election_embedded::config::{Group, Schemes, node_parameter};
use election_embedded::state_machine::{INDEX_BITS, MAX_EPOCH, Member};
use serde::{Deserialize, Deserializer};

/// The longest TTL of a session. Members wait this long before they form a group, so that all earlier sessions have
/// expired. They do so at the first start, and after a majority has restarted.
///
/// It is not configurable, because restarted members cannot know which limit applied before the restart.
pub const MAX_TTL: Duration = Duration::from_secs(5);

/// The name of this backend in errors and logs.
pub(crate) const BACKEND: &str = "paxos";
const SCHEMES: Schemes = Schemes { plain: BACKEND, tls: "paxos+tls" };

/// Separates the two parts of [`Config::cluster_and_list`].
pub(crate) const LIST_SEPARATOR: &str = " with the member list ";

/// The settings of a member or client of a Paxos group. Parse them from a URL, deserialise them from a URL or a map of
/// its parameters, or set the fields of `Config::default()`.
///
/// `paxos+tls://h1:7001,h2:7001,h3:7001?…` uses mutual TLS, and `paxos://…` does not encrypt.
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
/// | `profile=fast` | [`with_profile`](Self::with_profile) | `default`; `fast` with a `ttl` below 2 s |
/// | `heartbeat=30ms` | [`heartbeat`](Self::heartbeat) | the profile's |
/// | `ttl`, `timeout`, `drift`, `margin`, `lock_dir`, `lock_linger`, `session_file` | [`session`](Self::session) | the profile's TTL, a timeout of 10 s |
///
/// ```
/// let config: election_paxos::Config = "paxos://127.0.0.1:7001,127.0.0.1:7002?node=1&ttl=1s".parse()?;
/// assert_eq!(config.servers.len(), 2);
/// assert_eq!(config.node.unwrap().id, 1);
/// # Ok::<(), election_core::Error>(())
/// ```
///
/// # Connecting
/// A client waits for its first session. A member starts as [`Member::start`] describes, without waiting for the
/// others, so start them in any order. A new group serves [`MAX_TTL`] after a majority has started. The
/// member stops when the coordinator closes.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Config {
    /// Every member as `host:port` or `id@host:port`. Without an id, a member's id is its position in the list, from 1.
    /// All members must list the same ids with the same addresses, spelled alike.
    pub servers: Vec<String>,
    /// The group's name. Processes that carry another one are refused. Give each group on a network its own.
    pub cluster: String,
    /// The member that this process embeds; without it the process is a client.
    pub node: Option<NodeConfig>,
    /// The time between two heartbeats of the proposer: 2 ms to 500 ms, and longer than a round trip. The others take
    /// over after three missed ones, or at once if its connections close. It must be the same on every member.
    pub heartbeat: Duration,
    /// The TTL of the session, in whole milliseconds and at most [`MAX_TTL`], and the other settings that all backends have.
    /// A TTL of 2 s or more is raised to that maximum, with a warning, for a session that is opened while renewals take
    /// more than a quarter of it.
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
    /// The member's id in [`Config::servers`]. Never run two processes under one id at the same time.
    pub id: u64,
    /// The address to listen on, if it differs from the member's address in the list (behind a NAT, for example).
    pub listen: Option<String>,
    /// Adds `epoch` × 2^44 to a new group's tokens, which start from the wall clock. Raise it if tokens have decreased
    /// because all members restarted with their clocks set back, or because the clocks were ahead when the previous
    /// group started. It must be the same on every member.
    pub epoch: u64,
}

impl NodeConfig {
    /// The member with this id.
    #[must_use]
    pub fn new(id: u64) -> Self {
        Self { id, listen: None, epoch: 0 }
    }

    pub(crate) fn clock_offset(&self) -> u64 {
        self.epoch << INDEX_BITS
    }
}

/// A named set of timings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
#[non_exhaustive]
pub enum Profile {
    /// On hosts with processor time to spare: heartbeat 30 ms, session TTL 600 ms. A crashed election leader is
    /// replaced within a second.
    Fast,
    /// Tolerates busy hosts and CPU limits: heartbeat 200 ms, session TTL 2 s.
    #[default]
    Default,
}

impl Profile {
    /// The time between two heartbeats of the proposer.
    #[must_use]
    pub fn heartbeat(self) -> Duration {
        match self {
            Self::Fast => Duration::from_millis(30),
            Self::Default => Duration::from_millis(200),
        }
    }

    /// The TTL of a session.
    #[must_use]
    pub fn ttl(self) -> Duration {
        match self {
            Self::Fast => Duration::from_millis(600),
            Self::Default => Duration::from_secs(2),
        }
    }
}

/// A client without servers, with the timings of the default profile.
impl Default for Config {
    fn default() -> Self {
        Self {
            servers: Vec::new(),
            cluster: "election".into(),
            node: None,
            heartbeat: Profile::Default.heartbeat(),
            // The timeout is longer than a founding, so that the first campaign in a new group does not fail.
            session: SessionOptions::new(Profile::Default.ttl(), MAX_TTL * 2),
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
        let id = url.take("node")?;
        let listen = node_parameter(url, id, "listen")?;
        let epoch = node_parameter(url, id, "epoch")?.unwrap_or_default();
        let node = id.map(|id| NodeConfig { id, listen, epoch });
        let config = Self { servers: url.servers(), node, tls: url.tls()?, ..Self::default() };
        // Before `ttl` and `heartbeat`, which override the profile's.
        let profile = url.take::<String>("profile")?;
        let mut config = config.with_profile(match profile.as_deref() {
            Some("fast") => Profile::Fast,
            Some("default") | None => Profile::Default,
            Some(other) => return invalid(format!("profile is {other:?}: give fast or default")),
        });
        url.read_session(&mut config.session)?;
        // Shorter sessions might not outlast a failover at the default timings.
        if profile.is_none() && config.session.ttl < Profile::Default.ttl() {
            config.heartbeat = Profile::Fast.heartbeat();
        }
        url.read("cluster", &mut config.cluster)?;
        url.read("plaintext", &mut config.plaintext)?;
        url.read("heartbeat", &mut config.heartbeat)?;
        Ok(config)
    }

    /// Sets the heartbeat and the TTL to those of `profile`.
    #[must_use]
    pub fn with_profile(mut self, profile: Profile) -> Self {
        self.heartbeat = profile.heartbeat();
        self.session.ttl = profile.ttl();
        self
    }

    /// Checks that the settings are in range and consistent with each other. Parsing and connecting do so too.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidConfig`](election_core::ErrorKind::InvalidConfig); the message names the field, its value, the
    /// limit and what to do.
    pub fn validate(&self) -> Result<()> {
        let Self { heartbeat, session: SessionOptions { ttl, .. }, .. } = *self;
        if ttl > MAX_TTL {
            return invalid(format!(
                "ttl is {ttl:?}: give at most {MAX_TTL:?}, or use Raft for longer sessions"
            ));
        }
        if !(Duration::from_millis(2)..=MAX_TTL / 10).contains(&heartbeat) {
            return invalid(format!("heartbeat is {heartbeat:?}: give 2ms to {:?}", MAX_TTL / 10));
        }
        // The other half of the range is for the wall clock.
        if let Some(NodeConfig { epoch, .. }) = self.node.as_ref().filter(|node| node.epoch > MAX_EPOCH / 2) {
            return invalid(format!("epoch is {epoch}: give at most {}", MAX_EPOCH / 2));
        }
        self.group().validate().map_err(|error| error.with_backend(BACKEND))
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
            election_timeout: self.quorum_timeout(),
        }
    }

    pub(crate) fn voters(&self) -> Vec<Member> {
        self.group().by_id().into_iter().map(|(id, address)| Member { id, address, votes: true }).collect()
    }

    /// The members as `id@host:port,…`, in the order of their ids.
    pub(crate) fn list(&self) -> String {
        let entry = |(id, address)| format!("{id}@{address}");
        self.group().by_id().into_iter().map(entry).collect::<Vec<_>>().join(",")
    }

    /// The cluster name plus a hash (FNV-1a) of the member list. A process that embeds a member sends this in every
    /// handshake, including its client's, so that members with a different list reject it. Majorities of different
    /// lists need not intersect, and a wrong address may belong to another group.
    pub(crate) fn cluster_and_list(&self) -> String {
        let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        format!(
            "{}{LIST_SEPARATOR}{:016x}",
            self.cluster,
            self.list().bytes().fold(0xcbf2_9ce4_8422_2325, step)
        )
    }

    /// How long a proposer or a founder goes on without a majority.
    pub(crate) fn quorum_timeout(&self) -> Duration {
        self.heartbeat.saturating_mul(10)
    }

    /// How long a request may wait inside a member.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.quorum_timeout().max(Duration::from_millis(500))
    }
}

pub(crate) fn invalid<T>(message: String) -> Result<T> {
    Err(Error::invalid_config(message).with_backend(BACKEND))
}
