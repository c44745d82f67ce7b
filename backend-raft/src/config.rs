//! [`RaftConfig`]: members, timings and transport, and their validation.

#[cfg(test)]
mod tests;
mod url;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use election_core::session_file::SessionFile;
use election_core::{Error, Result, Timing};
use election_embedded::admin::{Admin, admin};
pub use election_embedded::config::Transport;
use election_embedded::config::{Group, MAX_WAIT, Schemes, session_timing, validate_session};
use election_embedded::network::{Security, TlsFiles};
use election_embedded::state_machine::{MAX_EPOCH, NodeId};

/// The name of this backend in errors and logs.
pub(crate) const BACKEND: &str = "raft";
const SCHEMES: Schemes = Schemes { plain: "raft", tls: "rafts" };

/// The configuration of a member or client of a Raft group.
///
/// ```
/// use election_raft::RaftConfig;
/// let config = RaftConfig::from_url("raft://127.0.0.1:7001,127.0.0.1:7002?node=1&data=/var/lib/x&profile=lan")?;
/// assert_eq!(config.members.len(), 2);
/// assert_eq!(config.node.as_ref().unwrap().id, 1);
/// # Ok::<(), election_core::Error>(())
/// ```
#[derive(Debug, Clone, PartialEq)]
pub struct RaftConfig {
    /// Every member as `host:port` or `id@host:port`. Without an id, a member's id is its position in the list, from 1.
    /// After a membership change it is enough that one entry is still a member: it reports the others.
    pub members: Vec<String>,
    /// The group's name. Processes and data directories that carry another cluster name are refused.
    pub cluster: String,
    /// The member that this process embeds; without it the process is a client.
    pub node: Option<NodeConfig>,
    /// Raft's timings. They must be the same on every member.
    pub raft: RaftTiming,
    /// The timings of this process's session.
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
    /// The member's id in [`RaftConfig::members`].
    pub id: NodeId,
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
pub enum Join {
    /// Forms a new group with the other listed members, once all of them are up and none has data. The default.
    #[default]
    Form,
    /// Asks the existing group to add it.
    Ask,
    /// Like `Ask`, and replaces the member with this id in the same step.
    Replace(NodeId),
    /// Waits for an administrator to add it.
    Wait,
}

impl NodeConfig {
    /// A member with the default snapshot policy: every 10,000 entries, keeping 1,000.
    pub fn new(id: NodeId, data: impl Into<PathBuf>) -> Self {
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
pub struct RaftTiming {
    /// The time between two heartbeats of the Raft leader.
    pub heartbeat: Duration,
    /// Lower bound of the randomized election timeout, which starts when the leader lease has run out (see
    /// [`election_max`](Self::election_max)).
    pub election_min: Duration,
    /// Upper bound of the election timeout. It is also the length of the leader lease (a follower grants no vote for
    /// this long after a heartbeat or a restart), and how long a Raft leader keeps serving without a quorum. So a
    /// follower starts an election between `election_max + election_min` and `2 × election_max` after the last
    /// heartbeat.
    pub election_max: Duration,
}

/// A named set of timings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Profile {
    /// One rack or one availability zone: heartbeat 10 ms, election timeout 20–40 ms, session TTL 100 ms. A crash of
    /// the Raft leader ends every leadership.
    Lan,
    /// One region: heartbeat 30 ms, election timeout 60–120 ms, session TTL 600 ms. A crashed election leader is
    /// replaced within a second, even if the Raft leader crashed with it. Leaderships in other processes survive that.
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
            Self::Default => timing(30, 60, 120),
            Self::Wan => timing(300, 750, 1500),
        }
    }

    /// The TTL of a session.
    #[must_use]
    pub fn ttl(self) -> Duration {
        Duration::from_millis(match self {
            Self::Lan => 100,
            Self::Default => 600,
            Self::Wan => 5000,
        })
    }
}

impl RaftConfig {
    /// The configuration of a client, with the timings of the default profile. Set [`node`](Self::node) to make it a
    /// member.
    pub fn new(members: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self {
            members: members.into_iter().map(Into::into).collect(),
            cluster: "election".into(),
            node: None,
            raft: Profile::Default.raft(),
            session: session_timing(Profile::Default.ttl()),
            timeout: Duration::from_secs(5),
            transport: Transport::default(),
            session_file: None,
        }
    }

    /// Makes the process a member: it embeds `node`.
    #[must_use]
    pub fn with_node(mut self, node: NodeConfig) -> Self {
        self.node = Some(node);
        self
    }

    /// Sets the timings to those of `profile`. The drift bound stays.
    #[must_use]
    pub fn with_profile(mut self, profile: Profile) -> Self {
        self.raft = profile.raft();
        self.with_ttl(profile.ttl())
    }

    /// Sets the TTL of sessions, in whole milliseconds, and the timings that follow from it. The drift bound stays.
    #[must_use]
    pub fn with_ttl(mut self, ttl: Duration) -> Self {
        self.session = session_timing(ttl).with_drift(self.session.drift);
        self
    }

    /// Uses mutual TLS with these PEM files.
    #[must_use]
    pub fn with_tls(
        mut self,
        ca: impl Into<PathBuf>,
        cert: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Self {
        self.transport = Transport::Tls(TlsFiles { ca: ca.into(), cert: cert.into(), key: key.into() });
        self
    }

    /// Allows unencrypted connections to any address: see [`Transport::Plaintext`].
    #[must_use]
    pub fn with_plaintext(mut self) -> Self {
        self.transport = Transport::Plaintext;
        self
    }

    /// How long a session stays valid after a crash of the Raft leader, in the worst case: the crash comes just before
    /// the next renewal, one renewal interval after the last.
    #[must_use]
    pub fn validity_at_crash(&self) -> Duration {
        self.session.validity().saturating_sub(self.session.renew_every)
    }

    /// Whether sessions are long enough to outlast a [failover](RaftTiming::failover) of the Raft leader. If not, a
    /// crash of the Raft leader ends every leadership in the group, and candidates campaign again. That is safe, and a
    /// trade-off: shorter sessions replace a crashed leader sooner.
    ///
    /// ```
    /// use election_raft::{Profile, RaftConfig};
    /// let config = RaftConfig::new(["[::1]:7001"]);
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
        let Timing { ttl, renew_every, .. } = self.session;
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

    /// The members by id.
    pub(crate) fn by_id(&self) -> BTreeMap<NodeId, String> {
        self.group().by_id()
    }

    /// Checks the configuration.
    ///
    /// # Errors
    /// [`Kind::InvalidConfig`](election_core::Kind::InvalidConfig); the message names the field, its value, the
    /// limit and what to do.
    pub fn validate(&self) -> Result<()> {
        let check = || {
            self.group().validate_members()?;
            self.validate_node()?;
            self.raft.validate()?;
            validate_session(&self.session, self.timeout)?;
            self.group().validate_transport()
        };
        check().map_err(|error| error.with_backend(BACKEND))
    }

    fn validate_node(&self) -> Result<()> {
        let Some(node) = &self.node else { return Ok(()) };
        if node.join != Join::Form && self.members.len() == 1 {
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

    /// Loads the TLS files, or warns if unencrypted traffic can leave this machine.
    pub(crate) fn security(&self) -> Result<Security> {
        self.group().security().map_err(|error| error.with_backend(BACKEND))
    }
}

impl RaftTiming {
    /// The longest time without a Raft leader after a crash: `election_max` for the leader lease, up to another for the
    /// election timeout, and one heartbeat for the new leader's first commit. A split vote adds up to one more
    /// `election_max`.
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
                "election_max is {election_max:?} with an election_min of {election_min:?}: give twice \
                 election_min, so that split votes are rare"
            ));
        }
        if election_max > MAX_WAIT {
            return invalid(format!("election_max is {election_max:?}: give at most {MAX_WAIT:?}"));
        }
        Ok(())
    }
}

pub(crate) fn invalid<T>(message: String) -> Result<T> {
    Err(Error::invalid_config(message).with_backend(BACKEND))
}
