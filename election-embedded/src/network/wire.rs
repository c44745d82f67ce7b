//! The messages.
//!
//! Whatever else changes from version to version: [`Hello`] begins with [`MAGIC`] and [`VERSION`], and
//! [`HandshakeError::Version`] is the first of its kind. So every version can tell every other one that they differ.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::key::SessionKey;
use super::refusal::{Failure, HandshakeError};
use crate::state_machine::{
    Command, ElectionSummary, Incarnation, Member, NodeId, Outcome, QueueEntry, SessionEvent, SessionId, View,
};

/// What every connection begins with, so that a stray client of another protocol is told apart at once.
pub const MAGIC: u32 = 0x454c_5246;
/// The version of this protocol. Raise it with every change that an older version cannot read, and go on to speak the one
/// before: members are upgraded one by one.
pub const VERSION: u16 = 1;

/// Who opens a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Sender {
    /// A member of the group.
    Member {
        /// Its id.
        id: NodeId,
        /// Which process on which data directory.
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
    /// The group's name.
    pub cluster: String,
    /// Who speaks.
    pub sender: Sender,
    /// Who is meant to listen.
    pub target: NodeId,
}

impl Hello {
    /// A greeting in this version of the protocol.
    pub fn new(cluster: &str, sender: Sender, target: NodeId) -> Self {
        Self { magic: MAGIC, version: VERSION, cluster: cluster.into(), sender, target }
    }
}

/// What a node says of itself when it lets somebody in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    /// Which process on which data directory: a member does not ask a node for its vote that has lost its disk.
    pub boot: BootInfo,
}

/// The answer to [`Hello`].
pub type Greeting = Result<Welcome, HandshakeError>;

/// A change of the members. Asked for twice it does no harm: what is the case already is answered as done.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembershipChange {
    /// Adds a node, which must be up and waiting to join.
    Add {
        /// Its id.
        node: NodeId,
        /// `host:port`.
        address: String,
        /// Whose place it takes.
        replaces: Option<NodeId>,
        /// The life of its data directory, if it asks itself.
        incarnation: Option<Incarnation>,
    },
    /// Removes a member.
    Remove {
        /// Its id.
        node: NodeId,
        /// Also if those that stay have no majority up.
        force: bool,
    },
}

/// What may be asked of a node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Request {
    /// Between members: for the engine that replicates the log.
    Peer(Bytes),
    /// Opens a session; answered when that is applied. Repeated with the same key it answers with the session
    /// that exists.
    Open {
        /// Drawn at random by the client, and known to nobody else.
        key: SessionKey,
        /// How long the session lives without a proven renewal, in milliseconds.
        ttl_ms: u64,
    },
    /// Writes something about a session to the log; answered when it is applied.
    Write {
        /// The session's key.
        key: SessionKey,
        /// What to write.
        command: Command,
    },
    /// Writes to the log what only an administrator may.
    Administer(Command),
    /// Renews a session; answered when a quorum has confirmed the leader after the request arrived.
    Renew {
        /// The session.
        session: SessionId,
        /// Its key.
        key: SessionKey,
    },
    /// The present state of an election, confirmed by a quorum.
    Read {
        /// The election.
        election: String,
    },
    /// A stream of what happens to a session.
    WatchSession {
        /// The session.
        session: SessionId,
        /// Its key.
        key: SessionKey,
    },
    /// A stream of the states of an election; the first is confirmed by a quorum.
    Observe {
        /// The election.
        election: String,
    },
    /// How the node is, by its own account.
    Status,
    /// Whether a quorum confirms the Raft leader now, and the node has applied all that was committed before.
    Confirm,
    /// Changes the members; answered when that is done.
    ChangeMembership(MembershipChange),
    /// A stream of who the members are; the first are those of now.
    WatchMembers,
    /// Elections by name, those after this one.
    Elections {
        /// The last one that is known already; nothing at first.
        after: String,
    },
    /// Candidates of an election with their values, in the order of its queue, confirmed by a quorum.
    Candidates {
        /// The election.
        election: String,
        /// The position of the last one that is known already; 0 at first.
        after: u64,
    },
}

/// One start of a member, as it introduces itself to the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootInfo {
    /// That of its data directory.
    pub incarnation: Incarnation,
    /// Drawn at random at each start: it tells apart two processes that run on copies of one data directory.
    pub nonce: u64,
    /// How many commits the data directory had at the start. If the member acknowledged more before, this is an older copy.
    pub commits: u64,
}

/// How a node is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// Whether the group has been formed, as far as this node knows.
    pub formed: bool,
    /// Whether the node has neither voted nor logged anything.
    pub pristine: bool,
    /// Whether it was started to join a group and not to form one.
    pub joins: bool,
    /// The life of its data directory.
    pub incarnation: Incarnation,
    /// Which process it is: see [`BootInfo::nonce`].
    pub nonce: u64,
    /// How many commits its data directory has.
    pub commits: u64,
    /// The list that it was started with.
    pub list: BTreeMap<NodeId, String>,
    /// The members, as far as this node knows.
    pub members: Vec<Member>,
    /// The ids that were ever used.
    pub used: Vec<NodeId>,
    /// The Raft leader, as far as this node knows.
    pub leader: Option<NodeId>,
    /// Raft's term.
    pub term: u64,
    /// The index of the last entry in its log.
    pub last: u64,
    /// The index of the last entry that it knows to be committed.
    pub committed: u64,
    /// The index of the last entry applied.
    pub applied: u64,
    /// How many sessions there are.
    pub sessions: u64,
    /// How many elections there are.
    pub elections: u64,
    /// How many observers this node serves: one for each process and election.
    pub observers: u64,
}

/// The answer to a [`Request`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Response {
    /// To `Peer`.
    Peer(Bytes),
    /// To what opens a stream.
    Done,
    /// To `Write`: what it came to.
    Written {
        /// The position of the log entry; 0 if it was refused before it was written.
        position: u64,
        /// What it came to.
        outcome: Outcome,
    },
    /// To `Renew`: false if the session is gone, or about to go.
    Renewed(bool),
    /// To `Read`.
    View(View),
    /// To `Status`.
    Status(Status),
    /// To `Confirm`: up to where the node has applied the log.
    Confirmed(u64),
    /// To `MembershipChange`: the members now.
    Members(Vec<Member>),
    /// To `Elections`.
    Elections(Vec<ElectionSummary>),
    /// To `Candidates`: none if there are no more.
    Candidates(Vec<QueueEntry>),
}

impl Response {
    /// The position of what was written.
    pub(super) fn at(&self) -> Option<u64> {
        match self {
            Self::Written { position, .. } => Some(*position).filter(|position| *position > 0),
            _ => None,
        }
    }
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
}

/// From whoever opened the connection.
#[derive(Debug, Serialize, Deserialize)]
pub enum ClientMessage {
    /// A request.
    Call {
        /// Names the answer. Counted up by the caller.
        id: u64,
        /// What is asked.
        request: Request,
    },
    /// No more items of this stream.
    Cancel {
        /// The request that opened it.
        id: u64,
    },
    /// Shows that the connection lives.
    Ping,
}

/// From the listener.
#[derive(Debug, Serialize, Deserialize)]
pub enum ServerMessage {
    /// The answer to a request.
    Reply {
        /// The request.
        id: u64,
        /// The answer.
        result: Result<Response, Failure>,
    },
    /// An item of a stream.
    Item {
        /// The request.
        id: u64,
        /// The item.
        item: Item,
    },
    /// The end of a stream.
    End {
        /// The request.
        id: u64,
    },
    /// The answer to `Ping`.
    Pong,
    /// The node ends the connection.
    Bye {
        /// Why.
        why: String,
    },
}
