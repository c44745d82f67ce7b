//! [`Link`]: carries a proposer's messages to one acceptor, however slow the network between them is.
//!
//! A large message holds up its connection, possibly for longer than either side waits for the other. The proposer
//! would step down, and its successor would send the same message. So a link fits its messages to the measured speed,
//! and while a large one is under way, it keeps in contact over a second connection.

use std::convert::Infallible;

use election_core::clock::Instant;
use election_embedded::network::{CallError, NodeClient};
use election_embedded::state_machine::NodeId;
use serde::de::DeserializeOwned;
use tokio::time::sleep;

use crate::context::{Context, call};
use crate::messages::{BATCH_BYTES, Ballot, Chosen, MAX_BYTES, Message, Reply, Request, encode};

/// A smaller message that is late is not waiting for bandwidth: its connection is in trouble, and a second one must not
/// hide that.
const LARGE_BYTES: usize = 4096;

pub(crate) struct Link<'a> {
    ctx: &'a Context,
    node: NodeId,
    ballot: Ballot,
    /// The second connection. It is opened when it is first needed.
    spare: NodeClient,
    /// Called with each reply on it.
    on_contact: &'a (dyn Fn(&Reply) + Sync),
    budget: usize,
    /// Whether the last message failed. Contact is then not kept: on a link that drops only large packets, it would hold
    /// the acceptor to a proposer that gets nothing chosen.
    has_failed: bool,
}

impl<'a> Link<'a> {
    pub(crate) fn new(
        ctx: &'a Context,
        node: NodeId,
        ballot: Ballot,
        on_contact: &'a (dyn Fn(&Reply) + Sync),
    ) -> Self {
        let spare = ctx.connect(node, ctx.sender());
        Self { ctx, node, ballot, spare, on_contact, budget: BATCH_BYTES, has_failed: false }
    }

    /// How many bytes the next message should carry: what passes in two heartbeats, at the speed of the last one.
    pub(crate) fn budget(&self) -> usize {
        self.budget
    }

    /// Sends a message, and waits for its reply.
    pub(crate) async fn send<T: DeserializeOwned>(&mut self, message: &Message) -> Result<T, CallError> {
        let message = encode(message)?;
        let bytes = message.len();
        let sent = Instant::now();
        let reply = tokio::select! {
            biased;
            reply = self.ctx.send_encoded(self.node, message) => reply,
            never = self.keep_in_contact(), if bytes >= LARGE_BYTES && !self.has_failed => match never {},
        };
        self.has_failed = reply.is_err();
        let took = Instant::now().saturating_duration_since(sent);
        let fits = bytes as u128 * (self.ctx.config.heartbeat * 2).as_nanos() / took.as_nanos().max(1);
        let fits = if reply.is_ok() { usize::try_from(fits).unwrap_or(MAX_BYTES) } else { 0 };
        self.budget = fits.clamp(BATCH_BYTES, MAX_BYTES);
        reply
    }

    /// Sends heartbeats for index 0, at which no acceptor is. It follows the ballot, but neither learns nor votes.
    async fn keep_in_contact(&self) -> Infallible {
        let heartbeat = Message::Paxos(Request::Heartbeat(self.ballot, Chosen::default()));
        loop {
            sleep(self.ctx.config.heartbeat).await;
            if let Ok(message) = encode(&heartbeat)
                && let Ok(reply) = call(&self.spare, message).await
            {
                (self.on_contact)(&reply);
            }
        }
    }
}
