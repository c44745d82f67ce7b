//! [`NodeClient`]: a client of one node, which connects on demand and reconnects after a failure.

use std::sync::{Arc, Weak};
use std::time::Duration;

use election_core::backend::{Mutex, log_due};
use election_core::clock::Instant;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::timeout;

use super::client_connection::{Connection, Reply};
use super::connect;
use super::error::CallError;
use super::handshake::{self, Transport};
use super::protocol::{BootInfo, Failure, HandshakeError, Hello, Request, Response};
use super::tls::{PeerCertificates, REVALIDATE_INTERVAL, Security, Verdict};
use crate::spawn;
use crate::state_machine::NodeId;

/// How long connecting and the handshake may take, after name resolution.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A connection error is cached for this long, so that a node that is down is not hammered.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Like `RETRY_DELAY`, for TLS errors and for refusals that will not pass soon. Each attempt costs the server a
/// handshake, and during an upgrade a thousand clients may have the wrong version.
const SLOW_RETRY_DELAY: Duration = Duration::from_secs(1);
/// A replaced connection stays open for this long, so that its requests can finish.
const DRAIN_PERIOD: Duration = Duration::from_secs(10);

/// Checks that the process at a member's address is that member, and has lost no data.
pub type VerifyPeer =
    Arc<dyn Fn(NodeId, BootInfo) -> BoxFuture<'static, Result<(), HandshakeError>> + Send + Sync>;

/// How to connect to a node.
#[derive(Clone)]
pub struct NodeClientConfig {
    /// `host:port`.
    pub address: String,
    /// The first message of each connection.
    pub hello: Hello,
    /// TLS or plaintext.
    pub security: Security,
    /// Runs after each handshake. Only members have one.
    pub verify_peer: Option<VerifyPeer>,
    /// Runs the connection's tasks.
    pub runtime: Handle,
}

enum State {
    Idle,
    Connecting,
    Ready(Arc<Connection>),
    Failed { error: CallError, retry_at: Instant },
}

struct Inner {
    config: NodeClientConfig,
    state: watch::Sender<State>,
    refused: Mutex<Option<HandshakeError>>,
    /// The process at the other end of the latest connection.
    process: Mutex<Option<BootInfo>>,
}

/// A client of one node. Clones share the connection.
#[derive(Clone)]
pub struct NodeClient(Arc<Inner>);

impl NodeClient {
    /// Creates a client without connecting.
    pub fn new(config: NodeClientConfig) -> Self {
        let state = watch::Sender::new(State::Idle);
        Self(Arc::new(Inner { config, state, refused: Mutex::default(), process: Mutex::default() }))
    }

    /// The node's `host:port`.
    pub fn address(&self) -> &str {
        &self.0.config.address
    }

    /// Why the node refused this process, if it did on the last attempt.
    pub fn refused(&self) -> Option<HandshakeError> {
        self.0.refused.lock().clone()
    }

    fn set_refused(&self, refused: Option<&HandshakeError>) {
        *self.0.refused.lock() = refused.cloned();
    }

    /// Warms the DNS cache: see [`connect::resolve`].
    pub(super) fn prefetch_address(&self) {
        let client = self.clone();
        self.0.config.runtime.spawn(async move { drop(connect::resolve(client.address()).await) }.boxed());
    }

    /// Sends a request, and waits for the response. Connecting counts towards the time limit.
    pub async fn call(&self, request: Request, within: Duration) -> Result<Response, CallError> {
        Ok(self.send(request, within).await?.0)
    }

    /// Like [`call`](Self::call), but also returns the stream that the request opens.
    pub(super) async fn send(&self, request: Request, within: Duration) -> Result<Reply, CallError> {
        let send = async {
            let connection = self.connection().await?;
            let reply = connection.send(request).await;
            // The node says that this process's member was removed from the group after it connected. Close the
            // connection, so that the next handshake confirms or refutes that.
            if let Err(CallError::Failure(Failure::Removed(refused))) = &reply {
                self.set_refused(Some(refused));
                connection.close("the node refuses this process".into());
            }
            reply
        };
        timeout(within, send).await.unwrap_or(Err(CallError::Timeout(within)))
    }

    /// Connects, unless there is a connection. A failure is not reported.
    pub async fn ensure_connected(&self) {
        self.connection().await.ok();
    }

    /// Whether there is a connection. A silent one is closed within seconds.
    pub(crate) fn is_connected(&self) -> bool {
        self.open_connection().is_some()
    }

    /// Pings the node, and connects anew if nothing arrives `within` this time: a firewall or a NAT may have dropped the
    /// connection without a reset. The node may also be slow, so the old connection stays in use until the new one is
    /// ready, and is kept if anything arrives on it before that.
    pub(super) fn replace_if_silent(&self, within: Duration) {
        let Some(connection) = self.open_connection() else { return };
        let Some(heard) = connection.ping() else { return };
        let client = self.clone();
        let connect = async move {
            tokio::time::sleep(within).await;
            client.connect().await
        };
        let replace = async move {
            let is_replaced = tokio::select! {
                biased;
                _ = heard => false,
                connected = connect => connected.is_ok(),
            };
            if is_replaced {
                tokio::time::sleep(DRAIN_PERIOD).await;
                connection.close("replaced because it was silent".into());
            }
        };
        self.0.config.runtime.spawn(replace.boxed());
    }

    fn open_connection(&self) -> Option<Arc<Connection>> {
        match &*self.0.state.borrow() {
            State::Ready(connection) if !connection.is_closed() => Some(connection.clone()),
            _ => None,
        }
    }

    /// Returns the open connection, or makes one. Connecting runs on its own task, so it survives a caller's timeout.
    async fn connection(&self) -> Result<Arc<Connection>, CallError> {
        if let Some(connection) = self.open_connection() {
            return Ok(connection);
        }
        let mut states = self.0.state.subscribe();
        loop {
            let start = self.0.state.send_if_modified(|state| {
                let start = match state {
                    State::Idle => true,
                    State::Connecting => false,
                    State::Ready(connection) => connection.is_closed(),
                    State::Failed { retry_at, .. } => Instant::now() > *retry_at,
                };
                if start {
                    *state = State::Connecting;
                }
                start
            });
            if start {
                self.0.config.runtime.spawn(self.clone().reconnect().boxed());
            }
            match &*states.borrow_and_update() {
                State::Ready(connection) => return Ok(connection.clone()),
                State::Failed { error, .. } => return Err(error.clone()),
                State::Idle | State::Connecting => {}
            }
            states.changed().await.map_err(|error| CallError::Connection(error.to_string()))?;
        }
    }

    async fn reconnect(self) {
        let Err(error) = self.connect().await else { return };
        let (refused, delay) = match &error {
            CallError::Refused(refused) => {
                let lasts =
                    refused.is_permanent() || matches!(refused, HandshakeError::TooManyConnections { .. });
                (Some(refused), if lasts { SLOW_RETRY_DELAY } else { RETRY_DELAY })
            }
            CallError::Tls(_) => (None, SLOW_RETRY_DELAY),
            _ => (None, RETRY_DELAY),
        };
        self.set_refused(refused);
        self.0.state.send_replace(State::Failed { error, retry_at: Instant::now() + delay });
    }

    /// Makes a new connection, and uses it from now on. A failure leaves the state unchanged.
    async fn connect(&self) -> Result<(), CallError> {
        let (Transport { reader, writer, certificates }, boot) = self.open().await?;
        let connection = Connection::start(reader, writer, self.0.config.hello.sender)?;
        self.set_refused(None);
        *self.0.process.lock() = Some(boot);
        self.0.state.send_replace(State::Ready(connection.clone()));
        if let Some(certificates) = certificates {
            spawn(watch_certificates(Arc::downgrade(&self.0), Arc::downgrade(&connection), certificates));
        }
        Ok(())
    }

    /// Finds out which process answers at the node's address now, on a connection that is closed after its handshake.
    /// If the connection in use leads to another process, that is closed too.
    pub async fn identify(&self) -> Result<BootInfo, CallError> {
        let (_, boot) = self.open().await?;
        if let Some(connection) = self.open_connection()
            && *self.0.process.lock() != Some(boot)
        {
            connection.close("another process answers at the node's address now".into());
        }
        Ok(boot)
    }

    /// Resolves the address, connects, and runs the handshake.
    async fn open(&self) -> Result<(Transport, BootInfo), CallError> {
        let NodeClientConfig { address, hello, security, verify_peer, .. } = &self.0.config;
        let unreachable = |error: std::io::Error| CallError::Connection(error.to_string());
        let addresses = connect::resolve(address).await.map_err(unreachable)?;
        let attempt = async {
            let socket = connect::connect(&addresses).await.map_err(unreachable)?;
            let (transport, boot) = handshake::connect(socket, hello, security).await?;
            if let Some(verify) = verify_peer {
                verify(hello.target, boot).await.map_err(CallError::WrongDataDirectory)?;
            }
            Ok((transport, boot))
        };
        let result =
            timeout(CONNECT_TIMEOUT, attempt).await.unwrap_or(Err(CallError::Timeout(CONNECT_TIMEOUT)));
        result.inspect_err(|error| self.warn(error))
    }

    /// Logs the connection errors that need an operator.
    fn warn(&self, error: &CallError) {
        let NodeClientConfig { address, hello, .. } = &self.0.config;
        let key = match error {
            // The key for `log_due`. A TLS error's message may contain the current time, which would defeat the limit.
            CallError::Tls(error) => format!("{:?}", std::mem::discriminant(error)),
            CallError::Refused(_) | CallError::WrongDataDirectory(_) => error.to_string(),
            _ => return,
        };
        if log_due(&format!("{address} {key}")) {
            tracing::warn!(node = hello.target, address, why = %error, "cannot connect to a member");
        }
    }
}

/// Revalidates a connection's certificates while it is in use. Replaces the connection before a certificate expires and
/// after this process's files change. Closes it if the node's certificate becomes invalid.
fn watch_certificates(
    client: Weak<Inner>,
    watched: Weak<Connection>,
    mut certificates: PeerCertificates,
) -> BoxFuture<'static, ()> {
    // Boxed, because it is recursive through `connect`.
    Box::pin(async move {
        loop {
            tokio::time::sleep(REVALIDATE_INTERVAL).await;
            let Some(client) = client.upgrade().map(NodeClient) else { return };
            let is_watched = |connection: &Arc<Connection>| Arc::as_ptr(connection) == watched.as_ptr();
            let Some(connection) = client.open_connection().filter(is_watched) else { return };
            match certificates.revalidate().await {
                Verdict::Valid => {}
                Verdict::Invalid(why) => {
                    return connection.close(format!("the node's certificate is no longer accepted: {why}"));
                }
                Verdict::Reconnect => match client.connect().await {
                    Ok(()) => {
                        tracing::debug!(
                            node = client.0.config.hello.target,
                            "reconnected to rotate a certificate"
                        );
                        drop(client);
                        tokio::time::sleep(DRAIN_PERIOD).await;
                        return connection.close("replaced to rotate a certificate".into());
                    }
                    // Keep the old connection for as long as it is valid.
                    Err(error) => tracing::warn!(%error, "cannot reconnect to rotate a certificate"),
                },
            }
        }
    })
}
