//! A campaign: join the queue, wait for the predecessor, and lead, while watching our own record.

use std::collections::HashSet;
use std::ops::ControlFlow;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use election_core::backend::{CandidateRecord, Joined, Mailbox, Mutex, RequestLimiter, depose, log_waiting};
use election_core::{
    Candidate, Checkpoint, ElectionName, Error, ErrorKind, FencingToken, LeadershipHandle, Loss, Operation,
    Result,
};
use futures::FutureExt;
use futures::future::{OptionFuture, join};
use tokio::time::{Instant, sleep, timeout_at};
use zookeeper_client as zk;

use crate::batch::Write;
use crate::checkpoint::{CheckpointNode, Seen};
use crate::config::Config;
use crate::error::{ClientError, is_transient, kind};
use crate::eviction::evict;
use crate::mailbox;
use crate::own_records::Registration;
use crate::session::{Session, request_retry};
use crate::watch_budget::Watch;
use crate::znode_name::{self, Guid, Position};

/// An uncontested leader sets the watch on its record only after this delay, so that a short leadership costs just
/// two requests. A deletion during the delay is noticed at its end, by the read that sets the watch.
const WATCH_DELAY: Duration = Duration::from_millis(5);

/// A candidate's record, from the create request to the delete.
pub struct Record {
    /// Weak, because a strong reference would keep the session open on the servers after this process has
    /// given it up. The coordinator keeps its current session alive.
    pub(crate) session: Weak<Session>,
    pub(crate) config: Arc<Config>,
    /// The record's path without the sequence number.
    prefix: Arc<str>,
    value: Bytes,
    node: Mutex<Node>,
    /// Whether a batch with a write of this record got no response.
    was_lost: AtomicBool,
    /// The deadline for all attempts to join, set by the first attempt.
    join_by: OnceLock<Instant>,
    /// Holds the watch on our znode from the end of `wait` until `elected` takes it.
    watch: Mutex<Option<Watch>>,
    checkpoint: Mutex<Seen>,
    session_id: i64,
    joining: Arc<RequestLimiter>,
    leaving: Arc<RequestLimiter>,
    checkpointing: Arc<RequestLimiter>,
    registration: Registration,
}

/// What we know about the record's znode.
enum Node {
    Absent,
    /// The create has had no response, so the znode may exist.
    Unknown,
    Created(OwnNode),
}

impl Record {
    pub(crate) fn new(
        config: &Arc<Config>,
        session: &Arc<Session>,
        election: &ElectionName,
        candidate: &Candidate,
    ) -> Result<Self> {
        let election = config.path(election);
        let guid = Guid::random();
        let name = znode_name::prefix(guid, candidate.id(), session.evictable(), &candidate.attributes());
        let prefix: Arc<str> = format!("{election}/{name}").into();
        Ok(Self {
            session: Arc::downgrade(session),
            config: config.clone(),
            registration: session.own_records.register(guid, prefix.clone())?,
            prefix,
            value: candidate.value().clone(),
            node: Mutex::new(Node::Absent),
            was_lost: AtomicBool::new(false),
            join_by: OnceLock::new(),
            watch: Mutex::default(),
            checkpoint: Mutex::default(),
            session_id: session.client.session_id().0,
            joining: session.joining.clone(),
            leaving: session.leaving.clone(),
            checkpointing: session.checkpointing.clone(),
        })
    }

    /// Returns the path of the election's znode.
    fn election(&self) -> &str {
        self.prefix.rsplit_once('/').unwrap_or_default().0
    }

    /// Returns the record's znode, if it is known to have been created.
    pub(crate) fn own(&self) -> Option<OwnNode> {
        match &*self.node.lock() {
            Node::Created(own) => Some(own.clone()),
            Node::Absent | Node::Unknown => None,
        }
    }

    /// Returns the record's znode like [`own`](Self::own), but first asks the servers if a create got no
    /// response.
    async fn find(&self, session: &Session) -> Result<Option<OwnNode>, zk::Error> {
        if matches!(*self.node.lock(), Node::Unknown) {
            let found = OwnNode::find(session, self.election(), &self.prefix).await?;
            *self.node.lock() = found.map_or(Node::Absent, Node::Created);
        }
        Ok(self.own())
    }

    async fn create(&self, session: &Session) -> Result<OwnNode, zk::Error> {
        // The state remains `Unknown` if this future is dropped because the attempt times out.
        *self.node.lock() = Node::Unknown;
        let write = Write::Create { prefix: self.prefix.clone(), value: self.value.clone() };
        let created =
            write.send(session, &self.was_lost).await.and_then(|results| OwnNode::created(&results));
        *self.node.lock() = match &created {
            Ok(own) => Node::Created(own.clone()),
            Err(error) => {
                let absent = had_no_effect(error);
                if absent { Node::Absent } else { Node::Unknown }
            }
        };
        created
    }

    /// Creates the record unless it exists, and lists the queue if there are other children.
    async fn try_join(&self, session: &Session) -> Result<(OwnNode, Vec<String>), zk::Error> {
        let own = match self.find(session).await? {
            Some(own) => own,
            None => self.create(session).await?,
        };
        let children =
            if own.alone { Vec::new() } else { session.client.list_children(self.election()).await? };
        Ok((own, children))
    }

    /// Returns the session for a checkpoint load or save. Fails if the session has ended, because further
    /// requests would keep it open on the servers, together with its records.
    async fn leading_session(&self) -> Result<Arc<Session>> {
        let session = self.session.upgrade().filter(|session| session.state.valid().is_ok());
        let session = session.ok_or_else(|| Error::new(ErrorKind::NotLeader, Operation::Checkpoint))?;
        session.yield_to_renewal().await;
        Ok(session)
    }

    fn checkpoint_node<'a>(&'a self, session: &'a Session) -> CheckpointNode<'a> {
        let (root, election) = self.election().rsplit_once('/').unwrap_or_default();
        CheckpointNode::new(session, root, election)
    }

    async fn try_remove(&self, session: &Session) -> Result<(), zk::Error> {
        let Some(own) = self.find(session).await? else { return Ok(()) };
        match (Write::Delete { path: own.path }).send(session, &self.was_lost).await {
            Err(zk::Error::NoNode) => Ok(()),
            deleted => deleted.map(drop),
        }
    }
}

impl CandidateRecord for Record {
    /// Our znode, and the children of the election's znode.
    type Position = (OwnNode, Vec<String>);

    async fn join(&self) -> ControlFlow<Result<Joined<Self::Position>>, Error> {
        let Some(session) = self.session.upgrade() else { return ControlFlow::Break(Err(session_ended())) };
        let attempt = async {
            session.yield_to_renewal().await;
            loop {
                match self.try_join(&session).await {
                    Err(zk::Error::NoNode) => session.create_election(self.election()).await?,
                    joined => return joined,
                }
            }
        };
        // While it is disconnected, the client queues requests instead of failing them.
        let deadline = *self.join_by.get_or_init(|| Instant::now() + self.config.session.timeout);
        ControlFlow::Break(match timeout_at(deadline, attempt).await {
            Ok(Ok((own, _))) if znode_name::has_overflowed(own.name()) => {
                Err(sequence_exhausted(self.election()))
            }
            Ok(Ok((own, _))) if own.alone => Ok(Joined::First(own.token)),
            Ok(Ok(position)) => Ok(Joined::Behind(position)),
            Ok(Err(error)) if is_transient(&error) || error == zk::Error::NoNode => {
                return ControlFlow::Continue(ClientError(Operation::Campaign, error).into());
            }
            Ok(Err(error)) => {
                if kind(&error) == ErrorKind::SessionLost {
                    session.state.end(Loss::SessionExpired);
                }
                Err(ClientError(Operation::Campaign, error).into())
            }
            Err(_) => Err(self.config.unanswered(Operation::Campaign)),
        })
    }

    async fn wait(&self, (own, children): Self::Position) -> Result<FencingToken> {
        let session = self.session.upgrade().ok_or_else(session_ended)?;
        let watch = wait(&session, &own, children).await?;
        *self.watch.lock() = watch;
        Ok(own.token)
    }

    fn elected(&self, leadership: LeadershipHandle) {
        let own = self.own().expect("a record that has won was created");
        spawn_leader_watch(leadership.ignoring_stop(), self.session.clone(), own, self.watch.lock().take());
    }

    async fn load_checkpoint(&self) -> Result<Checkpoint> {
        let session = self.leading_session().await?;
        let (checkpoint, seen) = self.checkpoint_node(&session).load().await?;
        *self.checkpoint.lock() = seen;
        Ok(checkpoint)
    }

    async fn save_checkpoint(&self, token: FencingToken, _sequence: u64, value: Bytes) -> Result<()> {
        let session = self.leading_session().await?;
        let own = self.own().ok_or_else(|| Error::new(ErrorKind::NotLeader, Operation::Checkpoint))?;
        self.checkpoint_node(&session).save(&own.path, &self.checkpoint, token, &value).await
    }

    fn key(&self) -> String {
        mailbox::key(self.session_id, self.registration.guid)
    }

    fn mailbox(&self) -> &Mailbox {
        &self.registration.mailbox
    }

    /// Sets the value without a version check: no other record ever has this path, and a session's requests
    /// are applied in order.
    async fn set_value(&self, value: Bytes) -> Result<()> {
        let written = match (self.session.upgrade(), self.own()) {
            (Some(session), Some(own)) => session.client.set_data(&own.path, &value, None).await,
            // The session is closed, so the record is gone.
            _ => Err(zk::Error::NoNode),
        };
        match written {
            Ok(_) => Ok(()),
            Err(zk::Error::NoNode) => Err(Error::new(ErrorKind::NotLeader, Operation::SetValue)),
            Err(error) => Err(ClientError(Operation::SetValue, error).into()),
        }
    }

    async fn remove(&self) -> ControlFlow<Result<()>, Error> {
        // Closing the session has deleted its records.
        let Some(session) = self.session.upgrade() else { return ControlFlow::Break(Ok(())) };
        session.yield_to_renewal().await;
        let error = match self.try_remove(&session).await {
            Err(error) if kind(&error) != ErrorKind::SessionLost => error,
            _ => return ControlFlow::Break(Ok(())),
        };
        if is_transient(&error) {
            return ControlFlow::Continue(ClientError(Operation::Resign, error).into());
        }
        // The election's znode may have been recreated with an ACL that denies us access, in which case our
        // record is already gone. Check by listing the session's own ephemeral znodes, which needs no
        // permission (ZooKeeper 3.6 and later).
        let records = session.client.list_ephemerals(&self.prefix).await;
        if records.is_ok_and(|records| records.is_empty()) {
            return ControlFlow::Break(Ok(()));
        }
        // The only remaining way to remove the record is to end the session. Otherwise the record would block
        // the election for as long as the session is renewed.
        tracing::error!(%error, "cannot delete a candidate's record: ending the session and its leaderships to remove it");
        session.state.end(Loss::SessionExpired);
        ControlFlow::Break(Err(ClientError(Operation::Resign, error).into()))
    }

    fn limiter(&self, operation: Operation) -> Option<&RequestLimiter> {
        match operation {
            Operation::Campaign => Some(&self.joining),
            Operation::Resign => Some(&self.leaving),
            Operation::Checkpoint => Some(&self.checkpointing),
            _ => None,
        }
    }
}

/// Returns whether this error guarantees that the create had no effect.
fn had_no_effect(error: &zk::Error) -> bool {
    match kind(error) {
        ErrorKind::SessionLost | ErrorKind::PermissionDenied | ErrorKind::InvalidConfig => true,
        _ => matches!(
            error,
            zk::Error::NoNode | zk::Error::Throttled | zk::Error::NotReadOnly | zk::Error::QuotaExceeded
        ),
    }
}

/// The znode of a record that was just created, or found after a lost response.
#[derive(Clone)]
pub struct OwnNode {
    pub(crate) path: Arc<str>,
    token: FencingToken,
    /// Whether the znode was the only child when it was created. If so, it has been first ever since.
    alone: bool,
}

impl OwnNode {
    fn name(&self) -> &str {
        self.path.rsplit_once('/').map_or(&self.path, |(_, name)| name)
    }

    /// Decodes the results of a [`Write::Create`], which show whether the record is the only one.
    fn created(results: &[zk::MultiWriteResult]) -> Result<Self, zk::Error> {
        let [zk::MultiWriteResult::Create { path, .. }, zk::MultiWriteResult::SetData { stat }] = results
        else {
            return Err(zk::Error::UnexpectedError("unexpected response to the create of a record".into()));
        };
        let alone = stat.num_children == 1;
        // All operations of a transaction share one zxid. So take the record's token from the stat of the
        // election's znode: the response includes the record's own stat only since ZooKeeper 3.8.2.
        Ok(Self::new(path, stat.mzxid, alone))
    }

    /// Looks for the record after a create that has had no response.
    ///
    /// This sends a `sync`, and then lists the children. The result is definitive, because the create cannot
    /// take effect later. The client keeps requests in one queue, even if their futures were dropped, and
    /// never resends a request. So the create is sent before the `sync` or not at all. If the create was sent
    /// on an earlier connection, the ensemble's leader has either processed it before the `sync`, or rejects
    /// it now because the session has moved.
    async fn find(session: &Session, election: &str, prefix: &str) -> Result<Option<Self>, zk::Error> {
        let (synced, listed) =
            join(session.client.sync(election), session.client.list_children(election)).await;
        synced?;
        let children = match listed {
            Err(zk::Error::NoNode) => return Ok(None),
            listed => listed?,
        };
        let mut paths = children.iter().map(|name| format!("{election}/{name}"));
        let Some(path) = paths.find(|path| path.starts_with(prefix)) else { return Ok(None) };
        Ok(session.client.check_stat(&path).await?.map(|stat| Self::new(&path, stat.czxid, false)))
    }

    fn new(path: &str, czxid: i64, alone: bool) -> Self {
        // A zxid is never negative: the epoch in its high half is below 2³¹.
        let token = czxid.unsigned_abs();
        Self { path: path.into(), token: FencingToken::new(token), alone }
    }
}

/// Waits until our record is first. Returns the watch on our record, if one was set.
///
/// Our record is first if a list of the children shows it first. It is also first once the only record ahead
/// is deleted, provided that our record still exists. We know that it exists if its watch has not fired and
/// the client has not reconnected meanwhile.
async fn wait(session: &Arc<Session>, own: &OwnNode, mut children: Vec<String>) -> Result<Option<Watch>> {
    let mut watch = None;
    let parent = own.path.strip_suffix(own.name()).unwrap_or_default();
    let election = parent.strip_suffix('/').unwrap_or_default();
    let mut non_candidates = HashSet::new();
    loop {
        znode_name::warn_foreign_children(election, &children);
        children.retain(|child| !non_candidates.contains(child));
        match znode_name::position(&children, own.name()) {
            Position::First => return Ok(watch),
            Position::Absent => return Err(record_lost()),
            Position::Behind { ahead, further } => {
                let next = further.is_empty();
                znode_name::check_format(ahead)?;
                let name = ahead.to_owned();
                let ahead = format!("{parent}{ahead}");
                if znode_name::is_foreign(&name) && !is_ephemeral(session, &ahead).await? {
                    non_candidates.insert(name);
                    continue;
                }
                let evict = evict(session, election, &name, &further);
                // Free the list, which may be long. It is read again after the wait.
                drop(std::mem::take(&mut children));
                let mut connection = session.connection();
                tokio::select! {
                    biased;
                    deleted = wait_for_deletion(session, own, &ahead, &mut watch) => deleted?,
                    never = evict => never,
                }
                let lasts = connection.is_unbroken();
                if next && lasts && has_not_fired(&mut watch) {
                    return Ok(watch);
                }
            }
        }
        children = session.candidates(election).await?;
    }
}

/// Returns whether a znode is ephemeral. Also returns `true` if the znode no longer exists.
async fn is_ephemeral(session: &Session, path: &str) -> Result<bool> {
    let read = || async {
        Ok(session.client.check_stat(path).await.map_err(|error| ClientError(Operation::Campaign, error))?)
    };
    Ok(request_retry().run(read).await?.is_none_or(|stat| stat.ephemeral_owner != 0))
}

/// Waits until the record `ahead` is deleted, and fails if our record is deleted first. If the session has
/// reached its watch limit, drops the watch on our record and sleeps for one renewal interval instead. The
/// caller must then read the queue again.
async fn wait_for_deletion(
    session: &Session,
    own: &OwnNode,
    ahead: &str,
    watch: &mut Option<Watch>,
) -> Result<()> {
    let mut retry = request_retry();
    let ahead_permit = session.watch_budget.for_waiter(ahead);
    loop {
        let client = &session.client;
        let own_permit = if watch.is_none() { session.watch_budget.for_waiter(&own.path) } else { None };
        if ahead_permit.is_none() || (watch.is_none() && own_permit.is_none()) {
            *watch = None;
            sleep(session.timing.renew_every).await;
            return Ok(());
        }
        let permit = session.permit(&session.joining).await;
        // Use `getData`, although we do not need the data. `exists` succeeds without read permission, but its watch
        // would then never fire.
        let theirs = client.get_and_watch_data(ahead);
        let mine = OptionFuture::from(own_permit.is_some().then(|| client.check_and_watch_stat(&own.path)));
        let (theirs, mine) = join(theirs, mine).await;
        permit.answered();
        match mine.zip(own_permit) {
            Some((Ok((Some(stat), watcher)), permit)) if stat.czxid.unsigned_abs() == own.token.get() => {
                *watch = Some(Watch::new(watcher, permit));
            }
            Some((Ok(_), _)) => return Err(record_lost()),
            Some((Err(error), _)) if !is_transient(&error) => {
                return Err(ClientError(Operation::Campaign, error).into());
            }
            Some((Err(_), _)) | None => {}
        }
        let watcher = match theirs {
            Ok((_, stat, watcher)) => Some((stat.czxid, watcher)),
            Err(error) if is_transient(&error) => None,
            Err(zk::Error::NoNode) if watch.is_some() => return Ok(()),
            Err(zk::Error::NoNode) => None,
            Err(error) => return Err(ClientError(Operation::Campaign, error).into()),
        };
        let (Some(mine), Some((token, watcher))) = (watch.as_mut(), watcher) else {
            // The connection was lost. The client queues the next request until it has reconnected.
            retry.after(Error::new(ErrorKind::Unavailable, Operation::Campaign)).await?;
            continue;
        };
        let changed = async {
            tokio::select! {
                event = &mut mine.changed => (event, true),
                event = watcher.changed() => (event, false),
            }
        };
        let (election, name) = ahead.rsplit_once('/').unwrap_or_default();
        let token = FencingToken::new(token.unsigned_abs());
        let (event, is_own) = log_waiting(election, znode_name::candidate_id(name), token, changed).await;
        if is_own {
            *watch = None;
        }
        match event.event_type {
            zk::EventType::NodeDeleted if is_own => return Err(record_lost()),
            zk::EventType::NodeDeleted => return Ok(()),
            zk::EventType::Session => return Err(session_ended()),
            // The data changed. Set the watch again.
            _ => {}
        }
    }
}

/// Returns whether the watch on our own record is set and has not fired.
fn has_not_fired(watch: &mut Option<Watch>) -> bool {
    watch.take_if(|own| (&mut own.changed).now_or_never().is_some());
    watch.is_some()
}

fn session_ended() -> Error {
    Loss::SessionExpired.during(Operation::Campaign)
}

fn record_lost() -> Error {
    Error::new(ErrorKind::SessionLost, Operation::Campaign)
        .with_message("the candidate's record was deleted while it was waiting in the queue: campaign again")
}

fn sequence_exhausted(election: &str) -> Error {
    Error::new(ErrorKind::InvalidConfig, Operation::Campaign).with_message(format!(
        "2³¹ candidates have joined this election, and its sequence counter is exhausted: delete the znode \
         {election} while it has no candidates, and campaign again"
    ))
}

/// Spawns a task that ends a leadership when its record is deleted. The task exits when the record or the
/// session is gone. It holds only a weak reference to the session, so it does not keep the session open.
fn spawn_leader_watch(
    leadership: LeadershipHandle,
    session: Weak<Session>,
    own: OwnNode,
    mut watch: Option<Watch>,
) {
    // The task occupies memory for as long as the leadership lasts. To keep it small, box the larger futures, and
    // use an async block: an `async fn` would store its arguments twice.
    tokio::spawn(async move {
        if watch.is_none() {
            Box::pin(sleep(WATCH_DELAY)).await;
        } else if session.upgrade().is_some_and(|session| session.watch_budget.exceeds_leader_limit()) {
            // Leave the watch budget to waiting candidates. This record is polled from now on.
            watch = None;
        }
        loop {
            if watch.is_none() {
                match Box::pin(watch_own(&leadership, &session, &own)).await {
                    Ok(set) => watch = set,
                    Err(Loss::Deposed) => return depose(&leadership),
                    Err(_) => return,
                }
            }
            // Without a watch, the session polls the record.
            let Some(set) = &mut watch else { return };
            match (&mut set.changed).await.event_type {
                // If we deleted the record ourselves by resigning, `depose` has no effect.
                zk::EventType::NodeDeleted => return depose(&leadership),
                // The session task handles the end of the session.
                zk::EventType::Session => return,
                _ => watch = None,
            }
        }
    });
}

/// Sets the watch on our own record. If the watch budget is exhausted, registers the record for polling and returns
/// `None`. Fails if the leadership or the record is gone.
async fn watch_own(
    leadership: &LeadershipHandle,
    session: &Weak<Session>,
    own: &OwnNode,
) -> Result<Option<Watch>, Loss> {
    loop {
        leadership.check()?;
        let session = session.upgrade().ok_or(Loss::SessionExpired)?;
        let Some(permit) = session.watch_budget.for_leader(&own.path) else {
            session.watch_budget.poll_record(own.path.clone(), leadership.clone());
            return Ok(None);
        };
        let stat = tokio::select! {
            loss = session.state.ended() => return Err(loss),
            stat = session.client.check_and_watch_stat(&own.path) => stat,
        };
        match stat {
            Ok((Some(stat), watcher)) if stat.czxid.unsigned_abs() == own.token.get() => {
                return Ok(Some(Watch::new(watcher, permit)));
            }
            Ok(_) => return Err(Loss::Deposed),
            Err(_) => sleep(Duration::from_millis(20)).await,
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use anyhow::Context;
    use election_core::backend::leader_record;

    use testkit::zk::Zk;

    use super::*;

    /// Concurrent deletes are limited, because a renewal queues behind all requests that were sent
    /// before it.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_resignation_waits_for_a_request_permit() -> anyhow::Result<()> {
        let server = Zk::single().await?;
        let coordinator = election_core::Coordinator::connect(
            format!("zk://{}?ttl=40s", server.authority()).parse::<Config>()?,
        )
        .await?;
        let leadership = coordinator.elector("e")?.campaign(Candidate::new("a")?).await?;
        let session = leader_record::<crate::Zk>(&leadership)?.session.upgrade().context("no session")?;
        let mut permits = Vec::new();
        for _ in 0..RequestLimiter::DEFAULT {
            permits.push(session.leaving.acquire(Duration::ZERO).await?);
        }
        drop(leadership);
        // A session's requests are served in order, so this read would see a delete that had been sent.
        let records = session.client.list_children("/election/e").await?;
        anyhow::ensure!(records.len() == 1, "{records:?}");
        drop(permits);
        testkit::until("the end of the record", Duration::from_secs(30), || async {
            Ok(session.client.list_children("/election/e").await?.is_empty().then_some(()))
        })
        .await
    }
}
