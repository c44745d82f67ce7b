//! The terms of the protocol, and the messages between members. postcard encodes fields and variants by position, so
//! never reorder them.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use election_embedded::network::Failure;
use election_embedded::state_machine::{Command, Incarnation, NodeId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The number of a command. Fencing tokens and session ids are indices.
pub(crate) type Index = u64;

/// Identifies one life of the group, from a [founding](crate::founding) until a majority has forgotten it. Random.
pub(crate) type FoundingId = u64;

/// The acceptors of the group. Each id of the member list is a *seat*, held by at most one *incarnation*: a random
/// number that a process draws whenever it starts from nothing. A quorum is a majority of all seats, vacant or not.
pub(crate) type Seats = BTreeMap<NodeId, Incarnation>;

/// The members that are to found a group, each with the incarnation and the index that a poll has shown.
pub(crate) type Founders = BTreeMap<NodeId, (Incarnation, Option<Index>)>;

/// The paper's proposal number. Ballots of different foundings are never compared.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Ballot {
    pub(crate) founding: FoundingId,
    pub(crate) round: u64,
    pub(crate) node: NodeId,
    /// A restarted proposer has forgotten its rounds, and must still not use a ballot twice.
    pub(crate) incarnation: Incarnation,
}

/// The paper's value: what one instance of Paxos chooses. Instances run one after the other, so each has one set of
/// acceptors, the seats as of `start`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Batch {
    /// Identifies the instance: the index up to which everything was chosen before it.
    pub(crate) start: Index,
    /// They get the indices after `start`.
    pub(crate) commands: Vec<Command>,
    /// The seats that change hands.
    pub(crate) seats: Seats,
}

impl Batch {
    /// Where the next instance starts. A batch without commands takes one index, or two instances would share a start.
    pub(crate) fn end(&self) -> Index {
        self.start + self.commands.len().max(1) as u64
    }

    /// Roughly how many bytes of memory it takes.
    pub(crate) fn size(&self) -> usize {
        size_of::<Self>() + self.commands.iter().map(command_size).sum::<usize>()
    }
}

/// Roughly how many bytes of memory a command takes.
pub(crate) fn command_size(command: &Command) -> usize {
    size_of::<Command>() + command.size()
}

/// A batch takes no further command once it has this many bytes. Renewals wait behind it, so it must pass a slow link
/// quickly: with the largest value it takes a tenth of a second at 10 Mbit/s.
pub(crate) const BATCH_BYTES: usize = 48 * 1024;

/// The limit for the batches that a lagging acceptor gets at once, and for a chunk of the state, in bytes.
pub(crate) const MAX_BYTES: usize = 1024 * 1024;

/// A batch under a ballot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Proposal {
    pub(crate) ballot: Ballot,
    pub(crate) batch: Arc<Batch>,
}

/// What a proposer knows to be chosen. It rides on every `Accept` and `Heartbeat`, so learning costs no message.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Chosen {
    /// Everything up to here is chosen.
    pub(crate) index: Index,
    /// Chosen batches that the recipient lacks, oldest first.
    pub(crate) missed: Vec<Arc<Batch>>,
}

/// A part of the encoded state as of `index`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Chunk {
    pub(crate) ballot: Ballot,
    pub(crate) index: Index,
    pub(crate) seats: Seats,
    pub(crate) offset: usize,
    pub(crate) bytes: Bytes,
    pub(crate) is_last: bool,
}

/// A request to an acceptor. Each may be repeated, delayed or lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Asks whether a takeover or a founding could succeed. Changes nothing.
    Poll,
    /// Asks the process to leave its group for a new one, if it is among the `founders` and has not changed.
    Found { founding: FoundingId, founder: NodeId, founders: Founders },
    /// Phase 1a, for the instance that starts at `index` and all later ones.
    Prepare { ballot: Ballot, index: Index },
    /// Phase 2a.
    Accept(Proposal, Chosen),
    /// Phase 2a without a value: asks the acceptor to confirm that it has promised no higher ballot.
    Heartbeat(Ballot, Chosen),
}

/// What only one kind of [`Reply`] says.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Answer {
    /// To `Poll`.
    Polled {
        /// It follows no proposer.
        leaderless: bool,
        /// It has not voted for [`MAX_TTL`](crate::MAX_TTL).
        silent: bool,
        /// The highest index that it has heard of, in any founding.
        highest: Index,
        /// The seats in its state.
        seats: Seats,
    },
    /// To `Found`: it has left its group. The new one must not start below `floor`, which is above all
    /// indices that it knows of.
    Joined { floor: Index },
    /// Phase 1b, with the proposal that it has accepted in its current instance.
    Promised(Option<Proposal>),
    /// Phase 2b. It has all batches up to `through`: chosen, or accepted under this ballot.
    Voted { through: Index },
    /// It cannot vote before it gets what was chosen after [`Reply::index`].
    Behind,
    /// To anything but `Poll`.
    Refused,
}

/// An acceptor's reply.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Reply {
    pub(crate) answer: Answer,
    /// Who answers. An address does not tell: the process there may have restarted.
    pub(crate) incarnation: Incarnation,
    /// The highest ballot that it has promised, which also names its founding.
    pub(crate) promised: Ballot,
    /// Up to where it has applied the commands; `None` if it has no state yet.
    pub(crate) index: Option<Index>,
}

/// Everything that one member sends to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Message {
    /// Answered with a [`Reply`].
    Paxos(Request),
    /// Answered with whether the chunk was taken.
    State(Chunk),
    /// Answered with `false` as soon as the recipient does not propose, or with `true` after a while.
    Follow,
    /// Answered with the recipient's wall clock, as an [`Index`].
    Clock,
    /// Answered with whether the recipient reaches that member.
    Reaches(NodeId),
}

pub(crate) fn encode(message: &impl Serialize) -> Result<Bytes, Failure> {
    postcard::to_stdvec(message).map(Bytes::from).map_err(malformed)
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Failure> {
    postcard::from_bytes(bytes).map_err(malformed)
}

/// For the fuzzer: decodes a request, and encodes it again.
pub fn reencode_request(bytes: &[u8]) -> Option<Bytes> {
    encode(&decode::<Message>(bytes).ok()?).ok()
}

/// The same for a response.
pub fn reencode_response(bytes: &[u8]) -> Option<Bytes> {
    encode(&decode::<Reply>(bytes).ok()?).ok()
}

pub(crate) fn malformed(error: impl std::fmt::Display) -> Failure {
    Failure::Forbidden { why: format!("malformed Paxos message: {error}") }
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
