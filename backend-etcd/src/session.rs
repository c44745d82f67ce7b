//! A session: its leases, and the records attached to them. [`renewal`] keeps them alive.

use std::collections::{BTreeMap, HashMap};
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use election_core::backend::{Evictor, HandleStore, Mutex, Retry, Revoke, SessionService, SessionState};
use election_core::clock::{BootClock, Instant};
use election_core::{CandidateId, ElectionName, Error, ErrorKind, Loss, Operation, Result};
use futures::future::try_join_all;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::batch::Batches;
use crate::config::Config;
use crate::error::{self, BACKEND};
use crate::heartbeat::HeartbeatKey;
use crate::lease::{Granted, Lease, RECORDS_PER_LEASE, grant};
use crate::mailbox::{self, Mailboxes};
use crate::record::{self, Record, RecordId, Slot};
use crate::renewal::{self, Group};
use crate::revoker::Revoker;
use crate::servers::{Servers, Timeouts};
use crate::shared::Etcd;
use crate::{address_check, compaction, requests, version};

/// Returns the timeout of one attempt to open a session. It is short enough that most of the TTL is left
/// afterwards, and that three attempts on different servers fit in the configured timeout.
pub(crate) fn open_attempt_timeout(config: &Config) -> Duration {
    (config.session.ttl / 4).max(Duration::from_millis(50)).min(config.session.timeout / 3)
}

/// Grants the first lease of a session.
async fn first_lease(servers: &Servers, config: &Config) -> Result<Granted> {
    let total = config.session.timeout;
    let attempt = open_attempt_timeout(config);
    let mut retry = Retry::within(total);
    let mut last = None;
    loop {
        if let Some(conflict) = servers.cluster.conflict(Operation::Connect) {
            return Err(conflict);
        }
        let error = match grant(servers, Operation::Connect, attempt, config.requested_ttl()).await {
            Err(error) if error.is_retryable() => error::most_relevant(last, error),
            granted => return granted,
        };
        last = Some(error.clone());
        retry.after(error).await.map_err(|error| servers.retries_exhausted(error, total))?;
    }
}

impl SessionService for Etcd {
    const BACKEND: &'static str = BACKEND;

    /// Close an unused session instead of renewing it, because each renewal writes to etcd's log.
    const CLOSES_WHEN_IDLE: bool = true;

    type Session = Session;

    async fn open(&self) -> Result<Session> {
        let granted = first_lease(&self.servers, &self.config).await?;
        // The cluster may have been restored or replaced since the previous session.
        self.servers.set_revision(granted.revision);
        let patience = self.config.session.timeout / 3;
        let versions = async {
            if !self.is_version_accepted.load(Ordering::SeqCst) {
                let has_answer =
                    version::check(&self.servers, patience.min(self.config.session.ttl.min(granted.ttl) / 4))
                        .await?;
                self.is_version_accepted.store(has_answer, Ordering::SeqCst);
            }
            Ok(())
        };
        let heartbeat = HeartbeatKey::create(self, granted.ttl, open_attempt_timeout(&self.config));
        let ((), (), heartbeat) =
            tokio::try_join!(self.servers.compared(patience), versions, Box::pin(heartbeat))?;
        let timing =
            if heartbeat.is_some() { self.config.exact_timing() } else { self.config.timing(granted.ttl) };
        let state = SessionState::new(Arc::new(BootClock), timing, granted.sent);
        Ok(Session { heartbeat, ..Session::new(state, granted.lease, granted.cluster) })
    }

    async fn renew(&self, session: &Session) -> Result<()> {
        let renewal = renewal::renew(&self.servers, session);
        tokio::pin!(renewal);
        // Moving thousands of records is slow under load. If the renewal takes long, make other requests wait
        // for it.
        let renewed = match timeout(session.state.timing().renew_every / 8, &mut renewal).await {
            Ok(renewed) => renewed,
            Err(_) => {
                self.servers.renewal_is_late.send_replace(true);
                renewal.await
            }
        };
        if renewed.is_ok() {
            self.servers.renewal_is_late.send_replace(false);
        }
        renewed
    }

    /// Delivers requests to step down or requeue, and monitors compaction. Ends the session if its cluster is
    /// replaced, if the servers turn out to belong to different clusters, or if its heartbeats must stop.
    async fn watch(&self, session: &Arc<Session>) {
        // This future is dropped when the session ends, and `renewal_is_late` must then be cleared. If no new
        // session follows, no renewal would clear the flag, and other requests would keep waiting for it.
        let _clear = ClearOnDrop(&self.servers.renewal_is_late);
        let newest_election = || session.newest().map(|record| record.election.clone());
        let near_quota = async {
            match &session.heartbeat {
                Some(heartbeat) => Box::pin(heartbeat.until_near_quota(self)).await,
                None => pending().await,
            }
        };
        tokio::select! {
            () = near_quota => {}
            error = self.servers.cluster.lost(session.cluster, Operation::Renew) => {
                tracing::error!(%error, "etcd: ending the session and its leaderships: a configured server now belongs to a different cluster");
            }
            () = Box::pin(address_check::until_moved(&self.servers, session, self.timeouts())) => {}
            never = compaction::monitor(self, newest_election) => never,
            never = deliver_requests(self, session) => never,
        }
        self.is_version_accepted.store(self.config.session.accept_data_loss, Ordering::SeqCst);
        session.state.end(Loss::SessionExpired);
    }

    /// Revokes the session's leases.
    async fn close(&self, session: Arc<Session>) -> Result<()> {
        let timing = session.state.timing();
        let total = match session.state.valid() {
            // The caller of `close` is waiting.
            Err(Loss::Closed) => self.config.session.timeout,
            _ => timing.ttl.max(self.config.session.timeout),
        };
        let timeouts = Timeouts { attempt: timing.attempt_timeout.min(total / 3), total };
        requests::revoke_all(self.servers.clone(), timeouts, session.close()).await
    }

    async fn revoke(&self, _: &Session, handle: &str) -> Result<bool> {
        Revoker { servers: self.servers.clone(), timeout: self.config.session.timeout }
            .end_if_exists(handle)
            .await
    }

    /// etcd grants permissions per key, so denied access to a key concerns only one election. So does a missing
    /// login, because etcd 3.4 needs one only for keys, and so accepts the connection without it.
    fn rejects_client(&self, error: &Error) -> bool {
        let concerns_key = error::is_key_forbidden(error) || error::is_login_missing(error);
        error::is_tls_failure(error) || (error.kind() == ErrorKind::PermissionDenied && !concerns_key)
    }

    async fn stop(&self) {
        self.server_checks.lock().abort_all();
    }

    /// Returns the id of the session's first lease, which changes when a renewal replaces that lease.
    fn id(session: &Session) -> String {
        format!("{:x}", session.lease().id)
    }

    fn handle(session: &Session) -> String {
        session.handle()
    }

    fn set_handle_store(session: &mut Session, store: &HandleStore) {
        session.handles = store.clone();
    }
}

/// Delivers requests to step down or requeue to the session's candidates. The watch for these requests starts
/// at the revision that created the session's first record.
async fn deliver_requests(etcd: &Etcd, session: &Session) -> ! {
    let mut first_record = session.first_record.subscribe();
    // Cannot fail: the session owns the sender.
    let from = first_record.wait_for(|created| *created > 0).await.map_or(0, |created| *created);
    let deliver = |id, request: &str| {
        if let Some(record) = session.record(id) {
            record.mailbox.deliver(request);
        }
    };
    mailbox::receive(etcd, session.mailboxes, from, deliver).await
}

/// Clears a flag when dropped.
struct ClearOnDrop<'a>(&'a watch::Sender<bool>);

impl Drop for ClearOnDrop<'_> {
    fn drop(&mut self) {
        self.0.send_replace(false);
    }
}

/// A record's key, owned by one candidacy at a time. The candidate's next campaign may reuse it, until the next
/// renewal.
///
/// etcd keeps every deleted key in its index until it compacts, which by default it never does, and a range read
/// scans them all. With a new key per campaign, a busy election would get steadily slower (0.1 µs per earlier
/// campaign, on etcd's single apply thread).
///
/// A key is reused only if no request for it can be in flight: its create and its delete were each sent once and
/// answered. So a delayed request of one candidacy never affects the record of a later one. A watch, however, may start
/// before the new record was created and report the deletion of the key's previous record. So every watcher ignores
/// deletions that are older than the create revision of the record it watches.
pub(crate) struct Key {
    pub(crate) key: Vec<u8>,
    /// The session's `renewal_began` when the key was taken. Only the keys of short candidacies are worth keeping.
    renewal: Instant,
    owner: (ElectionName, CandidateId),
}

/// A session: its deadline, its leases and its records.
pub struct Session {
    pub(crate) state: Arc<SessionState>,
    pub(crate) mailboxes: Mailboxes,
    pub(crate) batches: Batches,
    /// `None` unless the TTL is shorter than the leases.
    pub(crate) heartbeat: Option<HeartbeatKey>,
    pub(crate) evictor: Evictor,
    /// The create revision of the first record that was registered; 0 until then.
    first_record: watch::Sender<i64>,
    /// The id of the cluster that granted the session's first lease.
    cluster: u64,
    handles: HandleStore,
    /// Held while a lease is being added for a new key, so that concurrent campaigns add only one.
    adding: tokio::sync::Mutex<()>,
    inner: Mutex<Inner>,
}

struct Inner {
    closed: bool,
    /// The leases that last at least until the session's deadline. There is always at least one.
    leases: Vec<Arc<Lease>>,
    /// The leases that get no new records, and are revoked once nothing uses them. A new lease also starts here.
    retired: Vec<Arc<Lease>>,
    /// When the latest renewal began, or else the session.
    renewal_began: Instant,
    /// The registered records and their leases. A record on a retired lease is about to be moved.
    records: BTreeMap<RecordId, (Arc<Record>, Arc<Lease>)>,
    /// Keys that were released for reuse since the latest renewal began.
    spare_keys: HashMap<(ElectionName, CandidateId), Vec<u8>>,
}

fn find(leases: &[Arc<Lease>], id: i64) -> Option<&Arc<Lease>> {
    leases.iter().find(|lease| lease.id == id)
}

/// Returns how many records and requests use a lease of the session.
fn users(lease: &Arc<Lease>) -> usize {
    Arc::strong_count(lease) - 1
}

impl AsRef<Arc<SessionState>> for Session {
    fn as_ref(&self) -> &Arc<SessionState> {
        &self.state
    }
}

impl Session {
    pub(crate) fn new(state: Arc<SessionState>, lease: Lease, cluster: u64) -> Self {
        let inner = Inner {
            closed: false,
            leases: vec![Arc::new(lease)],
            retired: Vec::new(),
            renewal_began: state.opened(),
            records: BTreeMap::new(),
            spare_keys: HashMap::new(),
        };
        Self {
            state,
            mailboxes: Mailboxes::random(),
            batches: Batches::default(),
            heartbeat: None,
            evictor: Evictor::default(),
            first_record: watch::Sender::new(0),
            cluster,
            handles: HandleStore::default(),
            adding: tokio::sync::Mutex::default(),
            inner: Mutex::new(inner),
        }
    }

    /// Returns the first of the session's leases.
    pub(crate) fn lease(&self) -> Arc<Lease> {
        self.inner.lock().leases[0].clone()
    }

    /// Returns a lease with room for another key, and adds one if necessary.
    pub(crate) async fn lease_with_room(&self, etcd: &Etcd, operation: Operation) -> Result<Arc<Lease>> {
        let find = || self.inner.lock().leases.iter().find(|lease| users(lease) < RECORDS_PER_LEASE).cloned();
        if let Some(lease) = find() {
            return Ok(lease);
        }
        // Boxed, because the future is large and rarely needed.
        let add = Box::pin(async {
            let _adding = self.adding.lock().await;
            loop {
                match find() {
                    Some(lease) => return Ok(lease),
                    None => drop(self.add_leases(&etcd.servers, operation, 1, &[]).await?),
                }
            }
        });
        let added = timeout(etcd.timeouts().attempt, add).await;
        added.unwrap_or_else(|_| Err(error::new(ErrorKind::Timeout, operation)))
    }

    /// Grants `count` leases, retires the leases `replaced`, and returns the new ids.
    pub(crate) async fn add_leases(
        &self,
        servers: &Servers,
        operation: Operation,
        count: usize,
        replaced: &[i64],
    ) -> Result<Vec<i64>> {
        let (timing, seen) = (self.state.timing(), servers.revision());
        let grants = (0..count).map(|_| grant(servers, operation, self.attempt(), timing.ttl));
        let granted = try_join_all(grants).await?;
        for granted in &granted {
            self.leave_if_restored(servers, seen, granted.revision);
            if granted.ttl < timing.ttl {
                let why = format!("etcd granted a TTL of {:?} instead of {:?}", granted.ttl, timing.ttl);
                return Err(error::new(ErrorKind::Unavailable, operation).with_message(why));
            }
        }
        // The next session's handle must not be overwritten.
        self.state.valid().map_err(|loss| loss.during(operation))?;
        let new: Vec<_> =
            granted.into_iter().map(|granted| (Arc::new(granted.lease), granted.sent)).collect();
        // The process may die at any time, so the stored handle must list a lease before the lease has records.
        self.inner.lock().retired.extend(new.iter().map(|(lease, _)| lease.clone()));
        self.handles.store(self.handle(), timing).await;
        self.switch_leases(new.iter().map(|(lease, sent)| (lease.id, *sent)), replaced);
        Ok(new.iter().map(|(lease, _)| lease.id).collect())
    }

    /// Starts to use the `new` leases, each given with the time at which its grant was sent, and retires the leases
    /// `replaced`.
    fn switch_leases(&self, new: impl IntoIterator<Item = (i64, Instant)>, replaced: &[i64]) {
        let inner = &mut *self.inner.lock();
        for (id, sent) in new {
            // A renewal that has begun since the grant does not know this lease, and would promise more than its TTL.
            if sent >= inner.renewal_began {
                inner.leases.extend(inner.retired.extract_if(.., |lease| lease.id == id));
            }
        }
        inner.retired.extend(inner.leases.extract_if(.., |lease| replaced.contains(&lease.id)));
    }

    /// Gives up all records if the cluster was restored from a backup. `revision` comes from a request that went through
    /// the Raft log, and `seen` is the highest revision that was known before that request was sent.
    ///
    /// Records that preceded ours may then have reappeared, and fencing tokens may be issued a second time.
    pub(crate) fn leave_if_restored(&self, servers: &Servers, seen: i64, revision: i64) {
        if revision >= seen {
            return;
        }
        // A watch stream may still be connected to the original cluster, and report its revisions.
        servers.reconnect();
        servers.set_revision(revision);
        let records = std::mem::take(&mut self.inner.lock().records);
        if !records.is_empty() {
            tracing::error!(
                revision,
                seen,
                "etcd was restored from a backup or reset: all candidates leave their elections"
            );
        }
        records.values().for_each(|(record, _)| record.mark_gone());
    }

    /// Returns a key for a new candidacy. Reuses the key that this candidate has released if
    /// the attributes are the same, and otherwise generates a new key. If `attributes` is `None`, the key
    /// omits the mailbox name.
    pub(crate) fn take_key(
        &self,
        root: &str,
        owner: (ElectionName, CandidateId),
        attributes: Option<&str>,
    ) -> Key {
        let prefix = record::prefix(root, &owner.0);
        let mailbox = self.mailboxes.name(Slot::of(&owner.0));
        let mut fields = attributes.map(|attributes| mailbox.fields(attributes)).unwrap_or_default();
        fields.extend(self.heartbeat.as_ref().map(|key| key.heartbeat.to_string()));
        let mut inner = self.inner.lock();
        let lease = inner.leases[0].id;
        let spare = inner.spare_keys.remove(&owner).filter(|key| record::fields(&prefix, key) == fields);
        let key = spare
            .unwrap_or_else(|| [record::new_key(&prefix, lease, &owner.1), fields.into_bytes()].concat());
        Key { key, renewal: inner.renewal_began, owner }
    }

    /// Makes a key available for reuse. The caller must have no request for the key in flight, and must not
    /// send any more.
    pub(crate) fn release_key(&self, key: &Key) {
        let mut inner = self.inner.lock();
        if key.renewal == inner.renewal_began {
            inner.spare_keys.insert(key.owner.clone(), key.key.clone());
        }
    }

    /// Returns the handle with which another process can revoke the session: the cluster id, and all leases.
    fn handle(&self) -> String {
        let inner = self.inner.lock();
        let leases = inner.retired.iter().chain(&inner.leases).map(|lease| lease.id.to_string());
        format!("{}: {}", self.cluster, leases.collect::<Vec<_>>().join(" "))
    }

    /// Registers a record for renewal, unless its lease was retired. In that case returns `false`, and the
    /// caller must move the record to another lease and try again. The session's deadline promises that
    /// every registered record exists until then, and a retired lease expires sooner.
    pub(crate) fn register(&self, record: &Arc<Record>) -> bool {
        let mut inner = self.inner.lock();
        let Some(lease) = find(&inner.leases, record.version().lease).cloned() else { return false };
        inner.records.insert(record.id(), (record.clone(), lease));
        if *self.first_record.borrow() == 0 {
            self.first_record.send_replace(record.created);
        }
        true
    }

    /// Stops renewing a record that was deleted or is being deleted.
    pub(crate) fn unregister(&self, record: &Record) {
        self.inner.lock().records.remove(&record.id());
    }

    /// Returns whether we may have revoked `lease`, and so deleted the records on it.
    pub(crate) fn may_have_revoked(&self, lease: i64) -> bool {
        let inner = self.inner.lock();
        inner.closed || find(&inner.leases, lease).is_none()
    }

    /// Returns a registered record.
    pub(crate) fn record(&self, id: RecordId) -> Option<Arc<Record>> {
        self.inner.lock().records.get(&id).map(|(record, _)| record.clone())
    }

    /// Returns the registered record that was created last.
    pub(crate) fn newest(&self) -> Option<Arc<Record>> {
        self.inner.lock().records.last_key_value().map(|(_, (record, _))| record.clone())
    }

    /// Retires the leases that are no longer needed. Returns the current time, and the leases that a renewal must keep
    /// alive or replace.
    pub(crate) fn begin_renewal(&self) -> (Instant, Vec<Group>) {
        let inner = &mut *self.inner.lock();
        inner.renewal_began = Instant::now();
        inner.spare_keys = HashMap::new();
        inner.retired.extend(inner.leases.extract_if(1.., |lease| users(lease) == 0));
        let mut groups: Vec<Group> = inner.leases.iter().map(|lease| (lease.clone(), Vec::new())).collect();
        for (record, lease) in inner.records.values() {
            if let Some((_, records)) = groups.iter_mut().find(|(of, _)| of.id == lease.id) {
                records.push(record.clone());
            }
        }
        (inner.renewal_began, groups)
    }

    /// Notes the new leases of the records that have been moved, and returns the records that are still on a retired
    /// lease.
    pub(crate) fn unmoved(&self) -> Vec<Arc<Record>> {
        let inner = &mut *self.inner.lock();
        let mut unmoved = Vec::new();
        for (record, lease) in inner.records.values_mut() {
            match find(&inner.leases, record.version().lease) {
                Some(current) => lease.clone_from(current),
                None => unmoved.push(record.clone()),
            }
        }
        unmoved
    }

    /// Removes and returns the retired leases that no record or request uses. Nothing can start to use such a lease.
    pub(crate) fn take_revocable(&self) -> Vec<i64> {
        self.inner.lock().retired.extract_if(.., |lease| users(lease) == 0).map(|lease| lease.id).collect()
    }

    /// Marks the session as closed, and returns all its leases for revocation.
    fn close(&self) -> Vec<i64> {
        let inner = &mut *self.inner.lock();
        inner.closed = true;
        let leases = inner.retired.iter().chain(&inner.leases).map(|lease| lease.id);
        leases.chain(self.heartbeat.as_ref().and_then(HeartbeatKey::lease)).collect()
    }

    /// Returns the timeout of one request attempt.
    pub(crate) fn attempt(&self) -> Duration {
        self.state.timing().attempt_timeout
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests;
