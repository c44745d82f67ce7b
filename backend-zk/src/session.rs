//! One ZooKeeper session: its client and its heartbeat znode. `connect.rs` opens it, and `renewal.rs` renews it.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use election_core::backend::{Evictor, Heartbeat, Mutex, RequestLimiter, RequestPermit, Retry, SessionState};
use election_core::clock::{BootClock, Clock};
use election_core::{Error, ErrorKind, Loss, Operation, Result, Timing};
use futures::FutureExt;
use futures::future::join;
use tokio::sync::watch;
use tokio::time::{interval, sleep};
use zookeeper_client as zk;

use crate::acl::Access;
use crate::batch::Batches;
use crate::config::Config;
use crate::error::ClientError;
use crate::own_records::OwnRecords;
use crate::renewal::{Committed, Renewals};
use crate::session_timeouts::SessionTimeouts;
use crate::watch_budget::WatchBudget;
use crate::{mailbox, znode_name};

/// Runs the periodic checks of the session's records, and delivers requests to step down or requeue. Ends the
/// session when the servers end it, or when `foreign` reports a server that belongs to another ensemble.
pub(crate) async fn watch(session: &Arc<Session>, foreign: impl Future<Output = Error>) {
    let mut states = session.client.state_watcher();
    let requests = mailbox::receive(&session.client, &session.root, &session.own_records);
    tokio::pin!(foreign, requests);
    let mut renewal = interval(session.timing.renew_every);
    let mut timeout = interval(session.timeouts.session);
    loop {
        tokio::select! {
            error = &mut foreign => {
                tracing::error!(
                    session = %session.client.session_id(), %error,
                    "closing the ZooKeeper session: the listed servers do not all belong to one ensemble"
                );
                return session.state.end(Loss::SessionExpired);
            }
            never = &mut requests => never,
            state = states.changed() => match state {
                zk::SessionState::SyncConnected => drop(tokio::spawn(session.clone().remove_stale_records())),
                state if state.is_terminated() => return session.state.end(Loss::SessionExpired),
                _ => {}
            },
            _ = renewal.tick() => drop(tokio::spawn(session.clone().check_unwatched_records())),
            _ = timeout.tick() => drop(tokio::spawn(session.clone().warn_foreign_records())),
        }
    }
}

/// Closes the session, and waits for confirmation. Dropping the last reference drops the client, which closes
/// the session and thereby deletes its records.
pub(crate) async fn close(session: Arc<Session>) -> Result<()> {
    let mut states = session.client.state_watcher();
    // After this long without contact, the client reports `Expired` by itself. That does not confirm that the
    // servers have ended the session.
    let given_up = session.renewals.lock().last().answered + session.timeouts.session * 7 / 5;
    let clock = session.state.clock().clone();
    // The client can close only the session that it has now. If that is a replacement, report a failure, so that
    // the coordinator deletes the original session's records through its next session.
    let was_replaced = session.was_replaced.load(Ordering::Relaxed);
    drop(session);
    let mut state = states.state();
    while !state.is_terminated() {
        state = states.changed().await;
    }
    let confirmed = state == zk::SessionState::Expired && clock.now() < given_up;
    if !was_replaced && (confirmed || state == zk::SessionState::Closed) {
        return Ok(());
    }
    Err(Error::new(ErrorKind::Unavailable, Operation::Close).with_message(
        "no server has confirmed that the session is closed: its candidates' znodes expire one session timeout after the servers recover",
    ))
}

/// A live session. Only the session task may hold it for longer than a request or a campaign: when the last reference
/// is dropped, the client closes the session and the servers delete its records.
pub struct Session {
    pub(crate) client: zk::Client,
    pub(crate) state: Arc<SessionState>,
    pub(crate) timing: Timing,
    pub(crate) timeouts: SessionTimeouts,
    pub(crate) renewals: Mutex<Renewals>,
    pub(crate) evictor: Evictor,
    /// The heartbeat znode, `<root>/.sessions/<session id>`: an ephemeral znode that renewals write to. It cannot
    /// collide with an election, because the names of users' elections never begin with a dot.
    heartbeat: String,
    /// The zxid that created the heartbeat znode, once a response has shown it.
    heartbeat_created: OnceLock<i64>,
    /// A random number that is stored in the heartbeat znode, and is part of the handle that revokes the
    /// session. The session id alone could match a live session by mistake: another ensemble can use the same
    /// id, and an application can resume a session in a new process.
    pub(crate) nonce: String,
    pub(crate) root: String,
    access: Access,
    /// Whether the session has no heartbeat znode: see [`Config::read_only`].
    pub(crate) read_only: bool,
    /// The zxid of the latest heartbeat write.
    pub(crate) zxid: AtomicI64,
    pub(crate) watch_budget: WatchBudget,
    pub(crate) own_records: Arc<OwnRecords>,
    pub(crate) batches: Batches,
    /// Whether only this library uses the client. If so, a record of this session that is not in
    /// `own_records` belongs to no candidate, and can be deleted.
    exclusive: bool,
    /// Limits the requests of joining and waiting candidates. A session's requests are served in order, so a renewal
    /// queues behind all earlier requests. The four limiters bound that queue.
    pub(crate) joining: Arc<RequestLimiter>,
    /// Limits deletes, separately, so that they do not queue behind thousands of joins.
    pub(crate) leaving: Arc<RequestLimiter>,
    /// Limits the checkpoint loads and saves of leaders.
    pub(crate) checkpointing: Arc<RequestLimiter>,
    /// Limits the reads of observers, and requests to step down or requeue.
    pub(crate) observing: RequestLimiter,
    /// Whether a renewal is in progress. Other requests then wait, because a renewal consists of two or more
    /// sequential requests, each of which would otherwise queue behind a new backlog.
    renewing: watch::Sender<bool>,
    /// The last connection that is known to belong to this session: see [`check_resumed`](Self::check_resumed).
    checked: Mutex<Option<Connection>>,
    /// Whether a server has given the client another session in place of this one.
    was_replaced: AtomicBool,
}

impl AsRef<Arc<SessionState>> for Session {
    fn as_ref(&self) -> &Arc<SessionState> {
        &self.state
    }
}

/// Sets the `renewing` flag until it is dropped.
struct Renewing<'a>(&'a watch::Sender<bool>);

impl<'a> Renewing<'a> {
    fn begin(renewing: &'a watch::Sender<bool>) -> Self {
        renewing.send_replace(true);
        Self(renewing)
    }
}

impl Drop for Renewing<'_> {
    fn drop(&mut self) {
        self.0.send_replace(false);
    }
}

/// Detects whether the client has reconnected since this value was created. On one connection, events and responses
/// arrive in the order of the changes. Events that were missed while disconnected arrive in any order.
pub(crate) struct Connection(zk::StateWatcher);

impl Connection {
    /// Returns whether the connection has stayed up since this value was created. The client reports a
    /// disconnect before it delivers any later event or response.
    pub(crate) fn is_unbroken(&mut self) -> bool {
        self.0.changed().now_or_never().is_none()
    }
}

impl Session {
    /// Wraps a client whose session was created during `opening`, and was granted `timeouts`.
    ///
    /// Creating a session is itself a committed write, at which the ensemble's leader starts the timeout. So
    /// the deadline of a new session counts from the instant before the session was requested.
    pub(crate) async fn fresh(
        client: zk::Client,
        opening: Committed,
        timeouts: SessionTimeouts,
        config: &Config,
    ) -> Result<Self, zk::Error> {
        let timing = timeouts.timing(&config.session);
        let connection = Connection(client.state_watcher());
        let access = Access::of(&client, config).await?;
        let heartbeat = znode_name::heartbeat(&config.root, client.session_id().0);
        let chroot = client.path().trim_end_matches('/').len();
        Ok(Self {
            client,
            state: SessionState::new(Arc::new(BootClock), timing, opening.sent),
            timing,
            timeouts,
            renewals: Mutex::new(Renewals::new(opening, timeouts, timing)),
            evictor: Evictor::default(),
            heartbeat,
            heartbeat_created: OnceLock::new(),
            nonce: format!("{:016x}", election_core::backend::random()),
            root: config.root.clone(),
            access,
            read_only: config.read_only,
            zxid: AtomicI64::new(0),
            watch_budget: WatchBudget::new(chroot),
            own_records: Arc::new(OwnRecords::new(chroot)),
            batches: Batches::default(),
            exclusive: true,
            joining: Arc::default(),
            leaving: Arc::default(),
            checkpointing: Arc::default(),
            observing: RequestLimiter::default(),
            renewing: watch::Sender::new(false),
            checked: Mutex::new(Some(connection)),
            was_replaced: AtomicBool::new(false),
        })
    }

    /// Wraps a client whose session is of unknown age. Two renewals establish the session's deadline, which
    /// takes a third of its timeout.
    pub(crate) async fn adopt(
        client: zk::Client,
        timeouts: SessionTimeouts,
        config: &Config,
    ) -> Result<Self, zk::Error> {
        let now = BootClock.now();
        let mut session =
            Self::fresh(client, Committed { sent: now, answered: now }, timeouts, config).await?;
        let mut renewals = Renewals::new(session.renew().await?, session.timeouts, session.timing);
        sleep(session.timeouts.proof_gap()).await;
        let proven = renewals.add(session.renew().await?);
        session.renewals = Mutex::new(renewals);
        session.state = SessionState::new(Arc::new(BootClock), session.timing, proven);
        Ok(session)
    }

    /// Writes the heartbeat znode of a session that is not in use yet, and counts its first deadline from this write, as far
    /// as the session timeout allows.
    pub(crate) async fn restart_deadline(&mut self) -> Result<(), zk::Error> {
        let sent = BootClock.now();
        self.write_heartbeat().await?;
        self.state =
            SessionState::new(Arc::new(BootClock), self.timing, self.renewals.lock().counts_from(sent));
        Ok(())
    }

    /// Returns what a new record tells waiting candidates about this session, so that they can evict the record.
    pub(crate) fn evictable(&self) -> Option<Heartbeat> {
        let session = self.client.session_id().0.cast_unsigned();
        self.heartbeat_created.get().map(|_| Heartbeat { session, ttl: self.timing.ttl })
    }

    pub(crate) fn connection(&self) -> Connection {
        Connection(self.client.state_watcher())
    }

    /// Returns the path of the heartbeat znode: see [`write_heartbeat`](Self::write_heartbeat).
    pub(crate) fn heartbeat(&self) -> &str {
        &self.heartbeat
    }

    /// Notes that the application provided the client, and may create its own znodes on this session.
    pub(crate) fn may_be_shared(&mut self) {
        self.exclusive = false;
    }

    /// Waits for a permit without a timeout: giving up would cost a candidate its position, or leave a record behind.
    pub(crate) async fn permit<'a>(&self, limiter: &'a RequestLimiter) -> RequestPermit<'a> {
        loop {
            if let Ok(permit) = limiter.acquire(self.timing.ttl).await {
                self.yield_to_renewal().await;
                return permit;
            }
        }
    }

    /// Waits until no renewal is in progress. Call this while holding a request permit, before the first
    /// request.
    pub(crate) async fn yield_to_renewal(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.renewing.subscribe().wait_for(|renewing| !renewing).await;
    }

    /// Makes one committed write, which the ensemble's leader accepts only while the session is alive.
    pub(crate) async fn renew(&self) -> Result<Committed, zk::Error> {
        let clock = self.state.clock();
        let _renewing = Renewing::begin(&self.renewing);
        let sent = clock.now();
        // The ensemble's leader sends its `sync` response to our server through the same queue as its pings,
        // and our server answers each ping with the sessions that were active ("touched"). So once the `sync`
        // response arrives, our server has reported the earlier renewals, ahead of the write below.
        //
        // A slow response may come from an ensemble leader that has just resumed from a pause and has not
        // pinged yet. In that case sync again: the leader will have pinged before the second response.
        self.client.sync(&self.heartbeat).await?;
        if clock.now().saturating_duration_since(sent) > self.timeouts.session / 16 {
            self.client.sync(&self.heartbeat).await?;
        }
        let written = self.write_heartbeat().await?;
        self.check_resumed(written).await?;
        Ok(Committed { sent, answered: clock.now() })
    }

    /// Checks that the heartbeat write with the zxid `written` was made by this session. Sends requests only if
    /// the client has reconnected since the last check.
    ///
    /// ZooKeeper answers a reconnect by resuming the session or by reporting its expiry. Some other servers open a new
    /// session instead. The client accepts that session silently, and `session_id` still returns the old id.
    /// The client never returns to an earlier session, so a check after the write also covers the write.
    async fn check_resumed(&self, written: i64) -> Result<(), zk::Error> {
        if self.read_only || self.checked.lock().as_mut().is_some_and(Connection::is_unbroken) {
            return Ok(());
        }
        // `is_unbroken` reports a reconnect only once, so the next renewal must not rely on it if this check fails.
        *self.checked.lock() = None;
        let connection = self.connection();
        // The server lists only the ephemeral znodes of the session that the connection belongs to.
        let listed = self.client.list_ephemerals(&self.heartbeat);
        let (listed, stat) = join(listed, self.client.check_stat(&self.heartbeat)).await;
        let is_listed = listed?.contains(&self.heartbeat);
        // The list is conclusive only if the same znode has existed from the write until after the listing.
        let Some(stat) = stat?.filter(|stat| stat.czxid <= written) else {
            let why = format!("another client has deleted the heartbeat znode {}", self.heartbeat);
            return Err(zk::Error::UnexpectedError(why));
        };
        if is_listed && stat.ephemeral_owner == self.client.session_id().0 {
            *self.checked.lock() = Some(connection);
            return Ok(());
        }
        tracing::warn!(
            session = %self.client.session_id(), heartbeat = self.heartbeat.as_str(),
            "ending the session and its leaderships: the connection no longer owns the session's heartbeat znode, so the \
             server has answered a reconnect with a new session. Use Apache ZooKeeper: servers that cannot resume a \
             session, such as ClickHouse Keeper, are not supported"
        );
        self.was_replaced.store(true, Ordering::Relaxed);
        Err(zk::Error::SessionExpired)
    }

    /// Polls the records of the leaders that have no watch, and ends each leadership whose record is gone:
    /// see [`WatchBudget`].
    pub(crate) async fn check_unwatched_records(self: Arc<Self>) {
        let checked = tokio::select! {
            _ = self.state.ended() => return,
            checked = self.watch_budget.check_unwatched(&self.client, &self.root) => checked,
        };
        if let Err(error) = checked {
            // Deadlines and the queue stay correct without this check. Servers before 3.6 cannot list a session's
            // ephemerals.
            tracing::warn!(
                %error,
                "cannot check that the znodes of this process's leaders still exist: a leader may not notice that its znode was deleted"
            );
        }
    }

    /// Checks one of our elections, chosen at random, for candidates of other ZooKeeper recipes, and logs a
    /// warning. Such candidates do not wait for ours.
    pub(crate) async fn warn_foreign_records(self: Arc<Self>) {
        let Some(election) = self.own_records.random_election() else { return };
        let listed = tokio::select! {
            _ = self.state.ended() => return,
            listed = self.client.list_children(&election) => listed,
        };
        if let Ok(children) = listed {
            znode_name::warn_foreign_children(&election, &children);
        }
    }

    /// Deletes the records of this session that belong to no candidacy: see [`own_records`](crate::own_records).
    pub(crate) async fn remove_stale_records(self: Arc<Self>) {
        if !self.exclusive {
            return;
        }
        let listed = tokio::select! {
            _ = self.state.ended() => return,
            listed = self.client.list_ephemerals(&self.root) => listed,
        };
        // Servers before 3.6 cannot list a session's ephemeral znodes, so ignore errors.
        for path in listed.unwrap_or_default().iter().filter(|path| self.own_records.is_stale(path)) {
            tracing::warn!(
                path,
                "deleting a leftover znode of this session: its candidate has left, and it would block the election"
            );
            // If this fails, it is retried after the next reconnect.
            let _ = self.client.delete(path, None).await;
        }
    }

    /// Writes to the heartbeat znode, creating it the first time, and returns the write's zxid. Ends the session if
    /// the znode has been deleted.
    ///
    /// After the response, the connected server has applied everything that was committed before the request. A
    /// deposed ensemble leader cannot produce that response.
    ///
    /// No version check is needed: the znode is ephemeral and named after the session, so only this session writes to
    /// it, and repeating a write is harmless.
    pub(crate) async fn write_heartbeat(&self) -> Result<i64, zk::Error> {
        let stat = match self.set_heartbeat().await {
            // ZooKeeper commits a failed write too, as an error transaction, so this response proves as much.
            Err(zk::Error::NoNode) if self.read_only => return Ok(0),
            Err(zk::Error::NoNode) if self.heartbeat_created.get().is_some() => None,
            written => Some(written?),
        };
        let Some(stat) = stat.filter(|stat| stat.czxid == *self.heartbeat_created.get_or_init(|| stat.czxid))
        else {
            if self.state.valid().is_ok() {
                tracing::warn!(
                    heartbeat = self.heartbeat.as_str(),
                    "ending the session and its leaderships: its heartbeat znode was deleted"
                );
            }
            self.state.end(Loss::SessionExpired);
            return Err(zk::Error::SessionExpired);
        };
        self.zxid.fetch_max(stat.mzxid, Ordering::Relaxed);
        Ok(stat.mzxid)
    }

    async fn set_heartbeat(&self) -> Result<zk::Stat, zk::Error> {
        // Retry in case an administrator creates or deletes the znode between two requests.
        for _ in 0..4 {
            match self.client.set_data(&self.heartbeat, self.nonce.as_bytes(), None).await {
                Err(zk::Error::NoNode) if !self.read_only && self.heartbeat_created.get().is_none() => {}
                done => return done,
            }
            let mode = zk::CreateMode::Ephemeral.with_acls(self.acls());
            match self.client.create(&self.heartbeat, self.nonce.as_bytes(), &mode).await {
                Err(zk::Error::NodeExists) => {}
                Err(zk::Error::NoNode) => self.create_parent(znode_name::SESSIONS).await?,
                done => return done.map(|(stat, _)| stat),
            }
        }
        Err(zk::Error::UnexpectedError(format!(
            "another client keeps creating and deleting the heartbeat znode {}",
            self.heartbeat
        )))
    }

    /// Makes the following reads linearizable, by committing a write. A `sync` is not enough, because a
    /// deposed ensemble leader answers it too.
    pub(crate) async fn catch_up(&self, operation: Operation) -> Result<()> {
        self.write_heartbeat().await.map(drop).map_err(|error| ClientError(operation, error).into())
    }

    /// Creates an election's znode and its parents. The znode is persistent instead of a container. That
    /// costs a few bytes per election name ever used, but keeps the sequence counter from restarting.
    pub(crate) async fn create_election(&self, path: &str) -> Result<(), zk::Error> {
        self.client.mkdir(path, &zk::CreateMode::Persistent.with_acls(self.acls())).await
    }

    /// Lists the children of an election, retrying after a connection loss.
    pub(crate) async fn candidates(&self, election: &str) -> Result<Vec<String>> {
        let permit = self.permit(&self.joining).await;
        let listed = request_retry().run(|| async {
            match self.client.list_children(election).await {
                Err(zk::Error::NoNode) => Ok(Vec::new()),
                listed => listed.map_err(|error| ClientError(Operation::Observe, error).into()),
            }
        });
        let listed = listed.await;
        permit.answered();
        listed
    }

    /// Creates `<root>/.sessions` or `<root>/.checkpoints`, and the root if necessary.
    pub(crate) async fn create_parent(&self, name: &str) -> Result<(), zk::Error> {
        let acls = self.access.for_parent(&self.client, &self.root).await?;
        let mode = zk::CreateMode::Persistent.with_acls(zk::Acls::new(&acls));
        self.client.mkdir(&format!("{}/{name}", self.root), &mode).await
    }

    pub(crate) fn acls(&self) -> zk::Acls<'_> {
        self.access.acls()
    }
}

/// Returns a retry policy without a time limit. The client queues requests while it is disconnected, so the
/// backoff matters only if a server rejects requests immediately.
pub(crate) fn request_retry() -> Retry {
    Retry::forever().with_backoff(Duration::from_millis(1), Duration::from_millis(200))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use anyhow::Context;
    use election_core::Candidate;
    use election_core::backend::leader_record;

    use testkit::proxy::Proxy;
    use testkit::zk::Zk;

    use super::*;

    /// A stale record is what remains when the servers lose a deletion.
    #[tokio::test(flavor = "multi_thread")]
    async fn stale_records_are_removed_and_registered_ones_stay() -> anyhow::Result<()> {
        let server = Zk::single().await?;
        let client = zk::Client::connect(&server.authority()).await?;
        let now = BootClock.now();
        let config = Config::default();
        let opening = Committed { sent: now, answered: now };
        let timeouts = SessionTimeouts::granted(config.session.ttl, client.session_timeout());
        let session = Arc::new(Session::fresh(client, opening, timeouts, &config).await?);
        session.create_election("/election/e").await?;
        let mode = zk::CreateMode::EphemeralSequential.with_acls(session.acls());
        let mut paths = Vec::new();
        for guid in ["c8f31b9b-9c6d-4d0f-8d55-0e5d1c6f3a11", "d8f31b9b-9c6d-4d0f-8d55-0e5d1c6f3a11"] {
            let prefix = format!("/election/e/_c_{guid}-a-latch-");
            let (_, sequence) = session.client.create(&prefix, b"", &mode).await?;
            paths.push((prefix.clone(), format!("{prefix}{sequence}")));
        }
        session.write_heartbeat().await?;
        let guid = znode_name::Guid::parse("c8f31b9b-9c6d-4d0f-8d55-0e5d1c6f3a11").context("no guid")?;
        let _registration = session.own_records.register(guid, paths[0].0.as_str().into())?;
        session.clone().remove_stale_records().await;
        let left = session.client.list_children("/election/e").await?;
        assert_eq!(left.len(), 1, "{left:?}");
        assert!(paths[0].1.ends_with(&left[0]), "{left:?}");
        assert!(
            session.client.check_stat(&session.heartbeat).await?.is_some(),
            "the heartbeat znode was wrongly removed as stale"
        );
        Ok(())
    }

    /// A deletion can be lost when the ensemble's leader changes, which causes a reconnect.
    #[tokio::test(flavor = "multi_thread")]
    async fn stale_records_are_removed_after_a_reconnect() -> anyhow::Result<()> {
        let server = Zk::single().await?;
        let proxy = Proxy::to(&server.endpoints()[0]).await?;
        let coordinator = election_core::Coordinator::connect(
            format!("zk://{}?ttl=20s", proxy.endpoint()).parse::<Config>()?,
        )
        .await?;
        let leadership = coordinator.elector("e")?.campaign(Candidate::new("held")?).await?;
        let session = leader_record::<crate::Zk>(&leadership)?.session.upgrade().context("no session")?;
        let stale = "/election/e/_c_c8f31b9b-9c6d-4d0f-8d55-0e5d1c6f3a11-stray-latch-";
        let mode = zk::CreateMode::EphemeralSequential.with_acls(session.acls());
        session.client.create(stale, b"", &mode).await?;
        let admin = server.admin().await?;
        anyhow::ensure!(admin.records("/election/e").await?.len() == 2);

        proxy.cut().await?;
        proxy.heal().await?;
        let left = testkit::until("the end of the stale record", Duration::from_secs(30), || async {
            let records = admin.records("/election/e").await?;
            Ok((records.len() < 2).then_some(records))
        });
        let left = left.await?;
        let held = left.first().context("the leader's record was wrongly removed too")?;
        anyhow::ensure!(held.key.contains("-held,"), "{held:?}");
        leadership.check()?;
        Ok(())
    }
}
