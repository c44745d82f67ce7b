//! What an observer sees.

use bytes::Bytes;
use futures::stream::BoxStream;

use crate::clock::Instant;
use crate::error::Error;
use crate::token::FencingToken;

/// The current leader of an election, as seen by observers: the candidate whose record is first in the queue.
///
/// That candidate may not know yet that it leads, or may already have stopped because it is partitioned from the
/// service. Only its own [`check`](crate::LeadershipHandle::check) is authoritative. If you forward requests to the
/// leader, avoid loops: reject a request that was already forwarded to you.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leader {
    /// The candidate's id. For a candidate of another client (`etcdctl elect`, Curator's `LeaderLatch`) it
    /// is the name of its record.
    pub id: String,
    /// The candidate's value.
    pub value: Bytes,
    /// The token of this leadership.
    pub token: FencingToken,
}

/// An entry of an election's queue, as returned by [`Coordinator::candidates`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CandidateStatus {
    /// The candidate's id, as in [`Leader`].
    pub id: String,
    /// The candidate's value.
    pub value: Bytes,
    /// The token of its leadership; `None` while it waits.
    pub token: Option<FencingToken>,
}

/// An item of the stream returned by [`Elector::observe`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaderEvent {
    /// This candidate is the current leader. It may have been elected before the observation began.
    Elected(Leader),
    /// The election has no leader.
    Vacant,
    /// The coordination service is unreachable. The observer keeps trying to reconnect.
    Disconnected {
        /// When the disconnection was detected, on the coordinator's clock.
        since: Instant,
        /// The last leader seen, if any. It may have been replaced since.
        last: Option<Leader>,
    },
}

impl LeaderEvent {
    /// Returns the leader if this event is [`Elected`](Self::Elected).
    #[must_use]
    pub fn leader(&self) -> Option<&Leader> {
        match self {
            Self::Elected(leader) => Some(leader),
            Self::Vacant | Self::Disconnected { .. } => None,
        }
    }
}

/// The stream returned by [`Elector::observe`].
pub type LeaderEvents = BoxStream<'static, Result<LeaderEvent, Error>>;
