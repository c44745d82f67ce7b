//! Observing an election.
//!
//! One persistent recursive watch on the election's znode reports every record that is created or deleted, even while
//! that znode does not exist. A change of leader costs one request, which reads the new leader's value. After each
//! reconnect we set the watch again and read everything again: the client does not restore such a watch (its
//! `resend_watches` omits them), and events during the gap would be lost anyway (ZOOKEEPER-4698).

use std::collections::HashSet;
use std::sync::atomic::Ordering;

use election_core::backend::{LeaderFeed, ReadTicket, Sessions};
use election_core::clock::{BootClock, Clock};
use election_core::{Backoff, Error, ErrorKind, FencingToken, Leader, Operation, Result};
use futures::FutureExt;
use futures::future::join;
use tokio::time::{interval, sleep};
use zookeeper_client as zk;

use crate::config::Config;
use crate::election_watch::{self, ElectionWatch};
use crate::error::{ClientError, kind};
use crate::session::Session;
use crate::shared::Zk;
use crate::znode_name;

/// Follows the election whose znode is `election`, for as long as one session lasts.
pub(crate) async fn follow(
    backend: &Zk,
    sessions: &Sessions<Zk>,
    election: &str,
    feed: &mut LeaderFeed,
) -> Result<()> {
    if sessions.get().is_none() {
        feed.disconnected(BootClock.now());
    }
    let found = tokio::select! {
        biased;
        found = sessions.current(Operation::Observe) => found,
        // A new observer gets `Disconnected` at once instead of waiting.
        () = feed.read_requested() => {
            return Err(Error::new(ErrorKind::Unavailable, Operation::Observe).with_message("not connected to ZooKeeper: no session is open"));
        }
    };
    let is_misconfigured = !feed.has_worked() && backend.outage_is_permanent.load(Ordering::SeqCst);
    let session = found.map_err(|error| if is_misconfigured { feed.fail(error) } else { error })?;
    let mut watcher = ElectionWatcher { config: &backend.config, session: &session, election, newest: None };
    tokio::select! {
        biased;
        // Return as soon as the session ends, because our reference would delay closing it.
        loss = session.state.ended() => Err(loss.during(Operation::Observe)),
        failed = watcher.follow(feed) => {
            let Err(error) = failed;
            Err(error)
        }
    }
}

/// Why following an election has stopped.
enum Stop {
    /// The connection was lost. Continue on the next one.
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
    config: &'a Config,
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

impl ElectionWatcher<'_> {
    /// Follows the election across reconnects. The watch permit and `newest` are kept for the whole session.
    async fn follow(&mut self, feed: &mut LeaderFeed) -> Result<!> {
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
                () = disconnected => Err(Stop::Disconnected),
                stopped = self.follow_connection(feed, &mut backoff) => stopped,
            };
            if let Err(Stop::Failed(error)) = stopped {
                return Err(error);
            }
            feed.disconnected(BootClock.now());
            sleep(backoff.next_delay()).await;
            // Until the client has reconnected, tell new observers that it is disconnected.
            while states.state() != zk::SessionState::SyncConnected {
                tokio::select! {
                    _ = states.changed() => {}
                    () = feed.read_requested() => feed.disconnected(BootClock.now()),
                }
            }
        }
    }

    async fn follow_connection(&mut self, feed: &mut LeaderFeed, backoff: &mut Backoff) -> Result<!, Stop> {
        let Self { session, election, .. } = *self;
        let permit = session.observing.acquire(self.config.session.timeout).await;
        let permit = permit.map_err(|_| Stop::Disconnected)?;
        session.yield_to_renewal().await;
        let mut watch = ElectionWatch::new(session, election).await;
        let ticket = feed.begin_read();
        // Set the watch first, so that no change falls between it and the list. The heartbeat write makes our server
        // catch up, so the list includes every leadership won before now. A `sync` would not guarantee that: a deposed
        // ensemble leader answers it too.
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

    /// Publishes the leader. Reads the leader's record first if it has changed.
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
                // A persistent sequential znode is not a candidate: see `znode_name::is_foreign`.
                Ok((_, stat)) if znode_name::is_foreign(&name) && stat.ephemeral_owner == 0 => {
                    queue.children.remove(&name);
                }
                Ok((value, stat)) => {
                    let token = FencingToken::new(stat.czxid.unsigned_abs());
                    // A token lower than one already seen means that the servers have resurrected a deleted
                    // record, which belongs to no candidate: see `own_records`.
                    if self.newest > Some(token) {
                        tracing::warn!(
                            record = name,
                            "ignoring a candidate's znode that reappeared after its deletion, a known ZooKeeper bug"
                        );
                        queue.children.remove(&name);
                        continue;
                    }
                    self.newest = Some(token);
                    let id = znode_name::candidate_id(&name).to_owned();
                    queue.leader = Some((name, Leader::new(id, value, token)));
                }
                // The record has just been deleted, and the watch event will follow.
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
        match (event.event_type, election_watch::child(election, event)) {
            // The connection state has changed. No event follows a terminal state, and after any other change
            // the caller reads everything again.
            (zk::EventType::Session, _) => return Err(Stop::Disconnected),
            (zk::EventType::NodeCreated, Some(child)) => {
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
