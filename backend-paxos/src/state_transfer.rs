//! Sends a snapshot to an acceptor that has no state, or that lags by more than the log holds.
//!
//! A snapshot may be larger than a network frame, so it is sent in chunks. Encoding and decoding run on a
//! blocking thread, so that they do not delay heartbeats.

use bytes::Bytes;
use election_core::backend::Mutex;
use election_core::clock::RawInstant;
use election_embedded::blocking;
use election_embedded::network::Failure;
use election_embedded::state_machine::{NodeId, Replica, State};

use crate::acceptor::Acceptor;
use crate::context::Context;
use crate::link::Link;
use crate::messages::{Ballot, Chunk, Index, Message, Seats, malformed};

/// A proposer's state at one index.
pub(crate) struct Snapshot {
    ballot: Ballot,
    index: Index,
    seats: Seats,
    state: State,
}

impl Snapshot {
    /// Takes a snapshot. The replica changes only while the acceptor is locked, so the state matches the
    /// acceptor's index and its list of voters (`seats`).
    pub(crate) fn of(acceptor: &Acceptor, replica: &Replica) -> Option<Self> {
        let ballot = acceptor.promised();
        let index = acceptor.index()?;
        let seats = acceptor.seats().clone();
        Some(Self { ballot, index, seats, state: replica.state() })
    }

    /// Sends the snapshot, and returns its index if `node` has installed it.
    pub(crate) async fn send(self, link: &mut Link<'_>, node: NodeId) -> Option<Index> {
        let Self { ballot, index, seats, state } = self;
        let encoded = blocking::run(move || state.encode()).await;
        let mut rest = Bytes::from(encoded.ok()?);
        tracing::info!(node, index, bytes = rest.len(), "sending the state to a member");
        let mut offset = 0;
        while !rest.is_empty() {
            let bytes = rest.split_to(rest.len().min(link.budget()));
            let end = offset + bytes.len();
            let chunk =
                Chunk { ballot, index, seats: seats.clone(), offset, bytes, is_last: rest.is_empty() };
            link.send::<bool>(&Message::State(chunk)).await.ok()?.then_some(())?;
            offset = end;
        }
        Some(index)
    }
}

/// Assembles one snapshot at a time, identified by its ballot and index.
#[derive(Default)]
pub(crate) struct Receiver(Mutex<((Ballot, Index), Vec<u8>)>);

impl Receiver {
    /// Adds a chunk, and installs the snapshot after the last chunk. Returns `false` if the sender must start
    /// over.
    pub(crate) async fn receive(&self, ctx: &Context, chunk: Chunk) -> Result<bool, Failure> {
        let Chunk { ballot, index, seats, offset, bytes, is_last } = chunk;
        let encoded = {
            let (snapshot, received) = &mut *self.0.lock();
            if offset == 0 {
                (*snapshot, *received) = ((ballot, index), Vec::new());
            }
            if *snapshot != (ballot, index) || offset != received.len() {
                return Ok(false);
            }
            received.extend_from_slice(&bytes);
            if !is_last {
                return Ok(true);
            }
            std::mem::take(received)
        };
        let state = blocking::run(move || State::decode(&encoded)).await;
        Ok(ctx.acceptor().install(ballot, index, seats, state.map_err(malformed)?, RawInstant::now()))
    }
}
