//! [`Context`]: what the tasks of a member share, and how they reach the acceptors.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use election_core::backend::log_due;
use election_core::clock::Instant;
use election_embedded::network::{
    self, BootInfo, CallError, Failure, Hello, NodeClient, NodeClientConfig, Response, Security, Sender,
};
use election_embedded::state_machine::{NodeId, Replica};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rand::RngExt;
use serde::de::DeserializeOwned;
use tokio::runtime::Handle;
use tokio::time::sleep;

use crate::acceptor::Acceptor;
use crate::config::{Config, NodeConfig};
use crate::messages::{self, Message, Reply, Request};

/// How long one message may take. Suspicion and stepping down have timeouts of their own, so this one can be long.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The latest reply of each acceptor.
pub(crate) type Replies = BTreeMap<NodeId, Reply>;

pub(crate) struct Context {
    pub(crate) id: NodeId,
    /// All seats.
    pub(crate) ids: Vec<NodeId>,
    pub(crate) config: Config,
    /// Identifies this process in handshakes.
    pub(crate) boot: BootInfo,
    pub(crate) replica: Replica,
    /// The other members.
    pub(crate) peers: BTreeMap<NodeId, NodeClient>,
    acceptor: Mutex<Acceptor>,
}

impl Context {
    /// Must be called on the member's runtime.
    pub(crate) fn new(config: Config, own: &NodeConfig, security: &Security) -> Self {
        let id = own.id;
        let list = config.group().by_id();
        let replica = Replica::default();
        let boot = BootInfo { incarnation: 0, nonce: rand::rng().random(), commits: 0 };
        let client = |(peer, address): (&NodeId, &String)| {
            let client = NodeClient::new(NodeClientConfig {
                address: address.clone(),
                hello: Hello::new(&config.cluster_and_list(), Sender::Member { id, boot }, *peer),
                security: security.clone(),
                verify_peer: None,
                runtime: Handle::current(),
            });
            (*peer, client)
        };
        let peers = list.iter().filter(|(peer, _)| **peer != id).map(client).collect();
        let ids = list.keys().copied().collect();
        let acceptor =
            Acceptor::new(id, config.voters(), own.clock_offset(), replica.clone(), Instant::now());
        Self { id, ids, config, boot, replica, peers, acceptor: Mutex::new(acceptor) }
    }

    /// This member's acceptor.
    pub(crate) fn acceptor(&self) -> MutexGuard<'_, Acceptor> {
        // No update panics halfway, so a poisoned lock still guards a consistent state.
        self.acceptor.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Passes a request to this member's acceptor.
    pub(crate) fn handle(&self, request: &Request) -> Reply {
        self.acceptor().handle(request, Instant::now())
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
        let peer = self.peers.get(&node).ok_or_else(|| messages::malformed("it names no other member"))?;
        let request = network::Request::Peer(messages::encode(message)?);
        match peer.call(request, CALL_TIMEOUT).await {
            Ok(Response::Peer(bytes)) => Ok(messages::decode(&bytes)?),
            Ok(other) => Err(messages::malformed(format!("{other:?}")).into()),
            Err(error) => {
                if matches!(error, CallError::Failure(Failure::Forbidden { .. })) && log_due("paxos refused")
                {
                    tracing::error!(node, %error, "a member refuses this one");
                }
                Err(error)
            }
        }
    }

    /// Sends a request to every acceptor, this member's included, again and again, until `decide` has a result.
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
