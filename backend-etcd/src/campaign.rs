//! A campaign: join the queue, wait for the predecessor, lead, and finally delete the record.
//!
//! To win, two facts must hold at the same revision: our record exists, and no older record does.
//!
//! - If the predecessor is known to be the head of the queue (most queues have two entries), one watch covers both
//!   its key and ours. A watch delivers events in revision order, so if it reports the predecessor's deletion and has
//!   not reported ours, both facts hold and no read is needed.
//! - Otherwise only the predecessor's key is watched, because a wider watch would cause needless wake-ups. Its
//!   deletion is followed by one read.

use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use election_core::backend::{
    CandidateRecord, ErrorExt, Joined, Mailbox, Mutex, RequestLimiter, log_waiting, should_log,
};
use election_core::{
    Candidate, Checkpoint, ElectionName, Error, ErrorKind, FencingToken, LeadershipHandle, Loss, Operation,
    Result,
};
use etcd_client::GetOptions;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::checkpoint::CheckpointAccess;
use crate::error;
use crate::eviction::evict_ahead;
use crate::lease::Lease;
use crate::record::{self, Record, RecordId, Slot};
use crate::renewal::move_all;
use crate::requests::{self, Created, Deleted, NewRecord, Position, Predecessor};
use crate::servers::Timeouts;
use crate::session::{Key, Session};
use crate::shared::Etcd;
use crate::watch::{Change, KeyRange, WatchEvent, WatchSpec};

/// How often a waiting candidate checks that its predecessor has a lease, and so can expire.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The key of a local candidate, from before its creation to its deletion.
pub struct OwnKey {
    pub(crate) etcd: Arc<Etcd>,
    /// Keeps the session from being closed as unused. Closing the session revokes its lease and so deletes
    /// the key. `remove` could then not tell whether this process or another client had deleted the key.
    session: Arc<Session>,
    election: ElectionName,
    value: Bytes,
    key: Key,
    /// Set when the response to a create request arrives.
    record: OnceLock<Arc<Record>>,
    attempts: Mutex<Attempts>,
    checkpoint: CheckpointAccess,
}

/// What is known about the create and delete requests that were sent for a key.
#[derive(Default)]
struct Attempts {
    /// Every lease that a create attempt has used, held here so that no renewal revokes it. (A renewal does
    /// not revoke a replaced lease while a clone of its `Arc` exists.) A create whose response was lost may
    /// have attached the record to any of these leases, and revoking that lease would delete the record. The
    /// list is cleared once the record is registered, or is being removed.
    held: Vec<Arc<Lease>>,
    /// A create request got no response. It may have been applied, or may still be applied later.
    create_uncertain: bool,
    /// A delete whose response was lost may already have removed the key.
    delete_uncertain: bool,
    /// The join has succeeded and none of its requests is still in flight, so the key can be reused once it
    /// has been deleted.
    is_reusable: bool,
}

impl OwnKey {
    pub(crate) fn new(
        etcd: &Arc<Etcd>,
        session: &Arc<Session>,
        election: &ElectionName,
        candidate: &Candidate,
    ) -> Self {
        let owner = (election.clone(), candidate.id().clone());
        let attributes = (!etcd.is_mailbox_denied.load(Relaxed)).then(|| candidate.attributes());
        Self {
            etcd: etcd.clone(),
            session: session.clone(),
            election: election.clone(),
            value: candidate.value().clone(),
            key: session.take_key(&etcd.config.root, owner, attributes.as_deref()),
            record: OnceLock::new(),
            attempts: Mutex::default(),
            checkpoint: CheckpointAccess::default(),
        }
    }

    /// Returns the record. Panics if the candidate has not joined.
    pub(crate) fn record(&self) -> &Arc<Record> {
        self.record.get().expect("the join has succeeded")
    }

    fn slot(&self) -> Slot {
        Slot::of(&self.election)
    }

    /// Returns a lease for the record, and keeps it from being revoked.
    async fn hold_lease(&self) -> Result<i64> {
        let lease = self.session.lease_with_room(&self.etcd, Operation::Campaign).await?;
        let id = lease.id;
        self.attempts.lock().held.push(lease);
        Ok(id)
    }

    /// Registers the new record with the session, moving it to another lease if necessary.
    async fn register(&self, created: Created) -> Result<Joined<(Predecessor, i64)>> {
        let Created { created, version, revision, view, once } = created;
        self.attempts.lock().create_uncertain |= !once;
        let new = || Arc::new(Record::new(self.election.clone(), self.key.key.clone(), created, version));
        let record = self.record.get_or_init(new);
        while !self.session.register(record) {
            // A renewal replaced the lease while the request was in flight.
            let records = std::slice::from_ref(record);
            move_all(&self.etcd.servers, self.session.attempt(), records, &[self.hold_lease().await?])
                .await?;
            if record.is_gone() {
                return Err(error::new(ErrorKind::SessionLost, Operation::Campaign));
            }
        }
        let held = std::mem::take(&mut self.attempts.lock().held);
        if self.attempts.lock().create_uncertain {
            // If an administrator deleted the record, an unanswered create could bring its key back and so hide the
            // deletion from the renewals. That create fails once its lease is gone.
            held.iter().for_each(|lease| lease.distrust());
        }
        drop(held);
        self.etcd.own_records.watch(record);
        let (revision, ahead) = match view {
            Some(ahead) => (revision, ahead),
            // The create response did not identify the predecessor, so read it.
            None => self.read(revision).await?,
        };
        self.checkpoint.saw_queue_at(revision);
        let mut attempts = self.attempts.lock();
        attempts.is_reusable = !attempts.create_uncertain;
        Ok(ahead.map_or(Joined::First(record.token()), |ahead| Joined::Behind((ahead, revision))))
    }

    /// Stops renewing and watching the record.
    fn unregister(&self) {
        self.attempts.lock().held.clear();
        if let Some(record) = self.record.get() {
            self.session.unregister(record);
            if record.mark_ended() {
                self.etcd.own_records.forget(record);
            }
        }
    }
}

impl Drop for OwnKey {
    fn drop(&mut self) {
        self.unregister();
    }
}

impl CandidateRecord for OwnKey {
    /// The predecessor, and a revision at which it existed.
    type Position = (Predecessor, i64);

    async fn join(&self) -> ControlFlow<Result<Joined<Self::Position>>, Error> {
        let servers = &self.etcd.servers;
        let timeouts = self.etcd.timeouts();
        let is_first_attempt = self.attempts.lock().held.is_empty();
        if is_first_attempt {
            servers.yield_to_renewal(timeouts.total).await;
        }
        let prefix = record::prefix(&self.etcd.config.root, &self.election);
        let lease = match self.hold_lease().await {
            Ok(lease) => lease,
            Err(error) if error.is_retryable() => {
                return Continue(servers.retries_exhausted(error, timeouts.total));
            }
            Err(error) => return Break(Err(error)),
        };
        let record = NewRecord { prefix: &prefix, key: &self.key.key, value: &self.value, lease };
        // A retry goes alone, because its key may exist, which would fail the whole batch.
        let created = if is_first_attempt {
            self.session.batches.create(servers, timeouts.attempt, self.slot(), record).await
        } else {
            Box::pin(requests::create(servers, Timeouts::once(timeouts.attempt), record)).await
        };
        let error = match created {
            Ok(created) => return Break(self.register(created).await),
            Err(error) => error,
        };
        match error.kind() {
            ErrorKind::Unavailable | ErrorKind::Timeout => {
                self.attempts.lock().create_uncertain = true;
                return Continue(servers.retries_exhausted(error, timeouts.total));
            }
            // The lease is gone. If a renewal has replaced it, retry with the new one; otherwise it expired, or an
            // administrator revoked it.
            ErrorKind::SessionLost if self.session.may_have_revoked(lease) => return Continue(error),
            ErrorKind::SessionLost => {
                self.session.state.end(Loss::SessionExpired);
            }
            // After a malformed response, the request may still have been applied.
            ErrorKind::Unexpected => self.attempts.lock().create_uncertain = true,
            _ => {}
        }
        Break(Err(error::advise_grant("readwrite", &String::from_utf8_lossy(&prefix))(error)))
    }

    async fn wait(&self, (ahead, revision): Self::Position) -> Result<FencingToken> {
        let record = self.record();
        tokio::select! {
            biased;
            () = record.gone() => Err(record_lost(record)),
            // Box the large `queue` future, so that a campaign that wins without waiting does not allocate
            // memory for it.
            outcome = Box::pin(self.queue(ahead, revision)) => outcome.map(|()| record.token()),
        }
    }

    fn elected(&self, leadership: LeadershipHandle) {
        self.record().set_leader(leadership);
    }

    async fn set_value(&self, value: Bytes) -> Result<()> {
        // A renewal moves the record to the new lease only if its mod revision is unchanged, and each write
        // here changes that revision. So wait for a late renewal to finish. Otherwise a series of writes
        // could make the renewal fail repeatedly.
        let mut late = self.etcd.servers.renewal_is_late.subscribe();
        let _ = late.wait_for(|late| !late).await;
        requests::set_value(&self.etcd.servers, self.etcd.timeouts(), self.record(), &value).await
    }

    async fn load_checkpoint(&self) -> Result<Checkpoint> {
        self.checkpoint.load(&self.etcd, &self.election).await
    }

    async fn save_checkpoint(&self, _token: FencingToken, sequence: u64, value: Bytes) -> Result<()> {
        self.checkpoint.save(&self.etcd, self.record(), sequence, &value).await
    }

    fn key(&self) -> String {
        self.session.mailboxes.name(self.slot()).candidacy(self.record().created)
    }

    fn mailbox(&self) -> &Mailbox {
        &self.record().mailbox
    }

    async fn remove(&self) -> ControlFlow<Result<()>, Error> {
        self.unregister();
        let record = self.record.get();
        // An unanswered create may have been applied, so its key is deleted too. If the create is applied
        // after this delete, a renewal finds the extra key and replaces its lease.
        if record.is_none() && !self.attempts.lock().create_uncertain {
            return Break(Ok(()));
        }
        let servers = &self.etcd.servers;
        let timeouts = self.etcd.timeouts();
        let Attempts { delete_uncertain, is_reusable, .. } = *self.attempts.lock();
        // A retry goes alone, so that it does not depend on what has made the batch fail.
        let deleted = if delete_uncertain {
            let once = Timeouts::once(timeouts.attempt);
            Box::pin(requests::delete(servers, Operation::Resign, once, &self.key.key)).await
        } else {
            self.session.batches.delete(servers, timeouts.attempt, self.slot(), &self.key.key).await
        };
        // This process may have deleted the record indirectly, by revoking its lease. A renewal may leave a
        // record that is being deleted on the old lease, and then revoke that lease. Closing the session
        // also revokes the lease.
        let may_be_revoked =
            || record.is_none_or(|record| self.session.may_have_revoked(record.version().lease));
        match deleted {
            Ok(Deleted { existed: true, once }) => {
                if is_reusable && once && !delete_uncertain {
                    self.session.release_key(&self.key);
                }
                Break(Ok(()))
            }
            // The key is missing, but an earlier delete or revocation of ours may be the cause.
            Ok(deleted) if delete_uncertain || !deleted.once || may_be_revoked() => Break(Ok(())),
            Ok(_) => Break(Err(error::new(ErrorKind::NotLeader, Operation::Resign).with_message(
                "the leader's key was deleted before this resignation, so another candidate may already have taken over",
            ))),
            Err(error) if error.is_retryable() => {
                self.attempts.lock().delete_uncertain = true;
                Continue(servers.retries_exhausted(error, timeouts.total))
            }
            Err(error) => {
                if should_log(&error.reason()) {
                    tracing::warn!(%error, "cannot delete a candidate's key: the candidate stays queued until the key's lease ends");
                }
                Break(Err(error))
            }
        }
    }

    fn limiter(&self, operation: Operation) -> Option<&RequestLimiter> {
        match operation {
            Operation::Campaign => Some(&self.etcd.servers.joins),
            Operation::Resign => Some(&self.etcd.servers.removals),
            Operation::Checkpoint => Some(&self.etcd.servers.writes),
            _ => None,
        }
    }
}

/// Waiting in the queue.
impl OwnKey {
    /// Waits until our record is the oldest.
    async fn queue(&self, mut ahead: Predecessor, mut revision: i64) -> Result<()> {
        let servers = &self.etcd.servers;
        let timeouts = self.etcd.timeouts();
        let prefix = record::prefix(&self.etcd.config.root, &self.election);
        loop {
            record::check_format(&prefix, &ahead.key)?;
            // A predecessor that belongs to our own session can tell us whether it was elected. If it was, no
            // older record exists, so after the predecessor's deletion we only need to check that our own
            // record still exists. Look the predecessor up now, while it is still registered with the
            // session.
            let local = self.session.record(RecordId { created: ahead.created, slot: self.slot() });
            let id = record::candidate_id(&prefix, &ahead.key).unwrap_or_default();
            let token = FencingToken::new(ahead.created.unsigned_abs());
            let deleted_at = log_waiting(self.election.as_str(), id, token, async {
                tokio::select! {
                    deleted_at = self.wait_for_deletion(&ahead, revision) => deleted_at,
                    never = self.warn_if_unleased(&ahead) => never,
                    never = evict_ahead(&self.etcd, &self.session, &prefix, &ahead) => never,
                }
            });
            let deleted_at = deleted_at.await?;
            self.checkpoint.saw_queue_at(deleted_at);
            if ahead.first {
                return Ok(());
            }
            if local.is_some_and(|local| local.has_led()) {
                let own = [(self.record().key.as_slice(), self.record().created)];
                let exists = requests::exist(servers, timeouts, &own, deleted_at);
                let found = servers.limited_read(timeouts, exists).await?;
                return if found.1 == [true] { Ok(()) } else { Err(record_lost(self.record())) };
            }
            let (seen, next) = servers.limited_read(timeouts, self.read(deleted_at)).await?;
            self.checkpoint.saw_queue_at(seen);
            let Some(next) = next else { return Ok(()) };
            (revision, ahead) = (seen, next);
        }
    }

    /// Reads the predecessor at a revision that is at least `not_before` and at which our record exists.
    async fn read(&self, not_before: i64) -> Result<(i64, Option<Predecessor>)> {
        let prefix = record::prefix(&self.etcd.config.root, &self.election);
        let servers = &self.etcd.servers;
        let timeouts = self.etcd.timeouts();
        match requests::position(servers, timeouts, &prefix, self.record(), not_before).await? {
            (revision, Position::First) => Ok((revision, None)),
            (revision, Position::Behind(ahead)) => Ok((revision, Some(ahead))),
            (_, Position::Gone) => Err(record_lost(self.record())),
        }
    }

    /// Warns periodically if the predecessor has no lease, because such a record never expires and blocks the
    /// election until it is deleted. Overwriting a record by hand detaches it from its lease. If the owner is
    /// alive, its next renewal reattaches the record.
    async fn warn_if_unleased(&self, ahead: &Predecessor) -> ! {
        loop {
            sleep(LEASE_CHECK_INTERVAL).await;
            let servers = &self.etcd.servers;
            let timeouts = self.etcd.timeouts();
            let read =
                requests::get(servers, Operation::Campaign, timeouts, &ahead.key, GetOptions::new()).await;
            if let Ok(read) = read
                && read
                    .kvs()
                    .first()
                    .is_some_and(|kv| kv.create_revision() == ahead.created && kv.lease() == 0)
            {
                let key = String::from_utf8_lossy(&ahead.key);
                tracing::warn!(
                    "etcd: the candidate key {key} has no lease, so it never expires and blocks its election: make sure that \
                     its owner is not acting as leader, then run `etcdctl del {key}`"
                );
            }
        }
    }

    /// Waits until the predecessor, which existed at `revision`, is deleted. Returns a revision at which the
    /// predecessor is gone. If the predecessor was known to be the head of the queue, our own record exists
    /// at that revision.
    async fn wait_for_deletion(&self, ahead: &Predecessor, mut revision: i64) -> Result<i64> {
        let etcd = &self.etcd;
        let record = self.record();
        loop {
            let (sender, mut events) = mpsc::unbounded_channel();
            let _watcher = etcd.watches.watch(self.spec(ahead), move |event| drop(sender.send(event)));
            loop {
                // The channel is closed when the coordinator is closed.
                let Some(event) = events.recv().await else {
                    return Err(Loss::Closed.during(Operation::Campaign));
                };
                match event {
                    WatchEvent::Watching(since) if since > revision => {
                        let keys = [(ahead.key.as_slice(), ahead.created), (&record.key, record.created)];
                        let exist = requests::exist(&etcd.servers, etcd.timeouts(), &keys, since);
                        let (seen, found) = etcd.servers.limited_read(etcd.timeouts(), exist).await?;
                        if found[1..] != [true] {
                            return Err(record_lost(record));
                        }
                        if found[..1] != [true] {
                            return Ok(seen);
                        }
                        revision = since;
                    }
                    WatchEvent::Changes(changes) => {
                        if let Some(deleted_at) = predecessor_deletion(&changes, ahead, record)? {
                            return Ok(deleted_at);
                        }
                    }
                    WatchEvent::Watching(_) | WatchEvent::Interrupted => {}
                    WatchEvent::Compacted => break,
                    WatchEvent::Refused(error) => return Err(error.during(Operation::Campaign)),
                }
            }
        }
    }

    /// Describes the watch for the predecessor's deletion. The watch starts at the current revision, not at
    /// the revision at which our candidate joined, because etcd serves a watch on a past revision from a
    /// catch-up loop that runs only every 100 ms.
    fn spec(&self, ahead: &Predecessor) -> WatchSpec {
        let own = &self.record().key;
        let (key, range) = if ahead.first {
            (own.min(&ahead.key).clone(), KeyRange::Through(own.max(&ahead.key).clone()))
        } else {
            (ahead.key.clone(), KeyRange::Key)
        };
        WatchSpec { key, range, from: 0, deletes_only: true }
    }
}

/// Returns the revision at which the predecessor was deleted, if `changes` include that deletion. Fails if
/// they include the deletion of our own record, even at a later revision: a candidate whose record is known
/// to be gone must not win.
fn predecessor_deletion(
    changes: &[Change],
    ahead: &Predecessor,
    record: &Arc<Record>,
) -> Result<Option<i64>> {
    let deleted_at = deletion_revision(changes, &ahead.key, ahead.created);
    match deletion_revision(changes, &record.key, record.created) {
        Some(_) => Err(record_lost(record)),
        None => Ok(deleted_at),
    }
}

/// Returns the revision at which the record with this key and create revision was deleted, if `changes`
/// include that deletion.
///
/// On a lagging member the watch starts before the record was created, and may report the deletion of an earlier
/// record with the same key.
fn deletion_revision(changes: &[Change], key: &[u8], created: i64) -> Option<i64> {
    let is_deletion =
        |change: &&Change| change.put.is_none() && change.key == key && change.revision > created;
    changes.iter().find(is_deletion).map(|change| change.revision)
}

fn record_lost(record: &Record) -> Error {
    record.mark_gone();
    error::new(ErrorKind::SessionLost, Operation::Campaign).with_message(
        "the candidate lost its place in the queue because its etcd key was deleted: campaign again",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Version;

    fn deleted(key: &str, revision: i64) -> Change {
        Change { key: key.into(), revision, put: None }
    }

    #[test]
    fn a_candidate_deleted_together_with_its_predecessor_does_not_win() {
        let ahead = Predecessor { key: b"a".to_vec(), created: 3, first: true };
        let election = ElectionName::new("billing").unwrap();
        let record = Arc::new(Record::new(election, b"b".to_vec(), 5, Version { lease: 1, modified: 5 }));
        assert_eq!(predecessor_deletion(&[deleted("a", 7)], &ahead, &record).unwrap(), Some(7));
        for own in [6, 7, 8] {
            let error =
                predecessor_deletion(&[deleted("a", 7), deleted("b", own)], &ahead, &record).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::SessionLost, "{own}");
        }
    }

    #[test]
    fn the_deletion_of_an_earlier_record_with_the_same_key_is_ignored() {
        let changes = [deleted("a", 4), deleted("b", 6)];
        assert_eq!(deletion_revision(&changes, b"a", 5), None);
        assert_eq!(deletion_revision(&changes, b"b", 5), Some(6));
        let changes = [deleted("a", 4), deleted("a", 9)];
        assert_eq!(deletion_revision(&changes, b"a", 5), Some(9));
    }
}
