//! How an election is followed.
//!
//! One persistent recursive watch on the election's znode tells of every record that is created or deleted, also while the
//! znode does not exist; the one request per change of leadership reads the new leader's value. The client does
//! not set such a watch again after a reconnect (its `resend_watches` never counts them in), and events of the
//! time between would be lost anyway (ZOOKEEPER-4698), so after each reconnect it is set and all is read anew.

use std::collections::HashSet;
use std::convert::Infallible;
use std::sync::atomic::Ordering;

use election_core::backend::{LeaderFeed, Observe, Observers, ReadTicket, RequestLimiter, runtime};
use election_core::{
    Backoff, CandidateStatus, ElectionName, Error, FencingToken, Leader, Loss, Operation, Result,
};
use futures::future::{BoxFuture, join};
use futures::{FutureExt, StreamExt, stream};
use tokio::sync::OwnedMutexGuard;
use tokio::time::{interval, sleep, timeout};
use zookeeper_client as zk;

use crate::coordinator::Shared;
use crate::error::{BACKEND, Failure, kind};
use crate::record;
use crate::session::{Session, pauses};

impl Observe for Shared {
    const BACKEND: &'static str = BACKEND;

    fn observers(&self) -> &Observers {
        &self.observers
    }

    async fn closed(&self) {
        self.sessions.closed().await;
    }

    /// Follows the election from session to session.
    async fn follow(&self, election: &ElectionName, feed: &mut LeaderFeed) -> Result<Infallible> {
        let election = self.path(election);
        loop {
            if let Some(session) = self.sessions.get() {
                let mut view = View { shared: self, session: &session, election: &election, newest: None };
                match view.follow(feed).await {
                    Err(Stop::Broken) => {}
                    Err(Stop::Failed(error)) => return Err(error),
                }
            }
            feed.disconnected(self.clock.now());
            tokio::select! {
                found = self.sessions.current(Operation::Observe) => if let Err(error) = found
                    && (!error.is_retryable() || self.outage_lasts.load(Ordering::SeqCst))
                {
                    return Err(error);
                },
                // Told as well, instead of waiting.
                () = feed.read_requested() => {}
            }
        }
    }
}

/// Why an election is not followed any more.
enum Stop {
    /// The connection or the session was lost: go on with the next.
    Broken,
    Failed(Error),
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

impl From<zk::Error> for Stop {
    fn from(error: zk::Error) -> Self {
        if kind(&error).is_retryable() {
            return Self::Broken;
        }
        Self::Failed(Failure(Operation::Observe, error).into())
    }
}

/// An election on one session.
struct View<'a> {
    shared: &'a Shared,
    session: &'a Session,
    /// The path of its znode.
    election: &'a str,
    /// The newest leader that was read on this session. A service that was restored from a backup has other sessions.
    newest: Option<FencingToken>,
}

/// The records of an election.
#[derive(Default)]
struct Queue {
    children: HashSet<String>,
    /// The leader as read, and the name of its record.
    leader: Option<(String, Leader)>,
}

/// The watch on an election's znode. The next one is set when this one is gone at the servers, which a drop of the client's
/// watcher would not tell.
struct ElectionWatch {
    /// The request that sets it. It is never cancelled.
    setting: Option<BoxFuture<'static, Result<zk::PersistentWatcher, zk::Error>>>,
    watcher: Option<zk::PersistentWatcher>,
    turn: Option<OwnedMutexGuard<()>>,
}

impl ElectionWatch {
    async fn set(&mut self) -> Result<&mut zk::PersistentWatcher, zk::Error> {
        if let Some(setting) = &mut self.setting {
            let watcher = setting.await;
            self.setting = None;
            self.watcher = Some(watcher?);
        }
        self.watcher.as_mut().ok_or(zk::Error::ClientClosed)
    }
}

impl Drop for ElectionWatch {
    fn drop(&mut self) {
        let Some(turn) = self.turn.take() else { return };
        let mut watch = Self { setting: self.setting.take(), watcher: self.watcher.take(), turn: None };
        runtime().spawn(async move {
            let _ = watch.set().await;
            if let Some(watcher) = watch.watcher.take() {
                #[expect(deprecated, reason = "a drop is enough if nothing waits for it")]
                watcher.remove().await.ok();
            }
            drop(turn);
        });
    }
}

impl View<'_> {
    /// Follows the election from connection to connection.
    async fn follow(&mut self, feed: &mut LeaderFeed) -> Result<Infallible, Stop> {
        let Self { session, .. } = *self;
        let mut states = session.client.state_watcher();
        // For as long as the session lasts: the client keeps the watch while it is disconnected.
        let _permit = session.watch_budget.for_observers(self.election)?;
        let mut backoff = Backoff::default();
        loop {
            // The client keeps requests for a later connection, and says nothing of that.
            let disconnected = async {
                while states.state() == zk::SessionState::SyncConnected {
                    states.changed().await;
                }
            };
            let stopped = tokio::select! {
                biased;
                _ = session.state.ended() => return Err(Stop::Broken),
                () = disconnected => Err(Stop::Broken),
                stopped = self.follow_connection(feed, &mut backoff) => stopped,
            };
            let Err(Stop::Broken) = stopped else { return stopped };
            feed.disconnected(self.shared.clock.now());
            tokio::select! {
                // This holds the session, which should close at once.
                _ = session.state.ended() => return Err(Stop::Broken),
                () = sleep(backoff.next_delay()) => {}
            }
            // Requests wait in the client while it is disconnected; the observers should not wait with them.
            while states.state() != zk::SessionState::SyncConnected {
                tokio::select! {
                    _ = session.state.ended() => return Err(Stop::Broken),
                    _ = states.changed() => {}
                    () = feed.read_requested() => feed.disconnected(self.shared.clock.now()),
                }
            }
        }
    }

    async fn follow_connection(
        &mut self,
        feed: &mut LeaderFeed,
        backoff: &mut Backoff,
    ) -> Result<Infallible, Stop> {
        let Self { session, election, .. } = *self;
        let client = &session.client;
        let turn = Some(session.watch_budget.turn(election).await);
        let permit = session.observing.acquire(self.shared.config.timeout).await;
        let permit = permit.map_err(|_| Stop::Broken)?;
        session.renewed().await;
        let question = feed.begin_read();
        // The watch first, so that no change falls between it and the list; the write makes the list no older
        // than any claim that was made before (a `sync` is answered by a deposed leader, too).
        let (watching, path) = (client.clone(), election.to_owned());
        let set = async move { watching.watch(&path, zk::AddWatchMode::PersistentRecursive).await };
        let mut watch = ElectionWatch { setting: Some(set.boxed()), watcher: None, turn };
        let (set, written) = join(watch.set(), session.write_mark()).await;
        let watcher = set?;
        written?;
        let mut queue = Queue { children: self.list().await?, leader: None };
        self.show(&mut queue, feed, Some(question)).await?;
        permit.answered();
        backoff.reset();
        // Servers send no events to a client that may not read the znode any more, and do not say so.
        let mut look = interval(session.timing.ttl * 3);
        look.reset();
        loop {
            let mut question = None;
            tokio::select! {
                _ = look.tick() => {
                    self.list().await?;
                    continue;
                }
                event = watcher.changed() => queue.apply(election, &event)?,
                () = feed.read_requested() => {
                    question = Some(feed.begin_read());
                    // The events of all that was committed before come before its answer.
                    session.write_mark().await?;
                }
            }
            while let Some(event) = watcher.changed().now_or_never() {
                queue.apply(election, &event)?;
            }
            self.show(&mut queue, feed, question).await?;
        }
    }

    async fn list(&self) -> Result<HashSet<String>, Stop> {
        match self.session.client.list_children(self.election).await {
            Err(zk::Error::NoNode) => Ok(HashSet::new()),
            listed => Ok(listed?.into_iter().collect()),
        }
    }

    /// Reads the leader if it has changed, and shows the state.
    async fn show(
        &mut self,
        queue: &mut Queue,
        feed: &mut LeaderFeed,
        question: Option<ReadTicket>,
    ) -> Result<(), Stop> {
        let leader = self.leader(queue).await?;
        match question {
            Some(question) => feed.publish_read(question, leader)?,
            None => feed.publish(leader)?,
        }
        Ok(())
    }

    async fn leader(&mut self, queue: &mut Queue) -> Result<Option<Leader>, Stop> {
        loop {
            let Some(name) = record::first(&queue.children) else {
                queue.leader = None;
                return Ok(None);
            };
            if let Some((_, leader)) = queue.leader.as_ref().filter(|(known, _)| known == name) {
                return Ok(Some(leader.clone()));
            }
            let name = name.to_owned();
            match self.session.client.get_data(&format!("{}/{name}", self.election)).await {
                // A number, but no candidate: see `record`.
                Ok((_, stat)) if record::is_foreign(&name) && stat.ephemeral_owner == 0 => {
                    queue.children.remove(&name);
                }
                Ok((value, stat)) => {
                    let token = FencingToken::new(stat.czxid.unsigned_abs());
                    // Servers have lost its deletion, and nobody leads with it: see `own_records`.
                    if self.newest > Some(token) {
                        tracing::warn!(record = name, "servers have brought back a record that was deleted");
                        queue.children.remove(&name);
                        continue;
                    }
                    self.newest = Some(token);
                    let id = record::candidate_id(&name).to_owned();
                    queue.leader = Some((name, Leader { id, value: value.into(), token }));
                }
                // Gone already; its event follows.
                Err(zk::Error::NoNode) => {
                    queue.children.remove(&name);
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
}

impl Queue {
    fn apply(&mut self, election: &str, event: &zk::WatchedEvent) -> Result<(), Stop> {
        let child = event.path.strip_prefix(election).map(|rest| rest.strip_prefix('/').unwrap_or(rest));
        // The watch is recursive, and an election's znode may be the root of other elections.
        let child = child.filter(|child| !child.contains('/'));
        match (event.event_type, child) {
            // A terminal state is the last event that there is; after any other all is read anew.
            (zk::EventType::Session, _) => return Err(Stop::Broken),
            (zk::EventType::NodeCreated, Some(child)) if !child.is_empty() => {
                self.children.insert(child.to_owned());
            }
            (zk::EventType::NodeDeleted, Some(child)) => {
                self.children.remove(child);
            }
            (zk::EventType::NodeDataChanged, Some(child)) => {
                self.leader.take_if(|(name, _)| name == child);
            }
            _ => {}
        }
        Ok(())
    }
}

/// Lists the queue: see [`Coordinator::candidates`].
pub(crate) async fn candidates(shared: &Shared, election: &ElectionName) -> Result<Vec<CandidateStatus>> {
    let session = shared.sessions.current(Operation::Observe).await?;
    let path = shared.path(election);
    let listed = async {
        let mut backoff = pauses();
        loop {
            match list(&session, &path).await {
                Ok(Some(candidates)) => return Ok(candidates),
                Ok(None) => {}
                Err(error) if kind(&error).is_retryable() => sleep(backoff.next_delay()).await,
                Err(error) => return Err(Failure(Operation::Observe, error).into()),
            }
        }
    };
    tokio::select! {
        loss @ Loss::Closed = session.state.ended() => Err(loss.during(Operation::Observe)),
        listed = timeout(shared.config.timeout, listed) => {
            listed.unwrap_or_else(|_| Err(shared.unavailable(Operation::Observe)))
        }
    }
}

/// Reads the queue, and then each record in it; `None` if all of them have gone in between.
async fn list(session: &Session, path: &str) -> Result<Option<Vec<CandidateStatus>>, zk::Error> {
    // After the answer the server has applied all that was committed before.
    session.write_mark().await?;
    let queue = record::queue(session.candidates(path).await?);
    let reads = queue.into_iter().map(|name| read(session, path, name));
    let mut reads = stream::iter(reads).buffered(RequestLimiter::DEFAULT);
    let (mut candidates, mut gone) = (Vec::new(), false);
    while let Some(read) = reads.next().await {
        match read {
            // The first that is still there leads: those ahead of it had gone.
            Ok(Some(candidate)) if candidates.is_empty() => candidates.push(candidate),
            Ok(Some(candidate)) => candidates.push(CandidateStatus { token: None, ..candidate }),
            Ok(None) => {}
            Err(zk::Error::NoNode) => gone = true,
            Err(error) => return Err(error),
        }
    }
    Ok(Some(candidates).filter(|candidates| !(gone && candidates.is_empty())))
}

/// Reads a record; `None` if it is no candidate's.
async fn read(session: &Session, path: &str, name: String) -> Result<Option<CandidateStatus>, zk::Error> {
    let permit = session.permit(&session.observing).await;
    let read = session.client.get_data(&format!("{path}/{name}")).await;
    permit.answered();
    let (value, stat) = read?;
    // A number, but no candidate: see `record`.
    let is_candidate = !record::is_foreign(&name) || stat.ephemeral_owner != 0;
    Ok(is_candidate.then(|| CandidateStatus {
        id: record::candidate_id(&name).to_owned(),
        value: value.into(),
        token: Some(FencingToken::new(stat.czxid.unsigned_abs())),
    }))
}
