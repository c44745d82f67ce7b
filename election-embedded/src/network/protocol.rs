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

/// Starts every connection, so that a client of another protocol is detected at once.
pub const MAGIC: u32 = 0x454c_5246;
/// The protocol version; a node refuses any other. A release that raises it must also speak that of the release before,
/// because members are upgraded one at a time.
pub const VERSION: u16 = 5;

/// The role of the process that opens a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Sender {
    /// A member of the group.
    Member {
        /// Its id.
        id: NodeId,
        /// Its process and data directory.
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
    /// Asks that node to connect to this member. After the [`Welcome`] it passes on all bytes in both directions, and
    /// the sender begins a second handshake, with that member.
    pub relay_to: Option<NodeId>,
}

impl Hello {
    /// A `Hello` of this version.
    pub fn new(cluster: &str, sender: Sender, target: NodeId) -> Self {
        Self { magic: MAGIC, version: VERSION, cluster: cluster.into(), sender, target, relay_to: None }
    }
}

/// A node's response to an accepted [`Hello`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    /// Identifies the responding node's process and data directory. From this a connecting member detects that the node
    /// has lost its disk, before it counts the node's vote.
    pub boot: BootInfo,
}

/// The response to [`Hello`].
pub type HandshakeResult = Result<Welcome, HandshakeError>;

/// A membership change. Idempotent: a change that is already in effect succeeds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembershipChange {
    /// Adds a node, which must be up and waiting to join.
    Add {
        /// Its id.
        node: NodeId,
        /// `host:port`.
        address: String,
        /// The member that it replaces.
        replaces: Option<NodeId>,
        /// The incarnation of the new node's data directory, if that node itself sends the request.
        incarnation: Option<Incarnation>,
    },
    /// Removes a member.
    Remove {
        /// Its id.
        node: NodeId,
        /// Proceed even if no majority of the remaining members is up.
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
        /// How long the session lives without a proven renewal, in milliseconds.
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
        /// Its key.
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
        /// Its key.
        key: SessionKey,
    },
    /// Opens a stream of an election's states. The first one is confirmed by a quorum.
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
    /// Opens a stream of the membership, starting with the current one.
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
    /// Opens a stream that has an item at once, and whenever the election's queue has changed.
    WatchQueue {
        /// The election.
        election: String,
    },
    /// Reads one page of the elections' leaders, sorted by name, and confirmed by a quorum.
    Leaders {
        /// What the elections' names begin with.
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
    /// Passes a request to yield to a candidacy's owner. It writes nothing.
    Send {
        /// The election.
        election: String,
        /// The candidacy.
        to: CandidacyId,
        /// Opaque to the group.
        request: String,
    },
    /// Reads the node's [`Lifecycle`]. It needs no quorum.
    Lifecycle,
    /// Asks for the same bytes back, to find out whether large packets pass. Only for members.
    Echo(Bytes),
}

impl Request {
    /// Whether it opens a stream.
    pub(crate) fn is_stream(&self) -> bool {
        matches!(
            self,
            Self::WatchSession { .. } | Self::Observe { .. } | Self::WatchQueue { .. } | Self::WatchMembers
        )
    }
}

/// A session's secret. The client draws it at random, and sends it with every request about the session. The session's
/// id cannot serve as one, because administrators see it and it is easy to guess.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionKey(u128);

impl SessionKey {
    /// A random key.
    pub fn random() -> Self {
        Self(rand::rng().random())
    }

    /// A fixed key, for tests.
    #[cfg(any(test, feature = "testing"))]
    pub const fn of(bits: u128) -> Self {
        Self(bits)
    }

    /// The key with these bytes.
    pub fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(u128::from_be_bytes(bytes))
    }

    /// The key's bytes.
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
    /// The incarnation of its data directory.
    pub incarnation: Incarnation,
    /// Random for each start. Distinguishes two processes that run on copies of one data directory.
    pub nonce: u64,
    /// How many disk commits (synced writes to its log file, not Raft commits) the data directory had when the process
    /// started. If the member had acknowledged more than that before, the directory is an old copy.
    pub commits: u64,
}

/// A node's local view of itself and the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// Whether the cluster has been bootstrapped, as far as this node knows.
    pub formed: bool,
    /// Whether the node has neither voted nor logged anything.
    pub pristine: bool,
    /// Whether it was started to join a cluster rather than to bootstrap one.
    pub joins: bool,
    /// The incarnation of its data directory.
    pub incarnation: Incarnation,
    /// See [`BootInfo::nonce`].
    pub nonce: u64,
    /// How many disk commits its data directory has now: see `BootInfo::commits`.
    pub commits: u64,
    /// The member list that it was started with.
    pub list: BTreeMap<NodeId, String>,
    /// The members, as far as this node knows.
    pub members: Vec<Member>,
    /// All member ids that were ever used.
    pub used: Vec<NodeId>,
    /// The group leader, as far as this node knows.
    pub leader: Option<NodeId>,
    /// Raft's term.
    pub term: u64,
    /// The index of the last entry in its log.
    pub last: u64,
    /// The index of the last entry that it knows to be committed.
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
    /// To `Peer` and `Echo`.
    Peer(Bytes),
    /// To `Send`, and to a request that opens a stream.
    Done,
    /// To `Open`, `Write` and `Administer`.
    Written {
        /// The log position (epoch and index) of the command's entry; 0 if the command was never proposed.
        position: u64,
        /// The command's result.
        outcome: Outcome,
    },
    /// To `Renew`: false if the session has ended or is expiring.
    Renewed(bool),
    /// To `Read`.
    View(View),
    /// To `Status`.
    Status(Status),
    /// To `Confirm`: the node's applied index.
    Confirmed(u64),
    /// To `ChangeMembership`: the new members.
    Members(Vec<Member>),
    /// To `Elections`.
    Elections(Vec<ElectionSummary>),
    /// To `Queue`: each entry with its attributes. Empty after the last page.
    Queue(Vec<(QueueEntry, String)>),
    /// To `Leaders`.
    Leaders {
        /// The elections' names and leaders.
        page: Vec<(String, LeaderRecord)>,
        /// Whether another page follows.
        more: bool,
    },
    /// To `Checkpoint`.
    Checkpoint {
        /// The token and the value of the last save.
        saved: Option<(u64, Bytes)>,
        /// Whether the group may have lost a later one.
        may_be_stale: bool,
        /// For how long the member has known the epoch or founding, on its own clock.
        epoch_age_ms: u64,
    },
    /// To `Checkpoints`: empty after the last page.
    Checkpoints(Vec<String>),
    /// To `Lifecycle`.
    Lifecycle(Lifecycle),
}

/// How far a member's process is in its shutdown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lifecycle {
    /// It is not shutting down.
    #[default]
    Running,
    /// It needs a quorum to finish its work and to close its session.
    Stopping,
    /// It needs the group no more, and may leave at any time.
    Closed,
    /// It leaves, and no quorum remains to which it could transfer the group's leadership.
    LeavesNoQuorum,
}

/// One item of a stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Item {
    /// Of `WatchSession`.
    Session(SessionEvent),
    /// Of `Observe`.
    View(View),
    /// Of `WatchMembers`.
    Members(Vec<Member>),
    /// Of `WatchQueue`.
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
        /// The request that opened it.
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
        "the node speaks version {theirs} of the protocol, this process version {VERSION}: upgrade the older one"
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
         same order, or write their ids, as in {theirs}@host:port"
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
        "node {id} was removed from the group, and no id is ever used twice: to come back it must join as node \
         {free}, with an empty data directory"
    )]
    Removed {
        /// The member's id.
        id: NodeId,
        /// An id that was never used.
        free: NodeId,
    },
    /// The member runs on an old copy of its data directory: it lacks writes that it had acknowledged to other members.
    #[error(
        "node {id} has lost data: {commits} commits that it had acknowledged are missing, so its data directory is an older \
         copy. It must not vote again: replace it by a new member, with an empty data directory, a new id, join=yes and \
         replaces={id}"
    )]
    DataLost {
        /// The id of the member that has lost data.
        id: NodeId,
        /// How many of its disk commits (synced writes to its log file, not Raft commits) are missing.
        commits: u64,
    },
    /// Another process already runs as this member.
    #[error(
        "another process runs as node {id}, at {address}, so this one was started on a copy of its data directory. To add a member, give it an empty data directory, a new id and join=yes"
    )]
    DuplicateProcess {
        /// The member's id.
        id: NodeId,
        /// The address of that process.
        address: String,
    },
    /// The node called the connecting member back at that member's address, to check that the same process answers
    /// there, and could not reach it.
    #[error(
        "the node cannot reach node {id} at {address}, which is its address for the other members ({why}): check that it listens there, and that the network between them works"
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
    #[error("the node accepts TLS only: give rafts:// or paxos+tls://, with ca=FILE&cert=FILE&key=FILE")]
    Plaintext,
    /// The certificate does not match the claimed identity.
    #[error(
        "the certificate shown to the node is for {shown}, and this process speaks as {claimed}: give it its own \
         certificate"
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
    /// Whether retrying cannot help.
    pub fn is_permanent(&self) -> bool {
        match self {
            Self::Version { .. }
            | Self::Cluster { .. }
            | Self::Node { .. }
            | Self::Incarnation { .. }
            | Self::Removed { .. }
            | Self::DataLost { .. }
            | Self::DuplicateProcess { .. } => true,
            // These can pass. For example, certificates are rotated at run time, and a cluster switches to TLS one
            // member at a time.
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
    #[error("node is not the group's leader")]
    NotLeader {
        /// The leader, if the node knows it.
        leader: Option<NodeId>,
    },
    /// The group leader could not reach a quorum.
    #[error("the group's leader reaches no quorum")]
    NoQuorum,
    /// No quorum has confirmed a leader to this node, or the node lags behind.
    #[error("{why}")]
    Unconfirmed {
        /// The reason.
        why: String,
    },
    /// The write may or may not have taken effect. It is safe to retry.
    #[error("the write was not confirmed: the group's leader changed, or a majority is slow to store it")]
    OutcomeUnknown,
    /// A node that has just started does not vote yet.
    #[error("the node has restarted and does not vote before one election timeout has passed")]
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
    #[error("a limit of the node is reached: {what}")]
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

/// A member's answer to a request, before it is put into messages.
pub enum Answer {
    /// A single response.
    Once(Result<Response, Failure>),
    /// A stream of items.
    Stream(BoxStream<'static, Item>),
}
