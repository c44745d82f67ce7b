//! The commands in the replicated log, and the results of applying them.

use std::fmt;

use bytes::Bytes;
use election_core::{MAX_CHECKPOINT_BYTES, MAX_NAME_BYTES, MAX_VALUE_BYTES};
use serde::{Deserialize, Serialize};

/// A member's id. Never reused.
pub type NodeId = u64;

/// Identifies a data directory; drawn at random when the directory is created. A member that lost its disk comes back
/// with a new incarnation and is refused, because it may have forgotten a vote.
pub type Incarnation = u128;

/// A session's id: the position (epoch and index, see `State::position`) of the log entry that opened it. Never reused.
pub type SessionId = u64;

/// Identifies a candidacy by its session and a sequence number.
///
/// The client picks the number *before* its first request, so that it can retry or withdraw a request whose response
/// was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CandidacyId {
    /// The session.
    pub session: SessionId,
    /// The number within the session.
    pub number: u64,
}

/// The maximum length of a candidate's attributes, in bytes.
const MAX_ATTRIBUTES_BYTES: usize = 64;

impl CandidacyId {
    /// Parses the `session/number` format that `Display` writes.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (session, number) = text.split_once('/')?;
        Some(Self { session: session.parse().ok()?, number: number.parse().ok()? })
    }
}

impl fmt::Display for CandidacyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.session, self.number)
    }
}

/// An entry of the log. Every command is safe to apply twice, or late.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Opens a session. A retry with the same nonce returns the existing session.
    OpenSession {
        /// Derived from the client's session key: see `session_auth`.
        nonce: u128,
        /// How long the session lives without a successful renewal, in milliseconds.
        ttl_ms: u64,
    },
    /// Closes a session at the request of its owner or an administrator, and removes its candidacies.
    CloseSession {
        /// The session.
        session: SessionId,
    },
    /// Ends sessions whose deadline has passed on the group leader's clock.
    ExpireSessions {
        /// The sessions to end. Sessions that no longer exist are skipped.
        sessions: Vec<SessionId>,
    },
    /// Queues a candidacy. A retry returns the current state of the existing candidacy.
    Campaign {
        /// The candidacy.
        candidacy: CandidacyId,
        /// The lowest candidacy number for which the client may still send a campaign. A campaign that
        /// arrives later with a lower number is a stale duplicate.
        floor: u64,
        /// The election.
        election: String,
        /// The candidate's id.
        id: String,
        /// The candidate's value.
        value: Bytes,
        /// The candidate's attributes, such as its priority. The group does not interpret them.
        attributes: String,
    },
    /// Removes a waiting or leading candidacy. The command names the candidacy rather than "the current
    /// leader", so a late duplicate cannot remove a successor.
    Withdraw {
        /// The candidacy.
        candidacy: CandidacyId,
        /// As in [`Command::Campaign`].
        floor: u64,
        /// The election.
        election: String,
    },
    /// Removes a candidacy at an administrator's request, and notifies its owner.
    Remove {
        /// The candidacy.
        candidacy: CandidacyId,
        /// The election.
        election: String,
    },
    /// Binds a member id to a data directory permanently. Idempotent.
    Enroll {
        /// The member's id.
        node: NodeId,
        /// The random id of the member's data directory.
        incarnation: Incarnation,
    },
    /// Raises the epoch, which forms the high bits of tokens, so that all future tokens exceed those of
    /// earlier epochs. Used after a cluster has been recreated without its data.
    RaiseEpoch {
        /// The new epoch.
        epoch: u64,
    },
    /// Changes the value of a candidacy.
    SetValue {
        /// The candidacy.
        candidacy: CandidacyId,
        /// The client's sequence number for this value, from 1. An update that arrives after a newer one is ignored.
        change: u64,
        /// The election.
        election: String,
        /// The new value.
        value: Bytes,
    },
    /// Saves the election's checkpoint, if the candidacy leads.
    SaveCheckpoint {
        /// The candidacy.
        candidacy: CandidacyId,
        /// The sequence number of this save within the leadership. A save that arrives after a newer save is
        /// ignored.
        sequence: u64,
        /// The election.
        election: String,
        /// The checkpoint's value.
        value: Bytes,
    },
    /// Removes the checkpoint of an election without candidates, at an administrator's request.
    RemoveCheckpoint {
        /// The election.
        election: String,
        /// The token of the checkpoint that the administrator has read, so that a late duplicate of this
        /// command cannot remove a later leader's checkpoint.
        token: Option<u64>,
    },
}

/// The shortest and the longest TTL of a session, in milliseconds.
pub(crate) const TTL_BOUNDS_MS: std::ops::RangeInclusive<u64> = 20..=3_600_000;

impl Command {
    /// Returns the candidate value or checkpoint value in the command, if any.
    pub(crate) fn value(&self) -> Option<&Bytes> {
        match self {
            Self::Campaign { value, .. }
            | Self::SetValue { value, .. }
            | Self::SaveCheckpoint { value, .. } => Some(value),
            _ => None,
        }
    }

    /// Validates the command's arguments. This runs before the command is proposed, to keep invalid commands
    /// out of the log. It runs again when the command is applied, because another version may have written
    /// the log.
    pub fn check(&self) -> Result<(), Refusal> {
        let names: &[&str] = match self {
            Self::OpenSession { ttl_ms, .. } if !TTL_BOUNDS_MS.contains(ttl_ms) => return Err(Refusal::Ttl),
            Self::SaveCheckpoint { value, .. } if value.len() > MAX_CHECKPOINT_BYTES => {
                return Err(Refusal::Checkpoint);
            }
            Self::Campaign { attributes, .. } if attributes.len() > MAX_ATTRIBUTES_BYTES => {
                return Err(Refusal::Attributes);
            }
            _ if self.value().is_some_and(|value| value.len() > MAX_VALUE_BYTES) => {
                return Err(Refusal::Value);
            }
            Self::OpenSession { .. }
            | Self::CloseSession { .. }
            | Self::ExpireSessions { .. }
            | Self::Enroll { .. }
            | Self::RaiseEpoch { .. } => &[],
            Self::Campaign { election, id, .. } => &[election, id],
            Self::Withdraw { election, .. }
            | Self::Remove { election, .. }
            | Self::SetValue { election, .. }
            | Self::SaveCheckpoint { election, .. }
            | Self::RemoveCheckpoint { election, .. } => &[election],
        };
        let good = |name: &&str| (1..=MAX_NAME_BYTES).contains(&name.len());
        if names.iter().all(good) { Ok(()) } else { Err(Refusal::Name) }
    }

    /// Returns the approximate encoded size, in bytes.
    pub fn size(&self) -> usize {
        32 + match self {
            Self::Campaign { election, id, value, attributes, .. } => {
                election.len() + id.len() + value.len() + attributes.len()
            }
            Self::SetValue { election, value, .. } | Self::SaveCheckpoint { election, value, .. } => {
                election.len() + value.len()
            }
            Self::Withdraw { election, .. }
            | Self::Remove { election, .. }
            | Self::RemoveCheckpoint { election, .. } => election.len(),
            Self::ExpireSessions { sessions } => 8 * sessions.len(),
            Self::OpenSession { .. }
            | Self::CloseSession { .. }
            | Self::Enroll { .. }
            | Self::RaiseEpoch { .. } => 0,
        }
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OpenSession { ttl_ms, .. } => write!(f, "open session of {ttl_ms} ms"),
            Self::CloseSession { session } => write!(f, "close session {session}"),
            Self::ExpireSessions { sessions } => write!(f, "expire {} sessions", sessions.len()),
            Self::Campaign { candidacy, election, .. } => {
                write!(f, "campaign {candidacy} in {election}")
            }
            Self::Withdraw { candidacy, election, .. } => write!(f, "withdraw {candidacy} from {election}"),
            Self::Remove { candidacy, election } => write!(f, "remove {candidacy} from {election}"),
            Self::Enroll { node, .. } => write!(f, "enroll node {node}"),
            Self::RaiseEpoch { epoch } => write!(f, "raise the epoch to {epoch}"),
            Self::SetValue { candidacy, election, .. } => write!(f, "set value of {candidacy} in {election}"),
            Self::SaveCheckpoint { candidacy, election, .. } => {
                write!(f, "save checkpoint of {candidacy} in {election}")
            }
            Self::RemoveCheckpoint { election, .. } => write!(f, "remove checkpoint of {election}"),
        }
    }
}

/// The result of applying a [`Command`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The entry has no result.
    Nothing,
    /// The session is open.
    Opened {
        /// The session's id.
        session: SessionId,
    },
    /// The candidacy is in the queue.
    Queued {
        /// The position of the log entry that queued the candidacy.
        position: u64,
        /// The fencing token, if the candidacy is the leader.
        token: Option<u64>,
    },
    /// The candidacy was already withdrawn; this campaign is a late duplicate.
    Withdrawn,
    /// The candidacy, session or checkpoint was removed.
    Removed,
    /// The candidacy or session does not exist, or a candidacy that is not the leader tried to save a
    /// checkpoint.
    Absent,
    /// The campaign's session does not exist.
    NoSession,
    /// The command was refused, and changed nothing.
    Refused(Refusal),
    /// The member id is now bound to the data directory.
    Enrolled,
    /// The checkpoint now holds this save, or a later save from the same leadership.
    Saved,
    /// The checkpoint was not removed, because its election has candidates or another leader has saved since.
    InUse,
}

/// Why a command was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// A name is empty, longer than 128 bytes, or contains invalid characters.
    Name,
    /// The value has more than 64 KiB.
    Value,
    /// The TTL is out of bounds.
    Ttl,
    /// There are too many sessions.
    Sessions,
    /// There are too many candidacies in one session, or too many tombstones of withdrawn ones.
    Candidacies,
    /// One client has too many sessions.
    ClientSessions,
    /// There are too many candidacies in the cluster.
    Records,
    /// One client has too many candidacies.
    ClientRecords,
    /// There are too many candidates in one election.
    Candidates,
    /// The candidacies of the cluster take too many bytes.
    Bytes,
    /// The candidacies of one client take too many bytes.
    ClientBytes,
    /// The member id belongs to another data directory.
    IdTaken,
    /// The id belonged to a member that was removed.
    IdRemoved,
    /// The attributes have more than 64 bytes.
    Attributes,
    /// The checkpoint has more than 4 KiB.
    Checkpoint,
    /// There are too many checkpoints in the cluster.
    Checkpoints,
    /// One client has created too many checkpoints.
    ClientCheckpoints,
}

impl Refusal {
    /// Returns the `limit` label for the metric that counts refusals.
    pub(crate) fn metric_label(self) -> &'static str {
        match self {
            Self::Sessions => "sessions",
            Self::ClientSessions => "client_sessions",
            Self::Candidacies | Self::ClientRecords => "client_candidacies",
            Self::Candidates => "candidates",
            Self::Records => "candidacies",
            Self::Bytes => "bytes",
            Self::ClientBytes => "client_bytes",
            Self::Checkpoints => "checkpoints",
            Self::ClientCheckpoints => "client_checkpoints",
            _ => "other",
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Name => "an election name or candidate id must have 1 to 128 bytes of [A-Za-z0-9._-], and not start with '.'",
            Self::Value => "a candidate's value may have at most 64 KiB",
            Self::Ttl => "a session's TTL must lie between 20 ms and 1 h",
            Self::Sessions => "the group is at its limit of 100,000 sessions: close some",
            Self::Candidacies => "the session is at its limit of 100,000 queued or recently withdrawn candidacies: open another session",
            Self::ClientSessions => {
                "this client (by certificate name or address) is at its limit of 4,096 sessions: close some, \
                 or share one coordinator within each process"
            }
            Self::Records => "the group is at its limit of 200,000 candidacies: withdraw some",
            Self::ClientRecords => {
                "this client (by certificate name or address) is at its limit of 100,000 candidacies: withdraw some"
            }
            Self::Candidates => {
                "the election is at its limit of 10,000 candidates: withdraw some"
            }
            Self::Bytes => {
                "the group's candidacies are at their limit of 256 MiB: use shorter candidate values, or withdraw some candidates"
            }
            Self::IdTaken => {
                "the node's id was already used with another data directory, so the node may have lost its disk and \
                 forgotten a vote: start it under a new id, because no id is ever used twice"
            }
            Self::IdRemoved => {
                "the node's id belonged to a member that was removed, and no id is ever used twice: start it under a new id, \
                 with an empty data directory"
            }
            Self::ClientBytes => {
                "this client's candidacies are at their limit of 128 MiB: use shorter candidate values, or withdraw some candidates"
            }
            Self::Attributes => "a candidate's attributes may have at most 64 bytes",
            Self::Checkpoint => "a checkpoint may have at most 4 KiB",
            Self::Checkpoints => {
                "the group is at its limit of 32,768 checkpoints: as an administrator, remove some checkpoints of unused elections"
            }
            Self::ClientCheckpoints => {
                "this client (by certificate name or address) is at its limit of 16,384 checkpoints: as an administrator, \
                 remove some checkpoints of unused elections"
            }
        })
    }
}

/// A change made by applying an entry. The group leader passes it on to its watchers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// A session was opened.
    SessionOpened {
        /// The session.
        session: SessionId,
        /// The session's TTL in milliseconds.
        ttl_ms: u64,
    },
    /// A session has ended, and its candidacies with it.
    SessionGone {
        /// The session.
        session: SessionId,
    },
    /// A candidacy has become the leader.
    Granted {
        /// The candidacy.
        candidacy: CandidacyId,
        /// The new leader's fencing token.
        token: u64,
    },
    /// An administrator has removed a candidacy.
    Deposed {
        /// The candidacy.
        candidacy: CandidacyId,
    },
    /// An election has a new leader, or none.
    LeaderChanged {
        /// The election.
        election: String,
    },
    /// A waiting candidate has joined or left.
    QueueChanged {
        /// The election.
        election: String,
    },
    /// A candidate's value has changed.
    ValueChanged {
        /// The election.
        election: String,
    },
}
