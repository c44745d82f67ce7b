//! The protocol's basic types, and the messages between members. postcard encodes fields and variants by
//! position, so never reorder them.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
pub(crate) use election_embedded::network::peer_message::{decode, encode, malformed};
use election_embedded::state_machine::{Command, Incarnation, NodeId};
use serde::{Deserialize, Serialize};

/// The number of a command. Fencing tokens and session ids are indices.
pub(crate) type Index = u64;

/// A random id for one generation of the group, which lasts from a [bootstrap](crate::founding) until a
/// majority of the members have lost their state.
pub(crate) type FoundingId = u64;

/// The group's voters. Each id in the member list is a *seat*, which is held by at most one *incarnation*. An
/// incarnation is a random number that a process picks whenever it starts with an empty state. A quorum is a
/// majority of all seats, including vacant seats.
pub(crate) type Seats = BTreeMap<NodeId, Incarnation>;

/// The members that are invited to bootstrap a group. Each value is the incarnation (random id) and the
/// applied index that the member reported in its reply to `Poll`.
pub(crate) type Founders = BTreeMap<NodeId, (Incarnation, Option<Index>)>;

/// A Paxos proposal number. `founding` identifies the bootstrap that created the group. Ballots from
/// different bootstraps are never compared.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Ballot {
    pub(crate) founding: FoundingId,
    pub(crate) round: u64,
    pub(crate) node: NodeId,
    /// Keeps ballots unique across restarts, because a restarted proposer has forgotten which rounds it used.
    pub(crate) incarnation: Incarnation,
}

/// The value that one Paxos instance chooses. Instances run strictly one after another, so each instance has
/// a fixed set of acceptors: the voters ([`Seats`]) as of index `start`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Batch {
    /// Identifies the instance. This is the last index that was chosen before this batch.
    pub(crate) start: Index,
    /// The commands get consecutive indices, beginning at `start + 1`.
    pub(crate) commands: Vec<Command>,
    /// The new voters: each entry gives a member id's vote to a new incarnation of that member.
    pub(crate) seats: Seats,
}

impl Batch {
    /// Returns the `start` of the next instance. An empty batch still uses one index, or two instances would
    /// have the same `start`.
    pub(crate) fn end(&self) -> Index {
        self.start + self.commands.len().max(1) as u64
    }

    /// Returns the approximate size of the batch in memory, in bytes.
    pub(crate) fn size(&self) -> usize {
        size_of::<Self>() + self.commands.iter().map(command_size).sum::<usize>()
    }
}

/// Returns the approximate size of a command in memory, in bytes.
pub(crate) fn command_size(command: &Command) -> usize {
    size_of::<Command>() + command.size()
}

/// No more commands are added to a batch once it has this many bytes. Renewals queue behind a batch, so it
/// must cross a slow link quickly. Even with the largest candidate value, a batch takes a tenth of a second
/// at 10 Mbit/s.
pub(crate) const BATCH_BYTES: usize = 48 * 1024;

/// Maximum bytes per catch-up message to a lagging acceptor, whether it carries missed batches or a snapshot
/// chunk.
pub(crate) const MAX_BYTES: usize = 1024 * 1024;

/// A batch, and the ballot under which it is proposed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Proposal {
    pub(crate) ballot: Ballot,
    pub(crate) batch: Arc<Batch>,
}

/// What a proposer knows to be chosen. It is piggybacked on every `Accept` and `Heartbeat`, so learners need
/// no separate message.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Chosen {
    /// All commands up to and including this index are chosen.
    pub(crate) index: Index,
    /// Chosen batches that the recipient lacks, oldest first.
    pub(crate) missed: Vec<Arc<Batch>>,
}

/// One chunk of an encoded snapshot of the state as of `index`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Chunk {
    pub(crate) ballot: Ballot,
    pub(crate) index: Index,
    pub(crate) seats: Seats,
    pub(crate) offset: usize,
    pub(crate) bytes: Bytes,
    pub(crate) is_last: bool,
}

/// A request to an acceptor. Any request may be duplicated, delayed or lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Asks whether a takeover or a bootstrap could succeed, like Raft's pre-vote. It has no side effects.
    Poll,
    /// Invites the process to leave its group and bootstrap a new group. The process accepts only if
    /// `founders` lists it with its current incarnation and index.
    Found { founding: FoundingId, founder: NodeId, founders: Founders },
    /// Phase 1a, for the instance that starts at `index` and all later ones.
    Prepare { ballot: Ballot, index: Index },
    /// Phase 2a.
    Accept(Proposal, Chosen),
    /// Phase 2a without a value: asks the acceptor to confirm that it has promised no higher ballot.
    Heartbeat(Ballot, Chosen),
}

/// The part of a [`Reply`] that depends on the request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Answer {
    /// Answers `Poll`.
    Polled {
        /// The acceptor follows no proposer.
        leaderless: bool,
        /// The acceptor has not voted for at least [`MAX_TTL`](crate::MAX_TTL).
        silent: bool,
        /// The highest command index that the acceptor has seen, even before the group was last bootstrapped.
        highest: Index,
        /// The group's voters, according to the acceptor's state.
        seats: Seats,
    },
    /// Answers `Found`: the acceptor has left its old group. The new group must not start below `floor`,
    /// which is above every index that the acceptor has seen.
    Joined { floor: Index },
    /// Phase 1b. Carries the proposal that the acceptor has accepted in its current instance, if any.
    Promised(Option<Proposal>),
    /// Phase 2b. The acceptor has all batches up to `through`, each either chosen or accepted under this
    /// ballot.
    Voted { through: Index },
    /// The acceptor cannot vote until it receives the batches that were chosen after [`Reply::index`].
    Behind,
    /// The acceptor rejects the request. `Poll` is never rejected.
    Refused,
}

/// An acceptor's reply.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Reply {
    pub(crate) answer: Answer,
    /// Identifies the acceptor. The address is not enough, because the process at that address may have
    /// restarted.
    pub(crate) incarnation: Incarnation,
    /// The highest ballot that the acceptor has promised. Its `founding` field also tells which bootstrap
    /// created the acceptor's group.
    pub(crate) promised: Ballot,
    /// The acceptor's applied index, or `None` if it has not received the state yet.
    pub(crate) index: Option<Index>,
}

/// Everything that one member sends to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Message {
    /// Answered with a [`Reply`].
    Paxos(Request),
    /// A snapshot chunk. Answered with whether the recipient accepted the chunk.
    State(Chunk),
    /// A follower's long poll. Answered with `false` as soon as the recipient is no longer the proposer, or
    /// with `true` after a while.
    Follow,
    /// Answered with the recipient's wall clock, as an [`Index`].
    Clock,
    /// Answered with whether the recipient can reach the given member.
    Reaches(NodeId),
}

/// Decodes a request and encodes it again. Only for the fuzzer.
pub fn reencode_request(bytes: &[u8]) -> Option<Bytes> {
    encode(&decode::<Message>(bytes).ok()?).ok()
}

/// Decodes a response and encodes it again. Only for the fuzzer.
pub fn reencode_response(bytes: &[u8]) -> Option<Bytes> {
    encode(&decode::<Reply>(bytes).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use election_embedded::network::protocol::VERSION;
    use election_embedded::testing::formats::Format;

    use super::*;

    #[test]
    fn the_format_of_the_messages_matches_the_fixture_of_the_protocol_version() {
        let ballot = Ballot { founding: 1, round: 2, node: 3, incarnation: 4 };
        let seats = Seats::from([(3, 4)]);
        let commands = vec![Command::CloseSession { session: 6 }];
        let batch = Arc::new(Batch { start: 5, commands, seats: seats.clone() });
        let proposal = Proposal { ballot, batch: batch.clone() };
        let chunk =
            Chunk { ballot, index: 7, seats, offset: 8, bytes: Bytes::from_static(b"x"), is_last: true };
        let mut format = Format::default();
        format.messages(&[
            Message::Paxos(Request::Poll),
            Message::State(chunk),
            Message::Follow,
            Message::Clock,
            Message::Reaches(3),
        ]);
        format.messages(&[
            Request::Poll,
            Request::Found { founding: 1, founder: 3, founders: Founders::from([(3, (4, Some(7)))]) },
            Request::Prepare { ballot, index: 7 },
            Request::Accept(proposal.clone(), Chosen::default()),
            Request::Heartbeat(ballot, Chosen { index: 7, missed: vec![batch] }),
        ]);
        format.messages(&[
            Answer::Polled { leaderless: true, silent: false, highest: 7, seats: Seats::from([(3, 4)]) },
            Answer::Joined { floor: 7 },
            Answer::Promised(Some(proposal)),
            Answer::Voted { through: 7 },
            Answer::Behind,
            Answer::Refused,
        ]);
        format.messages(&[Reply {
            answer: Answer::Behind,
            incarnation: 9,
            promised: ballot,
            index: Some(7),
        }]);
        format.compare(env!("CARGO_MANIFEST_DIR"), "paxos", VERSION.into(), "VERSION in network/protocol.rs");
    }
}
