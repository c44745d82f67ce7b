//! The listening end of a connection.

use std::collections::HashMap;
use std::future::Future;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::coop::consume_budget;
use tokio::task::{self, AbortHandle, JoinSet};
use tokio::time::{Instant as Moment, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use super::budget::{Budget, Taken};
use super::caller::{ConnectionInfo, Principal};
use super::door::{ConnectionLimiter, Line, PendingConnection};
use super::frame::{self, FrameReader};
use super::greeting::{Proof, expect_plaintext, expect_tls, hear};
use super::limits::{self, GREETING, SILENCE};
use super::listener::Listener;
use super::outbox::Outbox;
use super::refusal::{Failure, HandshakeError};
use super::tls::{Held, LOOK_AGAIN, Security, Verdict};
use super::wire::BootInfo;
use super::wire::{ClientMessage, Hello, Item, Request, Response, Sender, ServerMessage};
use crate::metrics;

/// How long the last word of a connection may take to be sent.
const LAST_WORD: Duration = Duration::from_millis(500);
/// How often a quiet connection is shown to live, also while its requests have to wait.
const PONG_EVERY: Duration = Duration::from_millis(500);

/// The items of a stream, as the handler produces them.
pub(super) type ItemStream = BoxStream<'static, Item>;

/// What a handler answers.
pub enum Answer {
    /// One answer.
    Once(Result<Response, Failure>),
    /// A stream.
    Stream(ItemStream),
}

/// Who decides what is answered.
pub trait Handler: Send + Sync + 'static {
    /// Whether to talk to whoever says `hello`, and by what it is known. `origin` is what it has shown; or, in
    /// words, what its certificate shows instead of an identity.
    fn greet(
        &self,
        hello: &Hello,
        origin: &Result<Principal, String>,
    ) -> impl Future<Output = Result<Principal, HandshakeError>> + Send;

    /// This process, as it introduces itself.
    fn boot(&self) -> BootInfo;

    /// Serves a request.
    fn handle(&self, caller: Arc<ConnectionInfo>, request: Request) -> impl Future<Output = Answer> + Send;
}

/// Where callers arrive.
pub struct ServerContext<H> {
    /// What answers.
    pub handler: Arc<H>,
    /// How connections are protected.
    pub security: Security,
    /// How many there may be.
    pub limiter: Arc<ConnectionLimiter>,
}

/// Accepts connections until `stop` is cancelled, then ends them all.
pub async fn serve<H: Handler>(
    listener: impl Into<Listener> + Send,
    context: Arc<ServerContext<H>>,
    stop: CancellationToken,
) {
    #[cfg_attr(
        not(feature = "sim"),
        expect(clippy::infallible_destructuring_match, reason = "there is a second kind in a simulation")
    )]
    let listener = match listener.into() {
        Listener::Tcp(listener) => listener,
        #[cfg(feature = "sim")]
        Listener::Simulated(arrivals) => return super::listener::serve(arrivals, context, stop).await,
    };
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            () = stop.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        while connections.try_join_next().is_some() {}
        match accepted {
            // Always accepted, and closed if need be: what waits in the kernel's queue keeps others out of it.
            Ok((stream, from)) => match context.limiter.knock(from.ip()) {
                Some(knock) => {
                    connections.spawn(welcome(stream, from.ip(), knock, context.clone()).boxed());
                }
                None => {
                    if context.limiter.may_log(Line::Closed, from.ip()) {
                        tracing::warn!(%from, "too many new connections: some are closed unheard");
                    }
                }
            },
            Err(error) => {
                // Too many open files, most likely: let some of them be closed.
                if context.limiter.may_log(Line::Refused, Ipv4Addr::UNSPECIFIED.into()) {
                    tracing::warn!(%error, "cannot accept a connection");
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

/// Serves one connection until it ends, and logs why if that was not in good order.
async fn welcome<H: Handler>(
    stream: TcpStream,
    from: IpAddr,
    knock: PendingConnection,
    context: Arc<ServerContext<H>>,
) {
    stream.set_nodelay(true).ok();
    let until = Moment::now() + GREETING;
    let late = |_| io::Error::new(io::ErrorKind::TimedOut, "it did not say who it is in time");
    let served = async {
        match &context.security {
            Security::Plaintext => {
                let stream = timeout_at(until, expect_plaintext(stream)).await.map_err(late)??;
                connection(stream, Proof::address(from), knock, until, &context).await
            }
            Security::Tls(credentials) => {
                let begun = timeout_at(until, expect_tls(stream, credentials)).await.map_err(late)?;
                let (stream, proof) = begun?;
                connection(stream, proof, knock, until, &context).await
            }
        }
    };
    if let Err(error) = served.await {
        // A process that ends just hangs up; anything else is worth a line.
        let hung_up = matches!(
            error.kind(),
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe
        );
        if !hung_up && context.limiter.may_log(Line::Refused, from) {
            tracing::warn!(%from, %error, "a connection was refused or ended");
        } else {
            tracing::debug!(%from, %error, "a connection ended");
        }
    }
}

/// Serves one connection until it ends. It must have greeted by `until`.
pub(super) async fn connection<IO, H>(
    io: IO,
    proof: Proof,
    knock: PendingConnection,
    until: Moment,
    context: &ServerContext<H>,
) -> io::Result<()>
where
    IO: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    H: Handler,
{
    let (read, mut write) = tokio::io::split(io);
    let mut reader = FrameReader::new(read, limits::MAX_HELLO);
    let heard = timeout_at(until, hear(&mut reader, &mut write, &proof.origin, context)).await;
    let heard = heard.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "it did not greet in time"))?;
    let Some((_place, caller)) = heard? else { return Ok(()) };
    drop(knock);
    reader.set_max(match caller.sender {
        Sender::Member { .. } => limits::MAX_MEMBER,
        Sender::Client => limits::MAX_CLIENT,
    });
    let (outbox, outgoing) = Outbox::new(match caller.sender {
        Sender::Client => caller.shares.answers(),
        Sender::Member { .. } => Budget::new(limits::ANSWER_BYTES, None),
    });
    // Until the last answer is written: whoever comes back at once finds the limits as he left them.
    let _shares = caller.shares.clone();
    let pong = frame::encode(&ServerMessage::Pong)?;
    let mut writer = JoinSet::new();
    writer.spawn(frame::write_all(write, caller.sender, outgoing, Some((PONG_EVERY, pong))));
    // Dropping the set ends every request of this connection.
    let mut tasks = JoinSet::new();
    let ended = tokio::select! {
        ended = read_requests(reader, Arc::new(caller), &context.handler, &outbox, &mut tasks) => ended,
        error = distrust(proof.held) => Err(error),
        Some(written) = writer.join_next() => return written.map_err(io::Error::other)?,
    };
    drop(tasks);
    if let Err(error) = &ended {
        outbox.try_send(&ServerMessage::Bye { why: error.to_string() })?;
    }
    drop(outbox);
    timeout(LAST_WORD, writer.join_next()).await.ok();
    ended
}

/// Waits until the caller's certificate is no reason any more to believe it.
async fn distrust(held: Option<Held>) -> io::Error {
    let Some(mut held) = held else { return std::future::pending().await };
    loop {
        tokio::time::sleep(LOOK_AGAIN).await;
        if let Verdict::Bad(why) = held.look().await {
            let why = format!("the certificate of this connection is no longer accepted: {why}");
            return io::Error::new(io::ErrorKind::PermissionDenied, why);
        }
    }
}

/// The streams of a connection, to end them by name.
#[derive(Default)]
struct Streams {
    open: HashMap<u64, AbortHandle>,
    /// By their tasks.
    ids: HashMap<task::Id, u64>,
}

impl Streams {
    fn add(&mut self, id: u64, stream: AbortHandle) {
        self.ids.insert(stream.id(), id);
        self.open.insert(id, stream);
    }

    fn cancel(&mut self, id: u64) {
        if let Some(stream) = self.open.get(&id) {
            stream.abort();
        }
    }

    /// Forgets those that have ended, one task after the other: whoever is refused a place may ask again and again.
    fn forget_ended(&mut self, tasks: &mut JoinSet<()>) {
        while let Some(ended) = tasks.try_join_next_with_id() {
            let task = ended.map_or_else(|error| error.id(), |(task, ())| task);
            if let Some(id) = self.ids.remove(&task) {
                self.open.remove(&id);
            }
        }
    }
}

async fn read_requests<R, H>(
    mut reader: FrameReader<R>,
    caller: Arc<ConnectionInfo>,
    handler: &Arc<H>,
    outbox: &Outbox,
    tasks: &mut JoinSet<()>,
) -> io::Result<()>
where
    R: AsyncRead + Unpin,
    H: Handler,
{
    let places = Budget::new(limits::REQUESTS, None);
    let bytes = Budget::new(limits::REQUEST_BYTES, None);
    let lists = caller.shares.lists();
    let mut streams = Streams::default();
    while let Some(frame) = reader.next_frame(SILENCE).await? {
        streams.forget_ended(tasks);
        // Many short messages may be in the buffer, and they are not to hold up what else this member does.
        consume_budget().await;
        match frame::decode(&frame)? {
            ClientMessage::Ping => {
                // A full queue shows by itself that the connection lives.
                outbox.try_send(&ServerMessage::Pong)?;
            }
            ClientMessage::Cancel { id } => streams.cancel(id),
            ClientMessage::Call { id, request } => {
                let is_stream = matches!(
                    request,
                    Request::WatchSession { .. } | Request::Observe { .. } | Request::WatchMembers
                );
                let is_list = match request {
                    Request::Candidates { .. } | Request::Elections { .. } | Request::WatchSession { .. } => {
                        true
                    }
                    Request::Status => matches!(caller.sender, Sender::Client),
                    _ => false,
                };
                // A session has two watches at most, and who could not hear what became of his candidacies would wait for ever.
                let is_counted = is_stream && !matches!(request, Request::WatchSession { .. });
                if is_counted && streams.open.len() >= limits::STREAMS {
                    let most = limits::STREAMS;
                    let what = format!("a connection has {most} streams, the most it may: end some");
                    refuse(id, "streams", what, outbox).await?;
                    continue;
                }
                let stream = is_counted.then(|| caller.shares.stream());
                if let Some(None) = stream {
                    let (origin, most) = (&caller.principal, limits::STREAMS_PER_ORIGIN);
                    let what = format!("{origin} has {most} streams, the most it may: end some");
                    refuse(id, "streams", what, outbox).await?;
                    continue;
                }
                // What is beyond the bounds waits here, and so in the caller's own socket.
                let place = places.take(1).await;
                let room = match caller.sender {
                    Sender::Client => Some(bytes.take(frame.len()).await),
                    // One batch of entries at a time, by Raft's own rules.
                    Sender::Member { .. } => None,
                };
                let is_renewal = matches!(request, Request::Renew { .. });
                let share = match &room {
                    None => None,
                    Some(_) if is_renewal => Some(caller.shares.renewal()),
                    Some(_) => Some(caller.shares.request(frame.len() + limits::TASK)),
                };
                if let Some(None) = share {
                    let (limit, what) = if is_renewal {
                        ("renewals", format!("{} renewals", limits::RENEWALS_PER_ORIGIN))
                    } else {
                        let most = limits::REQUEST_BYTES_PER_ORIGIN;
                        ("request_bytes", format!("{most} bytes of requests, and a KiB for each counted,"))
                    };
                    let what = format!(
                        "{} has {what} under way, the most it may: send fewer at once",
                        caller.principal
                    );
                    refuse(id, limit, what, outbox).await?;
                    continue;
                }
                let (handler, outbox, caller) = (handler.clone(), outbox.clone(), caller.clone());
                let lists = is_list.then(|| lists.clone());
                let task = async move {
                    let _stream = stream;
                    let list = match lists {
                        Some(lists) => Some(lists.take(1).await),
                        None => None,
                    };
                    let answered = handler.handle(caller, request).await;
                    // Held until an answer is sent. A stream lives long, and has its own limit.
                    let _held = Some((place, room, share)).filter(|_| matches!(answered, Answer::Once(_)));
                    // Only fails when the connection is gone, and then nobody is left to be told.
                    answer(id, answered, list, &outbox).await.ok();
                };
                let task = tasks.spawn(task.boxed());
                if is_stream {
                    streams.add(id, task);
                }
            }
        }
    }
    Ok(())
}

/// Answers that a limit is reached.
async fn refuse(id: u64, limit: &'static str, what: String, outbox: &Outbox) -> io::Result<()> {
    metrics::refused(limit);
    answer(id, Answer::Once(Err(Failure::LimitExceeded { what })), None, outbox).await
}

/// Sends an answer, and gives `list` back once all of a list, which is the answer or a stream's first item, is on its way.
async fn answer(id: u64, answer: Answer, list: Option<Taken>, outbox: &Outbox) -> io::Result<()> {
    match answer {
        Answer::Once(result) => outbox.send(ServerMessage::Reply { id, result }).await,
        Answer::Stream(mut items) => {
            outbox.send(ServerMessage::Reply { id, result: Ok(Response::Done) }).await?;
            if let Some(item) = items.next().await {
                outbox.send(ServerMessage::Item { id, item }).await?;
            }
            drop(list);
            while let Some(item) = items.next().await {
                outbox.send(ServerMessage::Item { id, item }).await?;
            }
            outbox.send(ServerMessage::End { id }).await
        }
    }
}
