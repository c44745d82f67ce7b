//! A session: a lease and the records attached to it. A renewal grants a new lease and moves the records to it.
//!
//! A successful renewal proves that the records will exist for another TTL. Let `sent` be the time just
//! before we requested the new lease. The grant is a Raft entry that was committed after `sent`. The etcd
//! leader at that time, and every later leader, keeps the lease for a full TTL from the grant. A deposed etcd
//! leader that is still running does not know the lease, and so cannot expire it. A record on that lease
//! therefore exists until `sent` + TTL, unless it is deleted.
//!
//! Failure cases:
//! - *A request fails after some records were moved.* The remaining records are retried on the same new
//!   lease, until all are moved or the session's deadline passes. Until then the deadline is not extended and
//!   no lease is revoked.
//! - *The outcome of a request is unknown.* It is retried. A move compares the mod revision, so a delayed duplicate
//!   has no effect.
//! - *A record was deleted.* The comparison fails and the transaction reports which record is missing. That candidacy
//!   is deposed, and the others are moved. A record that the user may no longer write is treated the same way.
//! - *A candidate joins during a renewal.* If its record was created on the old lease, the campaign moves it before
//!   registering it ([`Session::register`]). The old lease is not revoked before that.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use election_core::backend::{
    ErrorExt, HandleStore, Mutex, Retry, Revoke, SessionService, SessionState, should_log,
};
use election_core::clock::{BootClock, Clock, Instant};
use election_core::{CandidateId, ElectionName, Error, ErrorKind, Loss, Operation, Result};
use etcd_client::{Compare, CompareOp, GetOptions, PutOptions, Txn, TxnOp};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::config::Config;
use crate::error::{self, BACKEND};
use crate::mailbox::{self, MailboxName};
use crate::record::{self, Record, Version};
use crate::revoker::Revoker;
use crate::servers::{self, Servers, Timeouts};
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
        let error = match grant(servers, Operation::Connect, attempt, config.ttl_seconds()).await {
            Err(error) if error.is_retryable() => error::most_relevant(last, error),
            granted => return granted,
        };
        last = Some(error.clone());
        retry.after(error).await.map_err(|error| servers.retries_exhausted(error, total))?;
    }
}

impl SessionService for Etcd {
    const BACKEND: &'static str = BACKEND;

    /// Close an unused session instead of renewing it, because each renewal writes to etcd.
    const CLOSES_WHEN_IDLE: bool = true;

    type Session = Session;

    async fn open(&self) -> Result<Session> {
        let granted = first_lease(&self.servers, &self.config).await?;
        if granted.ttl > self.config.requested_ttl() && should_log("another TTL") {
            tracing::warn!(wanted = ?self.config.session.ttl, granted = ?granted.ttl, "etcd raised the TTL \
                to the server's minimum: failover will be slower than configured");
        }
        let patience = self.config.session.timeout / 3;
        let versions = async {
            if !self.is_version_accepted.load(Ordering::SeqCst) {
                let has_answer = version::check(&self.servers, patience.min(granted.ttl / 8)).await?;
                self.is_version_accepted.store(has_answer, Ordering::SeqCst);
            }
            Ok(())
        };
        tokio::try_join!(self.servers.compared(patience), versions)?;
        let state = SessionState::new(Arc::new(BootClock), self.config.timing(granted.ttl), granted.sent);
        Ok(Session::new(state, granted.lease, granted.cluster))
    }

    async fn renew(&self, session: &Session) -> Result<()> {
        let renewal = async { replace_lease(&self.servers, session, self.config.ttl_seconds()).await };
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
    /// replaced, or if the servers turn out to belong to different clusters.
    async fn watch(&self, session: &Arc<Session>) {
        // This future is dropped when the session ends, and `renewal_is_late` must then be cleared. If no new
        // session follows, no renewal would clear the flag, and other requests would keep waiting for it.
        let _clear = ClearOnDrop(&self.servers.renewal_is_late);
        let newest_election = || session.record(session.newest()).map(|record| record.election.clone());
        tokio::select! {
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
        self.comparison.lock().abort_all();
    }

    /// Returns the id of the current lease, which changes with each renewal.
    fn id(session: &Session) -> String {
        format!("{:x}", session.lease().0)
    }

    fn handle(session: &Session) -> String {
        session.handle(None)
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
    let deliver = |created, request: &str| {
        if let Some(record) = session.record(created) {
            record.mailbox.deliver(request);
        }
    };
    mailbox::receive(etcd, session.mailbox, from, deliver).await
}

/// Clears a flag when dropped.
struct ClearOnDrop<'a>(&'a watch::Sender<bool>);

impl Drop for ClearOnDrop<'_> {
    fn drop(&mut self) {
        self.0.send_replace(false);
    }
}

/// A lease id. After a renewal has replaced a lease, the old lease is not revoked while clones of its `Arc`
/// exist. A request that uses the lease therefore holds a clone until the response arrives.
#[derive(Debug)]
pub(crate) struct Lease(pub(crate) i64);

/// A record's key, owned by one candidacy at a time. The candidate's next campaign on the same lease may
/// reuse it.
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
    /// The lease whose id is part of the key.
    lease: i64,
    owner: (ElectionName, CandidateId),
}

/// A session: its deadline, its leases and its records.
pub struct Session {
    pub(crate) state: Arc<SessionState>,
    pub(crate) mailbox: MailboxName,
    /// The create revision of the first record that was registered; 0 until then.
    first_record: watch::Sender<i64>,
    /// The id of the cluster that granted the session's first lease.
    cluster: u64,
    handles: HandleStore,
    inner: Mutex<Inner>,
}

struct Inner {
    closed: bool,
    lease: Arc<Lease>,
    /// Replaced leases that have not been revoked yet.
    retired: Vec<Arc<Lease>>,
    /// The registered records, by create revision. Each record is on `lease` or about to be moved there:
    /// [`Session::register`] and [`Session::switch_lease`] ensure this under one lock.
    records: BTreeMap<i64, Arc<Record>>,
    /// Keys that were released for reuse. They all contain the id of the current `lease`.
    spare_keys: HashMap<(ElectionName, CandidateId), Vec<u8>>,
}

impl AsRef<Arc<SessionState>> for Session {
    fn as_ref(&self) -> &Arc<SessionState> {
        &self.state
    }
}

impl Session {
    pub(crate) fn new(state: Arc<SessionState>, lease: i64, cluster: u64) -> Self {
        let lease = Arc::new(Lease(lease));
        let inner = Inner {
            closed: false,
            lease,
            retired: Vec::new(),
            records: BTreeMap::new(),
            spare_keys: HashMap::new(),
        };
        Self {
            state,
            mailbox: MailboxName::random(),
            first_record: watch::Sender::new(0),
            cluster,
            handles: HandleStore::default(),
            inner: Mutex::new(inner),
        }
    }

    /// Returns the current lease.
    pub(crate) fn lease(&self) -> Arc<Lease> {
        self.inner.lock().lease.clone()
    }

    /// Returns a key for a new candidacy. Reuses the key that this candidate released on the current lease if
    /// the attributes are the same, and otherwise generates a new key. If `attributes` is `None`, the key
    /// omits the mailbox name.
    pub(crate) fn take_key(
        &self,
        root: &str,
        owner: (ElectionName, CandidateId),
        attributes: Option<&str>,
    ) -> Key {
        let prefix = record::prefix(root, &owner.0);
        let fields = attributes.map(|attributes| self.mailbox.fields(attributes)).unwrap_or_default();
        let mut inner = self.inner.lock();
        let lease = inner.lease.0;
        let spare = inner.spare_keys.remove(&owner).filter(|key| record::fields(&prefix, key) == fields);
        let key = spare
            .unwrap_or_else(|| [record::new_key(&prefix, lease, &owner.1), fields.into_bytes()].concat());
        Key { key, lease, owner }
    }

    /// Makes a key available for reuse. The caller must have no request for the key in flight, and must not
    /// send any more.
    pub(crate) fn release_key(&self, key: &Key) {
        let mut inner = self.inner.lock();
        if key.lease == inner.lease.0 {
            inner.spare_keys.insert(key.owner.clone(), key.key.clone());
        }
    }

    /// Returns the handle with which another process can revoke the session. It lists the cluster id, all
    /// leases that may still have records, and `next`, the lease that the records are about to move to.
    fn handle(&self, next: Option<i64>) -> String {
        let inner = self.inner.lock();
        let leases = inner.retired.iter().chain([&inner.lease]).map(|lease| lease.0).chain(next);
        format!("{}: {}", self.cluster, leases.map(|lease| lease.to_string()).collect::<Vec<_>>().join(" "))
    }

    /// Registers a record for renewal, if it is on the current lease. Otherwise returns `false`, and the
    /// caller must move the record to the current lease and try again. The session's deadline promises that
    /// every registered record exists until then, so none may be left on an older lease, which expires
    /// sooner.
    pub(crate) fn register(&self, record: &Arc<Record>) -> bool {
        let mut inner = self.inner.lock();
        let on_current_lease = record.version().lease == inner.lease.0;
        if on_current_lease {
            inner.records.insert(record.created, record.clone());
            if *self.first_record.borrow() == 0 {
                self.first_record.send_replace(record.created);
            }
        }
        on_current_lease
    }

    /// Stops renewing a record that was deleted or is being deleted.
    pub(crate) fn unregister(&self, record: &Record) {
        self.inner.lock().records.remove(&record.created);
    }

    /// Returns whether we may have revoked `lease`, and so deleted the records on it.
    pub(crate) fn may_have_revoked(&self, lease: i64) -> bool {
        let inner = self.inner.lock();
        inner.closed || inner.lease.0 != lease
    }

    /// Returns the registered record with this create revision.
    pub(crate) fn record(&self, created: i64) -> Option<Arc<Record>> {
        self.inner.lock().records.get(&created).cloned()
    }

    /// Returns the create revision of the newest record, or 0 if there is none.
    pub(crate) fn newest(&self) -> i64 {
        self.inner.lock().records.last_key_value().map_or(0, |(created, _)| *created)
    }

    /// Makes `lease` the current lease. New records use it, and the caller must move the registered records
    /// to it.
    fn switch_lease(&self, lease: i64) {
        let mut inner = self.inner.lock();
        let old = std::mem::replace(&mut inner.lease, Arc::new(Lease(lease)));
        inner.retired.push(old);
        inner.spare_keys = HashMap::new();
    }

    /// Returns the records that are not on the current lease.
    fn unmoved(&self) -> Vec<Arc<Record>> {
        let inner = self.inner.lock();
        let unmoved = |record: &&Arc<Record>| record.version().lease != inner.lease.0;
        inner.records.values().filter(unmoved).cloned().collect()
    }

    /// Removes and returns the replaced leases that are not used by any request in flight. These leases are
    /// safe to revoke once all records have been moved to the current lease.
    fn take_revocable(&self) -> Vec<i64> {
        let mut inner = self.inner.lock();
        // A reference count of one means that no request uses the lease. No new request can start to use it,
        // because `lease()` returns only the current lease.
        let (unused, used) = inner.retired.drain(..).partition(|lease| Arc::strong_count(lease) == 1);
        inner.retired = used;
        let unused: Vec<Arc<Lease>> = unused;
        unused.iter().map(|lease| lease.0).collect()
    }

    /// Marks the session as closed, and returns all its leases for revocation.
    fn close(&self) -> Vec<i64> {
        let mut inner = self.inner.lock();
        inner.closed = true;
        let present = inner.lease.0;
        inner.retired.drain(..).map(|lease| lease.0).chain([present]).collect()
    }

    /// Returns the timeout of one request attempt.
    pub(crate) fn attempt(&self) -> Duration {
        self.state.timing().attempt_timeout
    }
}

/// A lease that was just granted.
struct Granted {
    lease: i64,
    /// The id of the cluster that granted the lease.
    cluster: u64,
    /// The time just before the request was sent. The TTL counts from this instant.
    sent: Instant,
    ttl: Duration,
}

/// Grants a lease. If the response is lost, that lease has no keys and simply expires.
async fn grant(
    servers: &Servers,
    operation: Operation,
    attempt: Duration,
    ttl_seconds: i64,
) -> Result<Granted> {
    let sent = BootClock.now();
    let response = requests::grant(servers, operation, Timeouts::once(attempt), ttl_seconds).await?;
    let cluster = servers::header(response.header(), operation)?.cluster_id();
    let ttl = Duration::from_secs(response.ttl().unsigned_abs());
    Ok(Granted { lease: response.id(), cluster, sent, ttl })
}

/// Renews the session by moving its records to a new lease.
async fn replace_lease(servers: &Arc<Servers>, session: &Session, ttl_seconds: i64) -> Result<()> {
    let state = &session.state;
    let attempt = session.attempt();
    let granted = grant(servers, Operation::Renew, attempt, ttl_seconds).await?;
    // Store the new lease in the session's handle before any record moves to it. The process may die at any
    // time, and the stored handle must cover every lease that has records.
    session.handles.store(session.handle(Some(granted.lease)), state.timing()).await;
    session.switch_lease(granted.lease);
    loop {
        let unmoved = session.unmoved();
        if unmoved.is_empty() {
            break;
        }
        if let Err(error) = move_all(servers, attempt, &unmoved, granted.lease).await {
            // The deadline is not extended. Records that were moved stay on the new lease.
            if should_log(&error.reason()) {
                tracing::warn!(%error, records = unmoved.len(), "session renewal failed, retrying: cannot move candidate keys to a new lease");
            }
            state.valid().map_err(|loss| loss.during(Operation::Renew))?;
            if error.kind() == ErrorKind::SessionLost {
                // The new lease is already gone. The next renewal grants another.
                return Err(error);
            }
            sleep(attempt / 16).await;
        }
        for record in unmoved.iter().filter(|record| record.is_gone()) {
            session.unregister(record);
        }
    }
    // A reconfigured server may grant a shorter TTL than the session assumes. Backdate the renewal by the
    // difference, so that the deadline matches the granted TTL.
    let timing = state.timing();
    let mut as_granted = *timing;
    as_granted.ttl = granted.ttl;
    let less = timing.validity().saturating_sub(as_granted.validity());
    state.prove(granted.sent - less).map_err(|loss| loss.during(Operation::Renew))?;
    let timeouts = Timeouts { attempt, total: attempt * 4 };
    let revocation = requests::revoke_all(servers.clone(), timeouts, session.take_revocable());
    // If this renewal gave up on a leader's record (for lack of permission, for example), that record is
    // still on the old lease, and revoking the lease deletes it. Delay the revocation, so that the
    // leader's last action can finish first.
    let margin = state.handover_delay();
    tokio::spawn(async move {
        // Skip a zero-length sleep, which would still cost a wake-up.
        if !margin.is_zero() {
            sleep(margin).await;
        }
        revocation.await
    });
    Ok(())
}

/// Moves records to a lease, in batches. A record is marked as gone if it was deleted, or if the user has no
/// permission to write it.
pub(crate) async fn move_all(
    servers: &Servers,
    attempt: Duration,
    records: &[Arc<Record>],
    lease: i64,
) -> Result<()> {
    let mut batches: Vec<_> = records.chunks(servers.batch.load(Relaxed)).collect();
    let mut running = FuturesUnordered::new();
    let mut outcome = Ok(());
    loop {
        // Four batches at a time: 10,000 records are 79 batches, which must finish within a third of the TTL.
        while outcome.is_ok()
            && running.len() < 4
            && let Some(batch) = batches.pop()
        {
            running.push(async move { (batch, move_batch(servers, attempt, batch, lease).await) });
        }
        match running.next().await {
            None => return outcome,
            // The transaction was too large, as when the servers run with a lower `--max-txn-ops`. Halve the
            // batch.
            Some((batch, Err(error))) if error.kind() == ErrorKind::InvalidConfig && batch.len() > 1 => {
                let half = batch.len() / 2;
                servers.batch.fetch_min(half, Relaxed);
                batches.extend(batch.chunks(half));
            }
            // Permission for one election was revoked, which fails the whole batch. Bisect it to find the record.
            Some((batch, Err(error))) if error::is_key_forbidden(&error) => match batch {
                // Give up on this record. It stays on the old lease, and is deleted with it.
                [record] => {
                    tracing::warn!(%error, election = %record.election, "no permission to renew a candidate's key: \
                        the candidate leaves the election");
                    record.mark_gone();
                }
                _ => batches.extend(batch.chunks(batch.len() / 2)),
            },
            Some((_, moved)) => outcome = outcome.and(moved),
        }
    }
}

/// Tries once to move a batch of records to `lease`. If a comparison fails, updates the records' versions for
/// the next round.
async fn move_batch(servers: &Servers, attempt: Duration, batch: &[Arc<Record>], lease: i64) -> Result<()> {
    let known: Vec<i64> = batch.iter().map(|record| record.version().modified).collect();
    let compare = |(record, known): (&Arc<Record>, &i64)| {
        Compare::mod_revision(record.key.as_slice(), CompareOp::Equal, *known)
    };
    // Keep the value, even if another client wrote it.
    let put = PutOptions::new().with_ignore_value().with_lease(lease);
    let txn = Txn::new()
        .when(batch.iter().zip(&known).map(compare).collect::<Vec<_>>())
        .and_then(
            batch
                .iter()
                .map(|record| TxnOp::put(record.key.as_slice(), "", Some(put.clone())))
                .collect::<Vec<_>>(),
        )
        .or_else(
            batch
                .iter()
                .map(|record| TxnOp::get(record.key.as_slice(), Some(GetOptions::new().with_keys_only())))
                .collect::<Vec<_>>(),
        );
    let response =
        requests::txn(servers, Operation::Renew, Timeouts { attempt, total: attempt * 2 }, txn).await?;
    if response.succeeded() {
        let modified = servers::header(response.header(), Operation::Renew)?.revision();
        for record in batch {
            record.set_version(Version { lease, modified });
        }
        return Ok(());
    }
    let ranges = requests::ranges(&response);
    if ranges.len() != batch.len() {
        return Err(servers::malformed(Operation::Renew));
    }
    for ((record, known), range) in batch.iter().zip(known).zip(&ranges) {
        match range.kvs().first() {
            // The record is older than our last write to it, so the cluster was restored from a backup.
            // Records that preceded ours may have reappeared, and fencing tokens that were issued after the
            // backup may be issued a second time.
            Some(kv) if kv.mod_revision() < known => {
                tracing::error!(
                    key = %record.key.escape_ascii(), revision = kv.mod_revision(), known,
                    "etcd was restored from a backup and lost our last write to a candidate's key: the candidate leaves the election"
                );
                record.mark_gone();
            }
            Some(kv) if kv.create_revision() == record.created => {
                // From etcd 3.7 on, a keys-only response omits the lease. So treat the record as not moved: the next
                // round moves it from whichever lease it is on.
                record.set_version(Version { modified: kv.mod_revision(), ..record.version() });
            }
            _ => record.mark_gone(),
        }
    }
    Ok(())
}

#[cfg(all(test, target_os = "linux"))]
mod tests;
