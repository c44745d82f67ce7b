//! [`Connection`]: the client end of one socket. It multiplexes requests and streams by their ids.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use election_core::backend::Mutex;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};
use tokio::runtime::Handle;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::error::CallError;
use super::frame::{self, FrameReader, FrameWriter};
use super::limits::READ_TIMEOUT;
use super::protocol::{ClientMessage, Failure, Item, Request, Response, Sender, ServerMessage};
use crate::spawn;

/// How many unread items a stream may buffer. If the buffer overflows, the stream ends and must be reopened.
const STREAM_BUFFER: usize = 4096;

/// A response, and the items that follow it if the request opened a stream.
pub(crate) type Reply = (Response, Subscription);

/// The items of a stream. Dropping it cancels the stream on the server.
#[derive(Default)]
pub(crate) struct Subscription(pub(crate) Option<BoxStream<'static, Item>>);

impl Subscription {
    /// Returns the next item, or `None` once the stream has ended for any reason. Cancel safe.
    pub(crate) async fn next(&mut self) -> Option<Item> {
        let item = self.0.as_mut()?.next().await;
        self.0.take_if(|_| item.is_none());
        item
    }
}

/// The channels that deliver a request's response and, if the request opens a stream, the stream's items.
struct Waiter {
    response: Option<oneshot::Sender<Result<Response, Failure>>>,
    items: Option<mpsc::Sender<Item>>,
}

/// The pending requests by id or, once the connection is closed, the reason why it closed.
type Pending = Mutex<Result<HashMap<u64, Waiter>, String>>;

/// Set by [`Connection::ping`], and dropped when the next frame arrives or the connection ends.
type Pinged = Mutex<Option<oneshot::Sender<()>>>;

/// Fails all pending requests by dropping their senders. Keeps the earlier reason if the connection is
/// already closed.
fn fail_all(pending: &Pending, why: String) {
    let mut pending = pending.lock();
    if pending.is_ok() {
        *pending = Err(why);
    }
}

/// One connection to one node. It closes when it is dropped.
pub(crate) struct Connection {
    frames: mpsc::Sender<Bytes>,
    pending: Arc<Pending>,
    pinged: Arc<Pinged>,
    next_id: AtomicU64,
    stop: CancellationToken,
    runtime: Handle,
}

impl Connection {
    /// Spawns the tasks that read and write a socket whose handshake is complete.
    pub(crate) fn start(reader: FrameReader, writer: FrameWriter, sender: Sender) -> io::Result<Arc<Self>> {
        let (frames, queue) = mpsc::channel(frame::SEND_QUEUE);
        let ping = frame::encode(&ClientMessage::Ping)?;
        let writing = spawn(writer.run(queue, ping, frame::PING_AFTER, sender).map(drop));
        let pending = Arc::new(Mutex::new(Ok(HashMap::new())));
        let stop = CancellationToken::new();
        let waiters = pending.clone();
        let stopped = stop.clone();
        let pinged = Arc::new(Pinged::default());
        let ping_waiter = pinged.clone();
        spawn(async move {
            let reading = read_responses(reader, &waiters, &ping_waiter);
            if let Some(result) = stopped.run_until_cancelled(reading).await {
                let why = result.unwrap_or_else(|error| error.to_string());
                tracing::debug!(why, "a connection ended");
                fail_all(&waiters, why);
            }
            *ping_waiter.lock() = None;
            writing.abort();
        });
        Ok(Arc::new(Self {
            frames,
            pending,
            pinged,
            next_id: AtomicU64::default(),
            stop,
            runtime: Handle::current(),
        }))
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.frames.is_closed() || self.pending.lock().is_err()
    }

    /// Closes the connection, and fails its pending requests.
    pub(crate) fn close(&self, why: String) {
        fail_all(&self.pending, why);
        self.stop.cancel();
    }

    /// Sends a ping, and returns a receiver that completes when any frame arrives or the connection ends.
    /// Returns `None` without sending if an earlier ping is still unanswered.
    pub(crate) fn ping(&self) -> Option<oneshot::Receiver<()>> {
        let mut pinged = self.pinged.lock();
        if pinged.is_some() {
            return None;
        }
        // If the send queue is full, drop the ping: the queued requests will also draw a response.
        self.frames.try_send(frame::encode(&ClientMessage::Ping).ok()?).ok();
        let (sender, receiver) = oneshot::channel();
        *pinged = Some(sender);
        Some(receiver)
    }

    fn closed_error(&self) -> CallError {
        let pending = self.pending.lock();
        let why = pending.as_ref().err().map_or("a write failed", String::as_str);
        CallError::Connection(format!("the connection closed before the response: {why}"))
    }

    /// Sends a request, and waits for its response.
    ///
    /// # Cancel safety
    /// Dropping the future discards the response. The request may still take effect.
    pub(crate) async fn send(self: &Arc<Self>, request: Request) -> Result<Reply, CallError> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let is_stream = request.is_stream();
        let frame = frame::encode(&ClientMessage::Call { id, request })?;
        let (response, received) = oneshot::channel();
        let (items, receiver) = is_stream.then(|| mpsc::channel(STREAM_BUFFER)).unzip();
        if let Ok(pending) = &mut *self.pending.lock() {
            pending.insert(id, Waiter { response: Some(response), items });
        }
        if self.is_closed() {
            return Err(self.closed_error());
        }
        let guard = RequestGuard { id, is_stream, connection: self.clone() };
        self.frames.send(frame).await.map_err(|_| self.closed_error())?;
        let response = received.await.map_err(|_| self.closed_error())??;
        let items = receiver.map(|mut receiver| {
            let next = move |context: &mut std::task::Context<'_>| {
                let _owned_by_the_stream = &guard;
                receiver.poll_recv(context)
            };
            stream::poll_fn(next).boxed()
        });
        Ok((response, Subscription(items)))
    }
}

/// On drop, forgets a pending request and cancels its stream.
struct RequestGuard {
    id: u64,
    is_stream: bool,
    connection: Arc<Connection>,
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        let Connection { frames, pending, runtime, .. } = &*self.connection;
        let was_pending = pending.lock().as_mut().is_ok_and(|pending| pending.remove(&self.id).is_some());
        if was_pending
            && self.is_stream
            && let Ok(frame) = frame::encode(&ClientMessage::Cancel { id: self.id })
            && let Err(TrySendError::Full(frame)) = frames.try_send(frame)
        {
            // The send queue is full, as when thousands of streams are dropped at once. Send the `Cancel` later rather
            // than not at all: the server keeps a stream until it is cancelled.
            let frames = frames.clone();
            runtime.spawn(async move { drop(frames.send(frame).await) }.boxed());
        }
    }
}

/// Dispatches responses and items to their waiters until the connection ends. Returns why it ended.
async fn read_responses(mut reader: FrameReader, pending: &Pending, pinged: &Pinged) -> io::Result<String> {
    while let Some(message) = reader.next::<ServerMessage>(READ_TIMEOUT).await? {
        *pinged.lock() = None;
        let mut pending = pending.lock();
        let pending = match &mut *pending {
            Ok(pending) => pending,
            Err(why) => return Ok(why.clone()),
        };
        match message {
            ServerMessage::Pong => {}
            ServerMessage::Reply { id, result } => {
                let Some(Waiter { response, items }) = pending.remove(&id) else { continue };
                if result.is_ok() && items.is_some() {
                    pending.insert(id, Waiter { response: None, items });
                }
                if let Some(response) = response {
                    response.send(result).ok();
                }
            }
            ServerMessage::Item { id, item } => {
                // A full buffer ends the stream. The waiter stays, so that its guard still sends the cancellation.
                if let Some(waiter) = pending.get_mut(&id) {
                    waiter.items.take_if(|items| items.try_send(item).is_err());
                }
            }
            ServerMessage::End { id } => drop(pending.remove(&id)),
            ServerMessage::Bye { why } => return Ok(format!("closed by the node: {why}")),
        }
    }
    Ok("closed by the node".into())
}
