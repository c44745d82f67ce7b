//! [`Leadership`]: what a won campaign returns, and [`LeadershipHandle`], what its work holds.

use std::fmt;
use std::ops::Deref;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use metrics::{counter, gauge};
use tokio::sync::{Notify, oneshot};
use tokio::task::coop::unconstrained;
use tokio::time::{sleep, timeout};
#[cfg(feature = "tokio-util")]
use tokio_util::sync::CancellationToken;

use crate::backoff::Backoff;
use crate::candidate::{Candidate, ElectionName};
use crate::clock::Instant;
use crate::deadline::{Loss, SessionState};
use crate::error::{Error, Kind, Operation, Result};
use crate::token::FencingToken;

/// A leader's record in the coordination service: [`Candidacy`](crate::backend::Candidacy), whatever the backend.
pub(crate) trait LeaderRecord: Send + Sync {
    /// As [`CandidateRecord::set_value`](crate::backend::CandidateRecord::set_value).
    fn set_value(&self, value: Bytes) -> BoxFuture<'static, Result<()>>;

    /// Removes the record in the background, after the leadership has ended: called by `resign`, by the drop or by the
    /// watchdog, or not at all if the session has reached its deadline.
    fn remove(self: Box<Self>) -> Removed;
}

/// What became of the removal of a record.
pub(crate) type Removed = oneshot::Receiver<Result<()>>;

/// The leadership lasts, but its work must begin nothing new: see [`LeadershipHandle::stop`].
const STOPPING: u8 = 0x80;

/// The watchdog was never started.
const NEVER: u64 = u64::MAX;

struct Shared {
    election: ElectionName,
    candidate: Candidate,
    token: FencingToken,
    session: Arc<SessionState>,
    /// 0 while it lasts, [`STOPPING`] once the work was told to stop, else the code of the [`Loss`].
    ended: AtomicU8,
    /// When the watchdog ends the leadership, in nanoseconds on the session's clock, or [`NEVER`].
    watchdog: AtomicU64,
    /// The time that it was last given, in nanoseconds.
    watchdog_timeout: AtomicU64,
    changed: Notify,
    /// Made when it is first asked for.
    #[cfg(feature = "tokio-util")]
    cancelled: std::sync::OnceLock<CancellationToken>,
    /// Taken by what ends the leadership.
    record: Mutex<Option<Box<dyn LeaderRecord>>>,
}

impl Shared {
    /// Ends it; `true` for the one call that did.
    fn end(&self, loss: Loss) -> bool {
        // The codes are small: see `Loss::code`.
        let code = loss.code() as u8;
        let lasts = |ended| matches!(ended, 0 | STOPPING).then_some(code);
        let first = self.ended.fetch_update(Ordering::SeqCst, Ordering::SeqCst, lasts).is_ok();
        if first {
            gauge!("election_leading").decrement(1.0);
            counter!("election_ended_total", "why" => loss.word()).increment(1);
            self.changed.notify_waiters();
        }
        first
    }

    /// Whether another process cannot lead yet.
    fn valid(&self) -> Result<Instant, Loss> {
        self.deadline(true)
    }

    /// Whether the work may begin something new.
    #[inline]
    fn may_act(&self) -> Result<Instant, Loss> {
        self.deadline(false)
    }

    #[inline]
    fn deadline(&self, even_if_stopping: bool) -> Result<Instant, Loss> {
        let ended = self.ended.load(Ordering::SeqCst);
        if ended != 0 && !(ended == STOPPING && even_if_stopping) {
            return Err(Loss::from_code(ended.into()).unwrap_or(Loss::Closed));
        }
        let lost = |loss| {
            self.end(loss);
            // The first recorded reason is the one to report.
            Loss::from_code(self.ended.load(Ordering::SeqCst).into()).unwrap_or(loss)
        };
        let deadline = self.session.valid().map_err(lost)?;
        let watchdog = self.watchdog.load(Ordering::SeqCst);
        if watchdog == NEVER {
            return Ok(deadline);
        }
        let watchdog = Instant::from_nanos(watchdog);
        if self.session.clock().now() < watchdog {
            Ok(deadline.min(watchdog))
        } else {
            Err(lost(Loss::Stalled))
        }
    }

    /// Starts to remove the record, unless that is left to another:
    /// - after [`Loss::Unproven`] the backend ends the session, and the record with it;
    /// - after [`Loss::Stalled`] the watchdog's task removes it.
    ///
    /// Both do so a margin later, because an act that was checked right before may still be under way.
    fn remove_record(&self, lost: Option<Loss>) -> Option<Removed> {
        if lost == Some(Loss::Stalled) {
            return None;
        }
        let record = self.record().take()?;
        (lost != Some(Loss::Unproven)).then(|| record.remove())
    }

    fn record(&self) -> MutexGuard<'_, Option<Box<dyn LeaderRecord>>> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A view of a [`Leadership`] for the leader's work: clone it into every task that acts as leader.
///
/// Dropping handles does not end the leadership, and keeping them does not prolong it. A handle that outlives
/// its leadership reports [`Loss::Closed`], unless the leadership was lost before.
#[derive(Clone)]
pub struct LeadershipHandle(Arc<Shared>);

impl LeadershipHandle {
    /// Returns the token of this leadership if it is valid at the moment of the call.
    ///
    /// The deadline is compared with the clock, so the answer is right even if no task of this process has
    /// run for a minute. A check takes no lock, allocates nothing and makes no system call: call it before
    /// every act. The answer holds only for that moment, because a process can be paused between the check
    /// and the act. So send the token along, to a resource that compares it (see [`fencing`](crate::fencing)).
    ///
    /// # Errors
    /// Why the leadership ended. Once a check has failed, all later ones fail, too. When the process shuts down
    /// (see [`lead_until`](crate::ElectorExt::lead_until)), the reason is [`Loss::Closed`].
    #[inline]
    pub fn check(&self) -> Result<FencingToken, Loss> {
        self.0.may_act().map(|_| self.0.token)
    }

    /// The local deadline, on the coordinator's clock: [`check`](Self::check) fails from this instant on,
    /// unless a renewal is proven before.
    ///
    /// # Errors
    /// Why the leadership ended.
    pub fn valid_until(&self) -> Result<Instant, Loss> {
        self.0.may_act()
    }

    /// Waits until the leadership has ended, and returns why; at once if it already has.
    ///
    /// Prompt, but only advisory: the task that waits may run late. [`check`](Self::check) is never late.
    ///
    /// # Cancel safety
    /// Cancel safe: it holds no state.
    pub async fn lost(&self) -> Loss {
        // Also after something in the same task that has used up its budget.
        unconstrained(self.until_err(Shared::may_act)).await
    }

    /// A token that is cancelled when [`lost`](Self::lost) returns: when the leadership has ended, or the process shuts down.
    ///
    /// For tasks and libraries that take a [`CancellationToken`]. Each call returns a new child token: to cancel it ends no
    /// leadership, and no other token. It is as advisory as `lost`.
    ///
    /// ```
    /// # use election_core::{memory, Candidate, Coordinator, ElectorExt};
    /// # tokio::runtime::Runtime::new().unwrap().block_on(async {
    /// # let coordinator = memory::Service::default().connect();
    /// # let elector = coordinator.elector("billing")?;
    /// let leadership = elector.campaign(Candidate::new("worker-1")?).await?;
    /// let token = leadership.cancellation_token();
    /// let task = tokio::spawn(async move { token.run_until_cancelled(std::future::pending::<()>()).await });
    /// leadership.resign().await?;
    /// assert_eq!(task.await.unwrap(), None);
    /// # Ok::<(), election_core::Error>(()) }).unwrap();
    /// ```
    #[cfg(feature = "tokio-util")]
    #[must_use]
    pub fn cancellation_token(&self) -> CancellationToken {
        let cancelled = self.0.cancelled.get_or_init(|| {
            let (handle, cancelled) = (self.clone(), CancellationToken::new());
            let cancel = cancelled.clone();
            self.0.session.spawn(async move {
                handle.lost().await;
                cancel.cancel();
            });
            cancelled
        });
        cancelled.child_token()
    }

    /// Like [`lost`](Self::lost), but goes on waiting while the work finishes what it has begun before a shutdown.
    pub(crate) async fn really_lost(&self) -> Loss {
        unconstrained(self.until_err(Shared::valid)).await
    }

    /// Whether another process cannot lead yet, even if the work was told to stop.
    pub(crate) fn still_valid(&self) -> Result<(), Loss> {
        self.0.valid().map(drop)
    }

    /// Tells the work to begin nothing new: from now on [`check`](Self::check) fails. The leadership lasts until it is resigned,
    /// so that the work can finish what it has begun.
    pub(crate) fn stop(&self) {
        // An end is never overwritten.
        let _ = self.0.ended.compare_exchange(0, STOPPING, Ordering::SeqCst, Ordering::SeqCst);
        self.0.changed.notify_waiters();
    }

    async fn until_err(&self, state: impl Fn(&Shared) -> Result<Instant, Loss>) -> Loss {
        loop {
            let own = self.0.changed.notified();
            let session = self.0.session.changed();
            tokio::pin!(own, session);
            // Registered before the look, so that an end between the two is not missed.
            own.as_mut().enable();
            session.as_mut().enable();
            match state(&self.0) {
                Err(loss) => return loss,
                Ok(deadline) => {
                    let remaining = deadline.saturating_duration_since(self.0.session.clock().now());
                    tokio::select! {
                        () = own => {}
                        () = session => {}
                        () = tokio::time::sleep(remaining) => {}
                    }
                }
            }
        }
    }

    /// Ends the leadership unless this is called again within `timeout`: a leader whose work hangs is replaced.
    ///
    /// Sessions are renewed in the background, so without a watchdog a leader whose work hangs leads for ever. Call this
    /// when the work begins and whenever it has got on: after each invoice, say. When the watchdog fires,
    /// [`check`](Self::check) fails with [`Loss::Stalled`], and the record is removed a hundredth of `timeout` later.
    ///
    /// A call that hangs cannot be stopped. It may return while the next process leads, so send the
    /// [token](Self::token) along with everything that it writes.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use election_core::LeadershipHandle;
    /// # async fn charge_next_invoice() {}
    /// async fn work(leadership: LeadershipHandle) {
    ///     while leadership.check().is_ok() {
    ///         leadership.restart_watchdog(Duration::from_secs(30));
    ///         charge_next_invoice().await;
    ///     }
    /// }
    /// ```
    pub fn restart_watchdog(&self, timeout: Duration) {
        if self.0.valid().is_err() {
            return;
        }
        let now = self.now();
        let due = (now + timeout).as_nanos().min(NEVER - 1);
        self.0.watchdog_timeout.store(due - now.as_nanos(), Ordering::SeqCst);
        let before = self.0.watchdog.swap(due, Ordering::SeqCst);
        if due < before {
            // The deadline is nearer than `lost` knows.
            self.0.changed.notify_waiters();
        }
        if before == NEVER {
            let handle = self.clone();
            self.0.session.spawn(async move {
                if handle.really_lost().await == Loss::Stalled {
                    let timeout = Duration::from_nanos(handle.0.watchdog_timeout.load(Ordering::SeqCst));
                    tracing::warn!(
                        election = %handle.election(), token = %handle.token(), ?timeout,
                        "the work hangs: its watchdog was not restarted in time, and another process may lead"
                    );
                    tokio::time::sleep(timeout / 100).await;
                    let record = handle.0.record().take();
                    if let Some(record) = record {
                        drop(record.remove());
                    }
                }
            });
        }
    }

    /// Changes the value that observers see, without a new election: leader and token stay the same.
    ///
    /// If an answer is lost, the request is sent again. Of several calls in a row the last one wins, whatever became of those
    /// before it. [`candidate`](Self::candidate) keeps the value with which it campaigned, and so does the next campaign.
    ///
    /// ```
    /// # use election_core::LeadershipHandle;
    /// async fn moved(leadership: &LeadershipHandle) -> election_core::Result<()> {
    ///     leadership.set_value("10.0.0.8:8080").await
    /// }
    /// ```
    ///
    /// # Errors
    /// [`SessionLost`](Kind::SessionLost) or [`Closed`](Kind::Closed) if the leadership has ended, or the work was told to
    /// stop; a successor's value is never changed.
    /// [`InvalidConfig`](Kind::InvalidConfig) if the value has more than [`MAX_VALUE_BYTES`](crate::MAX_VALUE_BYTES).
    /// [`Unavailable`](Kind::Unavailable) or [`Timeout`](Kind::Timeout) if the service has not confirmed the value by the
    /// [deadline](Self::valid_until) that held at the time of the call, though the leadership goes on: observers may see
    /// the old value or the new one.
    ///
    /// # Cancel safety
    /// Dropping the future leaves open which of the two values observers see, until the next call.
    pub async fn set_value(&self, value: impl Into<Bytes>) -> Result<()> {
        let value = self.candidate().clone().with_value(value)?.value().clone();
        let written: Result<()> = tokio::select! {
            biased;
            loss = self.lost() => Err(loss.into()),
            written = self.write(value) => written,
        };
        written.map_err(|error| error.during(Operation::SetValue).election(self.election()))
    }

    /// Asks until the service has answered, or the present deadline has passed.
    async fn write(&self, value: Bytes) -> Result<()> {
        let until = self.valid_until()?;
        let mut backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(250));
        let mut last = Error::new(Kind::Timeout, Operation::SetValue);
        loop {
            let written = self.0.record().as_ref().map(|record| record.set_value(value.clone()));
            let written = written.ok_or(Loss::Closed)?;
            let left = until.saturating_duration_since(self.now());
            match timeout(left, written).await {
                Ok(Err(error)) if error.is_retryable() => last = error,
                Ok(Err(error)) if error.kind() == Kind::NotLeader => {
                    self.end(Loss::Deposed);
                    return Err(self.valid_until().err().unwrap_or(Loss::Deposed).into());
                }
                Ok(written) => return written,
                Err(_) => {}
            }
            if self.now() >= until {
                self.valid_until()?;
                return Err(last);
            }
            sleep(backoff.next_delay()).await;
        }
    }

    /// The token of this leadership, whether or not it is still valid.
    #[must_use]
    pub fn token(&self) -> FencingToken {
        self.0.token
    }

    /// The election that was won.
    #[must_use]
    pub fn election(&self) -> &ElectionName {
        &self.0.election
    }

    /// The candidate who won it.
    #[must_use]
    pub fn candidate(&self) -> &Candidate {
        &self.0.candidate
    }

    /// The present moment on the clock of [`valid_until`](Self::valid_until).
    #[must_use]
    pub fn now(&self) -> Instant {
        self.0.session.clock().now()
    }

    /// For backends: ends the leadership because its record ([`Loss::Deposed`]) or its session
    /// ([`Loss::SessionExpired`]) is gone. The first reason stays: if the session had already ended, that is
    /// why the record is gone.
    pub fn end(&self, loss: Loss) {
        let loss = self.0.valid().err().unwrap_or(loss);
        self.0.end(loss);
    }
}

impl fmt::Debug for LeadershipHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeadershipHandle")
            .field("election", &self.0.election)
            .field("candidate", self.0.candidate.id())
            .field("token", &self.0.token)
            .field("valid", &self.0.valid())
            .finish()
    }
}

/// A won election. It cannot be cloned: its holder leads, as long as [`check`](LeadershipHandle::check)
/// succeeds.
///
/// The leadership can be lost while you hold this value. Dropping it resigns in the background;
/// [`resign`](Self::resign) also waits for the service's confirmation. It derefs to [`LeadershipHandle`].
#[must_use = "dropping a leadership resigns it"]
pub struct Leadership {
    handle: LeadershipHandle,
}

impl Leadership {
    /// A leadership of `candidate`, valid as long as `session` is.
    ///
    /// # Errors
    /// Why the session has ended meanwhile. The record is removed in this case, too.
    pub(crate) fn new(
        election: ElectionName,
        candidate: Candidate,
        token: FencingToken,
        session: Arc<SessionState>,
        record: Box<dyn LeaderRecord>,
    ) -> Result<Self> {
        let shared = Shared {
            election,
            candidate,
            token,
            session,
            ended: AtomicU8::new(0),
            watchdog: AtomicU64::new(NEVER),
            watchdog_timeout: AtomicU64::new(0),
            changed: Notify::new(),
            #[cfg(feature = "tokio-util")]
            cancelled: std::sync::OnceLock::new(),
            record: Mutex::new(Some(record)),
        };
        let leadership = Self { handle: LeadershipHandle(Arc::new(shared)) };
        counter!("election_won_total").increment(1);
        gauge!("election_leading").increment(1.0);
        match leadership.check() {
            Ok(_) => Ok(leadership),
            Err(loss) => Err(loss.during(Operation::Campaign).election(leadership.election())),
        }
    }

    /// A view for the tasks that do the leader's work.
    #[must_use]
    pub fn handle(&self) -> LeadershipHandle {
        self.handle.clone()
    }

    /// Ends the leadership, even if it returns an error.
    ///
    /// Every check fails from the moment of the call; only then is the record removed, if it is still ours. Stop
    /// the work before you resign: [`ElectorExt::lead`](crate::ElectorExt::lead) does both in the right order.
    ///
    /// # Errors
    /// [`Kind::NotLeader`] if it had already ended; a successor's record is never touched. Any other error
    /// means "not confirmed", never "still leader": the record is removed in the background, at the latest
    /// when the session expires.
    ///
    /// # Cancel safety
    /// Dropping the future loses the confirmation, not the resignation.
    pub fn resign(self) -> impl Future<Output = Result<()>> + Send + 'static {
        let lost = self.handle.0.valid().err();
        #[cfg(zoo)]
        let ends = !crate::zoo::planted("claim-outlives-resign");
        #[cfg(not(zoo))]
        let ends = true;
        if ends {
            self.handle.0.end(Loss::Closed);
        }
        let removed = self.handle.0.remove_record(lost);
        async move { self.resigned(lost, removed).await }
    }

    async fn resigned(self, lost: Option<Loss>, removed: Option<Removed>) -> Result<()> {
        if let Some(loss) = lost {
            return Err(Error::new(Kind::NotLeader, Operation::Resign)
                .election(self.election())
                .message("the leadership had ended before it was resigned")
                .source(loss));
        }
        match removed {
            Some(outcome) => outcome.await.unwrap_or_else(|_| {
                Err(Error::new(Kind::Unavailable, Operation::Resign).election(self.election()).message(
                    "the coordinator stopped before the service confirmed; the record goes with the TTL",
                ))
            }),
            None => Ok(()),
        }
    }
}

impl Deref for Leadership {
    type Target = LeadershipHandle;

    fn deref(&self) -> &LeadershipHandle {
        &self.handle
    }
}

impl Drop for Leadership {
    fn drop(&mut self) {
        let lost = self.handle.0.valid().err();
        self.handle.0.end(Loss::Closed);
        // The outcome goes nowhere: a drop cannot report.
        drop(self.handle.0.remove_record(lost));
    }
}

impl fmt::Debug for Leadership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Leadership").field(&self.handle).finish()
    }
}

#[cfg(test)]
mod tests;
