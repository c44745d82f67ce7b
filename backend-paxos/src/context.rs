//! [`Context`]: the state that a member's tasks share, and helpers for sending requests to the acceptors.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use election_core::backend::should_log;
use election_core::clock::{RawInstant, unix_micros};
use election_embedded::network::{
    self, BootInfo, CallError, Failure, Hello, NodeClient, NodeClientConfig, Response, Security, Sender,
};
use election_embedded::server::echoes;
use election_embedded::state_machine::{NodeId, Replica};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rand::RngExt;
use serde::de::DeserializeOwned;
use tokio::runtime::Handle;
use tokio::time::sleep;

use crate::acceptor::Acceptor;
use crate::config::{Config, NodeConfig};
use crate::messages::{self, Index, Message, Reply, Request};

/// Timeout of one message. It can be long, because failure detection and stepping down have their own
/// timeouts.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The latest reply of each acceptor.
pub(crate) type Replies = BTreeMap<NodeId, Reply>;

pub(crate) struct Context {
    pub(crate) id: NodeId,
    /// The ids of all listed members, including this member.
    pub(crate) ids: Vec<NodeId>,
    pub(crate) config: Config,
    /// Identifies this process in handshakes.
    pub(crate) boot: BootInfo,
    pub(crate) replica: Replica,
    /// The other members.
    pub(crate) peers: BTreeMap<NodeId, NodeClient>,
    security: Security,
    clock_offset: Index,
    acceptor: Mutex<Acceptor>,
}

impl Context {
    /// Must be called on the member's runtime.
    pub(crate) fn new(config: Config, own: &NodeConfig, security: &Security) -> Self {
        let id = own.id;
        let replica = Replica::default();
        let acceptor = Acceptor::new(id, config.voters(), replica.clone(), RawInstant::now());
        let mut ctx = Self {
            id,
            ids: config.group().by_id().into_keys().collect(),
            config,
            boot: BootInfo { incarnation: 0, nonce: rand::rng().random(), commits: 0 },
            replica,
            peers: BTreeMap::new(),
            security: security.clone(),
            clock_offset: own.clock_offset(),
            acceptor: Mutex::new(acceptor),
        };
        let others = ctx.ids.iter().filter(|node| **node != id);
        ctx.peers = others.map(|node| (*node, ctx.connect(*node, ctx.sender()))).collect();
        ctx
    }

    /// Returns the identity that this member presents in handshakes.
    pub(crate) fn sender(&self) -> Sender {
        Sender::Member { id: self.id, boot: self.boot }
    }

    /// Returns the listed address of a member.
    pub(crate) fn address(&self, node: NodeId) -> String {
        self.config.group().by_id().remove(&node).unwrap_or_default()
    }

    /// Creates a client with a new connection to member `node`. Must be called on the member's runtime.
    pub(crate) fn connect(&self, node: NodeId, sender: Sender) -> NodeClient {
        let cluster = match sender {
            Sender::Member { .. } => self.config.cluster_and_list(),
            Sender::Client => self.config.cluster.clone(),
        };
        NodeClient::new(NodeClientConfig {
            address: self.address(node),
            hello: Hello::new(&cluster, sender, node),
            security: self.security.clone(),
            verify_peer: None,
            runtime: Handle::current(),
        })
    }

    /// Returns this member's wall clock in microseconds plus its epoch offset, as an index.
    pub(crate) fn clock(&self) -> Index {
        unix_micros().min(1 << 61) + self.clock_offset
    }

    /// Locks this member's acceptor.
    pub(crate) fn acceptor(&self) -> MutexGuard<'_, Acceptor> {
        // No update panics halfway, so a poisoned lock still guards a consistent state.
        self.acceptor.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Passes a request to this member's acceptor.
    pub(crate) fn handle(&self, request: &Request) -> Reply {
        self.acceptor().handle(request, RawInstant::now())
    }

    pub(crate) fn is_majority(&self, count: usize) -> bool {
        count > self.ids.len() / 2
    }

    /// Sends a message to another member.
    pub(crate) async fn send<T: DeserializeOwned>(
        &self,
        node: NodeId,
        message: &Message,
    ) -> Result<T, CallError> {
        self.send_encoded(node, messages::encode(message)?).await
    }

    /// Like [`send`](Self::send), for a message that is already encoded.
    pub(crate) async fn send_encoded<T: DeserializeOwned>(
        &self,
        node: NodeId,
        message: Bytes,
    ) -> Result<T, CallError> {
        let peer = self.peers.get(&node).ok_or_else(|| messages::malformed("unknown recipient"))?;
        call(peer, message).await.inspect_err(|error| {
            if matches!(error, CallError::Failure(Failure::Forbidden { .. } | Failure::Removed(_)))
                && should_log("paxos refused")
            {
                tracing::error!(node, %error, "another member rejected this member's message");
            }
        })
    }

    /// Long-polls `node`, and returns whether it is still the proposer. Returns `None` if the request fails.
    pub(crate) async fn follow(&self, node: NodeId) -> Option<bool> {
        let request = network::Request::Peer(messages::encode(&Message::Follow).ok()?);
        let Response::Peer(bytes) = self.peers.get(&node)?.long_poll(request, CALL_TIMEOUT).await.ok()?
        else {
            return None;
        };
        messages::decode(&bytes).ok()
    }

    /// Returns the longest round-trip time to any other member.
    pub(crate) fn round_trip(&self) -> Duration {
        self.peers.values().map(NodeClient::round_trip).max().unwrap_or_default()
    }

    /// Extends `timeout` by the two round trips that a protocol step can take, so that the group still works
    /// on a network that is too slow for the configured heartbeat.
    pub(crate) fn with_round_trips(&self, timeout: Duration) -> Duration {
        timeout + self.round_trip() * 2
    }

    /// Returns whether this member can send a large message to `node` and receive the echo.
    pub(crate) async fn reaches(&self, node: NodeId) -> bool {
        let Some(peer) = self.peers.get(&node) else { return false };
        echoes(peer).await
    }

    /// Sends `request` repeatedly to every acceptor, including the local one, until `decide` returns a result
    /// for the latest replies.
    pub(crate) async fn gather<T>(&self, request: Request, decide: impl Fn(&Replies) -> Option<T>) -> T {
        let message = &Message::Paxos(request.clone());
        let request = &request;
        let ask = |node, pause: Duration| async move {
            if !pause.is_zero() {
                sleep(pause).await;
            }
            let reply =
                if node == self.id { Ok(self.handle(request)) } else { self.send(node, message).await };
            (node, pause, reply)
        };
        let mut calls: FuturesUnordered<_> = self.ids.iter().map(|node| ask(*node, Duration::ZERO)).collect();
        let mut replies = Replies::new();
        loop {
            let (node, pause, reply) = calls.next().await.expect("each call is followed by another");
            match reply {
                Ok(reply) => replies.insert(node, reply),
                Err(_) => replies.remove(&node),
            };
            if let Some(decision) = decide(&replies) {
                return decision;
            }
            calls.push(ask(node, (pause * 2).clamp(Duration::from_millis(1), self.config.heartbeat)));
        }
    }
}

/// Sends an encoded [`Message`], and decodes its reply.
pub(crate) async fn call<T: DeserializeOwned>(peer: &NodeClient, message: Bytes) -> Result<T, CallError> {
    match peer.call(network::Request::Peer(message), CALL_TIMEOUT).await? {
        Response::Peer(bytes) => Ok(messages::decode(&bytes)?),
        other => Err(messages::malformed(format!("{other:?}")).into()),
    }
}
