//! A campaign: add this candidate's record to the queue in the Lease, take the Lease when it is our turn, and
//! remove the record at the end.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once};

use bytes::Bytes;
use election_core::backend::{
    CandidateRecord, ErrorExt, Joined, Mailbox, Mutex, RequestLimiter, log_waiting,
};
use election_core::clock::RawInstant;
use election_core::{
    Candidate, Checkpoint, ElectionName, Error, ErrorKind, FencingToken, LeadershipHandle, Loss, Operation,
    Result,
};
use tokio::task::JoinSet;

use crate::api::retry;
use crate::checkpoint::Pacer;
use crate::clock::sleep_until;
use crate::election::{Election, View, Written};
use crate::error::{error, is_transient};
use crate::lease::{ElectionLease, Holder, Position, Record};
use crate::names::is_hidden;
use crate::object::ByteString;
use crate::pod_label::LeaderLabel;
use crate::session::Session;
use crate::session_leases::MAX_QUEUED_VALUE_BYTES;
use crate::shared::Kubernetes;
use crate::watch::Watched;
use crate::{mailbox, session_leases, waiters};

/// One candidacy of this process.
pub struct Contender {
    backend: Arc<Kubernetes>,
    session: Arc<Session>,
    name: ElectionName,
    election: Watched,
    record: Record,
    /// The value at the start of the campaign.
    value: Bytes,
    /// The latest value from `set_value`, if any. It is always stored in the record itself.
    new_value: Mutex<Option<Bytes>>,
    /// Whether a join has committed.
    has_joined: AtomicBool,
    mailbox: Mailbox,
    pacer: Pacer,
    /// The expired holder from which this candidate has tried to take over the Lease. If the takeover commits
    /// but its response is lost, the Lease no longer shows that holder, so it is remembered here.
    expired: Mutex<Option<Record>>,
    /// Whether any removal attempt has found the record in the Lease. Such an attempt may have removed the
    /// record, even if its response was lost.
    removed: AtomicBool,
    /// Ensures that [`make_room`](Self::make_room) starts its task only once.
    making_room: Once,
    /// The background tasks, which receive requests to step down or requeue, remove dead candidates, and
    /// detect the loss of the Lease. They are aborted when the contender is dropped.
    duties: Mutex<JoinSet<()>>,
}

/// What a candidate waits for.
#[derive(Debug)]
pub enum Wait {
    /// The candidate is not in the queue yet, and may join at [`View::not_before`].
    ToJoin,
    ForTurn,
}

impl CandidateRecord for Contender {
    type Position = Wait;

    async fn join(&self) -> ControlFlow<Result<Joined<Wait>>, Error> {
        match self.try_join().await {
            Err(error) if is_transient(&error) => ControlFlow::Continue(error),
            joined => ControlFlow::Break(joined),
        }
    }

    async fn wait(&self, mut wait: Wait) -> Result<FencingToken> {
        let Self { backend, election, record, .. } = self;
        loop {
            let joined = match wait {
                Wait::ToJoin => {
                    sleep_until(election.view().not_before).await;
                    backend.retried(|| self.try_join()).await?
                }
                Wait::ForTurn => {
                    sleep_until(election.view().not_before).await;
                    self.wait_for_turn().await?;
                    let claim =
                        || backend.limited(election.update(|lease, view| Ok(self.claim(lease, view))));
                    self.lead_or_wait(retry(record.ttl()).run(claim).await?)
                }
            };
            match joined {
                Joined::First(token) => return Ok(token),
                Joined::Behind(next) => wait = next,
            }
        }
    }

    fn elected(&self, leadership: LeadershipHandle) {
        self.session.elected(self.record.serial, leadership.clone());
        if let Some(label) = self.label() {
            tokio::spawn(label.keep(self.election.name.clone(), leadership));
        }
        let duties =
            lead(self.backend.clone(), self.session.clone(), self.election.clone(), self.record.clone());
        self.duties.lock().spawn(duties);
    }

    async fn set_value(&self, value: Bytes) -> Result<()> {
        let has_joined = self.has_joined.load(Ordering::SeqCst);
        let set = self.election.update(|lease, _| {
            let waits = lease.position(&self.record).map_or(!has_joined, |at| at != Position::Holder);
            if waits && value.len() > MAX_QUEUED_VALUE_BYTES {
                let why = format!(
                    "the value has {} bytes, but a waiting candidate can set at most {MAX_QUEUED_VALUE_BYTES}: shorten it",
                    value.len()
                );
                return Err(error(ErrorKind::InvalidConfig, why).into_final());
            }
            let set = lease.edit(&self.record.key(), |record| record.value = Some(ByteString(value.to_vec())))?;
            // Remember the value for the later writes that join the queue or take the Lease.
            *self.new_value.lock() = Some(value.clone());
            Ok(set)
        });
        if set.await?.is_none() && has_joined {
            return Err(Error::new(ErrorKind::NotLeader, Operation::SetValue));
        }
        Ok(())
    }

    async fn load_checkpoint(&self) -> Result<Checkpoint> {
        self.backend.limited(self.election.read()).await?;
        self.election.view().checkpoint()
    }

    async fn save_checkpoint(&self, token: FencingToken, sequence: u64, value: Bytes) -> Result<()> {
        let burst = self.pacer.admit().await;
        let save = self.election.update(|lease, _| {
            let leads = holds(&self.record, lease);
            Ok(leads.then(|| lease.save_checkpoint(token, sequence, &value)))
        });
        let saved = self.backend.limited(save).await?;
        let ((), sent) = saved.ok_or_else(|| Error::new(ErrorKind::NotLeader, Operation::Checkpoint))?;
        self.pacer.saved(burst, sent);
        Ok(())
    }

    fn key(&self) -> String {
        self.record.key()
    }

    fn mailbox(&self) -> &Mailbox {
        &self.mailbox
    }

    async fn remove(&self) -> ControlFlow<Result<()>, Error> {
        let Self { backend, session, election, record, .. } = self;
        session.release(record.serial);
        let removal = election.update(|lease, _| {
            let found = lease.remove(|one| one.is(record));
            self.removed.fetch_or(found, Ordering::SeqCst);
            Ok(found.then_some(()))
        });
        if let Err(error) = removal.await {
            if is_transient(&error) {
                return ControlFlow::Continue(error);
            }
            // The record is no longer renewed, so it expires.
            session.forget(record.serial);
            return ControlFlow::Break(Err(error));
        }
        session.forget(record.serial);
        if record.value.is_none() {
            // If this fails, the value is deleted with the session.
            let _ = session_leases::delete_value(&backend.api, record).await;
        }
        election.delete_if_unused(None).await;
        let gone = || error(ErrorKind::NotLeader, "this candidate had already been removed from the Lease");
        ControlFlow::Break(if self.removed.load(Ordering::SeqCst) { Ok(()) } else { Err(gone()) })
    }

    fn limiter(&self, operation: Operation) -> Option<&RequestLimiter> {
        // A save acquires its own permit, so that it does not hold one while the pacer delays it.
        (operation != Operation::Checkpoint).then_some(&self.backend.limiter)
    }
}

impl Contender {
    pub(crate) fn new(
        backend: &Arc<Kubernetes>,
        session: &Arc<Session>,
        name: &ElectionName,
        election: Watched,
        candidate: &Candidate,
    ) -> Self {
        let record = session.record(candidate);
        let mailbox = Mailbox::default();
        let mut duties = JoinSet::new();
        duties.spawn(mailbox::receive(election.clone(), record.clone(), mailbox.clone()));
        Self {
            backend: backend.clone(),
            session: session.clone(),
            name: name.clone(),
            election,
            record,
            value: candidate.value().clone(),
            new_value: Mutex::default(),
            has_joined: false.into(),
            mailbox,
            pacer: Pacer::default(),
            expired: Mutex::default(),
            removed: false.into(),
            making_room: Once::new(),
            duties: Mutex::new(duties),
        }
    }

    /// Returns the label for the leader's pod, if labelling is enabled. Returns `None` for the library's
    /// internal elections, because no Service routes to their leaders.
    fn label(&self) -> Option<Arc<LeaderLabel>> {
        self.backend.label.clone().filter(|_| !is_hidden(self.name.as_str()))
    }

    /// Adds the record to the Lease. If the Lease is free and no candidate is waiting, the same write makes
    /// this candidate the leader.
    async fn try_join(&self) -> Result<Joined<Wait>> {
        self.session.add(self.record.serial, &self.election)?;
        let mut may_wait = self.record.value.is_some();
        loop {
            let join = |lease: &mut ElectionLease, view: &View| {
                if lease.position(&self.record).is_none() {
                    let must_wait = !lease.queue.is_empty() || !view.is_free();
                    if RawInstant::now() < view.not_before || must_wait && !may_wait {
                        return Ok(None);
                    }
                    let new_value = self.new_value.lock().as_deref().map(|value| ByteString(value.into()));
                    let record =
                        Record { value: new_value.or(self.record.value.clone()), ..self.record.clone() };
                    lease.enqueue(record).inspect_err(|_| self.make_room())?;
                    lease.set_election(&self.name);
                }
                Ok(Some(self.claim(lease, view)))
            };
            match self.election.update(join).await? {
                Some((claim, sent)) => {
                    self.has_joined.store(true, Ordering::SeqCst);
                    return Ok(self.lead_or_wait(claim.map(|token| (token, sent))));
                }
                None if may_wait || RawInstant::now() < self.election.view().not_before => {
                    return Ok(Joined::Behind(Wait::ToJoin));
                }
                None => self.session.store_value(&self.record, &self.value).await?,
            }
            may_wait = true;
        }
    }

    /// Starts removing dead candidates from a full queue. Normally the queue's own candidates do this, but
    /// they may all be dead.
    fn make_room(&self) {
        self.making_room.call_once(|| {
            let (backend, election, own) = (self.backend.clone(), self.election.clone(), self.record.clone());
            self.duties.lock().spawn(async move { waiters::remove_dead(&backend, &election, &own).await });
        });
    }

    /// Decides whether the candidate leads after a write. A watch event that names the candidate as the
    /// holder is not enough, because the event may be old. The candidate leads only after its own write, from
    /// which it can count its TTL.
    fn lead_or_wait(&self, claimed: Written<FencingToken>) -> Joined<Wait> {
        if let Some((token, sent)) = claimed {
            if let Some(holder) = self.expired.lock().take() {
                session_leases::delete_if_dead(&self.backend.api, &holder.session, holder.ttl());
            }
            if self.session.hold(self.record.serial, sent) {
                return Joined::First(token);
            }
        } else if let Some(label) = self.label() {
            tokio::spawn(label.remove_stale(self.election.name.clone(), self.name.clone()));
        }
        Joined::Behind(Wait::ForTurn)
    }

    /// Changes the Lease so that this candidate leads, if it is the candidate's turn. Returns the token.
    fn claim(&self, lease: &mut ElectionLease, view: &View) -> Option<FencingToken> {
        match lease.position(&self.record).filter(|_| RawInstant::now() >= view.not_before)? {
            Position::Holder => lease.renew(),
            Position::Waiting(0) if view.is_free() => {
                *self.expired.lock() = lease.holder_record().cloned();
                lease.name_next();
            }
            Position::Waiting(_) => return None,
        }
        lease.set_value(self.new_value.lock().as_ref().unwrap_or(&self.value));
        lease.grant()
    }

    /// Waits until the record has been named as the holder, or is first in the queue of a free Lease.
    async fn wait_for_turn(&self) -> Result<()> {
        let mut views = self.election.views();
        let turn = async {
            loop {
                let view = views.borrow_and_update().clone();
                let is_next = match view.lease.position(&self.record) {
                    None => return Err(Loss::Deposed.during(Operation::Campaign)),
                    Some(Position::Holder) => return Ok(()),
                    Some(Position::Waiting(0)) if view.is_free() => return Ok(()),
                    Some(Position::Waiting(index)) => index == 0,
                };
                tokio::select! {
                    _ = views.changed() => {}
                    () = sleep_until(view.expires), if is_next => {}
                }
            }
        };
        let lease = self.election.view().lease;
        let (ahead, token) = match &lease.holder {
            Some(Holder::Ours(holder)) if !holder.is(&self.record) => (holder.id.as_str(), holder.token),
            Some(Holder::Foreign(identity)) => (identity.as_str(), None),
            Some(Holder::Ours(_)) | None => ("", None),
        };
        let token = token.unwrap_or(FencingToken::new(lease.version));
        let turn = async {
            if ahead.is_empty() {
                turn.await
            } else {
                log_waiting(self.name.as_str(), ahead, token, turn).await
            }
        };
        tokio::select! {
            biased;
            turn = turn => turn,
            error = self.backend.elections.refused() => Err(error),
            never = waiters::remove_dead(&self.backend, &self.election, &self.record) => never,
        }
    }
}

/// Runs a leader's background work: removes dead waiting candidates, and ends the leadership if the record is no
/// longer the holder. Renewals are the session's job.
async fn lead(backend: Arc<Kubernetes>, session: Arc<Session>, election: Arc<Election>, record: Record) {
    let mut views = election.views();
    let deposed = async { drop(views.wait_for(|view| !holds(&record, &view.lease)).await) };
    tokio::select! {
        biased;
        _ = session.state.ended() => {}
        () = deposed => {
            session.depose(record.serial);
            // If the Lease was deleted, restore its checkpoint before a new process finds none. Later writes try again.
            drop(election.update(|_, _| Ok(None::<()>)).await);
        }
        never = waiters::remove_dead(&backend, &election, &record) => never,
    }
}

fn holds(record: &Record, lease: &ElectionLease) -> bool {
    lease.position(record) == Some(Position::Holder)
}
