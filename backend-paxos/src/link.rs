//! [`Link`]: sends a proposer's messages to one acceptor, and copes with a slow network.
//!
//! A large message blocks its connection, possibly for longer than the proposer's or the acceptor's timeout.
//! The proposer would then step down, and its successor would send the same message again. To prevent this, a
//! link sizes its messages to the measured throughput, and sends keepalives on a second connection while a
//! large message is in flight.

use election_core::clock::Instant;
use election_embedded::network::{CallError, NodeClient};
use election_embedded::state_machine::NodeId;
use serde::de::DeserializeOwned;
use tokio::time::sleep;

use crate::context::{Context, call};
use crate::messages::{BATCH_BYTES, Ballot, Chosen, MAX_BYTES, Message, Reply, Request, encode};

/// Keepalives are sent only during messages of at least this size. If a smaller message is late, the cause is
/// a faulty connection and not a lack of bandwidth, and keepalives must not hide that.
const LARGE_BYTES: usize = 4096;

pub(crate) struct Link<'a> {
    ctx: &'a Context,
    node: NodeId,
    ballot: Ballot,
    /// The second connection, for keepalives. It is opened on first use.
    spare: NodeClient,
    /// Called with each reply to a keepalive.
    on_contact: &'a (dyn Fn(&Reply) + Sync),
    budget: usize,
    /// Whether the last message failed. If so, no keepalives are sent. On a network that drops only large
    /// packets, the small keepalives would still arrive, and the acceptor would keep following a proposer
    /// whose proposals never arrive.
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

    /// Returns how many bytes the next message should carry: the amount that can be sent in two heartbeat
    /// intervals, at the throughput of the last message.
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
            never = self.keep_in_contact(), if bytes >= LARGE_BYTES && !self.has_failed => never,
        };
        self.has_failed = reply.is_err();
        let took = Instant::now().saturating_duration_since(sent);
        let fits = bytes as u128 * (self.ctx.config.heartbeat * 2).as_nanos() / took.as_nanos().max(1);
        let fits = if reply.is_ok() { usize::try_from(fits).unwrap_or(MAX_BYTES) } else { 0 };
        self.budget = fits.clamp(BATCH_BYTES, MAX_BYTES);
        reply
    }

    /// Sends keepalives on the second connection. A keepalive is a heartbeat for index 0. An acceptor votes
    /// only for its current index, which is never 0. So a keepalive keeps the acceptor following this
    /// proposer, but teaches it no batch and gets no vote.
    async fn keep_in_contact(&self) -> ! {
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
