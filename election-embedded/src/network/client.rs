//! [`NodeClient`]: a client of one node, which connects on demand and reconnects after a failure.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use election_core::backend::{Mutex, should_log};
use election_core::clock::Instant;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::client_connection::{Connection, Reply};
use super::connect;
use super::error::CallError;
use super::handshake::{self, Transport};
use super::latency::Latency;
use super::protocol::{BootInfo, Failure, HandshakeError, Hello, Request, Response, Sender};
use super::tls::{PeerCertificates, REVALIDATE_INTERVAL, Security, Verdict};
use crate::host::Socket;
use crate::spawn;
use crate::state_machine::NodeId;

/// The timeout for the TCP connect, which excludes name resolution. The handshake then gets the same time.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a direct connection attempt may take before the client also tries a relay through another member.
/// This is also the minimum interval between relay attempts, so that the clients of a dead leader do not
/// flood the other members with handshakes.
const RELAY_DELAY: Duration = Duration::from_millis(250);
/// A connection error is cached for this long, so that a node that is down is not hammered.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Replaces `RETRY_DELAY` after TLS errors and after rejections that are likely to persist. Each attempt
/// costs the server a handshake, and during an upgrade a thousand clients may have the wrong version.
const SLOW_RETRY_DELAY: Duration = Duration::from_secs(1);
/// A replaced connection stays open for this long, so that its requests can finish.
const DRAIN_PERIOD: Duration = Duration::from_secs(10);

/// The addresses that were logged as unreachable and have not answered since. The set is global, because a
/// member has several `NodeClient`s for each of its peers.
static UNREACHABLE: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Checks that the process at a member's address is that member, and has lost no data.
pub type VerifyPeer =
    Arc<dyn Fn(NodeId, BootInfo) -> BoxFuture<'static, Result<(), HandshakeError>> + Send + Sync>;

/// How to connect to a node.
#[derive(Clone)]
pub struct NodeClientConfig {
    /// The node's address, as `host:port`.
    pub address: String,
    /// The first message of each connection.
    pub hello: Hello,
    /// TLS or plaintext.
    pub security: Security,
    /// Verifies the node after each handshake. Set only when this process connects as a member.
    pub verify_peer: Option<VerifyPeer>,
    /// Runs the connection's tasks.
    pub runtime: Handle,
}

impl NodeClientConfig {
    async fn dial(&self) -> Result<Socket, CallError> {
        connect::dial(&self.address, CONNECT_TIMEOUT).await
    }

    async fn handshake(&self, socket: Socket) -> Result<(Transport, BootInfo), CallError> {
        let Self { hello, security, verify_peer, .. } = self;
        let handshake = async {
            let (transport, boot) = handshake::connect(socket, hello, security).await?;
            if let Some(verify) = verify_peer {
                verify(hello.target, boot).await.map_err(CallError::WrongDataDirectory)?;
            }
            if matches!(hello.sender, Sender::Member { .. }) && UNREACHABLE.lock().remove(&self.address) {
                tracing::info!(node = hello.target, address = self.address, "a member is reachable again");
            }
            Ok((transport, boot))
        };
        timeout(CONNECT_TIMEOUT, handshake).await.unwrap_or(Err(CallError::Timeout(CONNECT_TIMEOUT)))
    }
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
    round_trip: Mutex<Latency>,
    relay: watch::Sender<Relay>,
}

/// Another member through which the node may be reached.
#[derive(Default)]
struct Relay {
    /// The member to relay through, and when that offer expires. An offer is valid for one attempt. It
    /// expires because the member may hang later, and relaying through a hung member would delay a failover.
    offered: Option<(NodeClientConfig, Instant)>,
    last_tried: Option<Instant>,
}

impl Relay {
    fn take(&mut self) -> Option<NodeClientConfig> {
        let now = Instant::now();
        let is_due = self.last_tried.is_none_or(|at| now >= at + RELAY_DELAY);
        let (relay, _) = self.offered.take_if(|(_, until)| is_due && now < *until)?;
        self.last_tried = Some(now);
        Some(relay)
    }
}

/// A client of one node. Clones share the connection.
#[derive(Clone)]
pub struct NodeClient(Arc<Inner>);

impl NodeClient {
    /// Creates a client without connecting.
    pub fn new(config: NodeClientConfig) -> Self {
        Self(Arc::new(Inner {
            config,
            state: watch::Sender::new(State::Idle),
            refused: Mutex::default(),
            process: Mutex::default(),
            round_trip: Mutex::default(),
            relay: watch::Sender::default(),
        }))
    }

    /// Returns the node's `host:port`.
    pub fn address(&self) -> &str {
        &self.0.config.address
    }

    /// Returns the node's reason for rejecting this process, if the node rejected the last connection
    /// attempt.
    pub fn refused(&self) -> Option<HandshakeError> {
        self.0.refused.lock().clone()
    }

    fn set_refused(&self, refused: Option<&HandshakeError>) {
        *self.0.refused.lock() = refused.cloned();
    }

    /// Returns the node's response time, estimated from the last requests, or zero if there is no connection.
    pub fn round_trip(&self) -> Duration {
        if self.is_connected() { self.0.round_trip.lock().get() } else { Duration::ZERO }
    }

    /// Offers `member` as a relay for the next connection attempt, in case the direct connection fails.
    pub(super) fn offer_relay(&self, member: &Self) {
        self.0.relay.send_modify(|relay| {
            relay.offered = Some((member.0.config.clone(), Instant::now() + RELAY_DELAY * 2))
        });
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

    /// Like [`call`](Self::call), for a request whose response the node delays on purpose. The request's
    /// duration does not count towards the round-trip estimate.
    pub async fn long_poll(&self, request: Request, within: Duration) -> Result<Response, CallError> {
        Ok(self.exchange(request, within).await?.0.0)
    }

    /// Like [`call`](Self::call), but also returns the stream that the request opens.
    pub(super) async fn send(&self, request: Request, within: Duration) -> Result<Reply, CallError> {
        let (reply, took) = self.exchange(request, within).await?;
        self.0.round_trip.lock().record(took);
        Ok(reply)
    }

    /// Sends a request, and returns the reply and its latency. The latency excludes the time to connect.
    async fn exchange(&self, request: Request, within: Duration) -> Result<(Reply, Duration), CallError> {
        let send = async {
            let connection = self.connection().await?;
            let sent = Instant::now();
            let reply = connection.send(request).await;
            // The node reports that this process's member has been removed from the group since this
            // connection was opened. Close the connection, so that the next handshake checks that report.
            if let Err(CallError::Failure(Failure::Removed(refused))) = &reply {
                self.set_refused(Some(refused));
                connection.close("the node no longer accepts this member".into());
            }
            Ok((reply?, Instant::now().saturating_duration_since(sent)))
        };
        timeout(within, send).await.unwrap_or(Err(CallError::Timeout(within)))
    }

    /// Connects unless a connection is already open. Ignores errors.
    pub async fn ensure_connected(&self) {
        self.connection().await.ok();
    }

    /// Returns whether a connection is open. A connection to an unresponsive node closes within seconds.
    pub(crate) fn is_connected(&self) -> bool {
        self.open_connection().is_some()
    }

    /// Pings the node, and reconnects if no frame arrives within the given time. A firewall or a NAT may have
    /// dropped the connection without a reset.
    ///
    /// The node may also just be slow. So the old connection stays in use until the new connection is ready,
    /// and is kept if a frame arrives on it before then.
    pub(super) fn replace_if_silent(&self, within: Duration) {
        let Some(connection) = self.open_connection() else { return };
        let Some(heard) = connection.ping() else { return };
        let client = self.clone();
        let connect = async move {
            sleep(within).await;
            client.connect().await
        };
        let replace = async move {
            let is_replaced = tokio::select! {
                biased;
                _ = heard => false,
                connected = connect => connected.is_ok(),
            };
            if is_replaced {
                sleep(DRAIN_PERIOD).await;
                connection.close("the connection was replaced because the node did not answer a ping".into());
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

    /// Returns the open connection, or connects. The connection attempt runs on its own task, so it continues
    /// after a caller times out.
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

    /// Returns the identity of the process that now listens at the node's address, by running a handshake on
    /// a temporary connection. Closes the regular connection if it leads to a different process.
    pub async fn identify(&self) -> Result<BootInfo, CallError> {
        let (_, boot) = self.open().await?;
        if let Some(connection) = self.open_connection()
            && *self.0.process.lock() != Some(boot)
        {
            connection.close("the node has restarted, or its address now leads to another process".into());
        }
        Ok(boot)
    }

    /// Connects and runs the handshake. Falls back to a relay if the direct attempt fails or is slow. If both
    /// fail, returns the error of the direct attempt.
    async fn open(&self) -> Result<(Transport, BootInfo), CallError> {
        let direct = async { self.0.config.handshake(self.0.config.dial().await?).await };
        let relayed = async {
            sleep(RELAY_DELAY).await;
            let mut offers = self.0.relay.subscribe();
            loop {
                if let Some(opened) = self.open_through_relay().await {
                    return opened;
                }
                offers.changed().await.ok();
            }
        };
        let error = tokio::select! {
            biased;
            direct = direct => match direct {
                Ok(opened) => return Ok(opened),
                Err(error) => error,
            },
            opened = relayed => return Ok(opened),
        };
        self.warn(&error);
        match error {
            CallError::Connection(_) | CallError::Timeout(_) => self.open_through_relay().await.ok_or(error),
            refused => Err(refused),
        }
    }

    /// Connects through the offered relay, which consumes the offer. Returns `None` if there is no usable
    /// offer or the attempt fails.
    async fn open_through_relay(&self) -> Option<(Transport, BootInfo)> {
        let mut offered = None;
        self.0.relay.send_if_modified(|relay| {
            offered = relay.take();
            false
        });
        let (mut relay, config) = (offered?, &self.0.config);
        let (node, address, through) = (config.hello.target, &config.address, relay.hello.target);
        relay.hello.relay_to = Some(node);
        let open = async {
            let (transport, _) = relay.handshake(relay.dial().await?).await?;
            config.handshake(transport.into_socket()).await.inspect_err(|error| self.warn(error))
        };
        let opened =
            open.await.inspect_err(|error| tracing::debug!(node, through, %error, "relay failed")).ok()?;
        if should_log(&format!("{address} relayed")) {
            tracing::warn!(
                node,
                address,
                through,
                "cannot reach the group's leader directly, so relaying through another member: check the network path to the leader"
            );
        }
        Some(opened)
    }

    /// Logs the connection errors that need an operator's attention. Only members log that a node is down,
    /// because a client simply tries another node.
    fn warn(&self, error: &CallError) {
        let NodeClientConfig { address, hello, .. } = &self.0.config;
        let is_member = matches!(hello.sender, Sender::Member { .. });
        let key = match error {
            // Key the log's rate limit on the variant. A TLS error's message may contain the current time,
            // which would make every key unique.
            CallError::Tls(error) => format!("{:?}", std::mem::discriminant(error)),
            CallError::Refused(_) | CallError::WrongDataDirectory(_) => error.to_string(),
            _ if is_member => "unreachable".to_owned(),
            _ => return,
        };
        let is_new_outage = is_member && UNREACHABLE.lock().insert(address.clone());
        if should_log(&format!("{address} {key}")) || is_new_outage {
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
    // The future is boxed, because this function and `connect` call each other.
    Box::pin(async move {
        loop {
            sleep(REVALIDATE_INTERVAL).await;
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
                        sleep(DRAIN_PERIOD).await;
                        return connection
                            .close("the connection was replaced to rotate a certificate".into());
                    }
                    // Keep the old connection for as long as it is valid.
                    Err(_) if !should_log("certificate rotation") => {}
                    Err(error) => tracing::warn!(%error, "cannot reconnect to rotate a certificate"),
                },
            }
        }
    })
}
