//! A campaign: join the queue, claim the Lease when it is our turn, and remove the record at the end.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use election_core::backend::{Candidacy, CandidateRecord, RequestLimiter, log_waiting, run_on_task};
use election_core::clock::Instant;
use election_core::{
    Candidate, ElectionName, Error, FencingToken, Kind, Leadership, LeadershipHandle, Loss, Operation, Result,
};
use tokio::sync::oneshot;

use crate::api::retry;
use crate::clock::sleep_until;
use crate::election::{Election, View, Written};
use crate::error::error;
use crate::lease::{ElectionLease, Holder, Position, Record};
use crate::session::Session;
use crate::shared::Shared;
use crate::{session_leases, waiters};

pub(crate) async fn campaign(
    shared: Arc<Shared>,
    name: ElectionName,
    candidate: Candidate,
) -> Result<Leadership> {
    shared.sessions.check_open(Operation::Campaign)?;
    let election = shared.elections.get(name.as_str());
    if let Some(label) = &shared.label {
        label.check_name(&election.name)?;
    }
    shared.rights.require_all(&shared.api).await?;
    let session = shared.sessions.current(Operation::Campaign).await?;
    let (record, value) = (session.add(&election, &candidate), candidate.value().clone());
    let (alive, ended) = oneshot::channel();
    let contender =
        Arc::new(Contender { shared, session, election, record, value, expired: Mutex::default() });
    let guard = Guard { contender: contender.clone(), removed: false.into(), _alive: alive };
    let candidacy = Candidacy::new(contender.session.state.clone(), contender.shared.api.timeout, guard);
    let token = contender.session.state.campaign(contender.join_and_wait(&name)).await?;
    let leadership = candidacy.win(name, candidate, token)?;
    contender.session.elected(contender.record.serial, leadership.handle());
    tokio::spawn(contender.lead(leadership.handle(), ended));
    Ok(leadership)
}

/// One candidacy of this process.
struct Contender {
    /// Keeps the coordinator alive as long as the leadership.
    shared: Arc<Shared>,
    session: Arc<Session>,
    election: Arc<Election>,
    record: Record,
    value: Bytes,
    /// The holder that a claim has tried to replace. If the response is lost, the next attempt no longer sees it.
    expired: Mutex<Option<Record>>,
}

impl Contender {
    async fn join_and_wait(&self, name: &ElectionName) -> Result<FencingToken> {
        let mut claimed = self.join().await?;
        loop {
            // Being named is not enough, because the event may be old. Only a write of our own starts the TTL.
            if let Some((token, sent)) = claimed {
                if let Some(holder) = self.expired().take() {
                    session_leases::delete_if_dead(&self.shared.api, &holder.session, holder.ttl());
                }
                if self.session.hold(self.record.serial, sent) {
                    return Ok(token);
                }
            } else if let Some(label) = &self.shared.label {
                tokio::spawn(label.clone().remove_stale(self.election.name.clone(), name.clone()));
            }
            self.wait_for_turn(name).await?;
            claimed =
                retry(self.record.ttl(), || self.update(|lease, view| Ok(self.claim(lease, view)))).await?;
        }
    }

    /// Puts the record into the Lease. If it is free and no candidate waits, the same write claims it.
    async fn join(&self) -> Result<Written<FencingToken>> {
        let (timeout, mut may_wait) = (self.shared.api.timeout, self.record.value.is_some());
        loop {
            sleep_until(self.election.view().not_before).await;
            let join = move |lease: &mut ElectionLease, view: &View| {
                if lease.position(&self.record).is_none() {
                    let must_wait = !lease.queue.is_empty() || !view.is_free();
                    if Instant::now() < view.not_before || must_wait && !may_wait {
                        return Ok(None);
                    }
                    lease.enqueue(self.record.clone())?;
                }
                Ok(Some(self.claim(lease, view)))
            };
            if let Some((claim, sent)) = retry(timeout, || self.update(join)).await? {
                return Ok(claim.map(|claim| (claim, sent)));
            }
            if !may_wait {
                retry(timeout, || self.session.store_value(&self.record, &self.value)).await?;
                may_wait = true;
            }
        }
    }

    /// Changes the Lease so that we lead, if it is our turn.
    fn claim(&self, lease: &mut ElectionLease, view: &View) -> Option<FencingToken> {
        match lease.position(&self.record)? {
            Position::Holder => lease.renew(),
            Position::Waiting(0) if view.is_free() => {
                *self.expired() = lease.holder_record().cloned();
                lease.name_next();
            }
            Position::Waiting(_) => return None,
        }
        lease.set_value(&self.value);
        lease.grant()
    }

    fn expired(&self) -> MutexGuard<'_, Option<Record>> {
        self.expired.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until the record is named, or is first in the queue of a Lease that is free.
    async fn wait_for_turn(&self, name: &ElectionName) -> Result<()> {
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
            if ahead.is_empty() { turn.await } else { log_waiting(name.as_str(), ahead, token, turn).await }
        };
        tokio::select! {
            biased;
            turn = turn => turn,
            error = self.shared.elections.refused() => Err(error),
            never = waiters::remove_dead(&self.shared, &self.election, &self.record) => match never {},
        }
    }

    /// Does a leader's duties other than renewals, until `ended` tells that its record has been dropped.
    async fn lead(self: Arc<Self>, leadership: LeadershipHandle, ended: oneshot::Receiver<()>) {
        if let Some(label) = &self.shared.label {
            tokio::spawn(label.clone().keep(self.election.name.clone(), leadership));
        }
        let mut views = self.election.views();
        let deposed = async { drop(views.wait_for(|view| !self.holds(&view.lease)).await) };
        tokio::select! {
            biased;
            _ = ended => {}
            _ = self.session.state.ended() => {}
            () = deposed => self.session.depose(self.record.serial),
            never = waiters::remove_dead(&self.shared, &self.election, &self.record) => match never {},
        }
    }

    fn holds(&self, lease: &ElectionLease) -> bool {
        lease.position(&self.record) == Some(Position::Holder)
    }

    /// Changes the Lease, when the limiter allows it.
    async fn update<T>(
        &self,
        change: impl FnMut(&mut ElectionLease, &View) -> Result<Option<T>>,
    ) -> Result<Written<T>> {
        let permit = self.shared.limiter.acquire(self.shared.api.timeout).await?;
        self.election.update(change).await.inspect(|_| permit.answered())
    }
}

/// The record of a candidacy, as core removes it.
struct Guard {
    contender: Arc<Contender>,
    /// Whether an attempt has found the record, and so may have removed it.
    removed: AtomicBool,
    /// Ends `Contender::lead` when dropped.
    _alive: oneshot::Sender<()>,
}

impl CandidateRecord for Guard {
    type Position = ();

    async fn set_value(&self, value: Bytes) -> Result<()> {
        let contender = self.contender.clone();
        run_on_task(Operation::SetValue, async move {
            let set = contender
                .update(|lease, _| Ok(contender.holds(lease).then(|| lease.set_value(&value))))
                .await?;
            set.map(drop).ok_or_else(|| Error::new(Kind::NotLeader, Operation::SetValue))
        })
        .await
    }

    async fn remove(&self) -> ControlFlow<Result<()>, Error> {
        let Contender { shared, session, election, record, .. } = &*self.contender;
        session.release(record.serial);
        let removal = election.update(|lease, _| {
            let found = lease.remove(|one| one.is(record));
            self.removed.fetch_or(found, Ordering::SeqCst);
            Ok(found.then_some(()))
        });
        if let Err(error) = removal.await {
            let error = error.during(Operation::Resign);
            if error.is_retryable() || error.kind() == Kind::PermissionDenied {
                return ControlFlow::Continue(error);
            }
            // The record is no longer renewed, so it expires.
            session.forget(record.serial);
            return ControlFlow::Break(Err(error));
        }
        session.forget(record.serial);
        if record.value.is_none() {
            // If this fails, the value is deleted with the session.
            let _ = session_leases::delete_value(&shared.api, record).await;
        }
        let gone = || error(Kind::NotLeader, "the record was already gone").during(Operation::Resign);
        ControlFlow::Break(if self.removed.load(Ordering::SeqCst) { Ok(()) } else { Err(gone()) })
    }

    fn limiter(&self, operation: Operation) -> Option<&RequestLimiter> {
        (operation == Operation::Resign).then_some(&self.contender.shared.limiter)
    }
}
