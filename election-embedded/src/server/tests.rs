//! Tests of the server and its clients' connections, mostly over in-memory pipes.

mod connection;
mod limits;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures::{StreamExt, stream};
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::task::JoinHandle;

use super::connections::serve_connection;
use super::{ConnectionInfo, ConnectionLimiter, ConnectionLimits, Handler, ServerContext};
use crate::host::Socket;
use crate::network::client_connection::Connection;
use crate::network::handshake::{self, Transport};
use crate::network::protocol::{ClientMessage, HandshakeResult, ServerMessage};
use crate::network::{
    Answer, BootInfo, CallError, Failure, HandshakeError, Hello, Item, Principal, Request, Response,
    Security, Sender, SessionKey, frame,
};
use crate::state_machine::{LeaderRecord, View};

/// The timeout for anything that must happen eventually.
const EVENTUALLY: Duration = Duration::from_secs(30);

/// A handler that records how many requests it serves concurrently.
///
/// `Read` and `Queue` return the length of the election's name, after that many milliseconds (clamped to
/// 20..=200). The election's name selects the items of `Observe`. `Status` hangs, and `Confirm` and
/// `WatchMembers` fail.
#[derive(Default)]
struct Fake {
    active: AtomicUsize,
    peak: AtomicUsize,
    bytes: AtomicUsize,
    peak_bytes: AtomicUsize,
}

#[async_trait]
impl Handler for Fake {
    async fn authenticate(
        &self,
        hello: &Hello,
        principal: &Result<Principal, String>,
    ) -> Result<Principal, HandshakeError> {
        match &*hello.cluster {
            "right" => Ok(principal.clone().unwrap()),
            other => Err(HandshakeError::Cluster { theirs: "right".into(), ours: other.into() }),
        }
    }

    fn boot(&self) -> BootInfo {
        crate::testing::boot(7)
    }

    async fn handle(&self, _caller: Arc<ConnectionInfo>, request: Request) -> Answer {
        let size = match request {
            Request::Read { election } | Request::Queue { election, .. } => election.len(),
            Request::Renew { .. } => {
                tokio::time::sleep(Duration::from_millis(20)).await;
                return Answer::Once(Ok(Response::Renewed(true)));
            }
            Request::Observe { election } => {
                let views = match &*election {
                    "five" => stream::iter(0..5).map(view).boxed(),
                    "endless" => stream::iter(0..).map(view).boxed(),
                    "large" => stream::iter([large_view()]).chain(stream::pending()).boxed(),
                    _ => stream::pending().boxed(),
                };
                return Answer::Stream(views.map(Item::View).boxed());
            }
            Request::WatchSession { .. } => return Answer::Stream(stream::pending().boxed()),
            Request::Status => std::future::pending().await,
            _ => return Answer::Once(Err(Failure::NotLeader { leader: Some(2) })),
        };
        self.peak.fetch_max(self.active.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
        self.peak_bytes.fetch_max(self.bytes.fetch_add(size, Ordering::SeqCst) + size, Ordering::SeqCst);
        tokio::time::sleep(Duration::from_millis(size.clamp(20, 200) as u64)).await;
        self.active.fetch_sub(1, Ordering::SeqCst);
        self.bytes.fetch_sub(size, Ordering::SeqCst);
        Answer::Once(Ok(Response::View(view(size as u64))))
    }
}

/// A server with a [`Fake`] handler.
struct Server {
    handler: Arc<Fake>,
    context: Arc<ServerContext>,
}

impl Server {
    fn new() -> Self {
        Self::with_limits(ConnectionLimits::default())
    }

    fn with_limits(limits: ConnectionLimits) -> Self {
        let handler = Arc::new(Fake::default());
        let limiter = ConnectionLimiter::new(limits);
        let context =
            Arc::new(ServerContext { handler: handler.clone(), security: Security::Plaintext, limiter });
        Self { handler, context }
    }

    /// Returns a pipe to the server from the address 10.0.0.`host`, and the task that serves the pipe.
    fn pipe(&self, host: u8) -> (DuplexStream, JoinHandle<io::Result<()>>) {
        let (ours, theirs) = tokio::io::duplex(4096);
        let context = self.context.clone();
        let from = [10, 0, 0, host].into();
        let permit = context.limiter.begin_handshake(from).unwrap();
        (ours, tokio::spawn(async move { serve_connection(Box::new(theirs), from, permit, &context).await }))
    }

    async fn connect(&self, host: u8) -> Arc<Connection> {
        open(Box::new(self.pipe(host).0), &hello()).await.unwrap()
    }
}

async fn open(socket: Socket, hello: &Hello) -> Result<Arc<Connection>, CallError> {
    let (Transport { reader, writer, .. }, _) =
        handshake::connect(socket, hello, &Security::Plaintext).await?;
    Ok(Connection::start(reader, writer, hello.sender)?)
}

async fn write(pipe: &mut DuplexStream, message: &impl serde::Serialize) -> io::Result<()> {
    pipe.write_all(&frame::encode(message)?).await
}

fn hello() -> Hello {
    Hello::new("right", Sender::Client, 1)
}

fn view(at: u64) -> View {
    View { at, leader: None }
}

/// Returns a view whose leader has the largest possible value.
fn large_view() -> View {
    let value = vec![7; election_core::MAX_VALUE_BYTES].into();
    View { at: 1, leader: Some(LeaderRecord { id: "c".into(), value, token: 1 }) }
}

fn observe(election: &str) -> Request {
    Request::Observe { election: election.into() }
}

fn read(bytes: usize) -> Request {
    Request::Read { election: "x".repeat(bytes) }
}

fn renew() -> Request {
    Request::Renew { session: 1, key: SessionKey::of(1) }
}
