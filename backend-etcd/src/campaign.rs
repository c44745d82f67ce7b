//! A campaign: join the queue, wait for the predecessor, lead, and finally delete the record.
//!
//! To win, two facts must hold at the same revision: our record exists, and no older record does.
//!
//! - If the predecessor is known to be the head of the queue (most queues have two entries), one watch covers both
//!   its key and ours. A watch delivers events in revision order, so if it reports the predecessor's deletion and has
//!   not reported ours, both facts hold and no read is needed.
//! - Otherwise only the predecessor's key is watched, because a wider watch would cause needless wake-ups. Its
//!   deletion is followed by one read.

use std::convert::Infallible;
use std::fmt;
use std::ops::ControlFlow;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use election_core::backend::{
    Candidacy, CandidateRecord, RequestLimiter, log_due, log_waiting, observe, runtime,
};
use election_core::{
    Backoff, Candidate, CandidateId, ElectionName, Elector, Error, FencingToken, Kind, LeaderEvents,
    Leadership, Loss, Operation, Result,
};
use etcd_client::GetOptions;
use futures::future::BoxFuture;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use crate::coordinator::Shared;
use crate::error::{self, BACKEND};
use crate::record::{self, Record};
use crate::requests::{self, Created, Deleted, Position, Predecessor};
use crate::servers::Timeouts;
use crate::session::{Session, move_all};
use crate::watch::{Change, KeyRange, WatchEvent, WatchSpec};

/// How often a waiting candidate checks that its predecessor has a lease, and so can expire.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The [`Elector`] of one election.
pub(crate) struct EtcdElector {
    shared: Arc<Shared>,
    election: ElectionName,
    keys: Arc<KeyReuse>,
}

impl EtcdElector {
    pub(crate) fn new(shared: Arc<Shared>, election: ElectionName) -> Self {
        Self { shared, election, keys: Arc::default() }
    }
}

impl fmt::Debug for EtcdElector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EtcdElector")
            .field("election", &self.election)
            .field("servers", &self.shared.servers)
            .finish_non_exhaustive()
    }
}

#[async_trait]
impl Elector for EtcdElector {
    fn election(&self) -> &ElectionName {
        &self.election
    }

    async fn campaign(&self, candidate: Candidate) -> Result<Leadership> {
        let won = campaign(&self.shared, &self.election, &self.keys, candidate).await;
        won.map_err(|error| {
            error.with_backend(BACKEND).during(Operation::Campaign).with_election(&self.election)
        })
    }

    fn observe(&self) -> LeaderEvents {
        observe(self.shared.clone(), self.election.clone())
    }
}

/// Implements [`Elector::campaign`].
async fn campaign(
    shared: &Arc<Shared>,
    election: &ElectionName,
    keys: &Arc<KeyReuse>,
    candidate: Candidate,
) -> Result<Leadership> {
    let mut sessions = 0;
    let Joined { candidacy, record, ahead, revision } = loop {
        sessions += 1;
        match join(shared, election, keys, &candidate).await {
            // The session was lost before any record was created, so retry on the next session.
            Err(JoinError { error, can_rejoin: true }) if sessions < 3 => {
                tracing::debug!(%error, "the session was lost: joining again")
            }
            joined => break joined.map_err(|failure| failure.error)?,
        }
    };
    if let Some(ahead) = ahead {
        let waiter = Waiter { shared, session: &candidacy.record().session, record: &record };
        waiter.wait(ahead, revision).await?;
    }
    let leadership = candidacy.win(election.clone(), candidate, record.token())?;
    record.set_leader(leadership.handle());
    Ok(leadership)
}

async fn join(
    shared: &Arc<Shared>,
    election: &ElectionName,
    keys: &Arc<KeyReuse>,
    candidate: &Candidate,
) -> Result<Joined, JoinError> {
    let permit = shared.servers.join_permit(shared.config.timeout).await?;
    let session = shared.sessions.current(Operation::Campaign).await?;
    let abandoned = Arc::new(AtomicBool::new(false));
    let join = Join {
        shared: shared.clone(),
        session,
        election: election.clone(),
        keys: keys.clone(),
        prefix: record::prefix(&shared.config.root, election),
        candidate: candidate.clone(),
        abandoned: abandoned.clone(),
    };
    let joined = DetachOnDrop { future: Some(Box::pin(join.run())), abandoned }.await;
    if joined.is_ok() {
        permit.answered();
    }
    joined
}

/// A join that finishes in the background when dropped. A request in flight cannot be cancelled, so we must await its
/// outcome and delete the record it created, which dropping the resulting candidacy does.
struct DetachOnDrop {
    future: Option<BoxFuture<'static, Result<Joined, JoinError>>>,
    abandoned: Arc<AtomicBool>,
}

impl Future for DetachOnDrop {
    type Output = Result<Joined, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(future) = &mut self.future else { return Poll::Pending };
        // Poll inside the library's runtime, so that the join's timers still work if the caller's runtime shuts down.
        let runtime = runtime();
        let _entered = runtime.enter();
        let joined = ready!(future.as_mut().poll(context));
        self.future = None;
        Poll::Ready(joined)
    }
}

impl Drop for DetachOnDrop {
    fn drop(&mut self) {
        if let Some(future) = self.future.take() {
            self.abandoned.store(true, Ordering::SeqCst);
            runtime().spawn(async move { drop(future.await) });
        }
    }
}

/// A candidate that has joined the queue.
struct Joined {
    candidacy: Candidacy<OwnKey>,
    record: Arc<Record>,
    ahead: Option<Predecessor>,
    revision: i64,
}

/// A failure to join the queue.
struct JoinError {
    error: Error,
    /// The session was lost before a record of this candidacy could exist.
    can_rejoin: bool,
}

impl From<Error> for JoinError {
    fn from(error: Error) -> Self {
        Self { error, can_rejoin: false }
    }
}

struct Join {
    shared: Arc<Shared>,
    session: Arc<Session>,
    election: ElectionName,
    keys: Arc<KeyReuse>,
    prefix: Vec<u8>,
    candidate: Candidate,
    /// The campaign was dropped.
    abandoned: Arc<AtomicBool>,
}

impl Join {
    async fn run(self) -> Result<Joined, JoinError> {
        let key = self.keys.take(&self.prefix, self.session.lease().0, self.candidate.id());
        let mut uncertain = false;
        let joined = self.join(&key.key, &mut uncertain).await;
        match &joined {
            Ok(joined) if !uncertain => *joined.candidacy.record().reusable() = Some((self.keys, key)),
            // An unanswered create may have been applied: dropping a candidacy for the key deletes that record. If the
            // create is applied after this delete, its record goes when the next renewal revokes the lease it names.
            Err(_) if uncertain => drop(self.candidacy(key.key, None)),
            _ => {}
        }
        joined
    }

    async fn join(&self, key: &[u8], uncertain: &mut bool) -> Result<Joined, JoinError> {
        let start = Instant::now();
        let timeouts = self.shared.timeouts();
        let (mut backoff, mut held) = (Backoff::default(), Vec::new());
        loop {
            // A renewal revokes a replaced lease only when no clone of its `Arc` is left. An attempt whose response was
            // lost may have created the record on the lease it named, and revoking that lease would delete the record.
            // So `held` keeps a clone of every lease tried, until the record is on the current lease and registered.
            let lease = self.session.lease();
            held.push(lease.clone());
            let request = (self.prefix.as_slice(), key, self.candidate.value().as_ref(), lease.0);
            let created =
                requests::create(&self.shared.servers, Timeouts::once(timeouts.attempt), request).await;
            let error = match created {
                Ok(created) => {
                    *uncertain |= !created.once;
                    return Ok(self.register(key, created).await?);
                }
                Err(error) => error,
            };
            match error.kind() {
                Kind::Unavailable | Kind::Timeout => {
                    *uncertain = true;
                    let delay = backoff.next_delay();
                    let abandoned = self.abandoned.load(Ordering::SeqCst);
                    if abandoned || start.elapsed() + delay > timeouts.total {
                        return Err(self.shared.servers.retries_exhausted(error, timeouts.total).into());
                    }
                    sleep(delay).await;
                }
                // The lease is gone. If a renewal has replaced it, retry with the new one; otherwise it expired, or
                // an administrator revoked it.
                Kind::SessionLost if self.session.lease().0 != lease.0 => {}
                Kind::SessionLost => {
                    self.session.state.end(Loss::SessionExpired);
                    return Err(JoinError { error, can_rejoin: !*uncertain });
                }
                kind => {
                    // After a malformed response, the request may still have been applied.
                    *uncertain |= kind == Kind::Unexpected;
                    return Err(error.into());
                }
            }
            self.session.state.valid().map_err(|loss| loss.during(Operation::Campaign))?;
        }
    }

    /// Registers the new record with the session, moving it to the current lease if necessary.
    async fn register(&self, key: &[u8], created: Created) -> Result<Joined> {
        let Created { created, version, revision, view, .. } = created;
        let record = Arc::new(Record::new(self.election.clone(), key.to_vec(), created, version));
        // From here on an error drops the candidacy, which removes the record.
        let candidacy = self.candidacy(key.to_vec(), Some(record.clone()));
        let mut held = Vec::new();
        while !self.session.register(&record) {
            // A renewal replaced the lease while the request was in flight.
            let lease = self.session.lease();
            held.push(lease.clone());
            let records = std::slice::from_ref(&record);
            move_all(&self.shared.servers, self.session.attempt(), records, lease.0).await?;
            self.session.state.valid().map_err(|loss| loss.during(Operation::Campaign))?;
            if record.is_gone() {
                return Err(error::new(Kind::SessionLost, Operation::Campaign));
            }
        }
        self.shared.own_records.watch(&record);
        let (revision, ahead) = match view {
            Some(ahead) => (revision, ahead),
            // The create response did not identify the predecessor, so read it.
            None => {
                let waiter = Waiter { shared: &self.shared, session: &self.session, record: &record };
                waiter.read(revision).await?
            }
        };
        Ok(Joined { candidacy, record, ahead, revision })
    }

    fn candidacy(&self, key: Vec<u8>, record: Option<Arc<Record>>) -> Candidacy<OwnKey> {
        let own = OwnKey {
            shared: self.shared.clone(),
            session: self.session.clone(),
            election: self.election.clone(),
            key,
            record,
            reusable: Mutex::default(),
            uncertain: AtomicBool::new(false),
        };
        Candidacy::new(self.session.state.clone(), self.shared.config.timeout, own)
    }
}

/// The key of a local candidate, from creation to deletion.
struct OwnKey {
    shared: Arc<Shared>,
    /// Keeps the session from being closed as unused. Closing revokes its lease, which deletes the key, and `remove`
    /// could then not tell whether we or another client had deleted it.
    session: Arc<Session>,
    election: ElectionName,
    key: Vec<u8>,
    /// `None` if the create response was lost.
    record: Option<Arc<Record>>,
    /// Set if no request for this key is in flight, so that the key may be reused.
    reusable: Mutex<Option<(Arc<KeyReuse>, ReusableKey)>>,
    /// A delete whose response was lost may already have removed the key.
    uncertain: AtomicBool,
}

impl OwnKey {
    fn reusable(&self) -> MutexGuard<'_, Option<(Arc<KeyReuse>, ReusableKey)>> {
        self.reusable.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stops renewing and watching the record.
    fn unregister(&self) {
        if let Some(record) = &self.record {
            self.session.unregister(record);
            if record.mark_ended() {
                self.shared.own_records.forget(record);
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
    type Position = ();

    async fn set_value(&self, value: Bytes) -> Result<()> {
        let Some(record) = &self.record else {
            return Err(error::new(Kind::NotLeader, Operation::SetValue));
        };
        // A renewal moves the record only if its mod revision is unchanged, and each write here changes it. So wait for
        // a late renewal to finish: a series of writes could otherwise make it fail again and again.
        let mut late = self.shared.servers.renewal_is_late.subscribe();
        let _ = late.wait_for(|late| !late).await;
        requests::set_value(&self.shared.servers, self.shared.timeouts(), record, &value).await
    }

    async fn remove(&self) -> ControlFlow<Result<()>, Error> {
        self.unregister();
        let (servers, timeouts) = (&self.shared.servers, self.shared.timeouts());
        let once = Timeouts::once(timeouts.attempt);
        let deleted = requests::delete(servers, Operation::Resign, once, &self.key).await;
        let uncertain = self.uncertain.load(Ordering::SeqCst);
        // We may have removed the record ourselves: a renewal skips records that are being deleted and then revokes
        // their lease, and closing the session revokes it too.
        let may_be_revoked = || {
            self.record.as_ref().is_none_or(|record| self.session.may_have_revoked(record.version().lease))
        };
        match deleted {
            Ok(Deleted { existed: true, once }) => {
                if let (true, false, Some((keys, key))) = (once, uncertain, self.reusable().take()) {
                    keys.release(key);
                }
                ControlFlow::Break(Ok(()))
            }
            // The key is missing, but an earlier delete or revocation of ours may be the cause.
            Ok(deleted) if uncertain || !deleted.once || may_be_revoked() => ControlFlow::Break(Ok(())),
            Ok(_) => ControlFlow::Break(Err(error::new(Kind::NotLeader, Operation::Resign)
                .with_election(&self.election)
                .with_message("the record was already deleted: another candidate may have led since"))),
            Err(error) if error.is_retryable() => {
                self.uncertain.store(true, Ordering::SeqCst);
                ControlFlow::Continue(
                    servers.retries_exhausted(error, timeouts.total).with_election(&self.election),
                )
            }
            Err(error) => {
                if log_due(&error.reason()) {
                    tracing::warn!(%error, "cannot delete a record: it will expire with its lease");
                }
                ControlFlow::Break(Err(error.with_election(&self.election)))
            }
        }
    }

    fn limiter(&self, operation: Operation) -> Option<&RequestLimiter> {
        (operation == Operation::Resign).then_some(&self.shared.servers.removals)
    }
}

/// The key of an elector's previous campaign, kept for reuse.
///
/// etcd keeps every deleted key in its index until it compacts, which by default it never does, and a range read
/// scans them all. With a new key per campaign, a busy election would get steadily slower (0.1 µs per earlier
/// campaign, on etcd's single apply thread).
///
/// A key is reused only if no request for it can be in flight: its create and its delete were each sent once and
/// answered. So a delayed request of one candidacy never affects the record of a later one. A watch, however, may start
/// before the new record was created and report the deletion of the key's previous record. So every watcher ignores
/// deletions that are older than the create revision of the record it watches.
#[derive(Debug, Default)]
pub(crate) struct KeyReuse(Mutex<Option<ReusableKey>>);

/// A key that one candidacy at a time owns.
#[derive(Debug)]
struct ReusableKey {
    key: Vec<u8>,
    lease: i64,
    id: CandidateId,
}

impl KeyReuse {
    /// Returns the released key if it was made for the same lease and candidate, otherwise a new one.
    fn take(&self, prefix: &[u8], lease: i64, id: &CandidateId) -> ReusableKey {
        let spare = self.spare().take().filter(|spare| spare.lease == lease && spare.id == *id);
        spare.unwrap_or_else(|| ReusableKey {
            key: record::new_key(prefix, lease, id),
            lease,
            id: id.clone(),
        })
    }

    /// Makes the key available for reuse. No request for it may be in flight.
    fn release(&self, key: ReusableKey) {
        *self.spare() = Some(key);
    }

    fn spare(&self) -> MutexGuard<'_, Option<ReusableKey>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A candidate that waits in the queue.
struct Waiter<'a> {
    shared: &'a Arc<Shared>,
    session: &'a Session,
    record: &'a Arc<Record>,
}

impl Waiter<'_> {
    /// Waits until our record is the oldest.
    ///
    /// # Errors
    /// `SessionLost` as soon as the record or the session is known to be gone.
    async fn wait(&self, ahead: Predecessor, revision: i64) -> Result<()> {
        self.session
            .state
            .campaign(async {
                tokio::select! {
                    biased;
                    () = self.record.gone() => Err(record_lost(self.record)),
                    outcome = self.queue(ahead, revision) => outcome,
                }
            })
            .await
    }

    async fn queue(&self, mut ahead: Predecessor, mut revision: i64) -> Result<()> {
        let (servers, timeouts) = (&self.shared.servers, self.shared.timeouts());
        let prefix = record::prefix(&self.shared.config.root, &self.record.election);
        loop {
            record::check_format(&prefix, &ahead.key)?;
            // If the predecessor belongs to our own session and has led, it was the head of the queue. After its
            // deletion we then need to check only that our record exists. Look it up now, while it is still registered.
            let local = self.session.record(ahead.created);
            let id = record::candidate_id(&prefix, &ahead.key).unwrap_or_default();
            let token = FencingToken::new(ahead.created.unsigned_abs());
            let deleted_at = log_waiting(self.record.election.as_str(), id, token, async {
                tokio::select! {
                    deleted_at = self.wait_for_deletion(&ahead, revision) => deleted_at,
                    never = self.warn_if_unleased(&ahead) => match never {},
                }
            });
            let deleted_at = deleted_at.await?;
            if ahead.first {
                return Ok(());
            }
            if local.is_some_and(|local| local.has_led()) {
                let own = [(self.record.key.as_slice(), self.record.created)];
                let exists = requests::exist(servers, timeouts, &own, deleted_at);
                let found = servers.limited_read(timeouts, exists).await?;
                return if found.1 == [true] { Ok(()) } else { Err(record_lost(self.record)) };
            }
            match servers.limited_read(timeouts, self.read(deleted_at)).await? {
                (_, None) => return Ok(()),
                (seen, Some(next)) => (revision, ahead) = (seen, next),
            }
        }
    }

    /// Reads the predecessor at a revision that is at least `not_before` and at which our record exists.
    async fn read(&self, not_before: i64) -> Result<(i64, Option<Predecessor>)> {
        let prefix = record::prefix(&self.shared.config.root, &self.record.election);
        let (servers, timeouts) = (&self.shared.servers, self.shared.timeouts());
        match requests::position(servers, timeouts, &prefix, self.record, not_before).await? {
            (revision, Position::First) => Ok((revision, None)),
            (revision, Position::Behind(ahead)) => Ok((revision, Some(ahead))),
            (_, Position::Gone) => Err(record_lost(self.record)),
        }
    }

    /// Warns periodically if the predecessor has no lease, because it then blocks the election until it is deleted.
    /// Overwriting a record by hand detaches it from its lease; its owner, if alive, reattaches it at the next
    /// renewal.
    async fn warn_if_unleased(&self, ahead: &Predecessor) -> Infallible {
        loop {
            sleep(LEASE_CHECK_INTERVAL).await;
            let (servers, timeouts) = (&self.shared.servers, self.shared.timeouts());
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
                    "etcd: {key} has no lease and blocks its election forever: make sure that its owner is not \
                     leading, then delete it (etcdctl del {key})"
                );
            }
        }
    }

    /// Waits until the predecessor, which existed at `revision`, is deleted, and returns a revision at which it is
    /// gone. If it was known to be the head of the queue, our own record exists at that revision.
    async fn wait_for_deletion(&self, ahead: &Predecessor, mut revision: i64) -> Result<i64> {
        let Self { shared, record, .. } = self;
        loop {
            let (sender, mut events) = mpsc::unbounded_channel();
            let _watcher = shared.watches.watch(self.spec(ahead), move |event| drop(sender.send(event)));
            loop {
                // The channel closes with the coordinator.
                let Some(event) = events.recv().await else {
                    return Err(Loss::Closed.during(Operation::Campaign));
                };
                match event {
                    WatchEvent::Watching(since) if since > revision => {
                        let keys = [(ahead.key.as_slice(), ahead.created), (&record.key, record.created)];
                        let exist = requests::exist(&shared.servers, shared.timeouts(), &keys, since);
                        let (seen, found) = shared.servers.limited_read(shared.timeouts(), exist).await?;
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

    /// What to watch for the predecessor's deletion. The watch starts at the current revision, not at that of the join:
    /// etcd serves a watch on a past revision from a catch-up loop that runs only every 100 ms.
    fn spec(&self, ahead: &Predecessor) -> WatchSpec {
        let (ahead_key, own) = (&ahead.key, &self.record.key);
        let (key, range) = if ahead.first {
            (ahead_key.min(own).clone(), KeyRange::Through(ahead_key.max(own).clone()))
        } else {
            (ahead_key.clone(), KeyRange::Key)
        };
        WatchSpec { key, range, from: 0, deletes_only: true }
    }
}

/// The revision at which the predecessor was deleted, if `changes` contain that. Fails if they contain the deletion
/// of our own record, even at a later revision: a candidate whose record is known to be gone must not win.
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

/// The revision at which the record with this key and create revision was deleted, if `changes` contain that.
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
    error::new(Kind::SessionLost, Operation::Campaign)
        .with_message("the candidate's record was deleted while it waited: campaign again")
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
            assert_eq!(error.kind(), Kind::SessionLost, "{own}");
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

    #[test]
    fn a_key_has_one_user_at_a_time_and_names_lease_and_candidate() {
        let (keys, prefix) = (KeyReuse::default(), b"/election/billing/");
        let [a, b] = ["a", "b"].map(|id| CandidateId::new(id).unwrap());
        let first = keys.take(prefix, 1, &a);
        let second = keys.take(prefix, 1, &a);
        assert_ne!(first.key, second.key);
        let key = first.key.clone();
        keys.release(first);
        let again = keys.take(prefix, 1, &a);
        assert_eq!(again.key, key);
        assert_ne!(keys.take(prefix, 1, &a).key, key);
        keys.release(again);
        assert_ne!(keys.take(prefix, 1, &b).key, key, "another candidate");
        keys.release(second);
        assert!(keys.take(prefix, 2, &a).key.starts_with(b"/election/billing/2-"), "another lease");
    }
}
