//! The messages of the wire protocol. postcard encodes fields and variants by position, so never reorder them.
//!
//! In every version, [`Hello`] starts with [`MAGIC`] and a version, and [`HandshakeError::Version`] is the first
//! variant. Any two versions can therefore detect that they differ.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use futures::stream::BoxStream;
use rand::RngExt;
use serde::{Deserialize, Serialize};

use crate::state_machine::{
    CandidacyId, Command, ElectionSummary, Incarnation, LeaderRecord, Member, NodeId, Outcome, QueueEntry,
    SessionEvent, SessionId, View,
};

/// The first field of every connection's `Hello`, so that a peer that speaks another protocol is detected at
/// once.
pub const MAGIC: u32 = 0x454c_5246;
/// The protocol version. A node rejects any other version. A release that raises the version must also
/// support the previous release's version, because members are upgraded one at a time.
pub const VERSION: u16 = 5;

/// The role of the process that opens a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Sender {
    /// A member of the group.
    Member {
        /// The member's id.
        id: NodeId,
        /// Identifies the member's process and data directory.
        boot: BootInfo,
    },
    /// A process that campaigns or observes.
    Client,
}

/// The first message of a connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// [`MAGIC`].
    pub magic: u32,
    /// [`VERSION`].
    pub version: u16,
    /// The cluster's name.
    pub cluster: String,
    /// The connecting process.
    pub sender: Sender,
    /// The id of the node that the sender expects at this address.
    pub target: NodeId,
    /// Asks the `target` node to relay the connection to this member. After the [`Welcome`], the target
    /// forwards all bytes in both directions, and the sender starts a second handshake with this member.
    pub relay_to: Option<NodeId>,
}

impl Hello {
    /// Creates a `Hello` with the current protocol version.
    pub fn new(cluster: &str, sender: Sender, target: NodeId) -> Self {
        Self { magic: MAGIC, version: VERSION, cluster: cluster.into(), sender, target, relay_to: None }
    }
}

/// A node's response to an accepted [`Hello`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    /// Identifies the responding node's process and data directory. A connecting member uses this to detect
    /// that the node has lost its disk, before the member counts the node's vote.
    pub boot: BootInfo,
}

/// The response to [`Hello`].
pub type HandshakeResult = Result<Welcome, HandshakeError>;

/// A membership change. Idempotent: a change that is already in effect succeeds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembershipChange {
    /// Adds a node, which must be up and waiting to join.
    Add {
        /// The new node's id.
        node: NodeId,
        /// The new node's address, as `host:port`.
        address: String,
        /// The member to remove in the same step, if any.
        replaces: Option<NodeId>,
        /// The random id of the new node's data directory. Set only if the new node itself sends the request.
        incarnation: Option<Incarnation>,
    },
    /// Removes a member.
    Remove {
        /// The member's id.
        node: NodeId,
        /// Whether to proceed even if no majority of the remaining members is up.
        force: bool,
    },
}

/// A request to a node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Request {
    /// A message between the members' replication engines.
    Peer(Bytes),
    /// Opens a session, and responds once that is applied. A retry with the same key returns the existing session.
    Open {
        /// A random secret of the client.
        key: SessionKey,
        /// How long the session lives without a successful renewal, in milliseconds.
        ttl_ms: u64,
    },
    /// Proposes a command for the caller's own session, and responds once it is applied.
    Write {
        /// The session's key.
        key: SessionKey,
        /// The command.
        command: Command,
    },
    /// Proposes a command that requires an administrator.
    Administer(Command),
    /// Renews a session. Responds once a quorum has confirmed the group leader, in a round that began after the request
    /// arrived.
    Renew {
        /// The session.
        session: SessionId,
        /// The session's key.
        key: SessionKey,
    },
    /// Reads an election's current state, confirmed by a quorum.
    Read {
        /// The election.
        election: String,
    },
    /// Opens a stream of a session's events.
    WatchSession {
        /// The session.
        session: SessionId,
        /// The session's key.
        key: SessionKey,
    },
    /// Opens a stream of an election's states. The first state is confirmed by a quorum.
    Observe {
        /// The election.
        election: String,
    },
    /// Reads the node's local [`Status`].
    Status,
    /// Checks that a quorum confirms the group leader, and that this node has applied everything committed before.
    Confirm,
    /// Changes the membership, and responds when the change is complete.
    ChangeMembership(MembershipChange),
    /// Opens a stream that yields the current member list, and then every change.
    WatchMembers,
    /// Reads one page of the elections, sorted by name.
    Elections {
        /// The last name of the previous page; empty for the first page.
        after: String,
    },
    /// Reads one page of an election's queue, confirmed by a quorum.
    Queue {
        /// The election.
        election: String,
        /// The `QueueEntry::position` of the previous page's last entry; 0 for the first page.
        after: u64,
    },
    /// Opens a stream that yields one item immediately, and another whenever the election's queue changes.
    WatchQueue {
        /// The election.
        election: String,
    },
    /// Reads one page of the elections' leaders, sorted by name, and confirmed by a quorum.
    Leaders {
        /// Only elections whose names start with this prefix are listed.
        prefix: String,
        /// The last name of the previous page; empty for the first page.
        after: String,
    },
    /// Reads an election's checkpoint, confirmed by a quorum.
    Checkpoint {
        /// The election.
        election: String,
    },
    /// Reads one page of the names of the elections that have a checkpoint, sorted.
    Checkpoints {
        /// The last name of the previous page; empty for the first page.
        after: String,
    },
    /// Forwards a request to yield (step down or requeue) to the client that owns a candidacy. Nothing is
    /// written to the log.
    Send {
        /// The election.
        election: String,
        /// The candidacy.
        to: CandidacyId,
        /// The encoded request to yield, which the group does not interpret.
        request: String,
    },
    /// Reads the node's [`Lifecycle`]. This request needs no quorum.
    Lifecycle,
    /// Asks the node to send the same bytes back, to test whether large packets get through. Only members may
    /// send this request.
    Echo(Bytes),
}

impl Request {
    /// Returns whether the request opens a stream.
    pub(crate) fn is_stream(&self) -> bool {
        matches!(
            self,
            Self::WatchSession { .. } | Self::Observe { .. } | Self::WatchQueue { .. } | Self::WatchMembers
        )
    }
}

/// A session's secret. The client generates the key at random, and sends it with every request about the
/// session. The session id cannot serve as the secret, because administrators can see it and it is easy to
/// guess.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionKey(u128);

impl SessionKey {
    /// Generates a random key.
    pub fn random() -> Self {
        Self(rand::rng().random())
    }

    /// Creates a fixed key, for tests.
    #[cfg(any(test, feature = "testing"))]
    pub const fn of(bits: u128) -> Self {
        Self(bits)
    }

    /// Creates a key from its big-endian bytes.
    pub fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(u128::from_be_bytes(bytes))
    }

    /// Returns the key's big-endian bytes.
    pub(crate) fn to_bytes(self) -> [u8; 16] {
        self.0.to_be_bytes()
    }
}

/// Keeps the key out of logs.
impl fmt::Debug for SessionKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// Identifies one run of a member's process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootInfo {
    /// The incarnation (random id) of the member's data directory.
    pub incarnation: Incarnation,
    /// A random number, drawn at each start. It distinguishes two processes that run on copies of one data
    /// directory.
    pub nonce: u64,
    /// How many disk commits (synced writes to its log file, not Raft commits) the data directory had when the process
    /// started. If the member had previously acknowledged more commits, the directory is an old copy.
    pub commits: u64,
}

/// A node's local view of itself and the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// Whether the cluster has been bootstrapped, as far as this node knows.
    pub formed: bool,
    /// Whether the node has neither voted nor logged anything.
    pub pristine: bool,
    /// Whether the node was started to join a cluster rather than to bootstrap a new cluster.
    pub joins: bool,
    /// The incarnation (random id) of the node's data directory.
    pub incarnation: Incarnation,
    /// See [`BootInfo::nonce`].
    pub nonce: u64,
    /// The current number of disk commits in the node's data directory: see `BootInfo::commits`.
    pub commits: u64,
    /// The member list that the node was started with.
    pub list: BTreeMap<NodeId, String>,
    /// The members, as far as this node knows.
    pub members: Vec<Member>,
    /// All member ids that were ever used.
    pub used: Vec<NodeId>,
    /// The group leader, as far as this node knows.
    pub leader: Option<NodeId>,
    /// Raft's term.
    pub term: u64,
    /// The index of the last entry in the node's log.
    pub last: u64,
    /// The index of the last entry that the node knows to be committed.
    pub committed: u64,
    /// The index of the last entry applied.
    pub applied: u64,
    /// The number of sessions.
    pub sessions: u64,
    /// The number of elections.
    pub elections: u64,
    /// The number of observers that this node serves: one per process and election.
    pub observers: u64,
}

/// The response to a [`Request`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Response {
    /// Answers `Peer` and `Echo`.
    Peer(Bytes),
    /// Answers `Send`, and any request that opens a stream.
    Done,
    /// Answers `Open`, `Write` and `Administer`.
    Written {
        /// The log position (epoch and index) of the command's entry; 0 if the command was never proposed.
        position: u64,
        /// The command's result.
        outcome: Outcome,
    },
    /// Answers `Renew`. The value is false if the session has ended or is expiring.
    Renewed(bool),
    /// Answers `Read`.
    View(View),
    /// Answers `Status`.
    Status(Status),
    /// Answers `Confirm` with the node's applied index.
    Confirmed(u64),
    /// Answers `ChangeMembership` with the new member list.
    Members(Vec<Member>),
    /// Answers `Elections`.
    Elections(Vec<ElectionSummary>),
    /// Answers `Queue` with a page of entries and their attributes. The list is empty after the last page.
    Queue(Vec<(QueueEntry, String)>),
    /// Answers `Leaders`.
    Leaders {
        /// The elections' names and leaders.
        page: Vec<(String, LeaderRecord)>,
        /// Whether another page follows.
        more: bool,
    },
    /// Answers `Checkpoint`.
    Checkpoint {
        /// The token and the value of the last save.
        saved: Option<(u64, Bytes)>,
        /// Whether the group may have lost a later save.
        may_be_stale: bool,
        /// The time since the member last applied an increase of the group's `epoch` or installed a snapshot,
        /// in milliseconds on the member's clock. This is a lower bound on the time since the group was last
        /// recreated.
        epoch_age_ms: u64,
    },
    /// Answers `Checkpoints` with a page of election names. The list is empty after the last page.
    Checkpoints(Vec<String>),
    /// Answers `Lifecycle`.
    Lifecycle(Lifecycle),
}

/// The shutdown phase of a member's process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lifecycle {
    /// The process is not shutting down.
    #[default]
    Running,
    /// The process is shutting down, and still needs a quorum to finish its work and to close its session.
    Stopping,
    /// The process no longer needs the group, and may stop at any time.
    Closed,
    /// The member is stopping, and too few members remain for a quorum, so no other member can take over as
    /// group leader.
    LeavesNoQuorum,
}

/// One item of a stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Item {
    /// An item of a `WatchSession` stream.
    Session(SessionEvent),
    /// An item of an `Observe` stream.
    View(View),
    /// An item of a `WatchMembers` stream.
    Members(Vec<Member>),
    /// An item of a `WatchQueue` stream.
    QueueChanged,
}

/// A message from the side that opened the connection.
#[derive(Debug, Serialize, Deserialize)]
pub enum ClientMessage {
    /// A request.
    Call {
        /// Matches the response to the request. Unique per connection.
        id: u64,
        /// The request.
        request: Request,
    },
    /// Cancels a stream.
    Cancel {
        /// The id of the request that opened the stream.
        id: u64,
    },
    /// A keepalive.
    Ping,
}

/// A message from the side that accepted the connection.
#[derive(Debug, Serialize, Deserialize)]
pub enum ServerMessage {
    /// The response to a request.
    Reply {
        /// The request's id.
        id: u64,
        /// The response.
        result: Result<Response, Failure>,
    },
    /// An item of a stream.
    Item {
        /// The request's id.
        id: u64,
        /// The item.
        item: Item,
    },
    /// The end of a stream.
    End {
        /// The request's id.
        id: u64,
    },
    /// A keepalive, and the response to `Ping`.
    Pong,
    /// The node is closing the connection.
    Bye {
        /// The reason.
        why: String,
    },
}

/// Why a node rejected a connection. "Theirs" is the node's value, "ours" the connecting process's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum HandshakeError {
    /// The protocol versions differ.
    #[error(
        "the node speaks version {theirs} of the protocol, but this process speaks version {VERSION}: upgrade the older side"
    )]
    Version {
        /// The node's version.
        theirs: u16,
    },
    /// The node belongs to another cluster.
    #[error("the node belongs to cluster {theirs:?}, not {ours:?}: correct the address or the cluster name")]
    Cluster {
        /// The node's cluster.
        theirs: String,
        /// The expected cluster.
        ours: String,
    },
    /// A different member listens at this address.
    #[error(
        "the node at this address is node {theirs}, not {ours}: every process must list the members in the \
         same order, or specify their ids, as in `{theirs}@host:port`"
    )]
    Node {
        /// The node's id.
        theirs: NodeId,
        /// The expected id.
        ours: NodeId,
    },
    /// The member's id is bound to another data directory.
    #[error(
        "node {id} was seen before with another data directory: either two processes run as node {id}, or \
         its disk was lost. A node that lost its disk may have forgotten a vote and must join under a new id"
    )]
    Incarnation {
        /// The member's id.
        id: NodeId,
    },
    /// The member was removed.
    #[error(
        "node {id} was removed from the group, and no id is ever used twice: to add the member again, let it join as node \
         {free} with an empty data directory"
    )]
    Removed {
        /// The member's id.
        id: NodeId,
        /// An id that was never used.
        free: NodeId,
    },
    /// The member runs on an old copy of its data directory: it lacks writes that it had acknowledged to other members.
    #[error(
        "node {id} has lost data: its data directory lacks {commits} synced writes (disk commits) that the node had acknowledged, \
         so the directory is an older copy. The node must not vote again: replace it with a new member that has an empty \
         data directory, a new id, `join=yes` and `replaces={id}`"
    )]
    DataLost {
        /// The id of the member that has lost data.
        id: NodeId,
        /// How many of its disk commits (synced writes to its log file, not Raft commits) are missing.
        commits: u64,
    },
    /// Another process already runs as this member.
    #[error(
        "another process runs as node {id}, at {address}, so this process was evidently started on a copy of that node's data \
         directory. To add a member, start the new member with an empty data directory, a new id and `join=yes`"
    )]
    DuplicateProcess {
        /// The member's id.
        id: NodeId,
        /// The address of that process.
        address: String,
    },
    /// The node could not connect back to the connecting member's address. The node connects back to check
    /// that the same process listens at that address.
    #[error(
        "the remote node cannot reach node {id} at {address}, its address in the member list ({why}): check that \
         node {id} listens there, and that the network between the two nodes works"
    )]
    Unreachable {
        /// The member's id.
        id: NodeId,
        /// The member's address.
        address: String,
        /// The connection error.
        why: String,
    },
    /// The node is shutting down, or cannot read its disk.
    #[error("the node cannot accept connections: {why}")]
    Unavailable {
        /// The reason.
        why: String,
    },
    /// The node requires TLS.
    #[error("the node accepts TLS only: use `rafts://` or `paxos+tls://`, with `ca=FILE&cert=FILE&key=FILE`")]
    Plaintext,
    /// The certificate does not match the claimed identity.
    #[error(
        "the node rejects this process's certificate, which is for {shown}: this process connects as {claimed}, and needs \
         a certificate with that name"
    )]
    Identity {
        /// The name in the certificate.
        shown: String,
        /// The name that is required.
        claimed: String,
    },
    /// A connection limit is reached.
    #[error("too many connections: {what}; close some, or try again later")]
    TooManyConnections {
        /// The limit.
        what: String,
    },
}

impl HandshakeError {
    /// Returns whether the rejection is permanent, so that retrying cannot help.
    pub fn is_permanent(&self) -> bool {
        match self {
            Self::Version { .. }
            | Self::Cluster { .. }
            | Self::Node { .. }
            | Self::Incarnation { .. }
            | Self::Removed { .. }
            | Self::DataLost { .. }
            | Self::DuplicateProcess { .. } => true,
            // These can be transient. For example, certificates are rotated at run time, and a cluster
            // switches to TLS one member at a time.
            Self::Unreachable { .. }
            | Self::Unavailable { .. }
            | Self::Plaintext
            | Self::Identity { .. }
            | Self::TooManyConnections { .. } => false,
        }
    }
}

/// Why a node did not serve a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Failure {
    /// The node is not the group leader, or not yet ready to serve as one.
    #[error("the node cannot serve the request, because it is not the group's leader")]
    NotLeader {
        /// The leader, if the node knows it.
        leader: Option<NodeId>,
    },
    /// The group leader could not reach a quorum.
    #[error("the group's leader cannot reach a quorum")]
    NoQuorum,
    /// No quorum has confirmed a leader to this node, or the node lags behind.
    #[error("{why}")]
    Unconfirmed {
        /// The reason.
        why: String,
    },
    /// The write may or may not have taken effect. It is safe to retry.
    #[error(
        "the write was not confirmed, and may or may not have been applied: the group's leader changed, or the members are slow to store it"
    )]
    OutcomeUnknown,
    /// A node that has just started does not vote yet.
    #[error("the node has just restarted, and will not vote until one election timeout has passed")]
    VotingSuspended,
    /// The caller is not authorised, or the request is invalid.
    #[error("the node refuses the request: {why}")]
    Forbidden {
        /// The reason.
        why: String,
    },
    /// The node has stopped.
    #[error("the node has stopped: {why}")]
    Stopped {
        /// The reason.
        why: String,
    },
    /// A limit is reached. The request had no effect.
    #[error("the node has reached a limit: {what}")]
    LimitExceeded {
        /// Which limit, and what to do.
        what: String,
    },
    /// The membership change is not possible at the moment. It had no effect.
    #[error("the membership change is not possible now: {why}")]
    ChangeNotPossibleNow {
        /// The reason, and a remedy.
        why: String,
    },
    /// The membership change is invalid.
    #[error("invalid membership change: {why}")]
    InvalidChange {
        /// The reason, and a remedy.
        why: String,
    },
    /// The caller was removed or replaced after it connected.
    #[error(transparent)]
    Removed(HandshakeError),
}

/// A member's answer to a request, before it is converted into `ServerMessage`s.
pub enum Answer {
    /// A single response.
    Once(Result<Response, Failure>),
    /// A stream of items.
    Stream(BoxStream<'static, Item>),
}
