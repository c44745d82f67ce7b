//! [`Watches`]: one gRPC stream for all that this process watches, kept alive and opened anew.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use election_core::{Backoff, Error, Kind, Operation, Result};
use etcd_client::{
    Error as EtcdError, EventType, WatchFilterType, WatchOptions, WatchRequestSender, WatchResponse,
    WatchResponseStream,
};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::error;
use crate::requests::MAX_ANSWER;
use crate::servers::Servers;

/// What to watch.
#[derive(Debug, Clone)]
pub(crate) struct Spec {
    pub(crate) key: Vec<u8>,
    pub(crate) extent: Extent,
    /// The first revision of interest; 0 for "from now on".
    ///
    /// A revision that the server has passed already is served by a loop that sleeps 100 ms; "from now on" is
    /// not, but then what has happened before must be read, each time it is watching.
    pub(crate) from: i64,
    pub(crate) deletes_only: bool,
}

/// How far a watch reaches from its key.
#[derive(Debug, Clone)]
pub(crate) enum Extent {
    /// The key alone.
    Key,
    /// All keys that begin with it.
    Prefix,
    /// All keys up to this one, itself included. A watch tells what it sees in the order of revisions; two watches
    /// do not wait for each other.
    Through(Vec<u8>),
}

impl Spec {
    fn options(&self, id: i64, from: i64) -> WatchOptions {
        let mut options = WatchOptions::new().with_watch_id(id).with_start_revision(from);
        options = match &self.extent {
            Extent::Key => options,
            Extent::Prefix => options.with_prefix(),
            // The smallest key after it.
            Extent::Through(last) => options.with_range([last.as_slice(), &[0]].concat()),
        };
        if self.deletes_only {
            options = options.with_filters([WatchFilterType::NoPut]);
        }
        options
    }
}

/// What a watcher is told.
#[derive(Debug, Clone)]
pub(crate) enum Notice {
    /// The server watches: whatever happens after this revision is told. Said again after an interruption; what happened
    /// in between is not told.
    Watching(i64),
    Changes(Vec<Change>),
    /// The stream broke, and another one is being opened.
    Interrupted,
    /// What came next was compacted away: the watch is over, look and watch anew.
    Compacted,
    /// The server refuses this watch, or is none that can watch for us: it is over.
    Refused(Error),
}

/// A change of one key.
#[derive(Debug, Clone)]
pub(crate) struct Change {
    pub(crate) key: Vec<u8>,
    /// When it happened.
    pub(crate) revision: i64,
    /// `None` if the key was deleted.
    pub(crate) put: Option<Put>,
}

/// The state of a key after a put.
#[derive(Debug, Clone)]
pub(crate) struct Put {
    pub(crate) created: i64,
    pub(crate) value: Bytes,
}

fn changes(answer: &WatchResponse) -> Vec<Change> {
    let change = |event: &etcd_client::Event| {
        let kv = event.kv()?;
        let put = match event.event_type() {
            EventType::Put => {
                Some(Put { created: kv.create_revision(), value: Bytes::copy_from_slice(kv.value()) })
            }
            EventType::Delete => None,
        };
        Some(Change { key: kv.key().to_vec(), revision: kv.mod_revision(), put })
    };
    answer.events().iter().filter_map(change).collect()
}

/// So many refusals in a row are believed. Older servers say "permission denied" of an old token, too, and users may change
/// again while a new one is on its way.
const REFUSALS: u8 = 5;

/// What servers that want a user say to a process that has none.
const NO_USER: &str = "user name is empty";

/// Where a watcher's notices go. Called on the task: it must not block.
type Sink = Box<dyn FnMut(Notice) + Send + Sync>;

enum Command {
    Watch(i64, Spec, Sink),
    Cancel(i64),
}

/// The handle to the task, which ends when all handles and watchers are dropped.
#[derive(Clone)]
pub(crate) struct Watches {
    commands: mpsc::UnboundedSender<Command>,
    ids: Arc<AtomicI64>,
}

/// A watch; dropping it cancels it.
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
    /// Starts the task. `beat` is the time between two heartbeats, and the bound of every request.
    pub(crate) fn start(servers: Arc<Servers>, beat: Duration) -> Self {
        let (commands, received) = mpsc::unbounded_channel();
        let (watches, asked, refused) = (BTreeMap::new(), VecDeque::new(), Vec::new());
        let task = Task { servers, beat, received, watches, asked, refused, stream: None };
        tokio::spawn(task.run());
        // Ids are ours: etcd takes them from 3.4 on. 0 would let the server choose.
        Self { commands, ids: Arc::new(AtomicI64::new(1)) }
    }

    pub(crate) fn watch(&self, spec: Spec, sink: impl FnMut(Notice) + Send + Sync + 'static) -> WatchGuard {
        let id = self.ids.fetch_add(1, Ordering::Relaxed);
        let _ = self.commands.send(Command::Watch(id, spec, Box::new(sink)));
        WatchGuard { id, commands: self.commands.clone() }
    }
}

struct Watch {
    spec: Spec,
    sink: Sink,
    /// The first revision not told yet; 0 as long as nothing is known.
    next: i64,
    /// How often the server has refused it since it accepted it.
    refusals: u8,
}

struct Task {
    servers: Arc<Servers>,
    beat: Duration,
    received: mpsc::UnboundedReceiver<Command>,
    /// No hash map, which keeps its room for the most that there ever were; boxed, as a node has room for eleven.
    watches: BTreeMap<i64, Box<Watch>>,
    /// Asked for on the open stream and not answered yet, in order.
    asked: VecDeque<i64>,
    /// Refused on the open stream, with the reasons.
    refused: Vec<(i64, String)>,
    stream: Option<Stream>,
}

impl Task {
    async fn run(mut self) {
        let mut backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(500));
        // How many servers in a row have let us open no stream, for a reason that lasts.
        let mut refusals = 0;
        loop {
            // The stream is kept over times without a watch, and opened for the first one.
            if self.stream.is_none() && self.watches.is_empty() {
                let Some(command) = self.received.recv().await else { return };
                self.accept(command);
                continue;
            }
            let outcome = if self.stream.is_none() {
                let opened = self.open().await;
                refusals = match &opened {
                    Err(error) if error.kind() == Kind::PermissionDenied || error::fails_tls(error) => {
                        refusals + 1
                    }
                    _ => 0,
                };
                opened
            } else {
                self.serve(&mut backoff).await
            };
            match outcome {
                Ok(Served::Opened) => {}
                // Each of them twice.
                Err(error) if refusals >= self.servers.len() * 2 => self.refuse(&error),
                Ok(Served::Finished) => return,
                Err(error) => {
                    tracing::debug!(%error, "the stream of watches broke");
                    self.interrupt();
                    if !self.rest(backoff.next_delay()).await {
                        return;
                    }
                }
            }
        }
    }

    /// Waits, and takes commands meanwhile.
    async fn rest(&mut self, delay: Duration) -> bool {
        let delay = tokio::time::sleep(delay);
        tokio::pin!(delay);
        loop {
            tokio::select! {
                () = &mut delay => return true,
                command = self.received.recv() => match command {
                    Some(command) => self.accept(command),
                    None => return false,
                },
            }
        }
    }

    fn accept(&mut self, command: Command) {
        match command {
            Command::Watch(id, spec, sink) => {
                let next = spec.from;
                self.watches.insert(id, Box::new(Watch { spec, sink, next, refusals: 0 }));
            }
            Command::Cancel(id) => {
                self.watches.remove(&id);
            }
        }
    }

    fn interrupt(&mut self) {
        self.asked.clear();
        self.refused.clear();
        for watch in self.watches.values_mut() {
            // It begins again at that moment. What happened in between is found by looking: that is one request, and a
            // server that catches up may have hours of renewals to go through first.
            watch.next = 0;
            (watch.sink)(Notice::Interrupted);
        }
    }

    /// Opens a stream and asks for every watch on it, each from where it stopped.
    async fn open(&mut self) -> Result<Served> {
        let mut watches = self.watches.iter();
        let Some((&id, first)) = watches.next() else { return Ok(Served::Opened) };
        let options = first.spec.options(id, first.next);
        self.asked.clear();
        let stream = Stream::open(&self.servers, self.beat, &first.spec.key, options).await?;
        self.asked.push_back(id);
        for (&id, watch) in watches {
            self.asked.push_back(id);
            stream.watch(watch.spec.key.clone(), watch.spec.options(id, watch.next));
        }
        self.stream = Some(stream);
        Ok(Served::Opened)
    }

    /// Serves the open stream until it breaks.
    async fn serve(&mut self, backoff: &mut Backoff) -> Result<Served> {
        let Some(mut stream) = self.stream.take() else { return Ok(Served::Opened) };
        let mut beats = interval(self.beat);
        beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let server = stream.server;
        let opened = Instant::now();
        let result = loop {
            tokio::select! {
                answer = stream.next() => match answer {
                    Ok(answer) => {
                        if let Err(error) = self.tell(&stream, &answer) {
                            break Err(error);
                        }
                        // The others have been answered by then: a refused watch does not blind them.
                        if self.asked.is_empty()
                            && !self.refused.is_empty()
                            && let Err(error) = self.judge().await
                        {
                            break Err(error);
                        }
                    }
                    Err(error) => break Err(error),
                },
                command = self.received.recv() => {
                    let Some(command) = command else { break Ok(Served::Finished) };
                    self.forward(&mut stream, command);
                }
                _ = beats.tick() => {
                    // Without a watch no answer is needed.
                    if self.watches.is_empty() {
                        stream.rested();
                    } else if let Err(error) = stream.beat(self.beat) {
                        break Err(error);
                    }
                }
            }
        };
        if result.is_err() {
            self.servers.avoid(server);
        }
        // Not at its first answers: they only say that the server watches, and what breaks a stream comes next.
        if opened.elapsed() >= self.beat {
            backoff.reset();
        }
        result
    }

    fn forward(&mut self, stream: &mut Stream, command: Command) {
        match &command {
            Command::Watch(id, spec, _) => {
                let (key, options) = (spec.key.clone(), spec.options(*id, spec.from));
                self.asked.push_back(*id);
                // There were no heartbeats while there was nothing to watch.
                if self.watches.is_empty() {
                    stream.rested();
                }
                self.accept(command);
                stream.watch(key, options);
            }
            Command::Cancel(id) => {
                if self.watches.remove(id).is_some() {
                    stream.cancel(*id);
                }
            }
        }
    }

    /// Tells a watcher what the server said.
    fn tell(&mut self, stream: &Stream, answer: &WatchResponse) -> Result<()> {
        self.servers.recognise(stream.server, answer.header(), Operation::Observe)?;
        let id = answer.watch_id();
        if answer.canceled() {
            return self.cancelled(stream, id, answer);
        }
        if answer.created() {
            self.answered(id);
        }
        if id == 0 && answer.created() {
            return Err(self.chooses_ids());
        }
        // Progress, or the answer to a watch that was cancelled meanwhile.
        let Some(watch) = self.watches.get_mut(&id) else { return Ok(()) };
        if answer.created() {
            let revision = answer.header().map_or(0, etcd_client::ResponseHeader::revision);
            if watch.next == 0 {
                watch.next = revision + 1;
            }
            watch.refusals = 0;
            (watch.sink)(Notice::Watching(revision));
            return Ok(());
        }
        let mut changes = changes(answer);
        // After a new stream the server may begin anew in the middle of a revision.
        changes.retain(|change| change.revision >= watch.next);
        if let Some(last) = changes.last() {
            watch.next = last.revision + 1;
            (watch.sink)(Notice::Changes(changes));
        }
        Ok(())
    }

    /// Removes a request that was answered. They are answered in order, as a rule, and there may be thousands.
    fn answered(&mut self, id: i64) {
        if self.asked.front() == Some(&id) {
            self.asked.pop_front();
        } else {
            self.asked.retain(|asked| *asked != id);
        }
    }

    fn cancelled(&mut self, stream: &Stream, id: i64, answer: &WatchResponse) -> Result<()> {
        // Some versions refuse a watch under the id -1. They answer in the order of the questions.
        let id = if id < 0 { self.asked.front().copied().unwrap_or(id) } else { id };
        self.answered(id);
        // Else it is the confirmation of our own cancel.
        let Some(watch) = self.watches.get_mut(&id) else { return Ok(()) };
        if answer.compact_revision() > 0 {
            (watch.sink)(Notice::Compacted);
            self.watches.remove(&id);
            // Newer servers go on to keep it among those that lag, and give no sign of life as long as one does.
            stream.cancel(id);
            return Ok(());
        }
        let reason = answer.cancel_reason();
        if ["permission denied", "auth", NO_USER].iter().any(|words| reason.contains(words)) {
            self.refused.push((id, reason.to_owned()));
            return Ok(());
        }
        Err(error::new(Kind::Unavailable, Operation::Observe).message(reason.to_owned()))
    }

    /// Gets new tokens, because the stream's may be old, and has those that were refused asked for once more, on a new stream. What was
    /// refused often enough is over.
    async fn judge(&mut self) -> Result<()> {
        let is_known = self.servers.refresh_tokens(self.beat, Instant::now()).await;
        let mut again = None;
        for (id, reason) in std::mem::take(&mut self.refused) {
            let Some(watch) = self.watches.get_mut(&id) else { continue };
            // What is said of the token ("invalid auth token", "revision of auth store is old") refuses no watch, unless there is
            // no new one to be had.
            let refused = ["permission denied", NO_USER].iter().any(|words| reason.contains(words));
            watch.refusals += u8::from(refused || !is_known);
            if watch.refusals == REFUSALS {
                let error = error::new(Kind::PermissionDenied, Operation::Observe).source(reason);
                (watch.sink)(Notice::Refused(error));
                self.watches.remove(&id);
            } else {
                again = Some(reason);
            }
        }
        let error = |reason| error::new(Kind::PermissionDenied, Operation::Observe).message(reason);
        again.map_or(Ok(()), |reason: String| Err(error(reason)))
    }

    /// Ends all watches.
    fn refuse(&mut self, error: &Error) {
        for (_, mut watch) in std::mem::take(&mut self.watches) {
            (watch.sink)(Notice::Refused(error.clone()));
        }
    }

    /// Answers could not be told apart: waiters would hear nothing, and observers would be told of other elections.
    fn chooses_ids(&mut self) -> Error {
        let reason = "it numbers watches by itself, as `etcd grpc-proxy` and servers before 3.4 do: give the addresses of the servers \
                      themselves";
        let error = error::new(Kind::InvalidConfig, Operation::Observe).message(reason);
        self.refuse(&error);
        error
    }
}

/// Why the stream is not served any more, short of a failure.
enum Served {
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
    /// To the task that sends. It may have to wait until the server takes a request, and the server may have to
    /// wait until we take its answers: reading must never wait for writing.
    requests: mpsc::UnboundedSender<Request>,
    answers: WatchResponseStream,
    heard: Instant,
}

impl Stream {
    /// Opens a stream at the server that answered last, with a first watch.
    async fn open(servers: &Servers, bound: Duration, key: &[u8], options: WatchOptions) -> Result<Self> {
        let server = servers.preferred();
        let opened = servers
            .call_at(server, Operation::Observe, bound, |client| {
                let mut client = client.watch_client().max_decoding_message_size(MAX_ANSWER);
                let (key, options) = (key.to_vec(), options.clone());
                async move { client.watch(key, Some(options)).await }
            })
            .await;
        match opened {
            Ok(stream) => {
                let (sender, answers) = stream.split();
                let (requests, queue) = mpsc::unbounded_channel();
                tokio::spawn(send(sender, queue));
                Ok(Self { server, requests, answers, heard: Instant::now() })
            }
            Err(error) => {
                servers.avoid(server);
                Err(error)
            }
        }
    }

    fn watch(&self, key: Vec<u8>, options: WatchOptions) {
        self.request(Request::Watch(key, options));
    }

    fn cancel(&self, id: i64) {
        self.request(Request::Cancel(id));
    }

    /// Sends a heartbeat; fails if the last two had no answer.
    fn beat(&self, every: Duration) -> Result<()> {
        // Servers from 3.4.25 and 3.5.8 on do not answer while a watcher is catching up: hence two.
        if self.heard.elapsed() > every * 2 + every / 2 {
            return Err(error::new(Kind::Timeout, Operation::Observe));
        }
        self.request(Request::Progress);
        Ok(())
    }

    /// Starts the count anew, after a time without heartbeats.
    fn rested(&mut self) {
        self.heard = Instant::now();
    }

    /// The next answer; cancel safe.
    async fn next(&mut self) -> Result<WatchResponse> {
        let answer = self.answers.message().await;
        self.heard = Instant::now();
        let ended = || EtcdError::WatchError("the server ended the stream".to_owned());
        answer
            .and_then(|answer| answer.ok_or_else(ended))
            .map_err(|e| error::from_etcd(e, Operation::Observe))
    }

    fn request(&self, request: Request) {
        // If the stream broke, its answers say so.
        let _ = self.requests.send(request);
    }
}

/// Ends with the stream: a request that cannot be sent any more fails at once.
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

#[cfg(test)]
mod tests {
    use super::*;
    use etcd_client::{Client, ConnectOptions, Permission};
    use std::sync::atomic::AtomicUsize;
    use testkit::etcd::{Etcd, EtcdOptions};
    use testkit::need::{self, Tool};
    use testkit::proxy::Proxy;

    use crate::config::Address;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_stream_that_keeps_breaking_is_reopened_with_backoff() {
        if !need::has(Tool::Etcd) {
            return;
        }
        let etcd = Etcd::single().await.unwrap();
        let address = Address::parse(&format!("etcd://{}", etcd.endpoints()[0])).unwrap();
        let watches = Watches::start(Arc::new(Servers::at(&address).await.unwrap()), Duration::from_secs(1));
        let spec = |key: &str, extent| Spec { key: key.into(), extent, from: 0, deletes_only: false };
        let interrupted = Arc::new(AtomicUsize::new(0));
        let count = interrupted.clone();
        let _accepted = watches.watch(spec("a", Extent::Key), move |notice| {
            if matches!(notice, Notice::Interrupted) {
                count.fetch_add(1, Ordering::Relaxed);
            }
        });
        // A range that ends before it begins.
        let _refused = watches.watch(spec("b", Extent::Through(b"a".to_vec())), drop);
        tokio::time::sleep(Duration::from_secs(2)).await;
        let times = interrupted.load(Ordering::Relaxed);
        assert!((2..=20).contains(&times), "interrupted {times} times in 2 s");
    }

    /// To a server of 3.4 it is the same whether the user may not watch or users have changed once more.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_watch_that_was_denied_twice_is_retried() {
        if !need::has(Tool::Etcd) {
            return;
        }
        // Slow logins: there is one after each refusal, so the right comes in time.
        let etcd = Etcd::start(EtcdOptions::new().flag("--bcrypt-cost=11")).await.unwrap();
        let admin = etcd.admin().await.unwrap();
        admin.add_user("worker", "s3cret", "/election/").await.unwrap();
        admin.enable_auth("root").await.unwrap();
        let host = &etcd.endpoints()[0];
        let options = ConnectOptions::new().with_user("root", "root");
        let root = Client::connect([format!("http://{host}")], Some(options)).await.unwrap();
        let address = Address::parse(&format!("etcd://worker:s3cret@{host}")).unwrap();
        let watches = Watches::start(Arc::new(Servers::at(&address).await.unwrap()), Duration::from_secs(1));
        let (sender, mut notices) = mpsc::unbounded_channel();
        let spec = Spec { key: "a".into(), extent: Extent::Key, from: 0, deletes_only: true };
        let _watcher = watches.watch(spec, move |notice| drop(sender.send(notice)));
        for _ in 0..2 {
            assert!(matches!(notices.recv().await, Some(Notice::Interrupted)));
        }
        root.auth_client().role_grant_permission("worker", Permission::read("a")).await.unwrap();
        loop {
            match notices.recv().await {
                Some(Notice::Watching(_)) => return,
                Some(Notice::Interrupted) => {}
                other => panic!("{other:?}"),
            }
        }
    }

    /// A leader's record is written anew with every renewal. From its creation on, the server had all of that to go
    /// through, and the watch was given up before it was done, again and again.
    #[tokio::test(flavor = "multi_thread")]
    async fn an_interrupted_watch_does_not_replay_history() {
        if !need::has(Tool::Etcd) {
            return;
        }
        let etcd = Etcd::single().await.unwrap();
        let admin = etcd.admin().await.unwrap();
        let proxy = Proxy::to(&etcd.endpoints()[0]).await.unwrap();
        let address = Address::parse(&format!("etcd://{}", proxy.endpoint())).unwrap();
        let watches = Watches::start(Arc::new(Servers::at(&address).await.unwrap()), Duration::from_secs(1));
        let (sender, mut notices) = mpsc::unbounded_channel();
        let spec = Spec { key: "a".into(), extent: Extent::Key, from: 1, deletes_only: true };
        let _watcher = watches.watch(spec, move |notice| drop(sender.send(notice)));
        assert!(matches!(notices.recv().await, Some(Notice::Watching(_))));

        proxy.cut().await.unwrap();
        assert!(matches!(notices.recv().await, Some(Notice::Interrupted)));
        admin.put("a", b"").await.unwrap();
        assert!(admin.delete("a").await.unwrap());
        proxy.heal().await.unwrap();
        let since = loop {
            match notices.recv().await {
                Some(Notice::Watching(revision)) => break revision,
                Some(Notice::Interrupted) => {}
                other => panic!("{other:?}"),
            }
        };
        admin.put("a", b"").await.unwrap();
        assert!(admin.delete("a").await.unwrap());
        let Some(Notice::Changes(changes)) = notices.recv().await else { panic!("no changes") };
        assert!(changes.iter().all(|change| change.revision > since), "{changes:?} after {since}");
    }
}
