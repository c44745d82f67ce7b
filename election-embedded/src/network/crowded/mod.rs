//! The transport when there is too much of something: what is bounded, and how the caller is told.

mod connection;
mod origin;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::{FutureExt, StreamExt, stream};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::caller::{ConnectionInfo, Principal};
use super::channel::{CallError, Channel};
use super::door::ConnectionLimiter;
use super::frame::{self, FrameReader};
use super::greeting::Proof;
use super::key::SessionKey;
use super::limits::{
    ANSWER_BYTES, ANSWER_BYTES_PER_ORIGIN, ConnectionLimits, LISTS, LISTS_PER_ORIGIN, MAX_MEMBER,
    RENEWALS_PER_ORIGIN, REQUEST_BYTES, REQUEST_BYTES_PER_ORIGIN, REQUESTS, SILENCE, STREAMS, TASK,
    WRITE_TIMEOUT,
};
use super::refusal::{Failure, HandshakeError};
use super::server::{Answer, Handler, ServerContext, connection, serve};
use super::tls::Security;
use super::wire::{ClientMessage, Greeting, Hello, Item, Request, Response, Sender, ServerMessage};
use crate::state_machine::{LeaderRecord, View};

/// How long anything may take before a test gives up.
const PATIENCE: Duration = Duration::from_secs(30);

/// Answers `Read` and `Candidates` after a while and counts how many it answers at once. Its streams say nothing, but that of
/// `large` begins with a large value.
#[derive(Default)]
struct Slow {
    now: AtomicUsize,
    most: AtomicUsize,
    bytes: AtomicUsize,
    most_bytes: AtomicUsize,
}

impl Handler for Slow {
    async fn greet(
        &self,
        _hello: &Hello,
        origin: &Result<Principal, String>,
    ) -> Result<Principal, HandshakeError> {
        Ok(origin.clone().unwrap())
    }

    fn boot(&self) -> crate::network::BootInfo {
        crate::testing::boot(7)
    }

    async fn handle(&self, _caller: Arc<ConnectionInfo>, request: Request) -> Answer {
        let election = match request {
            Request::Read { election } | Request::Candidates { election, .. } => election,
            Request::Renew { .. } => {
                tokio::time::sleep(Duration::from_millis(20)).await;
                return Answer::Once(Ok(Response::Renewed(true)));
            }
            Request::Observe { election } if election == "large" => {
                let first = stream::iter([Item::View(large())]);
                return Answer::Stream(first.chain(stream::pending()).boxed());
            }
            _ => return Answer::Stream(stream::pending().boxed()),
        };
        let size = election.len();
        self.most.fetch_max(self.now.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
        self.most_bytes.fetch_max(self.bytes.fetch_add(size, Ordering::SeqCst) + size, Ordering::SeqCst);
        tokio::time::sleep(Duration::from_millis(20)).await;
        self.now.fetch_sub(1, Ordering::SeqCst);
        self.bytes.fetch_sub(size, Ordering::SeqCst);
        Answer::Once(Ok(Response::View(View { at: 1, leader: None })))
    }
}

fn context(handler: &Arc<Slow>, limits: ConnectionLimits) -> ServerContext<Slow> {
    ServerContext {
        handler: handler.clone(),
        security: Security::Plaintext,
        limiter: ConnectionLimiter::new(limits),
    }
}

type Served = tokio::task::JoinHandle<std::io::Result<()>>;

/// Serves one end of a pipe and gives the other.
fn pipe(handler: &Arc<Slow>) -> (tokio::io::DuplexStream, Served) {
    pipe_from([127, 0, 0, 1], &Arc::new(context(handler, ConnectionLimits::default())))
}

/// The same, from that address, through an entrance that others may use as well.
fn pipe_from(address: [u8; 4], context: &Arc<ServerContext<Slow>>) -> (tokio::io::DuplexStream, Served) {
    let (ours, theirs) = tokio::io::duplex(4096);
    let context = context.clone();
    let served = tokio::spawn(async move {
        let from = address.into();
        let (knock, until) = (context.limiter.knock(from).unwrap(), tokio::time::Instant::now() + SILENCE);
        connection(theirs, Proof::address(from), knock, until, &context).await
    });
    (ours, served)
}

fn hello() -> Hello {
    Hello::new("c", Sender::Client, 1)
}

/// As large a view as there is.
fn large() -> View {
    let value = vec![7; election_core::MAX_VALUE_BYTES].into();
    View { at: 1, leader: Some(LeaderRecord { id: "c".into(), value, token: 1 }) }
}

fn observe(election: &str) -> Request {
    Request::Observe { election: election.into() }
}

fn read(bytes: usize) -> Request {
    Request::Read { election: "x".repeat(bytes) }
}

/// Has each connection send a request so many times. They are under way then.
async fn begin(crowd: &[Channel], times: usize, request: &Request) -> JoinSet<Result<Response, CallError>> {
    let mut calls = JoinSet::new();
    for channel in crowd.iter().flat_map(|channel| std::iter::repeat_n(channel, times)) {
        let (channel, request) = (channel.clone(), request.clone());
        calls.spawn(async move { channel.call(request).await });
    }
    tokio::time::sleep(Duration::from_millis(1)).await;
    calls
}
