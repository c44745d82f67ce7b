//! A connection to one node that is made when it is needed, and made again when it breaks.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use election_core::backend::log_due;
use election_core::clock::Instant;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::channel::{CallError, Channel, Mark, Subscription};
use super::dial;
use super::refusal::{Failure, HandshakeError};
use super::tls::{Credentials, Held, LOOK_AGAIN, Security, TlsError, Verdict, Whose, explain};
use super::wire::BootInfo;
use super::wire::{Hello, Request, Response};
use crate::spawn;
use crate::state_machine::NodeId;

/// How long a connection may take to be made, once it is known where to.
const CONNECT: Duration = Duration::from_secs(2);
/// After a failure the same answer is given for so long, so that a node that is down is not hammered.
const COOL_DOWN: Duration = Duration::from_millis(20);
/// The same where it takes a person to mend it: in an upgrade a thousand clients may be of the other version.
const LONG_COOL_DOWN: Duration = Duration::from_secs(1);
/// A connection that was replaced ends after so long: its requests are answered by then, its streams are opened
/// anew.
const RETIRE: Duration = Duration::from_secs(10);

/// Whether the process that answers at a member's address is that member, with all its data.
pub type VerifyPeer =
    Arc<dyn Fn(NodeId, BootInfo) -> BoxFuture<'static, Result<(), HandshakeError>> + Send + Sync>;

/// Whom to connect to, and as whom.
#[derive(Clone)]
pub struct NodeClientConfig {
    /// `host:port`.
    pub address: String,
    /// The first message.
    pub hello: Hello,
    /// How what is sent is protected.
    pub security: Security,
    /// Between members: whether it is still the same node.
    pub recognise: Option<VerifyPeer>,
    /// What the connection lives on.
    pub runtime: Handle,
}

#[derive(Clone)]
enum State {
    Idle,
    Connecting,
    Ready(Channel),
    Failed(CallError, Instant),
}

struct Inner {
    config: NodeClientConfig,
    state: watch::Sender<State>,
    /// The last refusal: it does not go away by itself, so it is worth telling a person.
    refused: Mutex<Option<HandshakeError>>,
}

fn cool_down(error: &CallError) -> Duration {
    match error {
        // Who is one too many is told so after a handshake, which is dear to the one with the others.
        CallError::Tls(_) | CallError::Refused(HandshakeError::TooManyConnections { .. }) => LONG_COOL_DOWN,
        CallError::Refused(refused) if refused.is_permanent() => LONG_COOL_DOWN,
        _ => COOL_DOWN,
    }
}

/// A node's address, and the connection to it.
#[derive(Clone)]
pub struct NodeClient(Arc<Inner>);

impl NodeClient {
    /// A link; nothing is connected yet.
    pub fn new(config: NodeClientConfig) -> Self {
        Self(Arc::new(Inner { config, state: watch::Sender::new(State::Idle), refused: Mutex::default() }))
    }

    /// Looks the node up before it is needed: see [`dial::look_up`].
    pub(super) fn foresee(&self) {
        let link = self.clone();
        self.0.config.runtime.spawn(async move { drop(link.look_up().await) }.boxed());
    }

    /// The address.
    pub fn address(&self) -> &str {
        &self.0.config.address
    }

    /// Why the node refused to talk to us, if it did the last time.
    pub fn refused(&self) -> Option<HandshakeError> {
        self.0.refused.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The connection, made if there is none.
    ///
    /// It is made on a task of its own: a caller with little patience leaves it running for the next one.
    async fn channel(&self) -> Result<Channel, CallError> {
        if let Some(channel) = self.in_use() {
            return Ok(channel);
        }
        let mut states = self.0.state.subscribe();
        loop {
            let mut start = false;
            self.0.state.send_if_modified(|state| {
                start = match state {
                    State::Idle => true,
                    State::Connecting => false,
                    State::Ready(channel) => channel.is_closed(),
                    State::Failed(error, at) => {
                        Instant::now().saturating_duration_since(*at) > cool_down(error)
                    }
                };
                if start {
                    *state = State::Connecting;
                }
                start
            });
            if start {
                let link = self.clone();
                self.0.config.runtime.spawn(async move { link.connect().await }.boxed());
            }
            match &*states.borrow_and_update() {
                State::Ready(channel) => return Ok(channel.clone()),
                State::Failed(error, _) => return Err(error.clone()),
                State::Idle | State::Connecting => {}
            }
            states.changed().await.map_err(|error| CallError::Connection(error.to_string()))?;
        }
    }

    async fn connect(&self) {
        let result = self.dial().await;
        let refused = match &result {
            Err(CallError::Refused(refused)) => Some(refused.clone()),
            _ => None,
        };
        *self.0.refused.lock().unwrap_or_else(PoisonError::into_inner) = refused;
        match result {
            Ok((channel, held)) => self.use_from_now(channel, held),
            Err(error) => {
                self.0.state.send_replace(State::Failed(error, Instant::now()));
            }
        }
    }

    /// Makes a connection, in bounded time, to the very node that is known by this id.
    async fn dial(&self) -> Result<(Channel, Option<Held>), CallError> {
        let addresses = self.look_up().await.map_err(|error| CallError::Connection(error.to_string()))?;
        let attempt = async {
            let (channel, held) = self.greet(&addresses).await?;
            let NodeClientConfig { hello, recognise, .. } = &self.0.config;
            if let Some(recognise) = recognise
                && let Err(refused) = recognise(hello.target, channel.boot()).await
            {
                channel.close("it is another node's".into());
                return Err(CallError::WrongDataDirectory(refused));
            }
            Ok((channel, held))
        };
        let result = tokio::time::timeout(CONNECT, attempt).await.unwrap_or(Err(CallError::Timeout(CONNECT)));
        if let Err(error @ (CallError::Tls(_) | CallError::Refused(_) | CallError::WrongDataDirectory(_))) =
            &result
        {
            self.complain(error);
        }
        result
    }

    /// Where the node is; nowhere in a simulation, which knows it by its name.
    async fn look_up(&self) -> io::Result<Vec<SocketAddr>> {
        #[cfg(feature = "sim")]
        if crate::sim::host().is_some() {
            return Ok(Vec::new());
        }
        dial::look_up(self.address()).await
    }

    /// Greets whoever is there.
    async fn greet(&self, addresses: &[SocketAddr]) -> Result<(Channel, Option<Held>), CallError> {
        let NodeClientConfig { hello, security, .. } = &self.0.config;
        let broken = |error: io::Error| CallError::Connection(error.to_string());
        #[cfg(feature = "sim")]
        if let Some(host) = crate::sim::host() {
            let stream = host.connect(self.address()).await.map_err(broken)?;
            return Ok((Channel::open(stream, hello).await?, None));
        }
        let stream = dial::connect(addresses).await.map_err(broken)?;
        // Small messages that somebody waits for: Nagle's algorithm would hold them back.
        stream.set_nodelay(true).map_err(broken)?;
        match security {
            Security::Plaintext => Ok((Channel::open(stream, hello).await?, None)),
            Security::Tls(credentials) => {
                let (channel, held) = open_protected(stream, hello, credentials).await?;
                Ok((channel, Some(held)))
            }
        }
    }

    /// Logs what does not pass by itself.
    fn complain(&self, error: &CallError) {
        let NodeClientConfig { address, hello, .. } = &self.0.config;
        let reason = match error {
            // The text has the time in it.
            CallError::Tls(error) => format!("{:?}", std::mem::discriminant(error)),
            other => other.to_string(),
        };
        if log_due(&format!("{address} {reason}")) {
            tracing::warn!(node = hello.target, address, why = %error, "cannot connect to a member");
        }
    }

    fn use_from_now(&self, channel: Channel, held: Option<Held>) {
        let mark = channel.mark();
        self.0.state.send_replace(State::Ready(channel));
        if let Some(held) = held {
            spawn(tend(Arc::downgrade(&self.0), mark, held));
        }
    }

    /// The connection that is in use.
    fn in_use(&self) -> Option<Channel> {
        match &*self.0.state.borrow() {
            State::Ready(channel) if !channel.is_closed() => Some(channel.clone()),
            _ => None,
        }
    }

    /// Asks the node and waits, no longer than `patience`, for the answer.
    pub async fn call(&self, request: Request, patience: Duration) -> Result<Response, CallError> {
        let call = async {
            let channel = self.channel().await?;
            let answer = channel.call(request).await;
            // The connection is older than the reason. A new one is refused for it, or it was a mistake.
            if let Err(CallError::Failure(Failure::Removed(refused))) = &answer {
                *self.0.refused.lock().unwrap_or_else(PoisonError::into_inner) = Some(refused.clone());
                channel.close("the node refuses this process".into());
            }
            answer
        };
        tokio::time::timeout(patience, call).await.unwrap_or(Err(CallError::Timeout(patience)))
    }

    /// Opens a stream and waits, no longer than `patience`, until the node serves it.
    pub async fn stream(&self, request: Request, patience: Duration) -> Result<Subscription, CallError> {
        let open = async { self.channel().await?.stream(request).await };
        tokio::time::timeout(patience, open).await.unwrap_or(Err(CallError::Timeout(patience)))
    }
}

/// Greets a node once it has shown its certificate, and this process its own.
async fn open_protected(
    stream: TcpStream,
    hello: &Hello,
    credentials: &Arc<Credentials>,
) -> Result<(Channel, Held), CallError> {
    let keys = credentials.current().await;
    let theirs = |why: String| CallError::from(TlsError::Theirs(why));
    let (connector, name) = keys.connector(hello.target).map_err(theirs)?;
    let stream = connector.connect(name, stream).await.map_err(|error| explain(&error))?;
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
    // Before a word is said: a certificate for every node is a certificate for none.
    let mut held = Held::new(credentials.clone(), keys, chain, Whose::Node(hello.target));
    if let Verdict::Bad(why) = held.look().await {
        return Err(theirs(why));
    }
    Ok((Channel::open(stream, hello).await?, held))
}

/// Looks after the certificates of a link's connection until it breaks or is replaced: makes it anew before
/// one of them runs out, or when this process has new ones, and ends it when the node's is no longer good.
async fn tend(inner: Weak<Inner>, mine: Mark, mut held: Held) {
    loop {
        tokio::time::sleep(LOOK_AGAIN).await;
        let Some(link) = inner.upgrade().map(NodeClient) else { return };
        let Some(channel) = link.in_use().filter(|channel| mine.is(channel)) else { return };
        match held.look().await {
            Verdict::Good => {}
            Verdict::Bad(why) => {
                channel.close(format!("the node's certificate is no longer accepted: {why}"));
                return;
            }
            Verdict::Old => match link.dial().await {
                Ok((fresh, held)) => {
                    tracing::debug!(node = link.0.config.hello.target, "a connection was made anew");
                    link.use_from_now(fresh, held);
                    drop(link);
                    tokio::time::sleep(RETIRE).await;
                    channel.close("it was made anew, for the sake of a certificate".into());
                    return;
                }
                // The old one serves for as long as it may.
                Err(error) => tracing::warn!(%error, "cannot make a connection anew"),
            },
        }
    }
}
