//! Multiplexes all watches of a coordinator over one gRPC stream, with heartbeats and reconnection.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use election_core::backend::{ErrorExt, align_down, should_log};
use election_core::{Backoff, Error, ErrorKind, Operation, Result};
use etcd_client::{
    Error as EtcdError, EventType, KeyValue, WatchFilterType, WatchOptions, WatchRequestSender,
    WatchResponse, WatchResponseStream,
};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use crate::error::{self, NO_USER};
use crate::lag::lags;
use crate::requests::MAX_RESPONSE_BYTES;
use crate::servers::Servers;

/// What to watch.
#[derive(Debug, Clone)]
pub(crate) struct WatchSpec {
    pub(crate) key: Vec<u8>,
    pub(crate) range: KeyRange,
    /// The start revision; 0 means "from now on".
    ///
    /// etcd serves a past revision from a catch-up loop that runs only every 100 ms. Starting at the current
    /// revision avoids that delay, but the watcher must then read the current state after each
    /// [`WatchEvent::Watching`].
    pub(crate) from: i64,
    pub(crate) deletes_only: bool,
}

/// The keys that a watch covers, starting at its key.
#[derive(Debug, Clone)]
pub(crate) enum KeyRange {
    /// Only the watch's key.
    Key,
    /// All keys that have the watch's key as a prefix.
    Prefix,
    /// All keys up to and including the given key. Events are in revision order within one watch, but not
    /// across watches.
    Through(Vec<u8>),
}

impl WatchSpec {
    fn options(&self, id: i64, from: i64) -> WatchOptions {
        let mut options = WatchOptions::new().with_watch_id(id).with_start_revision(from);
        options = match &self.range {
            KeyRange::Key => options,
            KeyRange::Prefix => options.with_prefix(),
            // The range end is exclusive, so use the next possible key.
            KeyRange::Through(last) => options.with_range([last.as_slice(), &[0]].concat()),
        };
        if self.deletes_only {
            options = options.with_filters([WatchFilterType::NoPut]);
        }
        options
    }
}

/// What a watcher receives.
#[derive(Debug, Clone)]
pub(crate) enum WatchEvent {
    /// The watch is established, and reports every change after this revision. Sent again after an interruption;
    /// changes during the interruption are not reported.
    Watching(i64),
    Changes(Vec<Change>),
    /// The stream broke and is being reopened.
    Interrupted,
    /// The revision that the watch needs next was compacted, which ends the watch. Read the current state and start a
    /// new watch.
    Compacted,
    /// The server denied the watch, or cannot serve our watches at all. The watch has ended, unless it was
    /// started with `watch_passively`, in which case it is retried on the next stream.
    Refused(Error),
}

/// A change of one key.
#[derive(Debug, Clone)]
pub(crate) struct Change {
    pub(crate) key: Vec<u8>,
    /// The revision of the change.
    pub(crate) revision: i64,
    /// `None` if the key was deleted.
    pub(crate) put: Option<Put>,
}

/// The state of a key after a put.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Put {
    pub(crate) created: i64,
    pub(crate) value: Bytes,
}

impl From<&KeyValue> for Put {
    fn from(kv: &KeyValue) -> Self {
        Self { created: kv.create_revision(), value: Bytes::copy_from_slice(kv.value()) }
    }
}

fn changes(response: &WatchResponse) -> Vec<Change> {
    let change = |event: &etcd_client::Event| {
        let kv = event.kv()?;
        let put = match event.event_type() {
            EventType::Put => Some(Put::from(kv)),
            EventType::Delete => None,
        };
        Some(Change { key: kv.key().to_vec(), revision: kv.mod_revision(), put })
    };
    response.events().iter().filter_map(change).collect()
}

/// A watch ends after this many consecutive denials. A single denial is not conclusive: older servers also answer a
/// stale auth token with "permission denied", and a refreshed token goes stale again if etcd's users change once more.
const MAX_REFUSALS: u8 = 5;

/// Receives a watcher's events. It runs on the stream's task, so it must not block.
type Sink = Box<dyn FnMut(WatchEvent) + Send + Sync>;

enum Command {
    Watch(i64, Box<Watch>),
    Cancel(i64),
}

/// A handle to the stream's task, which ends when all handles and watch guards are dropped.
#[derive(Clone)]
pub(crate) struct Watches {
    commands: mpsc::UnboundedSender<Command>,
    ids: Arc<AtomicI64>,
}

/// Cancels its watch when dropped.
pub(crate) struct WatchGuard {
    id: i64,
    commands: mpsc::UnboundedSender<Command>,
}

impl Drop for WatchGuard {
    fn drop(&mut self) {
        let _ = self.commands.send(Command::Cancel(self.id));
    }
}

impl Watches {
    /// Starts the task. `heartbeat` is the interval between progress requests, and also the request timeout.
    pub(crate) fn start(servers: Arc<Servers>, heartbeat: Duration) -> Self {
        let (commands, received) = mpsc::unbounded_channel();
        let task = Task {
            servers,
            heartbeat,
            received,
            watches: BTreeMap::new(),
            unacknowledged: VecDeque::new(),
            refused: Vec::new(),
            stream: None,
        };
        tokio::spawn(task.run());
        // We choose the watch ids, which etcd supports from 3.4 on. An id of 0 would let the server choose.
        Self { commands, ids: Arc::new(AtomicI64::new(1)) }
    }

    pub(crate) fn watch(
        &self,
        spec: WatchSpec,
        sink: impl FnMut(WatchEvent) + Send + Sync + 'static,
    ) -> WatchGuard {
        self.add(Watch::new(spec, Box::new(sink)))
    }

    /// Starts a passive watch, which uses the stream only while the stream is open for other watches. A
    /// passive watch never causes a stream to be opened, checked or replaced. If the server denies the watch,
    /// it is requested again on the next stream. That also covers a denial caused by a stale auth token: the
    /// next ordinary watch is denied too, which refreshes the token and replaces the stream.
    pub(crate) fn watch_passively(
        &self,
        spec: WatchSpec,
        sink: impl FnMut(WatchEvent) + Send + Sync + 'static,
    ) -> WatchGuard {
        self.add(Watch { is_passive: true, ..Watch::new(spec, Box::new(sink)) })
    }

    fn add(&self, watch: Watch) -> WatchGuard {
        let id = self.ids.fetch_add(1, Ordering::Relaxed);
        let _ = self.commands.send(Command::Watch(id, Box::new(watch)));
        WatchGuard { id, commands: self.commands.clone() }
    }
}

struct Watch {
    spec: WatchSpec,
    sink: Sink,
    /// The first revision that has not been delivered yet; 0 if unknown.
    next: i64,
    /// How often the server has denied the watch since it last accepted it.
    refusals: u8,
    /// See [`Watches::watch_passively`].
    is_passive: bool,
}

impl Watch {
    fn new(spec: WatchSpec, sink: Sink) -> Self {
        Self { next: spec.from, spec, sink, refusals: 0, is_passive: false }
    }
}

struct Task {
    servers: Arc<Servers>,
    heartbeat: Duration,
    received: mpsc::UnboundedReceiver<Command>,
    /// The watches, by id. A `BTreeMap` shrinks, whereas a hash map would keep its peak capacity. The values
    /// are boxed, because a B-tree node reserves room for eleven of them.
    watches: BTreeMap<i64, Box<Watch>>,
    /// Watches requested on the current stream and not acknowledged yet, in request order.
    unacknowledged: VecDeque<i64>,
    /// Watches denied on the current stream, with the reasons.
    refused: Vec<(i64, String)>,
    stream: Option<Stream>,
}

impl Task {
    async fn run(mut self) {
        let mut backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(500));
        // For each server, how many attempts in a row to open a stream have failed because of credentials or TLS.
        let mut refusals = vec![0_u64; self.servers.len()];
        loop {
            // Open the stream when the first watch needs it. It stays open when there are no watches.
            if self.stream.is_none() && self.is_idle() {
                let Some(command) = self.received.recv().await else { return };
                self.apply(command);
                continue;
            }
            let outcome = if self.stream.is_none() {
                let server = self.servers.preferred();
                let opened = self.open(server).await;
                refusals[server] = match &opened {
                    Err(error)
                        if error.kind() == ErrorKind::PermissionDenied || error::is_tls_failure(error) =>
                    {
                        refusals[server] + 1
                    }
                    Err(_) => {
                        // This server is unreachable. Once it is back, it may accept the watches that another
                        // server has denied, so reset the watches' denial counts.
                        self.watches.values_mut().for_each(|watch| watch.refusals = 0);
                        0
                    }
                    Ok(_) => 0,
                };
                if opened.is_ok() {
                    refusals.fill(0);
                }
                opened
            } else {
                self.serve(&mut backoff).await
            };
            match outcome {
                Ok(Step::Opened) => {}
                // Every server has failed twice in a row because of credentials or TLS, so end the watches.
                Err(error) if refusals.iter().all(|refusals| *refusals >= 2) => {
                    self.refuse_all(&error);
                    refusals.fill(0);
                }
                Ok(Step::Finished) => return,
                Err(error) => {
                    tracing::debug!(%error, "the etcd watch stream failed, reconnecting");
                    self.interrupt();
                    if !self.pause(backoff.next_delay()).await {
                        return;
                    }
                }
            }
        }
    }

    /// Returns `true` if no watch needs the stream. Watches started with `watch_passively` do not count.
    fn is_idle(&self) -> bool {
        self.watches.values().all(|watch| watch.is_passive)
    }

    /// Sleeps while accepting commands. Returns `false` if the task should end.
    async fn pause(&mut self, delay: Duration) -> bool {
        let delay = sleep(delay);
        tokio::pin!(delay);
        loop {
            tokio::select! {
                () = &mut delay => return true,
                command = self.received.recv() => match command {
                    Some(command) => self.apply(command),
                    None => return false,
                },
            }
        }
    }

    fn apply(&mut self, command: Command) {
        match command {
            Command::Watch(id, watch) => {
                self.watches.insert(id, watch);
            }
            Command::Cancel(id) => {
                self.watches.remove(&id);
            }
        }
    }

    fn interrupt(&mut self) {
        self.unacknowledged.clear();
        self.refused.clear();
        for watch in self.watches.values_mut() {
            // Resume from the current revision, and let the watcher read what it missed. That is one request, whereas
            // replaying the history could mean hours of changes.
            watch.next = 0;
            (watch.sink)(WatchEvent::Interrupted);
        }
    }

    /// Opens a stream and requests every watch on it.
    async fn open(&mut self, server: usize) -> Result<Step> {
        let mut watches = self.watches.iter();
        let Some((&id, first)) = watches.next() else { return Ok(Step::Opened) };
        let options = first.spec.options(id, first.next);
        self.unacknowledged.clear();
        let stream = Stream::open(&self.servers, server, self.heartbeat, &first.spec.key, options).await?;
        self.unacknowledged.push_back(id);
        for (&id, watch) in watches {
            self.unacknowledged.push_back(id);
            stream.request(Request::Watch(watch.spec.key.clone(), watch.spec.options(id, watch.next)));
        }
        self.stream = Some(stream);
        Ok(Step::Opened)
    }

    /// Serves the open stream until it breaks.
    async fn serve(&mut self, backoff: &mut Backoff) -> Result<Step> {
        let Some(mut stream) = self.stream.take() else { return Ok(Step::Opened) };
        let tick = sleep(Duration::ZERO);
        tokio::pin!(tick);
        let server = stream.server;
        let opened = Instant::now();
        let mut reconnected = stream.reconnected.clone();
        let mut lag_check = FuturesUnordered::new();
        let result = loop {
            tokio::select! {
                Some(true) = lag_check.next() => {
                    let why = format!("{} does not keep up with its cluster", self.servers.name(server));
                    if should_log(&why) {
                        tracing::warn!("etcd: {why}, watching through another server");
                    }
                    break Err(error::new(ErrorKind::Timeout, Operation::Observe).with_source(why));
                }
                _ = reconnected.changed() => {
                    break Err(error::new(ErrorKind::Unavailable, Operation::Observe).with_source("the connections were replaced"));
                }
                response = stream.next() => match response {
                    Ok(response) => {
                        if let Err(error) = self.dispatch(&stream, &response) {
                            break Err(error);
                        }
                        // Retrying a denied watch reopens the stream. Wait until all other watches are
                        // acknowledged first, or they might never be established.
                        if self.unacknowledged.is_empty()
                            && !self.refused.is_empty()
                            && let Err(error) = self.retry_denied().await
                        {
                            break Err(error);
                        }
                    }
                    Err(error) => break Err(error),
                },
                command = self.received.recv() => {
                    let Some(command) = command else { break Ok(Step::Finished) };
                    self.forward(&mut stream, command);
                }
                () = &mut tick => {
                    tick.set(sleep(align_down(self.heartbeat)));
                    // An idle stream sends no heartbeats, so restart the heartbeat timeout.
                    let Some(watch) = self.watches.values().find(|watch| !watch.is_passive) else {
                        stream.reset_heartbeat();
                        lag_check.clear();
                        continue;
                    };
                    if let Err(error) = stream.heartbeat(self.heartbeat) {
                        break Err(error);
                    }
                    if lag_check.is_empty() {
                        let (key, delivered) = (watch.spec.key.clone(), stream.revision.subscribe());
                        lag_check.push(lags(self.servers.clone(), server, self.heartbeat * 2, key, delivered));
                    }
                }
            }
        };
        if result.is_err() {
            self.servers.fail_over(server);
        }
        // Reset the backoff only if the stream stayed up for a while. An acknowledgement is not enough,
        // because even a stream that keeps failing delivers its first acknowledgements.
        if opened.elapsed() >= self.heartbeat {
            backoff.reset();
        }
        result
    }

    fn forward(&mut self, stream: &mut Stream, command: Command) {
        match &command {
            Command::Watch(id, watch) => {
                let key = watch.spec.key.clone();
                let options = watch.spec.options(*id, watch.next);
                self.unacknowledged.push_back(*id);
                // No heartbeats were sent while the stream was idle, so the server's silence until now is not
                // a failure.
                if self.is_idle() {
                    stream.reset_heartbeat();
                }
                self.apply(command);
                stream.request(Request::Watch(key, options));
            }
            Command::Cancel(id) => {
                if self.watches.remove(id).is_some() {
                    stream.request(Request::Cancel(*id));
                }
            }
        }
    }

    /// Delivers a response to its watcher.
    fn dispatch(&mut self, stream: &Stream, response: &WatchResponse) -> Result<()> {
        self.servers.check_header(stream.server, response.header(), Operation::Observe)?;
        let id = response.watch_id();
        if response.canceled() {
            return self.cancelled(stream, id, response);
        }
        if response.created() {
            self.answered(id);
        }
        if id == 0 && response.created() {
            return Err(self.reject_server_ids());
        }
        // A progress notification, or a response for a watch that has been cancelled.
        let Some(watch) = self.watches.get_mut(&id) else { return Ok(()) };
        if response.created() {
            let revision = response.header().map_or(0, etcd_client::ResponseHeader::revision);
            if watch.next == 0 {
                watch.next = revision + 1;
            }
            watch.refusals = 0;
            (watch.sink)(WatchEvent::Watching(revision));
            return Ok(());
        }
        let mut changes = changes(response);
        // On a new stream the server may repeat part of a revision.
        changes.retain(|change| change.revision >= watch.next);
        if let Some(last) = changes.last() {
            watch.next = last.revision + 1;
            (watch.sink)(WatchEvent::Changes(changes));
        }
        Ok(())
    }

    /// Removes a watch from `unacknowledged`. The queue may hold thousands of watches, but they are usually
    /// answered in order, so try the front first.
    fn answered(&mut self, id: i64) {
        if self.unacknowledged.front() == Some(&id) {
            self.unacknowledged.pop_front();
        } else {
            self.unacknowledged.retain(|unacknowledged| *unacknowledged != id);
        }
    }

    fn cancelled(&mut self, stream: &Stream, id: i64, response: &WatchResponse) -> Result<()> {
        // Some etcd versions send a denial with the watch id -1. Responses arrive in request order, so the
        // denial belongs to the oldest unacknowledged watch.
        let id = if id < 0 { self.unacknowledged.front().copied().unwrap_or(id) } else { id };
        self.answered(id);
        // If we no longer know the id, the server is only confirming that we cancelled that watch.
        let Some(watch) = self.watches.get_mut(&id) else { return Ok(()) };
        if response.compact_revision() > 0 {
            (watch.sink)(WatchEvent::Compacted);
            self.watches.remove(&id);
            // Cancel the compacted watch explicitly. Newer servers keep it among their unsynced watchers, and
            // ignore progress requests while any watcher is unsynced.
            stream.request(Request::Cancel(id));
            return Ok(());
        }
        let reason = response.cancel_reason();
        if ["permission denied", "auth", NO_USER].iter().any(|words| reason.contains(words)) {
            if watch.is_passive {
                (watch.sink)(denied(reason.to_owned()));
            } else {
                self.refused.push((id, reason.to_owned()));
            }
            return Ok(());
        }
        Err(error::new(ErrorKind::Unavailable, Operation::Observe).with_message(reason.to_owned()))
    }

    /// Handles denied watches. Refreshes the auth tokens, which may be stale, and ends the watches that were denied
    /// too often. If any denied watches remain, returns an error, which causes them to be retried on a new
    /// stream.
    async fn retry_denied(&mut self) -> Result<()> {
        let credentials_valid = self.servers.refresh_tokens(self.heartbeat, Instant::now()).await;
        let mut again = None;
        for (id, reason) in std::mem::take(&mut self.refused) {
            let Some(watch) = self.watches.get_mut(&id) else { continue };
            // An error about the auth token ("invalid auth token", "revision of auth store is old") counts as
            // a denial only if the token refresh was rejected too.
            let refused = ["permission denied", NO_USER].iter().any(|words| reason.contains(words));
            watch.refusals += u8::from(refused || !credentials_valid);
            if watch.refusals == MAX_REFUSALS {
                (watch.sink)(denied(reason));
                self.watches.remove(&id);
            } else {
                again = Some(reason);
            }
        }
        let error = |reason| error::new(ErrorKind::PermissionDenied, Operation::Observe).with_message(reason);
        again.map_or(Ok(()), |reason: String| Err(error(reason)))
    }

    /// Ends all watches with this error, except those started with `watch_passively`.
    fn refuse_all(&mut self, error: &Error) {
        self.watches.retain(|_, watch| {
            if !watch.is_passive {
                (watch.sink)(WatchEvent::Refused(error.clone()));
            }
            watch.is_passive
        });
    }

    /// Ends all watches because the server ignores our watch ids. Responses could not be routed: waiters would miss
    /// events, and observers would get those of other elections.
    fn reject_server_ids(&mut self) -> Error {
        self.servers.has_grpc_proxy.store(true, Ordering::Relaxed);
        let reason = "the server ignores client-assigned watch ids, as `etcd grpc-proxy` and etcd before 3.4 do: \
                      connect directly to etcd 3.4 or later";
        let error =
            error::new(ErrorKind::InvalidConfig, Operation::Observe).with_message(reason).into_final();
        self.refuse_all(&error);
        error
    }
}

fn denied(reason: String) -> WatchEvent {
    WatchEvent::Refused(error::new(ErrorKind::PermissionDenied, Operation::Observe).with_source(reason))
}

/// The outcome of a successful step of the task.
enum Step {
    Opened,
    Finished,
}

enum Request {
    Watch(Vec<u8>, WatchOptions),
    Cancel(i64),
    Progress,
}

/// An open stream.
struct Stream {
    server: usize,
    /// Feeds a separate sending task. Under flow control, a send can block until we read responses, so reading must
    /// never wait for writing.
    requests: mpsc::UnboundedSender<Request>,
    responses: WatchResponseStream,
    last_response: Instant,
    /// The server's revision, according to the last response.
    revision: watch::Sender<i64>,
    /// Changes if the connections have been replaced since this stream began to open.
    reconnected: watch::Receiver<()>,
}

impl Stream {
    /// Opens a stream on `server`, with a first watch.
    async fn open(
        servers: &Servers,
        server: usize,
        timeouts: Duration,
        key: &[u8],
        options: WatchOptions,
    ) -> Result<Self> {
        let reconnected = servers.reconnected.subscribe();
        let opened = servers
            .call_at(server, Operation::Observe, timeouts, |client| {
                let mut client = client.watch_client().max_decoding_message_size(MAX_RESPONSE_BYTES);
                let key = key.to_vec();
                let options = options.clone();
                async move { client.watch(key, Some(options)).await }
            })
            .await;
        let (sender, responses) = opened.inspect_err(|_| servers.fail_over(server))?.split();
        let (requests, queue) = mpsc::unbounded_channel();
        tokio::spawn(send(sender, queue));
        Ok(Self {
            server,
            requests,
            responses,
            last_response: Instant::now(),
            revision: watch::Sender::new(0),
            reconnected,
        })
    }

    /// Sends a progress request as a heartbeat. Fails if the last two were not answered.
    fn heartbeat(&self, every: Duration) -> Result<()> {
        // Tolerate two missed heartbeats, because from 3.4.25 and 3.5.8 on, servers do not answer progress
        // requests while a watcher is catching up.
        if self.last_response.elapsed() > every * 2 + every / 2 {
            return Err(error::new(ErrorKind::Timeout, Operation::Observe));
        }
        self.request(Request::Progress);
        Ok(())
    }

    /// Restarts the heartbeat timeout after a period in which no heartbeats were sent.
    fn reset_heartbeat(&mut self) {
        self.last_response = Instant::now();
    }

    /// Receives the next response. Cancel safe.
    async fn next(&mut self) -> Result<WatchResponse> {
        let response = self.responses.message().await;
        self.last_response = Instant::now();
        if let Ok(Some(response)) = &response
            && let Some(header) = response.header()
        {
            self.revision.send_replace(header.revision());
        }
        let ended = || EtcdError::WatchError("the server ended the stream".to_owned());
        response
            .and_then(|response| response.ok_or_else(ended))
            .map_err(|e| error::from_etcd(e, Operation::Observe))
    }

    fn request(&self, request: Request) {
        // If the stream is broken, the receiving side reports it.
        let _ = self.requests.send(request);
    }
}

/// Forwards requests to the server until the stream is dropped or breaks.
async fn send(mut sender: WatchRequestSender, mut queue: mpsc::UnboundedReceiver<Request>) {
    while let Some(request) = queue.recv().await {
        let sent = match request {
            Request::Watch(key, options) => sender.watch(key, Some(options)).await,
            Request::Cancel(id) => sender.cancel(id).await,
            Request::Progress => sender.request_progress().await,
        };
        if sent.is_err() {
            return;
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use etcd_client::{Client, ConnectOptions, Permission};
    use std::sync::atomic::AtomicUsize;
    use testkit::etcd::{Etcd, EtcdOptions};

    use testkit::proxy::Proxy;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_stream_that_keeps_breaking_is_reopened_with_backoff() {
        let etcd = Etcd::single().await.unwrap();
        let config = format!("etcd://{}", etcd.endpoints()[0]).parse().unwrap();
        let watches = Watches::start(Servers::new(&config).await.unwrap(), Duration::from_secs(1));
        let spec = |key: &str, range| WatchSpec { key: key.into(), range, from: 0, deletes_only: false };
        let interrupted = Arc::new(AtomicUsize::new(0));
        let count = interrupted.clone();
        let _accepted = watches.watch(spec("a", KeyRange::Key), move |event| {
            if matches!(event, WatchEvent::Interrupted) {
                count.fetch_add(1, Ordering::Relaxed);
            }
        });
        // An invalid range, which breaks the stream each time.
        let _refused = watches.watch(spec("b", KeyRange::Through(b"a".to_vec())), drop);
        sleep(Duration::from_secs(2)).await;
        let times = interrupted.load(Ordering::Relaxed);
        assert!((2..=20).contains(&times), "TIMING: interrupted {times} times in 2 s");
    }

    /// etcd 3.4 returns the same error for a missing permission and for a stale token.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_watch_that_was_denied_twice_is_retried() {
        // Each denial is followed by a login. Make logins slow, so that the permission is granted in time.
        let etcd = Etcd::start(EtcdOptions::new().flag("--bcrypt-cost=11")).await.unwrap();
        let admin = etcd.admin().await.unwrap();
        admin.add_user("worker", "s3cret", "/election/").await.unwrap();
        admin.enable_auth("root").await.unwrap();
        let host = &etcd.endpoints()[0];
        let options = ConnectOptions::new().with_user("root", "root");
        let root = Client::connect([format!("http://{host}")], Some(options)).await.unwrap();
        let config = format!("etcd://worker:s3cret@{host}").parse().unwrap();
        let watches = Watches::start(Servers::new(&config).await.unwrap(), Duration::from_secs(1));
        let (sender, mut events) = mpsc::unbounded_channel();
        let spec = WatchSpec { key: "a".into(), range: KeyRange::Key, from: 0, deletes_only: true };
        let _watcher = watches.watch(spec, move |event| drop(sender.send(event)));
        for _ in 0..2 {
            assert!(matches!(events.recv().await, Some(WatchEvent::Interrupted)));
        }
        root.auth_client().role_grant_permission("worker", Permission::read("a")).await.unwrap();
        loop {
            match events.recv().await {
                Some(WatchEvent::Watching(_)) => return,
                Some(WatchEvent::Interrupted) => {}
                other => panic!("{other:?}"),
            }
        }
    }

    /// Replaying a long history can take longer than the heartbeat timeout, so the stream would break again and again.
    #[tokio::test(flavor = "multi_thread")]
    async fn an_interrupted_watch_does_not_replay_history() {
        let etcd = Etcd::single().await.unwrap();
        let admin = etcd.admin().await.unwrap();
        let proxy = Proxy::to(&etcd.endpoints()[0]).await.unwrap();
        let config = format!("etcd://{}", proxy.endpoint()).parse().unwrap();
        let watches = Watches::start(Servers::new(&config).await.unwrap(), Duration::from_secs(1));
        let (sender, mut events) = mpsc::unbounded_channel();
        let spec = WatchSpec { key: "a".into(), range: KeyRange::Key, from: 1, deletes_only: true };
        let _watcher = watches.watch(spec, move |event| drop(sender.send(event)));
        assert!(matches!(events.recv().await, Some(WatchEvent::Watching(_))));

        proxy.cut().await.unwrap();
        assert!(matches!(events.recv().await, Some(WatchEvent::Interrupted)));
        admin.put("a", b"").await.unwrap();
        assert!(admin.delete("a").await.unwrap());
        proxy.heal().await.unwrap();
        let since = loop {
            match events.recv().await {
                Some(WatchEvent::Watching(revision)) => break revision,
                Some(WatchEvent::Interrupted) => {}
                other => panic!("{other:?}"),
            }
        };
        admin.put("a", b"").await.unwrap();
        assert!(admin.delete("a").await.unwrap());
        let Some(WatchEvent::Changes(changes)) = events.recv().await else { panic!("no changes") };
        assert!(changes.iter().all(|change| change.revision > since), "{changes:?} after {since}");
    }
}
