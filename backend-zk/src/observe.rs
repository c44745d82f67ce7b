//! Observing an election, and listing its queue.
//!
//! One persistent recursive watch on the election's znode reports every record that is created or deleted, even while
//! that znode does not exist. A change of leader costs one request, which reads the new leader's value. After each
//! reconnect we set the watch again and read everything again: the client does not restore such a watch (its
//! `resend_watches` omits them), and events during the gap would be lost anyway (ZOOKEEPER-4698).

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
use crate::error::{BACKEND, ClientError, kind};
use crate::session::{Session, request_backoff};
use crate::znode_name;

impl Observe for Shared {
    const BACKEND: &'static str = BACKEND;

    fn observers(&self) -> &Observers {
        &self.observers
    }

    async fn closed(&self) {
        self.sessions.closed().await;
    }

    /// Follows the election across sessions.
    async fn follow(&self, election: &ElectionName, feed: &mut LeaderFeed) -> Result<Infallible> {
        let election = self.path(election);
        loop {
            if let Some(session) = self.sessions.get() {
                let mut watcher =
                    ElectionWatcher { shared: self, session: &session, election: &election, newest: None };
                match watcher.follow(feed).await {
                    Err(Stop::Disconnected) => {}
                    Err(Stop::Failed(error)) => return Err(error),
                }
            }
            feed.disconnected(self.clock.now());
            tokio::select! {
                found = self.sessions.current(Operation::Observe) => if let Err(error) = found
                    && (!error.is_retryable() || self.outage_is_permanent.load(Ordering::SeqCst))
                {
                    return Err(error);
                },
                // A new observer gets `Disconnected` at once instead of waiting.
                () = feed.read_requested() => {}
            }
        }
    }
}

/// Why following an election has stopped.
enum Stop {
    /// The connection or the session was lost. Continue on the next one.
    Disconnected,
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
            return Self::Disconnected;
        }
        Self::Failed(ClientError(Operation::Observe, error).into())
    }
}

/// Follows one election on one session.
struct ElectionWatcher<'a> {
    shared: &'a Shared,
    session: &'a Session,
    /// The path of the election's znode.
    election: &'a str,
    /// The highest token that was read on this session. Kept per session, because tokens may restart after a restore
    /// from backup, which also ends the session.
    newest: Option<FencingToken>,
}

/// The records of an election.
#[derive(Default)]
struct Queue {
    children: HashSet<String>,
    /// The name of the leader's record, and its cached contents.
    leader: Option<(String, Leader)>,
}

/// The watch on an election's znode. When dropped, it removes the watch explicitly, and holds `path_lock` until the
/// server has confirmed that (`WatchBudget::lock_path` says why). Just dropping the client's watcher would not wait.
struct ElectionWatch {
    /// The request that sets the watch. It is never cancelled.
    setting: Option<BoxFuture<'static, Result<zk::PersistentWatcher, zk::Error>>>,
    watcher: Option<zk::PersistentWatcher>,
    path_lock: Option<OwnedMutexGuard<()>>,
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
        let Some(path_lock) = self.path_lock.take() else { return };
        let mut watch = Self { setting: self.setting.take(), watcher: self.watcher.take(), path_lock: None };
        runtime().spawn(async move {
            let _ = watch.set().await;
            if let Some(watcher) = watch.watcher.take() {
                #[expect(deprecated, reason = "a drop is enough if nothing waits for it")]
                watcher.remove().await.ok();
            }
            drop(path_lock);
        });
    }
}

impl ElectionWatcher<'_> {
    /// Follows the election across reconnects.
    async fn follow(&mut self, feed: &mut LeaderFeed) -> Result<Infallible, Stop> {
        let Self { session, .. } = *self;
        let mut states = session.client.state_watcher();
        // Held for the whole session, because the client keeps the watch while it is disconnected.
        let _permit = session.watch_budget.for_observers(self.election)?;
        let mut backoff = Backoff::default();
        loop {
            // Watch the connection state: while disconnected, the client queues requests instead of failing them.
            let disconnected = async {
                while states.state() == zk::SessionState::SyncConnected {
                    states.changed().await;
                }
            };
            let stopped = tokio::select! {
                biased;
                _ = session.state.ended() => return Err(Stop::Disconnected),
                () = disconnected => Err(Stop::Disconnected),
                stopped = self.follow_connection(feed, &mut backoff) => stopped,
            };
            let Err(Stop::Disconnected) = stopped else { return stopped };
            feed.disconnected(self.shared.clock.now());
            tokio::select! {
                // We hold a reference to the session, which would delay closing it.
                _ = session.state.ended() => return Err(Stop::Disconnected),
                () = sleep(backoff.next_delay()) => {}
            }
            // Until the client has reconnected, tell new observers that it is disconnected.
            while states.state() != zk::SessionState::SyncConnected {
                tokio::select! {
                    _ = session.state.ended() => return Err(Stop::Disconnected),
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
        let path_lock = Some(session.watch_budget.lock_path(election).await);
        let permit = session.observing.acquire(self.shared.config.timeout).await;
        let permit = permit.map_err(|_| Stop::Disconnected)?;
        session.yield_to_renewal().await;
        let ticket = feed.begin_read();
        // Set the watch first, so that no change falls between it and the list. The heartbeat write makes our server
        // catch up, so the list includes every leadership won before now. A `sync` would not guarantee that: a deposed
        // ensemble leader answers it too.
        let (watching, path) = (client.clone(), election.to_owned());
        let set = async move { watching.watch(&path, zk::AddWatchMode::PersistentRecursive).await };
        let mut watch = ElectionWatch { setting: Some(set.boxed()), watcher: None, path_lock };
        let (set, written) = join(watch.set(), session.write_heartbeat()).await;
        let watcher = set?;
        written?;
        let mut queue = Queue { children: self.list().await?, leader: None };
        self.publish(&mut queue, feed, Some(ticket)).await?;
        permit.answered();
        backoff.reset();
        // Poll for permission errors: servers silently stop sending events to a client that loses read access.
        let mut poll = interval(session.timing.ttl * 3);
        poll.reset();
        loop {
            let mut ticket = None;
            tokio::select! {
                _ = poll.tick() => {
                    self.list().await?;
                    continue;
                }
                event = watcher.changed() => queue.apply(election, &event)?,
                () = feed.read_requested() => {
                    ticket = Some(feed.begin_read());
                    // Catch up for the new observer: the watch events of all earlier transactions arrive before the
                    // response to this write.
                    session.write_heartbeat().await?;
                }
            }
            while let Some(event) = watcher.changed().now_or_never() {
                queue.apply(election, &event)?;
            }
            self.publish(&mut queue, feed, ticket).await?;
        }
    }

    async fn list(&self) -> Result<HashSet<String>, Stop> {
        match self.session.client.list_children(self.election).await {
            Err(zk::Error::NoNode) => Ok(HashSet::new()),
            listed => Ok(listed?.into_iter().collect()),
        }
    }

    /// Publishes the leader, after reading its record if it has changed.
    async fn publish(
        &mut self,
        queue: &mut Queue,
        feed: &mut LeaderFeed,
        ticket: Option<ReadTicket>,
    ) -> Result<(), Stop> {
        let leader = self.leader(queue).await?;
        match ticket {
            Some(ticket) => feed.publish_read(ticket, leader)?,
            None => feed.publish(leader)?,
        }
        Ok(())
    }

    async fn leader(&mut self, queue: &mut Queue) -> Result<Option<Leader>, Stop> {
        loop {
            let Some(name) = znode_name::first(&queue.children) else {
                queue.leader = None;
                return Ok(None);
            };
            if let Some((_, leader)) = queue.leader.as_ref().filter(|(known, _)| known == name) {
                return Ok(Some(leader.clone()));
            }
            let name = name.to_owned();
            match self.session.client.get_data(&format!("{}/{name}", self.election)).await {
                // A persistent sequential znode is not a candidate: see `record`.
                Ok((_, stat)) if znode_name::is_foreign(&name) && stat.ephemeral_owner == 0 => {
                    queue.children.remove(&name);
                }
                Ok((value, stat)) => {
                    let token = FencingToken::new(stat.czxid.unsigned_abs());
                    // A token below one already seen means that the servers have resurrected a deleted record, which no
                    // candidate holds: see `own_records`.
                    if self.newest > Some(token) {
                        tracing::warn!(
                            record = name,
                            "ignoring a deleted record that the servers have restored"
                        );
                        queue.children.remove(&name);
                        continue;
                    }
                    self.newest = Some(token);
                    let id = znode_name::candidate_id(&name).to_owned();
                    queue.leader = Some((name, Leader { id, value: value.into(), token }));
                }
                // It has just been deleted, and the event will follow.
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
        // Ignore deeper znodes: the watch is recursive, and this znode may be the root of other elections.
        let child = child.filter(|child| !child.contains('/'));
        match (event.event_type, child) {
            // No event follows a terminal state, and after any other state change everything is read again.
            (zk::EventType::Session, _) => return Err(Stop::Disconnected),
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

/// Lists the queue: see [`Coordinator::candidates`](election_core::Coordinator::candidates).
pub(crate) async fn candidates(shared: &Shared, election: &ElectionName) -> Result<Vec<CandidateStatus>> {
    let session = shared.sessions.current(Operation::Observe).await?;
    let path = shared.path(election);
    let listed = async {
        let mut backoff = request_backoff();
        loop {
            match list(&session, &path).await {
                Ok(Some(candidates)) => return Ok(candidates),
                Ok(None) => {}
                Err(error) if kind(&error).is_retryable() => sleep(backoff.next_delay()).await,
                Err(error) => return Err(ClientError(Operation::Observe, error).into()),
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

/// Lists the queue, then reads each record. `None` if all of them were deleted in between.
async fn list(session: &Session, path: &str) -> Result<Option<Vec<CandidateStatus>>, zk::Error> {
    // Make our server catch up: after this write it has applied every transaction that was committed earlier.
    session.write_heartbeat().await?;
    let queue = znode_name::queue(session.candidates(path).await?);
    let reads = queue.into_iter().map(|name| read(session, path, name));
    let mut reads = stream::iter(reads).buffered(RequestLimiter::DEFAULT);
    let (mut candidates, mut gone) = (Vec::new(), false);
    while let Some(read) = reads.next().await {
        match read {
            // The first record that still exists is the leader's.
            Ok(Some(candidate)) if candidates.is_empty() => candidates.push(candidate),
            Ok(Some(candidate)) => candidates.push(CandidateStatus { token: None, ..candidate }),
            Ok(None) => {}
            Err(zk::Error::NoNode) => gone = true,
            Err(error) => return Err(error),
        }
    }
    Ok(Some(candidates).filter(|candidates| !(gone && candidates.is_empty())))
}

/// Reads a record. `None` if the znode is not a candidate.
async fn read(session: &Session, path: &str, name: String) -> Result<Option<CandidateStatus>, zk::Error> {
    let permit = session.permit(&session.observing).await;
    let read = session.client.get_data(&format!("{path}/{name}")).await;
    permit.answered();
    let (value, stat) = read?;
    // A persistent sequential znode is not a candidate: see `record`.
    let is_candidate = !znode_name::is_foreign(&name) || stat.ephemeral_owner != 0;
    Ok(is_candidate.then(|| CandidateStatus {
        id: znode_name::candidate_id(&name).to_owned(),
        value: value.into(),
        token: Some(FencingToken::new(stat.czxid.unsigned_abs())),
    }))
}
