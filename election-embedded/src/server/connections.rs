//! Accepts connections, admits requests within the [`limits`], and passes them to a [`Handler`].

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::coop::consume_budget;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::connection_limits::{ConnectionLimiter, ConnectionPermit};
use super::quota::{ChargedValue, Quota};
use super::relay;
use crate::host::{Listener, Socket};
use crate::metrics;
use crate::network::frame::{self, FrameReader};
use crate::network::handshake::{self, Transport};
use crate::network::protocol::{ClientMessage, ServerMessage};
use crate::network::tls::{PeerCertificates, REVALIDATE_INTERVAL, Verdict};
use crate::network::{
    Answer, BootInfo, Failure, HandshakeError, Hello, Identity, Item, Principal, Request, Response, Security,
    Sender, limits,
};
use crate::state_machine::{Command, NodeId};

/// How long a closing connection gets to flush its send queue.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);
/// Frames up to this size are exempt from the limits on queued bytes, so that the response to a renewal never
/// waits for large frames to free the budget. Delaying a small frame would save nothing, because the waiting
/// task takes as much memory as the frame.
pub(super) const SMALL_FRAME: usize = 1024;

/// The application behind a server.
#[async_trait]
pub trait Handler: Send + Sync + 'static {
    /// Decides whether to accept the peer that sent `hello`. If the peer's certificate has no identity in
    /// this cluster, `principal` is an error that lists the certificate's names.
    async fn authenticate(
        &self,
        hello: &Hello,
        principal: &Result<Principal, String>,
    ) -> Result<Principal, HandshakeError>;

    /// Identifies this process to its peers.
    fn boot(&self) -> BootInfo;

    /// Returns the address of another member of the group, so that a client can be relayed to that member.
    fn address_of(&self, _member: NodeId) -> Option<String> {
        None
    }

    /// Serves a request. The future is dropped if the connection closes.
    async fn handle(&self, caller: Arc<ConnectionInfo>, request: Request) -> Answer;
}

/// Runs the checks that every [`Handler::authenticate`] starts with: `hello` must be addressed to member
/// `own` of `cluster`, and a peer that claims to be a member must have that member's certificate.
pub fn authenticate(
    hello: &Hello,
    origin: &Result<Principal, String>,
    cluster: &str,
    own: NodeId,
) -> Result<Principal, HandshakeError> {
    if hello.cluster != cluster {
        return Err(HandshakeError::Cluster { theirs: cluster.into(), ours: hello.cluster.clone() });
    }
    if hello.target != own {
        return Err(HandshakeError::Node { theirs: own, ours: hello.target });
    }
    let claimed = || match hello.sender {
        Sender::Member { id, .. } => Identity::Node(id).name(cluster),
        Sender::Client => format!("NAME.client.{cluster}"),
    };
    let origin = origin.clone().map_err(|shown| HandshakeError::Identity { shown, claimed: claimed() })?;
    let Sender::Member { id, .. } = hello.sender else { return Ok(origin) };
    if !origin.is_node(id) {
        return Err(HandshakeError::Identity { shown: format!("{origin}.{cluster}"), claimed: claimed() });
    }
    Ok(origin)
}

/// The authenticated peer of a connection.
#[derive(Debug, Clone)]
pub struct ConnectionInfo {
    /// Whether the peer connected as a member or as a client.
    pub sender: Sender,
    /// The peer's authenticated name.
    pub principal: Principal,
    /// The quota, which is shared with the principal's other connections.
    pub quota: Arc<Quota>,
}

impl ConnectionInfo {
    /// Creates a peer that does not share its quota.
    pub fn new(sender: Sender, principal: Principal) -> Self {
        Self { sender, principal, quota: Arc::default() }
    }

    /// Returns the caller for in-process requests. The caller has the identity that other members see when
    /// this process connects to them, so that the process keeps its session when another member becomes group
    /// leader.
    pub fn local(security: &Security) -> Self {
        let own = match security {
            Security::Plaintext => Principal::address(Ipv4Addr::LOCALHOST.into()),
            Security::Tls(certificates) => {
                Principal::Certificate(certificates.member().expect("only a member serves requests"))
            }
        };
        Self::new(Sender::Client, own)
    }
}

/// The state that all connections of a server share.
pub struct ServerContext {
    /// Serves the requests.
    pub handler: Arc<dyn Handler>,
    /// TLS or plaintext.
    pub security: Security,
    /// Limits the number of connections.
    pub limiter: Arc<ConnectionLimiter>,
}

/// Accepts connections until `stop` is cancelled, then closes them all.
pub async fn serve(mut listener: Listener, context: Arc<ServerContext>, stop: CancellationToken) {
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            () = stop.cancelled() => return,
            Some(accepted) = listener.incoming.next() => accepted,
        };
        while connections.try_join_next().is_some() {}
        let (socket, from) = match accepted {
            Ok((socket, from)) => (socket, from.ip()),
            Err(error) => {
                if context.limiter.may_warn() {
                    tracing::warn!(%error, "cannot accept a connection");
                }
                // Most likely out of file descriptors. Give other connections time to close.
                sleep(Duration::from_millis(50)).await;
                continue;
            }
        };
        // Accept and close an excess connection. If it stayed in the kernel's backlog, it would block the
        // connections behind it.
        let Some(permit) = context.limiter.begin_handshake(from) else {
            if context.limiter.may_warn() {
                tracing::warn!(%from, "too many handshakes in progress: closing a new connection");
            }
            continue;
        };
        let context = context.clone();
        let task = async move {
            use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
            let Err(error) = serve_connection(socket, from, permit, &context).await else { return };
            // A process that exits just closes its socket, which deserves no warning.
            if !matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe)
                && context.limiter.may_warn()
            {
                tracing::warn!(%from, %error, "an incoming connection was rejected or failed");
            } else {
                tracing::debug!(%from, %error, "a connection ended");
            }
        };
        connections.spawn(task.boxed());
    }
}

/// Serves one connection, from the handshake to its end.
pub(super) async fn serve_connection(
    socket: Socket,
    from: IpAddr,
    handshake_permit: ConnectionPermit,
    context: &ServerContext,
) -> io::Result<()> {
    let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "the handshake timed out");
    let (transport, purpose, _permit) =
        timeout(limits::HANDSHAKE_TIMEOUT, admit(socket, from, context)).await.map_err(timed_out)??;
    drop(handshake_permit);
    match purpose {
        Purpose::Requests(caller) => serve_requests(transport, caller, context).await,
        Purpose::Relay { member, permits: [_throughout, while_new] } => {
            let mut relayed = pin!(relay::run(transport.into_socket(), member));
            if let Ok(ended) = timeout(limits::HANDSHAKE_TIMEOUT, &mut relayed).await {
                return ended;
            }
            drop(while_new);
            relayed.await
        }
    }
}

/// What an admitted connection is for.
enum Purpose {
    Requests(Arc<ConnectionInfo>),
    /// A relay to another member. [`ConnectionLimiter::admit_relay`] explains the permits.
    Relay {
        member: Socket,
        permits: [ConnectionPermit; 2],
    },
}

async fn serve_requests(
    Transport { mut reader, writer, certificates }: Transport,
    caller: Arc<ConnectionInfo>,
    context: &ServerContext,
) -> io::Result<()> {
    reader.set_max_length(match caller.sender {
        Sender::Member { .. } => limits::MAX_MEMBER_FRAME,
        Sender::Client => limits::MAX_CLIENT_FRAME,
    });
    let (queue, frames) = SendQueue::new(&caller.quota);
    let mut writing = JoinSet::new();
    writing.spawn(writer.run(frames, frame::encode(&ServerMessage::Pong)?, frame::PONG_AFTER, caller.sender));
    let result = tokio::select! {
        result = read_requests(reader, &caller, &context.handler, &queue) => result,
        error = certificate_invalidated(certificates) => Err(error),
        Some(written) = writing.join_next() => return written.map_err(io::Error::other)?,
    };
    if let Err(error) = &result {
        if error.kind() == io::ErrorKind::TimedOut {
            context.limiter.note_silent_connection();
        }
        queue.try_send(&ServerMessage::Bye { why: error.to_string() })?;
    }
    drop(queue);
    // `caller` keeps the quota alive during the flush, so a peer cannot reset it by reconnecting.
    timeout(FLUSH_TIMEOUT, writing.join_next()).await.ok();
    result
}

/// Runs the handshake: authenticates the peer, and checks the connection limits.
async fn admit(
    socket: Socket,
    from: IpAddr,
    ServerContext { handler, security, limiter }: &ServerContext,
) -> io::Result<(Transport, Purpose, ConnectionPermit)> {
    let (mut transport, hello, principal) = handshake::accept(socket, from, security).await?;
    let sender = hello.sender;
    let admitted = async {
        let principal = handler.authenticate(&hello, &principal).await?;
        let permit = limiter.admit(sender, &principal)?;
        if let Some(to) = hello.relay_to {
            let permits = limiter.admit_relay(&principal)?;
            let member = relay::connect(to, handler.address_of(to)).await?;
            return Ok((Purpose::Relay { member, permits }, permit));
        }
        let quota = match sender {
            Sender::Client => limiter.quota(&principal),
            // A member gets a quota of its own. Without TLS the principal is the IP address, so a shared quota would
            // make the member wait behind the clients on its machine.
            Sender::Member { .. } => Arc::default(),
        };
        Ok((Purpose::Requests(Arc::new(ConnectionInfo { sender, principal, quota })), permit))
    };
    match admitted.await {
        Ok((purpose, permit)) => {
            transport.welcome(handler.boot()).await.map(|()| (transport, purpose, permit))
        }
        Err(error) => Err(transport.reject(error).await),
    }
}

/// Completes when the peer's certificate is no longer valid.
async fn certificate_invalidated(certificates: Option<PeerCertificates>) -> io::Error {
    let Some(mut certificates) = certificates else { return std::future::pending().await };
    loop {
        sleep(REVALIDATE_INTERVAL).await;
        if let Verdict::Invalid(why) = certificates.revalidate().await {
            let why = format!("the certificate of this connection is no longer accepted: {why}");
            return io::Error::new(io::ErrorKind::PermissionDenied, why);
        }
    }
}

/// Reads requests until the connection ends, and spawns a task for each. Dropping the future aborts those tasks.
async fn read_requests(
    mut reader: FrameReader,
    caller: &Arc<ConnectionInfo>,
    handler: &Arc<dyn Handler>,
    queue: &SendQueue,
) -> io::Result<()> {
    let in_flight = Arc::new(Semaphore::new(limits::MAX_IN_FLIGHT));
    let mut tasks = JoinSet::new();
    let mut streams = HashMap::<u64, AbortHandle>::new();
    while let Some(frame) = reader.next_frame(limits::READ_TIMEOUT).await? {
        while let Some(finished) = tasks.try_join_next() {
            // Forget the streams whose tasks have finished. Ignore `Err`: that is a cancelled stream, which
            // the `Cancel` arm below has already removed. Check `is_finished`, because a client may have
            // reused a finished request's id for a new stream.
            if let Ok(id) = finished
                && streams.get(&id).is_some_and(AbortHandle::is_finished)
            {
                streams.remove(&id);
            }
        }
        // The buffer may hold many small frames. Yield now and then, so that they do not delay heartbeats.
        consume_budget().await;
        let (id, request) = match frame::decode(&frame)? {
            // Reject a duplicate id, because streams are counted and cancelled by id.
            ClientMessage::Call { id, .. } if streams.contains_key(&id) => {
                return Err(frame::invalid(format!("request {id} has the id of an open stream")));
            }
            ClientMessage::Call { id, request } => (id, request),
            ClientMessage::Cancel { id } => {
                streams.remove(&id).inspect(|stream| stream.abort());
                continue;
            }
            ClientMessage::Ping => {
                // If the send queue is full, the `Pong` is dropped, and the queued frames serve as
                // keepalives.
                queue.try_send(&ServerMessage::Pong)?;
                continue;
            }
        };
        // Backpressure: further requests wait in the socket.
        let slot = in_flight.clone().acquire_owned().await.map_err(io::Error::other)?;
        let memory = match charge(caller, &request, frame.len(), streams.len()) {
            Ok(memory) => memory,
            Err(failure) => {
                queue.send(ServerMessage::Reply { id, result: Err(failure) }).await?;
                continue;
            }
        };
        let is_stream = request.is_stream();
        let handler = handler.clone();
        let caller = caller.clone();
        let queue = queue.clone();
        let task = async move {
            let _memory = memory;
            // Fails only if the connection is gone.
            respond(id, request, slot, &*handler, &caller, &queue).await.ok();
            id
        };
        let task = tasks.spawn(task.boxed());
        if is_stream {
            streams.insert(id, task);
        }
    }
    Ok(())
}

/// Charges a request of `bytes` to the caller's quota, or refuses it. Members are exempt: the engine has its own flow control.
fn charge(
    caller: &ConnectionInfo,
    request: &Request,
    bytes: usize,
    open_streams: usize,
) -> Result<Option<OwnedSemaphorePermit>, Failure> {
    // These requests may use the reserved memory. If they were refused, a client would lose its sessions,
    // miss that it was elected, or block an election that it wants to leave.
    let essential = matches!(
        request,
        Request::Renew { .. }
            | Request::WatchSession { .. }
            | Request::Write { command: Command::Withdraw { .. } | Command::CloseSession { .. }, .. }
    );
    if request.is_stream() && !essential && open_streams >= limits::MAX_STREAMS {
        return Err(refuse(
            "streams",
            format!("a connection may have at most {} streams: observe fewer elections", limits::MAX_STREAMS),
        ));
    }
    if caller.sender != Sender::Client {
        return Ok(None);
    }
    let bytes = match request {
        // A list of session ids takes more space in memory than in its varint-encoded frame.
        Request::Write { command, .. } | Request::Administer(command) => bytes.max(command.size()),
        Request::WatchSession { .. } => bytes + limits::SESSION_WATCH_OVERHEAD,
        _ => bytes,
    };
    caller.quota.try_charge(bytes, essential).map(Some).ok_or_else(|| refuse_memory(caller))
}

/// Charges a large value in an outgoing message to the caller's quota. While the message waits for the send
/// queue, it keeps the value in memory, even after the state machine has replaced the value.
fn charge_value<'a>(
    caller: &'a ConnectionInfo,
    value: Option<&Bytes>,
) -> Result<Option<ChargedValue<'a>>, Failure> {
    let Some(value) = value.filter(|value| value.len() > SMALL_FRAME) else { return Ok(None) };
    caller.quota.try_charge_value(value).map(Some).ok_or_else(|| refuse_memory(caller))
}

/// Returns the value in a response that must be charged to the quota. List responses are not charged, because
/// [`limits::QUOTA_LISTS`] bounds them.
fn response_value(response: &Response) -> Option<&Bytes> {
    match response {
        Response::View(view) => view.leader.as_ref().map(|leader| &leader.value),
        Response::Checkpoint { saved: Some((_, value)), .. } => Some(value),
        _ => None,
    }
}

fn item_value(item: &Item) -> Option<&Bytes> {
    let Item::View(view) = item else { return None };
    view.leader.as_ref().map(|leader| &leader.value)
}

fn refuse(limit: &'static str, what: String) -> Failure {
    metrics::refused(limit);
    Failure::LimitExceeded { what }
}

fn refuse_memory(caller: &ConnectionInfo) -> Failure {
    let principal = &caller.principal;
    let mib = limits::QUOTA_MEMORY >> 20;
    refuse(
        "request_bytes",
        format!("{principal} may have at most {mib} MiB of requests and streams: send fewer at once"),
    )
}

/// Handles a request, and sends its response or its stream.
async fn respond(
    id: u64,
    request: Request,
    slot: OwnedSemaphorePermit,
    handler: &dyn Handler,
    caller: &Arc<ConnectionInfo>,
    queue: &SendQueue,
) -> io::Result<()> {
    // These requests produce a list that may be large: as the response, or as the first item of a session's watch.
    // The permit is held until that list is in the send queue.
    let list_permit = match request {
        Request::Elections { .. }
        | Request::Queue { .. }
        | Request::Leaders { .. }
        | Request::Checkpoints { .. }
        | Request::WatchSession { .. }
        | Request::Status => caller.quota.lists.acquire().await.ok(),
        // Limit readiness checks too. A follower forwards them to the group leader over the connection that
        // also carries its votes, so a flood could delay the votes.
        Request::Confirm if caller.sender == Sender::Client => caller.quota.lists.acquire().await.ok(),
        _ => None,
    };
    let reply = move |result| queue.send(ServerMessage::Reply { id, result });
    if let (Request::Echo(bytes), Sender::Member { .. }) = (&request, caller.sender) {
        return reply(Ok(Response::Peer(bytes.clone()))).await;
    }
    let mut items = match handler.handle(caller.clone(), request).await {
        Answer::Once(mut result) => {
            let charged = charge_value(caller, result.as_ref().ok().and_then(response_value));
            if let Err(failure) = &charged {
                result = Err(failure.clone());
            }
            return reply(result).await;
        }
        Answer::Stream(items) => items.peekable(),
    };
    // The first item of an `Observe` stream is available immediately. Charge its value to the quota before
    // sending the reply, while the request can still be refused.
    let first = Pin::new(&mut items).peek().now_or_never().flatten().and_then(item_value);
    let mut until_first_item = match charge_value(caller, first) {
        Ok(charged) => Some((charged, list_permit)),
        Err(failure) => {
            drop(items);
            return reply(Err(failure)).await;
        }
    };
    // An open stream does not count as a request in flight.
    drop(slot);
    reply(Ok(Response::Done)).await?;
    while let Some(item) = items.next().await {
        // If the quota is exhausted, end the stream. The client will reopen it.
        let Ok(_charged) = charge_value(caller, item_value(&item)) else { break };
        queue.send(ServerMessage::Item { id, item }).await?;
        drop(until_first_item.take());
    }
    queue.send(ServerMessage::End { id }).await
}

/// A connection's outgoing frames, bounded in number and in bytes.
#[derive(Clone)]
pub(super) struct SendQueue {
    frames: mpsc::Sender<Bytes>,
    /// Budgets for queued bytes: first the connection's own budget, then the budget that its principal's
    /// connections share. Permits are acquired in this order, so that a stalled connection can hold no more
    /// of the shared budget than the size of its own budget.
    budgets: [Arc<Semaphore>; 2],
}

/// A large frame, which releases its permits when it has been written and dropped.
struct ChargedFrame {
    frame: Bytes,
    _permits: Vec<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for ChargedFrame {
    fn as_ref(&self) -> &[u8] {
        &self.frame
    }
}

impl SendQueue {
    pub(super) fn new(quota: &Quota) -> (Self, mpsc::Receiver<Bytes>) {
        let (frames, receiver) = mpsc::channel(frame::SEND_QUEUE);
        let budgets = [Arc::new(Semaphore::new(limits::MAX_QUEUED_BYTES)), quota.queued_bytes.clone()];
        (Self { frames, budgets }, receiver)
    }

    /// Queues a message when there is room. Fails if the connection is gone.
    pub(super) async fn send(&self, message: ServerMessage) -> io::Result<()> {
        let length = frame::length(&message)?;
        let frame = if length <= SMALL_FRAME {
            frame::encode(&message)?
        } else {
            // Wait before encoding: the message shares its values with the state machine, whereas a frame copies them.
            // A frame larger than the whole budget takes all of it.
            let bytes = u32::try_from(length.min(limits::MAX_QUEUED_BYTES)).map_err(io::Error::other)?;
            let mut permits = Vec::new();
            for budget in &self.budgets {
                permits.push(budget.clone().acquire_many_owned(bytes).await.map_err(io::Error::other)?);
            }
            Bytes::from_owner(ChargedFrame { frame: frame::encode(&message)?, _permits: permits })
        };
        self.frames.send(frame).await.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    /// Queues a small message, or drops it if the queue is full.
    fn try_send(&self, message: &ServerMessage) -> io::Result<()> {
        self.frames.try_send(frame::encode(message)?).ok();
        Ok(())
    }
}
