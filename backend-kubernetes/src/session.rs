//! [`Session`]: the records of a process, and how their renewal extends the session's deadline.
//!
//! The API server has no concept of a session. Another candidate replaces a holder with a compare-and-swap, after
//! it has seen the same holder and `renewTime` for the holder's TTL. So a committed write that changes `renewTime`
//! proves a renewal of *that Lease*: it makes every compare-and-swap on an older version fail, and other candidates
//! restart their timers only when they see the write, which is after it was sent. A write to any other object
//! proves nothing about that Lease.
//!
//! The leaderships of a session share one deadline. The deadline therefore counts from the *oldest* last renewal
//! among the Leases that the session holds. `Session::prove` and `Session::hold` maintain this invariant under one
//! lock.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use election_core::backend::{ErrorExt, Mutex, SessionService, SessionState, depose, random, should_log};
use election_core::clock::{BootClock, Instant};
use election_core::{Candidate, Error, ErrorKind, LeadershipHandle, Operation, Result};
use futures::future::join;

use crate::address_check;
use crate::api::{Api, retry};
use crate::election::{Election, all, remove_records};
use crate::error::{BACKEND, is_namespace_missing, is_over_quota};
use crate::lease::{ElectionLease, Record};
use crate::object::{ByteString, Lease, OwnerReference};
use crate::revoker::Revoker;
use crate::session_leases::{self, MAX_QUEUED_VALUE_BYTES};
use crate::shared::Kubernetes;

/// A session, which exists only as an id in its records.
pub struct Session {
    id: String,
    pub(crate) state: Arc<SessionState>,
    api: Api,
    /// The pod that owns the session's Leases.
    owner: Option<OwnerReference>,
    serials: AtomicU64,
    /// The records that are, or may be, in a Lease, by serial.
    records: Mutex<HashMap<u64, Entry>>,
    /// The session's own Lease, as last written.
    own: Mutex<Option<Lease>>,
    /// Whether a Lease that belongs to the session may exist.
    has_leases: AtomicBool,
}

struct Entry {
    election: Arc<Election>,
    /// While the record leads: an instant before its last committed renewal was sent.
    renewed: Option<Instant>,
    leadership: Option<LeadershipHandle>,
}

impl Session {
    /// Creates the record of a new candidacy.
    pub(crate) fn record(&self, candidate: &Candidate) -> Record {
        let value = candidate.value();
        Record {
            id: candidate.id().to_string(),
            session: self.id.clone(),
            serial: self.serials.fetch_add(1, Ordering::Relaxed) + 1,
            // Rounded up, because other candidates must wait for at least our TTL.
            ttl_ms: self.state.timing().ttl.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(u32::MAX),
            value: (value.len() <= MAX_QUEUED_VALUE_BYTES).then(|| ByteString(value.to_vec())),
            token: None,
            attributes: candidate.attributes(),
            request: None,
            unknown: serde_json::Map::new(),
        }
    }

    /// Registers a record before it is written, so that closing the session removes it.
    pub(crate) fn add(&self, serial: u64, election: &Arc<Election>) -> Result<()> {
        let entry = Entry { election: election.clone(), renewed: None, leadership: None };
        self.records.lock().entry(serial).or_insert(entry);
        // If the session has ended, closing it may already have missed this record.
        self.state.valid().map(drop).map_err(|loss| loss.during(Operation::Campaign))
    }

    /// Stores a value that is too large for the queue.
    pub(crate) async fn store_value(&self, record: &Record, value: &[u8]) -> Result<()> {
        self.has_leases.store(true, Ordering::SeqCst);
        session_leases::store_value(&self.api, record, value, self.owner.as_ref()).await
    }

    /// Marks a record as leading, after a write that was sent at `sent` has granted or renewed its Lease.
    ///
    /// That write protects the Lease for less than one TTL from `sent`. If the session's deadline is later
    /// than the end of that protection, the leadership could outlast its Lease, so this returns `false`. The
    /// caller must then write again.
    pub(crate) fn hold(&self, serial: u64, sent: Instant) -> bool {
        let mut records = self.records.lock();
        let is_covered =
            self.state.valid().is_ok_and(|deadline| deadline <= sent + self.state.timing().validity());
        let entry = records.get_mut(&serial).filter(|_| is_covered);
        entry.map(|entry| entry.renewed = Some(sent)).is_some()
    }

    /// Registers the leadership of a record for which `hold` has succeeded.
    pub(crate) fn elected(&self, serial: u64, leadership: LeadershipHandle) {
        if let Some(entry) = self.records.lock().get_mut(&serial) {
            entry.leadership = Some(leadership);
        }
    }

    /// Ends the leadership of a record that is no longer the holder.
    pub(crate) fn depose(&self, serial: u64) {
        let mut records = self.records.lock();
        // If the leadership is not registered yet, keep the entry: its last renewal must still limit the deadline.
        if let Some(leadership) = records.get(&serial).and_then(|entry| entry.leadership.as_ref()) {
            depose(leadership);
            records.remove(&serial);
        }
    }

    /// Stops renewing a record whose leadership has ended.
    pub(crate) fn release(&self, serial: u64) {
        if let Some(entry) = self.records.lock().get_mut(&serial) {
            (entry.renewed, entry.leadership) = (None, None);
        }
    }

    /// Forgets a record that has been removed.
    pub(crate) fn forget(&self, serial: u64) {
        self.records.lock().remove(&serial);
    }

    fn leads(&self) -> bool {
        self.records.lock().values().any(|entry| entry.renewed.is_some())
    }

    /// Renews each Lease that the session holds.
    async fn renew_held(&self) -> Result<()> {
        let held: Vec<_> = {
            let records = self.records.lock();
            let held = records.iter().filter(|(_, entry)| entry.renewed.is_some());
            held.map(|(serial, entry)| (*serial, entry.election.clone())).collect()
        };
        all(held, |(serial, election)| async move {
            let is_ours = |lease: &ElectionLease| {
                lease
                    .holder_record()
                    .is_some_and(|holder| holder.session == self.id && holder.serial == serial)
            };
            match election.renew(is_ours).await? {
                Some(sent) => {
                    if let Some(Entry { renewed: Some(renewed), .. }) = self.records.lock().get_mut(&serial) {
                        *renewed = sent;
                    }
                }
                None => self.depose(serial),
            }
            Ok(())
        })
        .await
    }

    /// Renews the session's heartbeat Lease if one of its candidates is waiting. Other processes remove a
    /// waiting candidate whose heartbeat has stopped.
    async fn renew_own(&self) -> Result<()> {
        if self.records.lock().values().all(|entry| entry.renewed.is_some()) {
            return Ok(());
        }
        self.has_leases.store(true, Ordering::SeqCst);
        let timing = self.state.timing();
        let api = self.api.with_timeout(timing.attempt_timeout);
        let last = self.own.lock().clone();
        let stored = session_leases::renew(&api, (&self.id, timing.ttl), self.owner.as_ref(), last).await?;
        *self.own.lock() = Some(stored);
        Ok(())
    }

    /// Extends the deadline, counting from the earliest of `sent` and the last renewal of each held Lease.
    fn prove(&self, sent: Instant) {
        let records = self.records.lock();
        let oldest = records.values().filter_map(|entry| entry.renewed).fold(sent, Instant::min);
        // Fails only if the session has already ended.
        let _ = self.state.prove(oldest);
    }
}

impl AsRef<Arc<SessionState>> for Session {
    fn as_ref(&self) -> &Arc<SessionState> {
        &self.state
    }
}

impl SessionService for Kubernetes {
    const BACKEND: &'static str = BACKEND;
    const CLOSES_WHEN_IDLE: bool = true;

    type Session = Session;

    /// Creates a session without sending a request. The session exists on the server only once it has records.
    async fn open(&self) -> Result<Session> {
        Ok(Session {
            id: format!("{:016x}", random()),
            state: SessionState::new(Arc::new(BootClock), self.timing, Instant::now()),
            api: self.api.clone(),
            owner: self.owner.clone(),
            serials: 0.into(),
            records: Mutex::default(),
            own: Mutex::default(),
            has_leases: false.into(),
        })
    }

    async fn renew(&self, session: &Session) -> Result<()> {
        let sent = Instant::now();
        let (own, held) = join(session.renew_own(), session.renew_held()).await;
        held.map_err(|error| error.during(Operation::Renew))?;
        if let Err(error) = own.map_err(|error| error.during(Operation::Renew)) {
            // The heartbeat Lease only keeps this session's waiting candidates in their queues, so failing to
            // renew it must not end a leadership. But a session that leads nothing renews no other Lease.
            // Such a session returns the error, so that it ends when the server is unreachable.
            if !session.leads() && !is_over_quota(&error) {
                return Err(error);
            }
            if should_log(&error.reason()) {
                tracing::warn!(%error, "cannot renew this process's heartbeat Lease: its waiting candidates may be removed from their queues");
            }
        }
        session.prove(sent);
        Ok(())
    }

    async fn watch(&self, session: &Arc<Session>) {
        address_check::run(self, session).await;
    }

    async fn close(&self, session: Arc<Session>) -> Result<()> {
        let elections = session.records.lock().drain().map(|(_, entry)| entry.election).collect();
        remove_records(&self.api, &session.id, elections).await?;
        if session.has_leases.load(Ordering::SeqCst) {
            retry(self.api.timeout).run(|| session_leases::delete(&self.api, &session.id)).await?;
        }
        Ok(())
    }

    /// Session ids are random, so there is no need to check that the handle is from this cluster and namespace.
    async fn revoke(&self, _: &Session, handle: &str) -> Result<bool> {
        Revoker { api: self.api.clone(), timing: self.timing }.remove(handle).await
    }

    /// All elections share the Role and the namespace. But `connect` also succeeds for a process that may only
    /// read, and in a missing namespace, so a refused write counts only if writes were possible before.
    fn rejects_client(&self, error: &Error) -> bool {
        match error.kind() {
            ErrorKind::PermissionDenied => {
                self.permissions.are_complete() || error.operation() == Operation::Observe
            }
            _ => is_namespace_missing(error) && self.api.namespace_existed(),
        }
    }

    async fn stop(&self) {
        self.watch.abort();
    }

    fn id(session: &Session) -> String {
        session.id.clone()
    }

    fn handle(session: &Session) -> String {
        session.id.clone()
    }
}
