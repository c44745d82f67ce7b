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

/// The maximum session TTL. Members wait this long before they bootstrap a group, so that all sessions of an
/// earlier group have expired. A group is bootstrapped at the first start, and after a majority of the
/// members have restarted.
///
/// The limit is not configurable, because restarted members cannot know which limit applied before the
/// restart.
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
/// | `ttl`, `timeout`, `drift`, `margin`, `lock_dir`, `lock_linger`, `accept_data_loss`, `session_file` | [`session`](Self::session) | the profile's TTL, a timeout of 10 s |
///
/// ```
/// let config: election_paxos::Config = "paxos://127.0.0.1:7001,127.0.0.1:7002?node=1&ttl=1s".parse()?;
/// assert_eq!(config.servers.len(), 2);
/// assert_eq!(config.node.unwrap().id, 1);
/// # Ok::<(), election_core::Error>(())
/// ```
///
/// # Connecting
/// For a client, connecting waits until the first session is open. A member starts as described in
/// [`Member::start`](crate::Member::start). It does not wait for the other members, so you can start them in
/// any order. A new group begins to serve clients [`MAX_TTL`] after a majority of its members have started.
/// The member stops when the coordinator closes.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Config {
    /// The members, each as `host:port` or `id@host:port`. The default id of a member is its position in the
    /// list, starting at 1. All members must list the same ids with identically spelled addresses.
    pub servers: Vec<String>,
    /// The group's name. Processes with a different cluster name are rejected. Use a different name for each
    /// group on a network.
    pub cluster: String,
    /// The member to run in this process. If `None`, the process is only a client.
    pub node: Option<NodeConfig>,
    /// The proposer's heartbeat interval. It must be between 2 ms and 500 ms, longer than a network round
    /// trip, and the same on every member. Another member takes over after three missed heartbeats, or
    /// immediately if the proposer's connections close.
    pub heartbeat: Duration,
    /// The session TTL, in whole milliseconds and at most [`MAX_TTL`], and the other settings that are common
    /// to all backends.
    ///
    /// If renewals take more than a quarter of the TTL when a session is opened, a TTL of 2 s or more is
    /// raised to [`MAX_TTL`] for that session, and a warning is logged.
    pub session: SessionOptions,
    /// The certificates for mutual TLS 1.3. `ca`, `cert` and `key` are all required. Use a dedicated CA for
    /// this group. New certificates take effect within seconds, even on open connections. Replace each file
    /// by an atomic rename.
    pub tls: Option<TlsOptions>,
    /// Allows unencrypted connections on non-loopback addresses, and logs a warning. Any process that can
    /// reach a member's port can then read all data, vote, and end any leadership, so use this only on a
    /// trusted network.
    pub plaintext: bool,
}

/// The settings of the member that runs in this process.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeConfig {
    /// The member's id in [`Config::servers`]. Never run two processes with the same id at the same time.
    pub id: u64,
    /// The address to listen on, if it differs from the member's address in the list (behind a NAT, for example).
    pub listen: Option<String>,
    /// An offset for fencing tokens, which must be the same on every member. A new group's tokens start at
    /// the wall clock in microseconds, plus `epoch` × 2^44.
    ///
    /// Raise `epoch` if tokens have decreased after all members restarted. Tokens can decrease if the clocks
    /// were set back, or were ahead when the previous group started.
    pub epoch: u64,
}

impl NodeConfig {
    /// Creates the default settings for the member with this id.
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
    /// For hosts with spare CPU time: heartbeat 30 ms, session TTL 600 ms. A crashed election leader is
    /// replaced within a second.
    Fast,
    /// Tolerates busy hosts and CPU limits: heartbeat 200 ms, session TTL 2 s.
    #[default]
    Default,
}

impl Profile {
    /// Returns this profile's heartbeat interval.
    #[must_use]
    pub fn heartbeat(self) -> Duration {
        match self {
            Self::Fast => Duration::from_millis(30),
            Self::Default => Duration::from_millis(200),
        }
    }

    /// Returns this profile's session TTL.
    #[must_use]
    pub fn ttl(self) -> Duration {
        match self {
            Self::Fast => Duration::from_millis(600),
            Self::Default => Duration::from_secs(2),
        }
    }
}

/// The default is a client with an empty server list and the timings of the default profile.
impl Default for Config {
    fn default() -> Self {
        Self {
            servers: Vec::new(),
            cluster: "election".into(),
            node: None,
            heartbeat: Profile::Default.heartbeat(),
            // A new group needs `MAX_TTL` to bootstrap. The request timeout is twice that, so that the first
            // campaign waits for the group instead of failing.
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
        // Apply the profile first, so that an explicit `ttl` or `heartbeat` overrides it.
        let profile = url.take::<String>("profile")?;
        let mut config = config.with_profile(match profile.as_deref() {
            Some("fast") => Profile::Fast,
            Some("default") | None => Profile::Default,
            Some(other) => return invalid(format!("`profile` is {other:?}: use `fast` or `default`")),
        });
        url.read_session(&mut config.session)?;
        // A short TTL selects the fast heartbeat. With the default heartbeat, the session might expire before
        // a failed proposer is replaced.
        if profile.is_none() && config.session.ttl < Profile::Default.ttl() {
            config.heartbeat = Profile::Fast.heartbeat();
        }
        url.read("cluster", &mut config.cluster)?;
        url.read("plaintext", &mut config.plaintext)?;
        url.read("heartbeat", &mut config.heartbeat)?;
        Ok(config)
    }

    /// Sets the heartbeat interval and the session TTL from `profile`.
    #[must_use]
    pub fn with_profile(mut self, profile: Profile) -> Self {
        self.heartbeat = profile.heartbeat();
        self.session.ttl = profile.ttl();
        self
    }

    /// Checks that the settings are in range and consistent with each other. Parsing and connecting also run
    /// this check.
    ///
    /// # Errors
    /// Returns [`ErrorKind::InvalidConfig`](election_core::ErrorKind::InvalidConfig) if a setting is invalid.
    /// The message names the field, its value, the limit and a remedy.
    pub fn validate(&self) -> Result<()> {
        let Self { heartbeat, session: SessionOptions { ttl, .. }, .. } = *self;
        if ttl > MAX_TTL {
            return invalid(format!(
                "`ttl` is {ttl:?}: it must be at most {MAX_TTL:?}; use the Raft backend for longer sessions"
            ));
        }
        if !(Duration::from_millis(2)..=MAX_TTL / 10).contains(&heartbeat) {
            return invalid(format!("`heartbeat` is {heartbeat:?}: it must be 2ms to {:?}", MAX_TTL / 10));
        }
        // A token is the epoch's offset plus the wall clock, so reserve half of the token range for the
        // clock.
        if let Some(NodeConfig { epoch, .. }) = self.node.as_ref().filter(|node| node.epoch > MAX_EPOCH / 2) {
            return invalid(format!("`epoch` is {epoch}: it must be at most {}", MAX_EPOCH / 2));
        }
        self.group().validate().map_err(|error| error.with_backend(BACKEND))
    }

    /// Creates an administrative client for the group, without connecting yet.
    ///
    /// # Errors
    /// Returns `InvalidConfig` if [`validate`](Self::validate) fails, or if a certificate cannot be used.
    ///
    /// # Cancel safety
    /// This method is cancel safe. It only reads the certificates.
    pub async fn admin(&self) -> Result<Admin> {
        self.validate()?;
        admin(self.group()).await
    }

    /// Returns the settings that are common to all embedded backends.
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

    /// Formats the members as `id@host:port,…`, ordered by id.
    pub(crate) fn list(&self) -> String {
        let entry = |(id, address)| format!("{id}@{address}");
        self.group().by_id().into_iter().map(entry).collect::<Vec<_>>().join(",")
    }

    /// Returns the cluster name plus a hash (FNV-1a) of the member list.
    ///
    /// A process that embeds a member sends this string in every handshake, even on its client connections,
    /// so that members with a different list reject it. Majorities of different lists need not intersect, and
    /// a wrong address may belong to another group.
    pub(crate) fn cluster_and_list(&self) -> String {
        let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        format!(
            "{}{LIST_SEPARATOR}{:016x}",
            self.cluster,
            self.list().bytes().fold(0xcbf2_9ce4_8422_2325, step)
        )
    }

    /// Returns how long a proposer or a bootstrapping member waits for a majority before it gives up.
    pub(crate) fn quorum_timeout(&self) -> Duration {
        self.heartbeat.saturating_mul(10)
    }

    /// Returns how long a request may wait inside a member.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.quorum_timeout().max(Duration::from_millis(500))
    }
}

pub(crate) fn invalid<T>(message: String) -> Result<T> {
    Err(Error::invalid_config(message).with_backend(BACKEND))
}
