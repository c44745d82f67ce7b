//! A TCP proxy that injects link faults: black holes, resets, delays and half-open connections.
//!
//! The proxy runs on its own thread, so traffic continues even if a test blocks its runtime or pauses its
//! clock. Data on different connections is reordered when the delays differ ([`Proxy::jitter`]). The proxy
//! never reorders or duplicates data within one connection, because TCP would hide such faults on a real
//! network.

use std::{
    fs::File,
    future, io,
    net::SocketAddr,
    num::NonZeroUsize,
    os::fd::AsFd,
    path::Path,
    pin::pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
        mpsc::sync_channel,
    },
    thread,
    time::Duration,
};

use anyhow::{Context, Result, anyhow};
use rustix::{
    net::Shutdown,
    thread::{LinkNameSpaceType, move_into_link_name_space},
};
use tokio::{
    net::{TcpListener, TcpStream},
    runtime::{Builder, Handle, Runtime},
    sync::{mpsc, oneshot, watch},
    task::{JoinHandle, JoinSet},
    time::{Instant, sleep, sleep_until},
};

use crate::ports::Port;

/// Bytes moved at once.
const CHUNK: usize = 16 * 1024;

/// Chunks in flight per direction: what a network would hold in its buffers.
const IN_FLIGHT: usize = 64;

/// A throttled link sends this many pieces per second.
const PIECES: u32 = 100;

/// Which way the bytes go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From the client under test to the server.
    ToServer,
    /// From the server to the client under test.
    ToClient,
}

/// Which end gets a reset when the link [forgets](Proxy::forget) a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Told {
    /// Neither: both ends still consider it open.
    #[default]
    Nobody,
    /// The client gets a reset.
    Client,
    /// The server gets a reset.
    Server,
}

/// What a proxy has received in one direction, over all its connections.
#[derive(Clone, Copy, Debug)]
pub struct Traffic {
    /// The number of reads. A message that is sent after the response to the previous one is at least one chunk.
    pub chunks: u64,
    /// Their total size.
    pub bytes: u64,
}

#[derive(Debug, Default)]
struct Counters {
    disturbed: AtomicU64,
    /// The next two are indexed by [`Direction`].
    chunks: [AtomicU64; 2],
    bytes: [AtomicU64; 2],
}

/// A listening port in front of one server.
///
/// ```no_run
/// # async fn demo() -> anyhow::Result<()> {
/// use testkit::proxy::Proxy;
///
/// let proxy = Proxy::to("127.0.0.1:2379").await?;
/// // … connect the client under test to `proxy.endpoint()` …
/// proxy.sever(); // a pulled cable: what is open stays open and silent, what is new hangs
/// proxy.heal().await?; // what was held back arrives
/// proxy.cut().await?; // a dead host that is back on the network: resets, then refusals
/// proxy.heal().await?; // listening again, on the same port
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Proxy {
    port: Port,
    link: watch::Sender<Link>,
    counters: Arc<Counters>,
    commands: mpsc::Sender<Command>,
}

impl Proxy {
    /// Listens on a free port and forwards to `upstream` (`host:port`), which need not be up yet.
    ///
    /// # Errors
    /// When no port is free.
    pub async fn to(upstream: &str) -> Result<Self> {
        Self::at(&ProxyThread::shared()?, Port::lease()?, upstream).await
    }

    /// The same on that thread and port.
    ///
    /// # Errors
    /// When the port is taken.
    pub async fn at(thread: &ProxyThread, port: Port, upstream: &str) -> Result<Self> {
        let (link, counters) = (watch::Sender::new(Link::default()), Arc::default());
        let (commands, inbox) = mpsc::channel(1);
        let address = port.address();
        let listener = thread.spawn(bind(address)).await?;
        let listener = listener.with_context(|| format!("cannot listen on {address}"))?;
        thread.spawn(serve(listener, upstream.to_owned(), link.clone(), Arc::clone(&counters), inbox));
        Ok(Self { port, link, counters, commands })
    }

    /// Where the client under test connects to.
    pub fn address(&self) -> SocketAddr {
        self.port.address()
    }

    /// The same as text: `127.0.0.1:<port>`.
    pub fn endpoint(&self) -> String {
        self.address().to_string()
    }

    /// Turns the link into a black hole, both ways. Open connections stay open, and after this call not one of their bytes
    /// passes; new ones are accepted and hang. What is held back arrives after [`heal`](Self::heal).
    pub fn sever(&self) {
        self.sever_one_way(Direction::ToServer);
        self.sever_one_way(Direction::ToClient);
    }

    /// The same in one direction. New connections hang: no handshake completes over half a link.
    pub fn sever_one_way(&self, direction: Direction) {
        self.change(direction, |flow| flow.severed = true);
    }

    /// Delivers every byte of that direction `delay` later, in order and at full bandwidth; zero ends it.
    pub fn delay(&self, direction: Direction, delay: Duration) {
        self.change(direction, |flow| flow.delay = delay);
    }

    /// Delivers each chunk of bytes of that direction up to `most` later, on top of the [delay](Self::delay): those of
    /// different connections overtake each other.
    pub fn jitter(&self, direction: Direction, most: Duration) {
        self.change(direction, |flow| flow.jitter = most);
    }

    /// Limits that direction, so that two messages that were sent together arrive apart; zero ends it.
    pub fn throttle(&self, direction: Direction, bytes_per_second: usize) {
        self.change(direction, |flow| flow.rate = NonZeroUsize::new(bytes_per_second));
    }

    /// Like a wrong MTU: a connection stalls in that direction at its first write of more than `bytes`.
    pub fn drop_above(&self, direction: Direction, bytes: usize) {
        self.change(direction, |flow| flow.largest = Some(bytes));
    }

    fn change(&self, direction: Direction, change: impl FnOnce(&mut Flow)) {
        self.link.send_modify(|link| change(&mut link.flows[direction as usize]));
    }

    /// Drops every open connection, like a firewall that has lost its state. An end that gets no reset still considers
    /// the connection open until [`heal`](Self::heal) resets it. New connections work.
    pub fn forget(&self, told: Told) {
        self.link.send_modify(|link| {
            link.forgotten += 1;
            link.told = told;
        });
    }

    /// The number of chunks and connections affected by a fault so far.
    pub fn disturbed(&self) -> u64 {
        self.counters.disturbed.load(Ordering::Relaxed)
    }

    /// The traffic so far.
    pub fn traffic(&self, direction: Direction) -> Traffic {
        let read = |counts: &[AtomicU64; 2]| counts[direction as usize].load(Ordering::Relaxed);
        Traffic { chunks: read(&self.counters.chunks), bytes: read(&self.counters.bytes) }
    }

    /// Resets every connection and refuses new ones from now on.
    ///
    /// # Errors
    /// When the proxy's thread has died.
    pub async fn cut(&self) -> Result<()> {
        let (done, answer) = oneshot::channel();
        self.command(Command::Cut(done)).await?;
        Ok(answer.await?)
    }

    /// Forwards new connections to another server, as after a change of a DNS record. Open connections stay where they are.
    ///
    /// # Errors
    /// When the proxy's thread has died.
    pub async fn redirect(&self, upstream: &str) -> Result<()> {
        self.command(Command::Redirect(upstream.to_owned())).await
    }

    /// Ends all faults.
    ///
    /// # Errors
    /// When the port cannot be listened on again.
    pub async fn heal(&self) -> Result<()> {
        self.link.send_modify(|link| {
            // Keep the two counters, so that connections that were cut stay closed, and reset the forgotten
            // connections.
            let Link { cuts, forgotten, .. } = *link;
            *link = Link { cuts, forgotten, reset_below: forgotten, ..Link::default() };
        });
        let (done, answer) = oneshot::channel();
        self.command(Command::Listen(self.address(), done)).await?;
        answer.await?.with_context(|| format!("cannot listen on {} again", self.address()))
    }

    async fn command(&self, command: Command) -> Result<()> {
        self.commands.send(command).await.map_err(|_| anyhow!("the proxy has ended"))
    }
}

/// A thread with a runtime. Its proxies end with it.
#[derive(Debug)]
pub struct ProxyThread {
    handle: Handle,
    /// Ends the thread when it is dropped.
    _end: Option<oneshot::Sender<()>>,
}

impl ProxyThread {
    /// The shared thread for this process's own network namespace.
    pub(crate) fn shared() -> Result<Self> {
        static RUNTIME: OnceLock<Result<Runtime, String>> = OnceLock::new();
        let start = || {
            let mut builder = Builder::new_multi_thread();
            let runtime = builder.worker_threads(1).thread_name("testkit-proxy").enable_all().build();
            runtime.map_err(|error| error.to_string())
        };
        let runtime = RUNTIME.get_or_init(start).as_ref();
        let runtime = runtime.map_err(|error| anyhow!("no runtime for the proxies: {error}"))?;
        Ok(Self { handle: runtime.handle().clone(), _end: None })
    }

    /// A thread in that network namespace (`/proc/<pid>/ns/net`).
    ///
    /// # Errors
    /// If the namespace cannot be entered.
    pub fn inside(namespace: &Path) -> Result<Self> {
        let file = File::open(namespace).with_context(|| format!("cannot open {}", namespace.display()))?;
        let (end, ended) = oneshot::channel::<()>();
        let (sender, started) = sync_channel(1);
        // Only the calling thread enters the namespace, so the runtime must be single-threaded.
        let enter = move || -> Result<Runtime> {
            move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))?;
            Ok(Builder::new_current_thread().enable_all().build()?)
        };
        thread::Builder::new().name("testkit-proxy".into()).spawn(move || match enter() {
            Ok(runtime) => {
                let _ = sender.send(Ok(runtime.handle().clone()));
                let _ = runtime.block_on(ended);
            }
            Err(error) => drop(sender.send(Err(error))),
        })?;
        let handle = started.recv().context("the proxies' thread has died")?;
        Ok(Self { handle: handle.context("cannot enter a network namespace")?, _end: Some(end) })
    }

    fn spawn<F>(&self, task: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send,
    {
        self.handle.spawn(task)
    }
}

/// The present state of the link.
///
/// It lives in a `watch` channel. A connection writes to its socket only while it holds the channel's read lock, so
/// once a change has been made, no byte passes under the old state.
#[derive(Clone, Copy, Debug, Default)]
struct Link {
    /// By [`Direction`].
    flows: [Flow; 2],
    /// The number of cuts. A connection ends when this differs from its value at accept time.
    cuts: u64,
    /// The number of `forget` calls. Connections accepted at a lower count carry nothing.
    forgotten: u64,
    told: Told,
    /// Connections accepted while `forgotten` was below this are reset.
    reset_below: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Flow {
    severed: bool,
    delay: Duration,
    jitter: Duration,
    /// Bytes a second.
    rate: Option<NonZeroUsize>,
    /// The largest chunk that passes, in bytes.
    largest: Option<usize>,
}

/// One connection over the link.
#[derive(Clone)]
struct Connection {
    link: watch::Receiver<Link>,
    /// The counts of cuts and of `forget` when it was accepted.
    cuts: u64,
    forgotten: u64,
    counters: Arc<Counters>,
}

impl Connection {
    fn is_over(&self, link: &Link) -> bool {
        link.cuts != self.cuts || self.forgotten < link.reset_below
    }

    fn is_forgotten(&self, link: &Link) -> bool {
        link.forgotten != self.forgotten
    }

    fn carries(&self, link: &Link, direction: Direction) -> bool {
        !link.flows[direction as usize].severed && !self.is_forgotten(link)
    }

    async fn until(self, reached: impl Fn(&Self, &Link) -> bool) -> Link {
        let link = self.link.clone().wait_for(|link| reached(&self, link)).await.map(|link| *link);
        // A dropped proxy ends its connections anyway.
        link.unwrap_or_default()
    }

    /// Waits until bytes may pass in `direction`, then runs `act` under the read lock, so that no fault begins
    /// meanwhile.
    async fn if_open<T>(&mut self, direction: Direction, act: impl FnOnce() -> T) -> io::Result<T> {
        let this = self.clone();
        let open =
            self.link.wait_for(|link| this.carries(link, direction)).await.map_err(io::Error::other)?;
        let done = act();
        drop(open);
        Ok(done)
    }

    /// When a chunk that comes in now is due.
    fn due(&self, direction: Direction) -> Instant {
        let link = self.link.borrow();
        let Flow { delay, jitter, rate, .. } = link.flows[direction as usize];
        if !self.carries(&link, direction) || !delay.is_zero() || !jitter.is_zero() || rate.is_some() {
            self.counters.disturbed.fetch_add(1, Ordering::Relaxed);
        }
        let jitter = if jitter.is_zero() { jitter } else { rand::random_range(Duration::ZERO..=jitter) };
        Instant::now() + delay + jitter
    }

    /// Forwards until either end closes, or the link is cut or forgets the connection.
    async fn run(mut self, client: TcpStream, upstream: String) {
        let mut over = pin!(self.clone().until(Self::is_over));
        let server = tokio::select! {
            biased;
            _ = &mut over => Err(io::ErrorKind::ConnectionReset.into()),
            server = self.dial(&upstream) => server,
        };
        let Ok(server) = server else { return reset(&client) };
        let outcome = tokio::select! {
            biased;
            _ = &mut over => Err(io::ErrorKind::ConnectionReset.into()),
            link = self.clone().until(Self::is_forgotten) => {
                self.counters.disturbed.fetch_add(1, Ordering::Relaxed);
                reset(&client);
                reset(&server);
                // Drop, and so reset, the socket of the notified end. The other end's socket stays open and unread.
                let mut kept = vec![(Told::Server, client), (Told::Client, server)];
                kept.retain(|(other, _)| link.told == Told::Nobody || link.told == *other);
                over.await;
                return drop(kept);
            }
            outcome = self.exchange(&client, &server) => outcome,
        };
        if outcome.is_err() {
            // What broke one side must reach the other as a reset, not as an orderly end.
            reset(&client);
            reset(&server);
        }
    }

    async fn dial(&mut self, upstream: &str) -> io::Result<TcpStream> {
        let is_whole = |link: &Link| link.flows.iter().all(|flow| !flow.severed);
        self.link.wait_for(is_whole).await.map_err(io::Error::other)?;
        let server = TcpStream::connect(upstream).await?;
        // Nagle's algorithm would delay small messages and look like a slow server.
        server.set_nodelay(true)?;
        Ok(server)
    }

    async fn exchange(&self, client: &TcpStream, server: &TcpStream) -> io::Result<()> {
        client.set_nodelay(true)?;
        let up = self.clone().one_way(client, server, Direction::ToServer);
        let down = self.clone().one_way(server, client, Direction::ToClient);
        tokio::try_join!(up, down).map(drop)
    }

    async fn one_way(self, from: &TcpStream, to: &TcpStream, direction: Direction) -> io::Result<()> {
        let (send, receive) = mpsc::channel(IN_FLIGHT);
        let collect = self.clone().collect(from, send, direction);
        tokio::try_join!(collect, self.deliver(to, receive, direction)).map(drop)
    }

    /// Reads chunks, each with the time it is due; an empty one is the end of the stream.
    async fn collect(
        self,
        from: &TcpStream,
        chunks: mpsc::Sender<(Instant, Vec<u8>)>,
        way: Direction,
    ) -> io::Result<()> {
        let mut buffer = vec![0; CHUNK];
        loop {
            from.readable().await?;
            let count = match from.try_read(&mut buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
                outcome => outcome?,
            };
            self.counters.chunks[way as usize].fetch_add(1, Ordering::Relaxed);
            self.counters.bytes[way as usize].fetch_add(count as u64, Ordering::Relaxed);
            let sent = chunks.send((self.due(way), buffer[..count].to_vec())).await;
            if count == 0 || sent.is_err() {
                return Ok(());
            }
        }
    }

    async fn deliver(
        mut self,
        to: &TcpStream,
        mut chunks: mpsc::Receiver<(Instant, Vec<u8>)>,
        way: Direction,
    ) -> io::Result<()> {
        while let Some((due, bytes)) = chunks.recv().await {
            // A chunk that is due earlier than its predecessor still follows it, which preserves the order.
            sleep_until(due).await;
            let fits = |link: &Link| link.flows[way as usize].largest.is_none_or(|most| bytes.len() <= most);
            self.link.wait_for(fits).await.map_err(io::Error::other)?;
            let mut rest = bytes.as_slice();
            while !rest.is_empty() {
                to.writable().await?;
                let rate = self.link.borrow().flows[way as usize].rate;
                let piece =
                    rate.map_or(rest.len(), |rate| rest.len().min(rate.get().div_ceil(PIECES as usize)));
                match self.if_open(way, || to.try_write(&rest[..piece])).await? {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    written => rest = &rest[written?..],
                }
                if rate.is_some() {
                    sleep(Duration::from_secs(1) / PIECES).await;
                }
            }
            if bytes.is_empty() {
                // The peer may have gone by itself.
                self.if_open(way, || rustix::net::shutdown(to, Shutdown::Write).ok()).await?;
            }
        }
        Ok(())
    }
}

/// Makes the next close send a reset and discard unsent bytes.
fn reset(stream: &TcpStream) {
    let _ = stream.set_zero_linger();
}

/// A command to the task that owns the listener.
enum Command {
    /// Stop listening and end all connections.
    Cut(oneshot::Sender<()>),
    /// Forward new connections to this server.
    Redirect(String),
    /// Listen again, if not already listening.
    Listen(SocketAddr, oneshot::Sender<io::Result<()>>),
}

/// Binds with retries: a forked child holds all of this process's sockets until it calls `exec`.
async fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let mut tries = 100;
    loop {
        match TcpListener::bind(address).await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && tries > 0 => tries -= 1,
            bound => return bound,
        }
        sleep(Duration::from_millis(5)).await;
    }
}

/// Runs until the proxy is dropped; its connections end with it.
async fn serve(
    listener: TcpListener,
    mut upstream: String,
    link: watch::Sender<Link>,
    counters: Arc<Counters>,
    mut commands: mpsc::Receiver<Command>,
) {
    let mut listener = Some(listener);
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            command = commands.recv() => match command {
                None => return,
                Some(Command::Redirect(server)) => upstream = server,
                Some(Command::Cut(done)) => {
                    // Close the listener first, or a client that reconnects at once would be accepted and survive the
                    // cut.
                    listener = None;
                    link.send_modify(|link| link.cuts += 1);
                    while connections.join_next().await.is_some() {}
                    let _ = done.send(());
                }
                Some(Command::Listen(address, done)) => {
                    let outcome = match listener {
                        Some(_) => Ok(()),
                        None => bind(address).await.map(|bound| listener = Some(bound)),
                    };
                    let _ = done.send(outcome);
                }
            },
            Some(client) = accept(listener.as_ref()) => {
                // The counts are read here, not when the task first runs: a cut may come in between.
                let Link { cuts, forgotten, .. } = *link.borrow();
                let connection = Connection { link: link.subscribe(), cuts, forgotten, counters: counters.clone() };
                connections.spawn(connection.run(client, upstream.clone()));
            }
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn accept(listener: Option<&TcpListener>) -> Option<TcpStream> {
    match listener {
        // Ignore a connection that died in the backlog.
        Some(listener) => listener.accept().await.ok().map(|(stream, _)| stream),
        None => future::pending().await,
    }
}

#[cfg(test)]
mod tests;
