//! [`PaxosConfig`]: members, timings and transport, their URL and their validation.

use std::time::Duration;

use election_core::backend::url;
use election_core::session_file::SessionFile;
use election_core::{Error, Result, Timing};
use election_embedded::admin::{Admin, admin};
use election_embedded::config::{Group, Schemes, Transport, session_timing, validate_session};
use election_embedded::network::Security;
use election_embedded::state_machine::{INDEX_BITS, MAX_EPOCH, Member};
use election_embedded::url::{GroupUrl, number};

/// The longest TTL of a session, and therefore how long members wait before they found a group: at the first start,
/// and after a majority has restarted.
///
/// It is a constant of the protocol and no setting, because members that have lost their memory cannot know what
/// their predecessors allowed.
pub const MAX_TTL: Duration = Duration::from_secs(5);

/// The name of this backend in errors and logs.
pub(crate) const BACKEND: &str = "paxos";
const SCHEMES: Schemes = Schemes { plain: "paxos", tls: "paxos+tls" };

/// Separates the two parts of [`PaxosConfig::cluster_and_list`].
pub(crate) const LIST_SEPARATOR: &str = " with the member list ";

/// The parameters, for the message about an unknown one.
const KNOWN: &str = "node, listen, epoch, cluster, heartbeat, ttl, drift, margin, timeout, ca, cert, key, plaintext, session_file";

/// The configuration of a member or client of a Paxos group.
///
/// ```
/// use election_paxos::PaxosConfig;
/// let config = PaxosConfig::from_url("paxos://127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003?node=1&ttl=1s")?;
/// assert_eq!(config.members.len(), 3);
/// assert_eq!(config.node.unwrap().id, 1);
/// # Ok::<(), election_core::Error>(())
/// ```
#[derive(Debug, Clone, PartialEq)]
pub struct PaxosConfig {
    /// Every member as `host:port` or `id@host:port`. Without an id, a member's id is its position in the list, from 1.
    /// All members must list the same ids with the same addresses, spelled alike.
    pub members: Vec<String>,
    /// The group's name. Processes that carry another one are refused.
    pub cluster: String,
    /// The member that this process embeds; without it the process is a client.
    pub node: Option<NodeConfig>,
    /// The time between two heartbeats of the proposer: 2 ms to 500 ms, and longer than a round trip. The others take
    /// over after three missed ones, or at once if its connections close. It must be the same on every member.
    pub heartbeat: Duration,
    /// The timings of this process's session. The TTL is at most [`MAX_TTL`].
    pub session: Timing,
    /// How long `connect` waits for the group before it continues in the background, and how long a campaign waits for
    /// a session.
    pub timeout: Duration,
    /// Whether connections are encrypted, and how.
    pub transport: Transport,
    /// Where the session is kept, so that a supervisor can end it when this process has died: see
    /// [`session_file`](election_core::session_file).
    pub session_file: Option<SessionFile>,
}

/// The member that a process embeds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeConfig {
    /// The member's id in [`PaxosConfig::members`]. Never run two processes under one id at the same time.
    pub id: u64,
    /// The address to listen on, if it differs from the member's address in the list (behind a NAT, for example).
    pub listen: Option<String>,
    /// Adds `epoch` × 2^44 to the wall clock from which a new group's tokens start. Raise it if tokens have gone back,
    /// because all members restarted with clocks behind those of the previous founding. It must be the same on every member.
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

impl PaxosConfig {
    /// The configuration of a client, with the default timings. Set [`node`](Self::node) to make it a member.
    pub fn new(members: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self {
            members: members.into_iter().map(Into::into).collect(),
            cluster: "election".into(),
            node: None,
            heartbeat: Duration::from_millis(30),
            session: session_timing(Duration::from_millis(600)),
            // Longer than a founding, so that the first campaign in a new group does not fail.
            timeout: MAX_TTL * 2,
            transport: Transport::default(),
            session_file: None,
        }
    }

    /// Reads `paxos+tls://HOST:PORT,…` (mutual TLS) or `paxos://HOST:PORT,…` (not encrypted) with these parameters:
    ///
    /// | parameter | meaning | default |
    /// | --- | --- | --- |
    /// | `node` | id of this process's member: its position in the list, from 1, or 4 for `4@h4:7001` | none: a client |
    /// | `listen` | where it listens | its address in the list |
    /// | `epoch` | see [`NodeConfig::epoch`] | `0` |
    /// | `cluster` | the group's name | `election` |
    /// | `heartbeat` | see [`heartbeat`](Self::heartbeat) | `30ms` |
    /// | `ttl` | the session's TTL, at most [`MAX_TTL`] | `600ms` |
    /// | `drift` | how much slower our clock may run than the members', as a fraction | `0.01` |
    /// | `margin` | also taken off a session's validity, to leave time to act after a check | a hundredth of the TTL |
    /// | `timeout` | how long connecting waits for the group before it continues in the background | `10s` |
    /// | `session_file` | see [`session_file`](Self::session_file) | none |
    /// | `ca`, `cert`, `key` | files in PEM form, see [`TlsFiles`](crate::TlsFiles) | required with `paxos+tls://` |
    /// | `plaintext` | `yes`: `paxos://` beyond loopback, see [`Transport::Plaintext`] | `no` |
    ///
    /// # Errors
    /// [`Kind::InvalidConfig`](election_core::Kind::InvalidConfig), naming the parameter and what it may be.
    pub fn from_url(text: &str) -> Result<Self> {
        Self::parse(text).map_err(|error| error.with_backend(BACKEND))
    }

    fn parse(text: &str) -> Result<Self> {
        let read = GroupUrl::parse(text, SCHEMES, &["listen", "epoch"])?;
        let mut config = Self::new(&read.members);
        config.node = read.node.map(NodeConfig::new);
        for (key, value) in read.of_member.iter().chain(&read.others) {
            match (*key, &mut config.node) {
                ("listen", Some(node)) => node.listen = Some(value.clone()),
                ("epoch", Some(node)) => node.epoch = number(key, value)?,
                ("heartbeat", _) => config.heartbeat = url::duration(key, value)?,
                _ => return invalid(format!("{text:?} has the parameter {key:?}: known are {KNOWN}")),
            }
        }
        config.session = read.session(config.session.ttl);
        config.cluster = read.cluster.unwrap_or(config.cluster);
        config.timeout = read.timeout.unwrap_or(config.timeout);
        config.transport = read.transport;
        config.session_file = read.session_file;
        config.validate()?;
        Ok(config)
    }

    /// Sets the TTL of sessions, in whole milliseconds, and the timings that follow from it. The drift bound stays.
    #[must_use]
    pub fn with_ttl(mut self, ttl: Duration) -> Self {
        self.session = session_timing(ttl).with_drift(self.session.drift);
        self
    }

    /// Checks the configuration.
    ///
    /// # Errors
    /// [`Kind::InvalidConfig`](election_core::Kind::InvalidConfig); the message names the field, its value, the
    /// limit and what to do.
    pub fn validate(&self) -> Result<()> {
        let Self { heartbeat, session: Timing { ttl, .. }, .. } = *self;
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
        let check = || {
            self.group().validate_members()?;
            validate_session(&self.session, self.timeout)?;
            self.group().validate_transport()
        };
        check().map_err(|error| error.with_backend(BACKEND))
    }

    /// Creates an administrative client of the group. It sends nothing yet.
    ///
    /// # Errors
    /// `InvalidConfig` as [`validate`](Self::validate), or if a certificate file is invalid.
    pub fn admin(&self) -> Result<Admin> {
        self.validate()?;
        admin(BACKEND, self.group(), self.timeout)
    }

    /// The part that every embedded backend has.
    pub(crate) fn group(&self) -> Group<'_> {
        Group {
            schemes: SCHEMES,
            members: &self.members,
            cluster: &self.cluster,
            node: self.node.as_ref().map(|node| node.id),
            listen: self.node.as_ref().and_then(|node| node.listen.as_deref()),
            transport: &self.transport,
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

    pub(crate) fn security(&self) -> Result<Security> {
        self.group().security().map_err(|error| error.with_backend(BACKEND))
    }

    /// How long a proposer or a founder goes on without a majority.
    pub(crate) fn quorum_timeout(&self) -> Duration {
        self.heartbeat * 10
    }

    /// How long a client waits for one member before it tries the next.
    pub(crate) fn attempt_timeout(&self) -> Duration {
        self.session.attempt_timeout.max(self.quorum_timeout())
    }

    /// How long a request may wait inside a member.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.quorum_timeout().max(Duration::from_millis(500))
    }
}

pub(crate) fn invalid<T>(message: String) -> Result<T> {
    Err(Error::invalid_config(message).with_backend(BACKEND))
}
