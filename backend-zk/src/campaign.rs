//! A campaign: join the queue, wait for the predecessor, and lead, while watching our own record.

use std::collections::HashSet;
use std::fmt;
use std::ops::ControlFlow;
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use election_core::backend::{
    Candidacy, CandidateRecord, RequestLimiter, depose, log_waiting, observe, run_on_task, runtime,
};
use election_core::{
    Candidate, ElectionName, Elector, Error, FencingToken, Kind, LeaderEvents, Leadership, LeadershipHandle,
    Loss, Operation, Result,
};
use futures::FutureExt;
use futures::future::{BoxFuture, OptionFuture, join};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use zookeeper_client as zk;

use crate::coordinator::Shared;
use crate::error::{BACKEND, ClientError, is_transient, kind};
use crate::own_records::Registration;
use crate::session::{Session, request_backoff};
use crate::watch_budget::Watch;
use crate::znode_name::{self, Position};

/// An uncontested leader sets the watch on its record only after this delay, so that a short leadership costs just
/// two requests. A deletion during the delay is noticed at its end, by the read that sets the watch.
const WATCH_DELAY: Duration = Duration::from_millis(5);

/// The [`Elector`] of one election.
pub(crate) struct ZkElector {
    pub(crate) shared: Arc<Shared>,
    pub(crate) election: ElectionName,
}

#[async_trait]
impl Elector for ZkElector {
    fn election(&self) -> &ElectionName {
        &self.election
    }

    async fn campaign(&self, candidate: Candidate) -> Result<Leadership> {
        let (shared, election) = (self.shared.clone(), self.election.clone());
        // If the caller is gone when the campaign wins, the leadership is dropped, which resigns it.
        let won = async move { campaign(&shared, &election, candidate).await };
        let won = run_on_task(Operation::Campaign, won).await;
        won.map_err(|error| error.with_backend(BACKEND).with_election(&self.election))
    }

    fn observe(&self) -> LeaderEvents {
        observe(self.shared.clone(), self.election.clone())
    }
}

impl fmt::Debug for ZkElector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ZkElector").field("election", &self.election).finish_non_exhaustive()
    }
}

async fn campaign(shared: &Arc<Shared>, election: &ElectionName, candidate: Candidate) -> Result<Leadership> {
    let session = shared.sessions.current(Operation::Campaign).await?;
    let record = Record::new(shared, &session, election, &candidate)?;
    // Created before the first request, so that every exit path deletes the record.
    let candidacy = Candidacy::new(session.state.clone(), session.timing.ttl, record);
    let (node, watch) = session.state.campaign(elect(shared, &session, candidacy.record())).await?;
    let leadership = candidacy.win(election.clone(), candidate, node.token)?;
    runtime().spawn(watch_leader(leadership.handle(), Arc::downgrade(&session), node, watch));
    Ok(leadership)
}

/// Joins the queue and waits until our record is first. Also returns the watch on our record, if one was set.
async fn elect(shared: &Shared, session: &Arc<Session>, record: &Record) -> Result<(OwnNode, Option<Watch>)> {
    let patience = shared.config.timeout;
    let permit = session.joining.acquire(patience).await;
    let permit = permit.map_err(|_| shared.unavailable(Operation::Campaign))?;
    let joined = timeout(patience, session.yield_to_renewal().then(|()| record.join(session))).await;
    let joined = joined.map_err(|_| shared.unavailable(Operation::Campaign))?;
    permit.answered();
    let (own, children) = joined?;
    if znode_name::has_overflowed(own.name()) {
        return Err(sequence_exhausted(&record.election));
    }
    let watch = wait(session, &own, children).await?;
    Ok((own, watch))
}

/// A candidate's record, from the create request to the delete.
struct Record {
    /// Weak, because a strong reference would keep the session open on the servers after it has ended for us. While it
    /// is the coordinator's current session, `_shared` keeps it alive.
    session: Weak<Session>,
    _shared: Arc<Shared>,
    /// The path of the election's znode.
    election: Arc<str>,
    /// The path without its sequence.
    prefix: Arc<str>,
    value: Bytes,
    node: Mutex<Node>,
    limiter: Arc<RequestLimiter>,
    _registration: Registration,
}

/// What we know about the record's znode.
enum Node {
    Absent,
    /// The create is in flight. It is never cancelled: its response tells us what to delete.
    Creating(BoxFuture<'static, Result<OwnNode, zk::Error>>),
    /// The create response was lost, so the znode may exist.
    Unknown,
    Created(OwnNode),
}

impl Node {
    /// Waits for the create response, if the request is in flight.
    async fn await_create(&mut self) -> Result<(), zk::Error> {
        let Self::Creating(create) = self else { return Ok(()) };
        let created = create.await;
        *self = match &created {
            Ok(node) => Self::Created(node.clone()),
            Err(error) => {
                let absent = had_no_effect(error);
                if absent { Self::Absent } else { Self::Unknown }
            }
        };
        created.map(drop)
    }
}

impl Record {
    fn new(
        shared: &Arc<Shared>,
        session: &Arc<Session>,
        election: &ElectionName,
        candidate: &Candidate,
    ) -> Result<Self> {
        let election = shared.path(election);
        let prefix: Arc<str> = format!("{election}/{}", znode_name::new_prefix(candidate.id())).into();
        Ok(Self {
            session: Arc::downgrade(session),
            _shared: shared.clone(),
            election: election.into(),
            _registration: session.own_records.register(prefix.clone())?,
            prefix,
            value: candidate.value().clone(),
            node: Mutex::new(Node::Absent),
            limiter: session.leaving.clone(),
        })
    }

    /// Creates the record, and lists the queue if there are other children. Retries after a connection loss.
    async fn join(&self, session: &Arc<Session>) -> Result<(OwnNode, Vec<String>)> {
        let mut node = self.node.lock().await;
        let mut backoff = request_backoff();
        loop {
            let error = match self.try_join(session, &mut node).await {
                Ok(joined) => return Ok(joined),
                Err(zk::Error::NoNode) => match session.create_election(&self.election).await {
                    Ok(()) => continue,
                    Err(error) => error,
                },
                Err(error) => error,
            };
            if !is_transient(&error) && error != zk::Error::NoNode {
                return Err(ClientError(Operation::Campaign, error).into());
            }
            sleep(backoff.next_delay()).await;
        }
    }

    async fn try_join(
        &self,
        session: &Arc<Session>,
        node: &mut Node,
    ) -> Result<(OwnNode, Vec<String>), zk::Error> {
        self.find_if_unknown(session, node).await?;
        if let Node::Absent = node {
            let (session, election) = (session.clone(), self.election.clone());
            let (prefix, value) = (self.prefix.clone(), self.value.clone());
            let create = async move { OwnNode::create(&session, &election, &prefix, &value).await };
            *node = Node::Creating(create.boxed());
        }
        node.await_create().await?;
        let Node::Created(own) = node else { unreachable!("the create succeeded") };
        let queue = if own.alone {
            vec![own.name().to_owned()]
        } else {
            session.client.list_children(&self.election).await?
        };
        Ok((own.clone(), queue))
    }

    async fn find_if_unknown(&self, session: &Session, node: &mut Node) -> Result<(), zk::Error> {
        if let Node::Unknown = node {
            let found = OwnNode::find(session, &self.election, &self.prefix).await?;
            *node = found.map_or(Node::Absent, Node::Created);
        }
        Ok(())
    }

    async fn try_remove(&self, session: &Session) -> Result<(), zk::Error> {
        let mut node = self.node.lock().await;
        // Ignore the error: `await_create` has already stored in `node` whether the znode may exist.
        let _ = node.await_create().await;
        self.find_if_unknown(session, &mut node).await?;
        let Node::Created(own) = &*node else { return Ok(()) };
        // No version check is needed: the path has 122 random bits and a sequence, so it never names another record.
        match session.client.delete(&own.path, None).await {
            Err(zk::Error::NoNode) => Ok(()),
            deleted => deleted,
        }
    }
}

impl CandidateRecord for Record {
    type Position = ();

    /// No version check is needed: no other record ever has this path, and a session's requests are applied in order.
    async fn set_value(&self, value: Bytes) -> Result<()> {
        let path = match &*self.node.lock().await {
            Node::Created(own) => Some(own.path.clone()),
            Node::Absent | Node::Creating(_) | Node::Unknown => None,
        };
        let written = match (self.session.upgrade(), path) {
            (Some(session), Some(path)) => session.client.set_data(&path, &value, None).await,
            // The session is closed, so the record is gone.
            _ => Err(zk::Error::NoNode),
        };
        match written {
            Ok(_) => Ok(()),
            Err(zk::Error::NoNode) => {
                Err(Error::new(Kind::NotLeader, Operation::SetValue).with_backend(BACKEND))
            }
            Err(error) => Err(ClientError(Operation::SetValue, error).into()),
        }
    }

    async fn remove(&self) -> ControlFlow<Result<()>, Error> {
        // Closing the session has deleted its records.
        let Some(session) = self.session.upgrade() else { return ControlFlow::Break(Ok(())) };
        session.yield_to_renewal().await;
        let error = match self.try_remove(&session).await {
            Err(error) if kind(&error) != Kind::SessionLost => error,
            _ => return ControlFlow::Break(Ok(())),
        };
        if is_transient(&error) {
            return ControlFlow::Continue(ClientError(Operation::Resign, error).into());
        }
        // The election's znode may have been recreated with an ACL that denies us, and then our record is already
        // gone. Listing the session's own ephemerals needs no permission (ZooKeeper 3.6 and later).
        let records = session.client.list_ephemerals(&self.prefix).await;
        if records.is_ok_and(|records| records.is_empty()) {
            return ControlFlow::Break(Ok(()));
        }
        // Only ending the session removes the record now. Otherwise it would block the election for as long as the
        // session is renewed.
        tracing::error!(%error, "cannot delete a record: ending the session and its leaderships");
        session.state.end(Loss::SessionExpired);
        ControlFlow::Break(Err(ClientError(Operation::Resign, error).into()))
    }

    fn limiter(&self, operation: Operation) -> Option<&RequestLimiter> {
        (operation == Operation::Resign).then_some(&self.limiter)
    }
}

/// Whether this error guarantees that the create had no effect.
fn had_no_effect(error: &zk::Error) -> bool {
    match kind(error) {
        Kind::SessionLost | Kind::PermissionDenied | Kind::InvalidConfig => true,
        _ => matches!(
            error,
            zk::Error::NoNode | zk::Error::Throttled | zk::Error::NotReadOnly | zk::Error::QuotaExceeded
        ),
    }
}

/// The znode of a record that was just created, or found after a lost response.
#[derive(Clone)]
struct OwnNode {
    path: Arc<str>,
    token: FencingToken,
    /// It was the only child when it was created, so it has been first ever since.
    alone: bool,
}

impl OwnNode {
    fn name(&self) -> &str {
        self.path.rsplit_once('/').map_or(&self.path, |(_, name)| name)
    }

    /// Creates a record, and learns in the same transaction whether it is the only one.
    ///
    /// A write transaction cannot contain reads. So it writes empty data to the election's znode, only to get that
    /// znode's stat in the response.
    async fn create(
        session: &Session,
        election: &str,
        prefix: &str,
        value: &[u8],
    ) -> Result<Self, zk::Error> {
        let mode = zk::CreateMode::EphemeralSequential.with_acls(session.acls());
        let mut write = session.client.new_multi_writer();
        write.add_create(prefix, value, &mode)?;
        write.add_set_data(election, b"", None)?;
        let written = write.commit().await?;
        let [zk::MultiWriteResult::Create { path, .. }, zk::MultiWriteResult::SetData { stat }] =
            &written[..]
        else {
            return Err(zk::Error::UnexpectedError(format!("unexpected response to the create of {prefix}")));
        };
        let alone = stat.num_children == 1;
        // All operations of a transaction share one zxid. (The response has the record's own stat only from 3.8.2
        // on.)
        Ok(Self::new(path, stat.mzxid, alone))
    }

    /// Looks for the record after a lost create response.
    ///
    /// The result is definite: the ensemble's leader has either processed every request of the old connection before
    /// the `sync`, or rejects it now because the session has moved.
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

/// Waits until our record is first. Returns the watch on it, if one was set.
///
/// Either of two things proves that our record exists and is first: a list of children in which it is first; or the
/// deletion of the only record ahead, if there was no reconnect meanwhile and the watch on our record has not fired.
async fn wait(session: &Session, own: &OwnNode, mut children: Vec<String>) -> Result<Option<Watch>> {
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
            Position::Behind { ahead, next } => {
                znode_name::check_format(ahead)?;
                let name = ahead.to_owned();
                let ahead = format!("{parent}{ahead}");
                if znode_name::is_foreign(&name) && !is_ephemeral(session, &ahead).await? {
                    non_candidates.insert(name);
                    continue;
                }
                // Free the list, which may be long. It is read again after the wait.
                drop(std::mem::take(&mut children));
                let mut connection = session.connection();
                wait_for_deletion(session, own, &ahead, &mut watch).await?;
                let lasts = connection.is_unbroken();
                if next && lasts && has_not_fired(&mut watch) {
                    return Ok(watch);
                }
            }
        }
        let listed = session.candidates(election).await;
        children = listed.map_err(|error| ClientError(Operation::Campaign, error))?;
    }
}

/// Whether a znode is ephemeral. Also true if it no longer exists.
async fn is_ephemeral(session: &Session, path: &str) -> Result<bool> {
    let mut backoff = request_backoff();
    loop {
        match session.client.check_stat(path).await {
            Ok(stat) => return Ok(stat.is_none_or(|stat| stat.ephemeral_owner != 0)),
            Err(error) if is_transient(&error) => sleep(backoff.next_delay()).await,
            Err(error) => return Err(ClientError(Operation::Campaign, error).into()),
        }
    }
}

/// Waits until the record `ahead` is deleted, and fails if ours is deleted first. If the watch budget is exhausted,
/// it instead drops the watch on our record and sleeps for one renewal interval; the caller must then read the queue.
async fn wait_for_deletion(
    session: &Session,
    own: &OwnNode,
    ahead: &str,
    watch: &mut Option<Watch>,
) -> Result<()> {
    let mut backoff = request_backoff();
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
            sleep(backoff.next_delay()).await;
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
            zk::EventType::Session => return Err(Loss::SessionExpired.during(Operation::Campaign)),
            // The data changed. Set the watch again.
            _ => {}
        }
    }
}

/// Whether the watch on our own record is set and has not fired.
fn has_not_fired(watch: &mut Option<Watch>) -> bool {
    watch.take_if(|own| (&mut own.changed).now_or_never().is_some());
    watch.is_some()
}

fn record_lost() -> Error {
    Error::new(Kind::SessionLost, Operation::Campaign)
        .with_message("the record of this candidacy was deleted while it waited: campaign again")
}

fn sequence_exhausted(election: &str) -> Error {
    Error::new(Kind::InvalidConfig, Operation::Campaign).with_message(format!(
        "2³¹ candidates have joined this election, and its sequence counter is exhausted: delete the znode \
         {election} while it has no candidates, and campaign again"
    ))
}

/// Deposes a leader when its record is deleted. Ends with the record or the session, and keeps neither alive.
async fn watch_leader(
    leadership: LeadershipHandle,
    session: Weak<Session>,
    own: OwnNode,
    mut watch: Option<Watch>,
) {
    if watch.is_none() {
        sleep(WATCH_DELAY).await;
    } else if session.upgrade().is_some_and(|session| session.watch_budget.exceeds_leader_limit()) {
        // Leave the watch budget to waiting candidates. This record is polled from now on.
        watch = None;
    }
    loop {
        let set = match watch.take() {
            Some(set) => set,
            None => match watch_own(&leadership, &session, &own).await {
                Ok(Some(set)) => set,
                Ok(None) => return,
                Err(Loss::Deposed) => return depose(&leadership),
                Err(_) => return,
            },
        };
        match set.changed.await.event_type {
            // If we deleted it by resigning, this has no effect.
            zk::EventType::NodeDeleted => return depose(&leadership),
            // The session task handles the end of the session.
            zk::EventType::Session => return,
            _ => {}
        }
    }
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

#[cfg(test)]
mod tests {
    use anyhow::Context;
    use election_core::Coordinator;
    use election_core::backend::RequestLimiter;
    use testkit::need::{self, Tool};
    use testkit::zk::Zk;

    use super::*;

    /// Deletes are limited, because a renewal queues behind all requests sent before it.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_resignation_waits_for_a_request_permit() -> anyhow::Result<()> {
        if !need::has(Tool::ZooKeeper) {
            return Ok(());
        }
        let server = Zk::single().await?;
        let coordinator = crate::connect(&format!("zk://{}?ttl=40s", server.authority())).await?;
        let leadership = coordinator.elector("e")?.campaign(Candidate::new("a")?).await?;
        let session = coordinator.shared().sessions.get().context("no session")?;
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
