//! The calling end of a connection.

use std::collections::HashMap;
use std::convert::Infallible;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use election_core::clock::rounded;
use futures::FutureExt;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::Handle;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::frame::{self, FrameReader};
use super::limits::{self, SILENCE};
use super::refusal::{Failure, HandshakeError};
use super::tls::{HUNG_UP, TlsError, explain};
use super::wire::BootInfo;
use super::wire::{ClientMessage, Greeting, Hello, Item, Request, Response, ServerMessage};
use crate::spawn;
use crate::state_machine::State;

/// How often a quiet connection is shown to live.
const PING_EVERY: Duration = Duration::from_millis(500);
/// The same, until it is greeted.
const PING_AT_FIRST: Duration = Duration::from_millis(50);
/// How many items of a stream may wait before it is given up; whoever reads it then starts anew.
const STREAM_BACKLOG: usize = 4096;

/// Why a call has no answer.
#[derive(Debug, Clone, thiserror::Error)]
pub enum CallError {
    /// No connection could be made, or it broke. A request that was sent may have taken effect.
    #[error("{0}")]
    Connection(String),
    /// No answer in time. The request may have taken effect.
    #[error("no answer within {:?}", rounded(*.0))]
    Timeout(Duration),
    /// It was never sent: as many are under way as may be, and none of them is answered.
    #[error("no request of this process was answered for {:?}: is a majority of the members up?", rounded(*.0))]
    Stalled(Duration),
    /// The node refused to talk to this process.
    #[error(transparent)]
    Refused(#[from] HandshakeError),
    /// The node is not the member that it was: its disk was lost, or an older copy of it was put back.
    #[error("{0}")]
    WrongDataDirectory(HandshakeError),
    /// The group has another log than before.
    #[error(
        "the group was formed anew, and its tokens are lower than before ({now} after {before}), so resources refuse its \
         leaders: start all members again with epoch={}; or, if nothing compares tokens, start this process again",
        State::epoch_of(*before) + 1
    )]
    ClusterRecreated {
        /// The newest place in the log that this process has heard of.
        before: u64,
        /// Where it is now.
        now: u64,
    },
    /// The list names members of two groups.
    #[error("{0}")]
    TwoClusters(Arc<str>),
    /// One end does not trust the other.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The node answered that it did not serve the request.
    #[error(transparent)]
    Failure(#[from] Failure),
}

enum Waiter {
    Once(oneshot::Sender<Result<Response, Failure>>),
    Stream { opened: Option<oneshot::Sender<Result<Response, Failure>>>, items: mpsc::Sender<Item> },
}

/// Whoever waits for an answer; or why the connection is gone.
type Waiting = Arc<Mutex<Result<HashMap<u64, Waiter>, String>>>;

fn lock(waiting: &Waiting) -> MutexGuard<'_, Result<HashMap<u64, Waiter>, String>> {
    waiting.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Ends a connection. Everybody who waits is woken by the drop of its sender.
fn end(waiting: &Waiting, why: String) {
    let mut waiting = lock(waiting);
    if waiting.is_ok() {
        *waiting = Err(why);
    }
}

/// One connection to one node, shared by everybody who wants something of it.
#[derive(Clone)]
pub(super) struct Channel(Arc<Shared>);

struct Shared {
    frames: mpsc::Sender<Bytes>,
    waiting: Waiting,
    next: AtomicU64,
    /// The process at the other end.
    boot: BootInfo,
    /// Ends it before its time.
    stop: CancellationToken,
    /// What it was made on.
    runtime: Handle,
}

impl Channel {
    /// Greets the node at the other end of `io` and starts to read its answers.
    pub(super) async fn open<IO>(io: IO, hello: &Hello) -> Result<Self, CallError>
    where
        IO: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let broken = |error: io::Error| explain(&error);
        let (read, mut write) = tokio::io::split(io);
        let sent = frame::write_now(&mut write, hello).await;
        let mut reader = FrameReader::new(read, limits::MAX_MEMBER);
        // Listened to even if the greeting could not be sent: a node that turns a caller away says why.
        let greeting = tokio::select! {
            biased;
            greeting = reader.next::<Greeting>(SILENCE) => greeting.map_err(broken)?,
            never = ask_again(&mut write) => match never {},
        };
        let welcome = greeting.ok_or_else(|| CallError::Connection(HUNG_UP.into()))??;
        sent.map_err(broken)?;
        let ping = frame::encode(&ClientMessage::Ping).map_err(broken)?;
        let (frames, outgoing) = mpsc::channel(limits::BACKLOG);
        let waiting: Waiting = Arc::new(Mutex::new(Ok(HashMap::new())));
        let writing = frame::write_all(write, hello.sender, outgoing, Some((PING_EVERY, ping)));
        let writer = spawn(async move { drop(writing.await) });
        let stop = CancellationToken::new();
        let (reading, stopped) = (waiting.clone(), stop.clone());
        spawn(async move {
            let why = tokio::select! {
                read = read_answers(reader, &reading) => match read {
                    Ok(why) => why,
                    Err(error) => error.to_string(),
                },
                () = stopped.cancelled() => "it was made anew".into(),
            };
            tracing::debug!(why, "a connection ended");
            end(&reading, why);
            writer.abort();
        });
        let (next, boot) = (AtomicU64::default(), welcome.boot);
        let runtime = Handle::current();
        Ok(Self(Arc::new(Shared { frames, waiting, next, boot, stop, runtime })))
    }

    /// The process at the other end, as it has introduced itself.
    pub(super) fn boot(&self) -> BootInfo {
        self.0.boot
    }

    /// Whether the connection is gone.
    pub(super) fn is_closed(&self) -> bool {
        self.0.frames.is_closed() || lock(&self.0.waiting).is_err()
    }

    /// What tells this connection from others without keeping it open.
    pub(super) fn mark(&self) -> Mark {
        Mark(Arc::downgrade(&self.0))
    }

    /// Ends the connection for all who use it.
    pub(super) fn close(&self, why: String) {
        end(&self.0.waiting, why);
        self.0.stop.cancel();
    }

    fn gone(&self) -> CallError {
        let waiting = lock(&self.0.waiting);
        let why = waiting.as_ref().err().map_or("it broke", String::as_str);
        CallError::Connection(format!("the connection is gone, without an answer: {why}"))
    }

    async fn send(&self, request: Request, waiter: Waiter) -> Result<Entry, CallError> {
        let id = self.0.next.fetch_add(1, Ordering::Relaxed);
        let stream = matches!(waiter, Waiter::Stream { .. });
        let frame = frame::encode(&ClientMessage::Call { id, request })
            .map_err(|error| CallError::Connection(error.to_string()))?;
        if let Ok(waiting) = &mut *lock(&self.0.waiting) {
            waiting.insert(id, waiter);
        } else {
            // Told below, once the lock is free again.
            drop(waiter);
        }
        if self.is_closed() {
            return Err(self.gone());
        }
        let entry = Entry { id, stream, channel: self.clone() };
        self.0.frames.send(frame).await.map_err(|_| self.gone())?;
        Ok(entry)
    }

    /// Asks and waits for the answer.
    ///
    /// # Cancel safety
    /// Dropping it forgets the answer; the request may take effect all the same.
    pub(super) async fn call(&self, request: Request) -> Result<Response, CallError> {
        let (answer, waiting) = oneshot::channel();
        let _entry = self.send(request, Waiter::Once(answer)).await?;
        match waiting.await {
            Ok(result) => Ok(result?),
            Err(_) => Err(self.gone()),
        }
    }

    /// Opens a stream and waits until the node has said that it will serve it.
    pub(super) async fn stream(&self, request: Request) -> Result<Subscription, CallError> {
        let (items, receiver) = mpsc::channel(STREAM_BACKLOG);
        let (opened, opening) = oneshot::channel();
        let entry = self.send(request, Waiter::Stream { opened: Some(opened), items }).await?;
        match opening.await {
            Ok(result) => result?,
            Err(_) => return Err(self.gone()),
        };
        Ok(Subscription { receiver, _entry: Some(entry) })
    }
}

/// Says again and again that somebody waits for a greeting. A host that has lost its power since knows nothing of the
/// connection, and tells so only whoever sends something.
async fn ask_again<W: AsyncWrite + Unpin>(io: &mut W) -> Infallible {
    loop {
        tokio::time::sleep(PING_AT_FIRST).await;
        frame::write_now(io, &ClientMessage::Ping).await.ok();
    }
}

/// Tells one connection from others.
pub(super) struct Mark(Weak<Shared>);

impl Mark {
    /// Whether it is this one.
    pub(super) fn is(&self, channel: &Channel) -> bool {
        std::ptr::eq(self.0.as_ptr(), Arc::as_ptr(&channel.0))
    }
}

/// The place of one request in the list of those who wait; given back on drop.
struct Entry {
    id: u64,
    stream: bool,
    channel: Channel,
}

impl Drop for Entry {
    fn drop(&mut self) {
        let known = lock(&self.channel.0.waiting).as_mut().is_ok_and(|map| map.remove(&self.id).is_some());
        if known
            && self.stream
            && let Ok(frame) = frame::encode(&ClientMessage::Cancel { id: self.id })
        {
            let Shared { frames, runtime, .. } = &*self.channel.0;
            if let Err(TrySendError::Full(frame)) = frames.try_send(frame) {
                // Thousands of observers may go at once. The node serves each stream until it is told.
                let frames = frames.clone();
                runtime.spawn(async move { drop(frames.send(frame).await) }.boxed());
            }
        }
    }
}

/// The items of a stream. Dropping it tells the node.
pub struct Subscription {
    receiver: mpsc::Receiver<Item>,
    _entry: Option<Entry>,
}

impl Subscription {
    /// A stream that comes from this very process.
    pub fn local(receiver: mpsc::Receiver<Item>) -> Self {
        Self { receiver, _entry: None }
    }

    /// The next item; `None` when the stream has ended for whatever reason.
    pub async fn next(&mut self) -> Option<Item> {
        self.receiver.recv().await
    }
}

/// Deals out the answers until there are no more, and says why there are none.
async fn read_answers<R: AsyncRead + Unpin>(
    mut reader: FrameReader<R>,
    waiting: &Waiting,
) -> io::Result<String> {
    while let Some(message) = reader.next::<ServerMessage>(SILENCE).await? {
        let mut guard = lock(waiting);
        let waiting = match &mut *guard {
            Ok(waiting) => waiting,
            Err(why) => return Ok(why.clone()),
        };
        match message {
            ServerMessage::Pong => {}
            ServerMessage::Reply { id, result } => match waiting.remove(&id) {
                Some(Waiter::Once(answer)) => {
                    answer.send(result).ok();
                }
                Some(Waiter::Stream { opened, items }) => {
                    if result.is_ok() {
                        waiting.insert(id, Waiter::Stream { opened: None, items });
                    }
                    if let Some(opened) = opened {
                        opened.send(result).ok();
                    }
                }
                None => {}
            },
            ServerMessage::Item { id, item } => {
                if let Some(Waiter::Stream { items, .. }) = waiting.get_mut(&id)
                    && items.try_send(item).is_err()
                {
                    // That ends the stream. Whoever reads it is to tell the node, so that its place stays.
                    *items = mpsc::channel(1).0;
                }
            }
            ServerMessage::End { id } => {
                waiting.remove(&id);
            }
            ServerMessage::Bye { why } => return Ok(format!("the node ended it: {why}")),
        }
    }
    Ok("the node hung up".into())
}
