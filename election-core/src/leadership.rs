//! [`Leadership`], the result of a successful campaign, and [`LeadershipHandle`], its cloneable view.

mod watchdog;

use std::any::Any;
use std::fmt;
use std::future::{pending, poll_fn};
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;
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
use crate::checkpoint::{Checkpoint, check_size};
use crate::clock::Instant;
use crate::deadline::{Loss, SessionState};
use crate::error::{Error, Kind, Operation, Result};
use crate::fencing::FencingToken;
use crate::mutex::Mutex;
use crate::step_down::StepDown;
use crate::timing::Timing;
use watchdog::{Wait, Watchdog};

/// A type-erased `Candidacy`: the leader's record in the coordination service.
pub(crate) trait LeaderRecord: Send + Sync {
    /// As [`CandidateRecord::set_value`](crate::backend::CandidateRecord::set_value).
    fn set_value(&self, value: Bytes) -> BoxFuture<'static, Result<()>>;

    /// As [`CandidateRecord::load_checkpoint`](crate::backend::CandidateRecord::load_checkpoint).
    fn load_checkpoint(&self) -> BoxFuture<'static, Result<Checkpoint>>;

    /// As [`CandidateRecord::save_checkpoint`](crate::backend::CandidateRecord::save_checkpoint).
    fn save_checkpoint(
        &self,
        token: FencingToken,
        sequence: u64,
        value: Bytes,
    ) -> BoxFuture<'static, Result<()>>;

    /// Waits for a request to step down that the queue bears out. The future does not keep the record.
    fn step_down_requested(&self) -> BoxFuture<'static, StepDown>;

    /// Returns the backend's record.
    fn as_any(&self) -> Arc<dyn Any + Send + Sync>;

    /// Removes the record in the background once the leadership has ended. Called by `resign`, by `Drop` or by the
    /// watchdog; not called if the session has passed its deadline.
    fn remove(self: Box<Self>) -> Removed;
}

/// Receives the outcome of a record's removal.
pub(crate) type Removed = oneshot::Receiver<Result<()>>;

/// A value of `Shared::ended`: the leadership is still valid, but its work must not start anything new. See
/// [`LeadershipHandle::stop`].
const STOPPING: u8 = 0x80;

/// A value of `Shared::watchdog`: the watchdog was never started.
const NEVER: u64 = u64::MAX;

struct Shared {
    election: ElectionName,
    candidate: Candidate,
    token: FencingToken,
    session: Arc<SessionState>,
    /// 0 while active, [`STOPPING`] during a graceful shutdown, otherwise the code of the [`Loss`].
    ended: AtomicU8,
    /// Whether a call has told its caller that the leadership ends, or should.
    is_reported: AtomicBool,
    /// When the watchdog ends the leadership, in nanoseconds on the session's clock, or [`NEVER`].
    watchdog: AtomicU64,
    /// What `watchdog` is computed from. A check does not take this lock.
    countdown: Mutex<Watchdog>,
    changed: Notify,
    /// Created on first use.
    #[cfg(feature = "tokio-util")]
    cancelled: OnceLock<CancellationToken>,
    /// Created on first use, so that a leadership that needs none of it stays small.
    extras: OnceLock<Box<Extras>>,
    /// Taken when the leadership ends.
    record: Mutex<Option<Box<dyn LeaderRecord>>>,
}

#[derive(Default)]
struct Extras {
    /// The sequence number of the latest save of the checkpoint.
    saves: AtomicU64,
    /// Held through a save and its retries, so that none follows a later save.
    saving: tokio::sync::Mutex<()>,
    /// Why the leader was told to step down.
    step_down: tokio::sync::OnceCell<StepDown>,
    /// Whether a shard group answers the requests to step down, in place of the work.
    is_shard: AtomicBool,
    /// Whether a candidate has asked for its turn. The leader of a job grants that between two ticks.
    is_awaited: AtomicBool,
    /// Whether the checkpoint is known to be a job's record, which only its scheduler may save.
    is_reserved: AtomicBool,
}

impl Shared {
    fn extras(&self) -> &Extras {
        self.extras.get_or_init(Box::default)
    }

    fn step_down(&self) -> Option<StepDown> {
        self.extras.get()?.step_down.get().copied()
    }

    /// Ends the leadership. Returns `false` if it had already ended.
    fn end(&self, loss: Loss) -> bool {
        // The codes are small: see `Loss::code`.
        let code = loss.code() as u8;
        let lasts = |ended| matches!(ended, 0 | STOPPING).then_some(code);
        let first = self.ended.fetch_update(Ordering::SeqCst, Ordering::SeqCst, lasts).is_ok();
        if first {
            self.session.leadership_ended(loss);
            gauge!("election_leading").decrement(1.0);
            let step_down = self.step_down().filter(|_| loss == Loss::Closed);
            counter!("election_ended_total", "why" => step_down.map_or(loss.label(), StepDown::label))
                .increment(1);
            self.changed.notify_waiters();
        }
        first
    }

    /// Returns the deadline before which no other process can lead, also during a graceful shutdown.
    fn valid(&self) -> Result<Instant, Loss> {
        self.deadline(true)
    }

    /// Like `valid`, but fails during a graceful shutdown.
    #[inline]
    fn may_act(&self) -> Result<Instant, Loss> {
        self.deadline(false).map_err(|loss| self.report(loss))
    }

    /// Notes that the work is told `why` it should stop.
    #[cold]
    fn report<T>(&self, why: T) -> T {
        self.is_reported.store(true, Ordering::SeqCst);
        why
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

    /// Starts removing the leader's record from the service, except in three cases:
    /// - after [`Loss::Unproven`], the session task closes the session, which removes the record;
    /// - after [`Loss::Stalled`], the watchdog task removes it;
    /// - after [`Loss::Deposed`], a new task does: a backend may have given up a record that is still there.
    ///
    /// All wait for the margin first, because an action whose check has just succeeded may still be in progress.
    fn remove_record(&self, lost: Option<Loss>) -> Option<Removed> {
        if lost == Some(Loss::Stalled) {
            return None;
        }
        let record = self.record.lock().take()?;
        if lost == Some(Loss::Deposed) && self.session.valid().is_ok() {
            let margin = self.session.timing().margin;
            self.session.spawn(async move {
                sleep(margin).await;
                drop(record.remove());
            });
            return None;
        }
        (lost != Some(Loss::Unproven)).then(|| record.remove())
    }

    /// Changes the watchdog's state, and publishes when it is due.
    fn update_watchdog<T>(&self, change: impl FnOnce(&mut Watchdog) -> T) -> T {
        let mut countdown = self.countdown.lock();
        // Records the loss if the watchdog is already due, so that the change cannot undo it.
        let _ = self.valid();
        let changed = change(&mut countdown);
        let due =
            countdown.due(self.session.clock().now()).map_or(NEVER, |due| due.as_nanos().min(NEVER - 1));
        let before = self.watchdog.swap(due, Ordering::SeqCst);
        drop(countdown);
        if due < before {
            // The deadline moved closer: tasks in `lost` must reset their timers.
            self.changed.notify_waiters();
        }
        changed
    }
}

/// A cloneable view of a [`Leadership`], for the tasks that do the leader's work.
///
/// Dropping a handle does not end the leadership, and keeping one does not extend it. A handle that outlives its
/// leadership reports [`Loss::Closed`], unless the leadership was lost first.
pub struct LeadershipHandle(
    Arc<Shared>,
    /// Whether this handle is counted in [`Watchdog::busy`]. Changed only under the watchdog's lock.
    AtomicBool,
);

impl LeadershipHandle {
    fn new(shared: Arc<Shared>) -> Self {
        Self(shared, AtomicBool::new(false))
    }

    /// Returns the fencing token if the leadership is valid at the moment of the call.
    ///
    /// This compares the deadline with the clock, so the result is correct even if the process was just paused. It
    /// takes no lock, does not allocate and makes no system call: call it before every action.
    ///
    /// A process can still be paused between the check and the action. To be safe from that, send the token to a
    /// resource that compares it (see [`fencing`](crate::fencing)).
    ///
    /// # Errors
    /// The reason the leadership ended. Once a check has failed, all later checks fail. During a graceful shutdown (see
    /// [`lead_until`](crate::ElectorExt::lead_until)), the reason is [`Loss::Closed`].
    #[inline]
    pub fn check(&self) -> Result<FencingToken, Loss> {
        self.0.may_act().map(|_| self.0.token)
    }

    /// Returns the current deadline, on the coordinator's clock. [`check`](Self::check) fails from this instant on,
    /// unless a renewal extends it first.
    ///
    /// # Errors
    /// The reason the leadership ended.
    pub fn valid_until(&self) -> Result<Instant, Loss> {
        self.0.may_act()
    }

    /// Returns the timing of the leadership's session, with the TTL that the service granted.
    #[must_use]
    pub fn timing(&self) -> &Timing {
        self.0.session.timing()
    }

    /// Waits until the leadership ends, and returns the reason. Returns immediately if it has already ended.
    ///
    /// This is advisory, because the waiting task may be scheduled late. Only [`check`](Self::check) is never late.
    ///
    /// # Cancel safety
    /// Cancel safe: it holds no state.
    pub async fn lost(&self) -> Loss {
        // Must complete even if another future in the same task has exhausted the coop budget.
        unconstrained(self.until_err(Shared::may_act)).await
    }

    /// Waits for `duration` between two units of work. Returns early if the leadership ends or a graceful shutdown
    /// begins. The time does not count for the [watchdog](Self::restart_watchdog).
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use election_core::{LeadershipHandle, Result};
    /// # async fn send_report() {}
    /// async fn work(leadership: LeadershipHandle) -> Result<()> {
    ///     loop {
    ///         leadership.restart_watchdog(Duration::from_secs(30));
    ///         send_report().await;
    ///         leadership.sleep(Duration::from_secs(3600)).await?;
    ///     }
    /// }
    /// ```
    ///
    /// # Errors
    /// Those of [`check`](Self::check).
    ///
    /// # Cancel safety
    /// Cancel safe: the watchdog continues with the time that it had left.
    pub async fn sleep(&self, duration: Duration) -> Result<(), Loss> {
        self.wait(Some(duration), sleep(duration)).await
    }

    /// Like [`sleep`](Self::sleep), but waits for `future`, such as the next message of a queue.
    ///
    /// Use it only to wait for work, not to do work: the watchdog cannot detect that `future` hangs. It still detects
    /// that the whole runtime hangs, up to one TTL later than usual.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use election_core::{LeadershipHandle, Result};
    /// # use tokio::sync::mpsc::Receiver;
    /// # async fn charge(invoice: u64) {}
    /// async fn work(leadership: LeadershipHandle, invoices: &mut Receiver<u64>) -> Result<()> {
    ///     loop {
    ///         leadership.restart_watchdog(Duration::from_secs(30));
    ///         let Some(invoice) = leadership.idle(invoices.recv()).await? else { return Ok(()) };
    ///         charge(invoice).await;
    ///     }
    /// }
    /// ```
    ///
    /// # Errors
    /// Those of [`check`](Self::check). `future` is then dropped.
    ///
    /// # Cancel safety
    /// Cancel safe if `future` is.
    pub async fn idle<F: IntoFuture>(&self, future: F) -> Result<F::Output, Loss> {
        self.wait(None, future.into_future()).await
    }

    /// A wait without a `length` is announced again and again, so that the watchdog notices a runtime that hangs in it.
    async fn wait<F: Future>(&self, length: Option<Duration>, future: F) -> Result<F::Output, Loss> {
        let announced = length.unwrap_or(self.timing().ttl);
        let mut waiting = self.0.update_watchdog(|watchdog| Waiting {
            handle: self,
            was_busy: self.set_busy(watchdog, false),
            wait: watchdog.begin_wait(self.now() + announced),
        });
        let announce = async {
            while length.is_none() {
                sleep(announced).await;
                self.0.update_watchdog(|watchdog| {
                    watchdog.end_wait(waiting.wait);
                    waiting.wait = watchdog.begin_wait(self.now() + announced);
                });
            }
            pending().await
        };
        tokio::select! {
            biased;
            loss = self.lost() => Err(loss),
            output = future => Ok(output),
            never = announce => never,
        }
    }

    /// Returns whether the handle was busy before.
    fn set_busy(&self, watchdog: &mut Watchdog, busy: bool) -> bool {
        let was_busy = self.1.swap(busy, Ordering::Relaxed);
        watchdog.busy = watchdog.busy + usize::from(busy) - usize::from(was_busy);
        was_busy
    }

    /// Returns a [`CancellationToken`] that is cancelled when the leadership ends or a graceful shutdown begins.
    ///
    /// Each call returns a new child token: cancelling it affects neither the leadership nor other tokens. Like
    /// [`lost`](Self::lost), it is advisory.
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
            let handle = self.clone();
            let cancelled = CancellationToken::new();
            let cancel = cancelled.clone();
            self.0.session.spawn(async move {
                handle.lost().await;
                cancel.cancel();
            });
            cancelled
        });
        // At once, and also in the child of a `fork`, which does not run that task.
        if self.check().is_err() {
            cancelled.cancel();
        }
        cancelled.child_token()
    }

    /// Like [`lost`](Self::lost), but keeps waiting during a graceful shutdown.
    pub(crate) async fn ended(&self) -> Loss {
        unconstrained(self.until_err(Shared::valid)).await
    }

    /// Like [`valid_until`](Self::valid_until), but succeeds during a graceful shutdown.
    pub(crate) fn still_valid(&self) -> Result<Instant, Loss> {
        self.0.valid()
    }

    /// Whether it is valid, and neither stopping nor asked to. Unlike a check, this does not count as telling the work.
    pub(crate) fn goes_on(&self) -> bool {
        self.still_valid().is_ok() && self.0.ended.load(Ordering::SeqCst) == 0 && self.step_down().is_none()
    }

    /// Returns the backend's record, as long as the leadership is [`still_valid`](Self::still_valid).
    pub(crate) fn record(&self) -> Result<Arc<dyn Any + Send + Sync>, Loss> {
        self.still_valid().map_err(|loss| self.0.report(loss))?;
        self.0.record.lock().as_ref().map(|record| record.as_any()).ok_or(Loss::Closed)
    }

    /// Runs the work until it completes or the leadership is lost.
    ///
    /// The deadline is checked before each poll: after a pause of the process, the work's I/O can be ready before the
    /// deadline's timer has fired.
    pub(crate) async fn run_while_leading<F: Future>(&self, work: F) -> Result<F::Output> {
        tokio::pin!(work);
        let work = poll_fn(|context| match self.still_valid() {
            Ok(_) => work.as_mut().poll(context).map(Ok),
            Err(loss) => Poll::Ready(Err(loss)),
        });
        let loss = tokio::select! {
            // The work is polled last: work that is always ready exhausts the task's coop budget, and would starve any
            // branch after it.
            biased;
            loss = self.ended() => loss,
            done = work => match done {
                Ok(done) => return Ok(done),
                Err(loss) => loss,
            },
        };
        Err(Error::from(loss).with_election(self.election()))
    }

    /// Begins a graceful shutdown: [`check`](Self::check) fails from now on, but the leadership is held until it is
    /// resigned, so that the work can finish its current step.
    pub(crate) fn stop(&self) {
        // Never overwrites a loss.
        let _ = self.0.ended.compare_exchange(0, STOPPING, Ordering::SeqCst, Ordering::SeqCst);
        self.0.changed.notify_waiters();
    }

    async fn until_err(&self, state: impl Fn(&Shared) -> Result<Instant, Loss>) -> Loss {
        loop {
            let own = self.0.changed.notified();
            let session = self.0.session.changed();
            tokio::pin!(own, session);
            // Register before reading the state, so that no notification is missed in between.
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

    /// Starts or restarts a watchdog that ends the leadership unless this is called again within `timeout`.
    ///
    /// Sessions are renewed in the background, so without a watchdog a leader whose work hangs leads forever. Call this
    /// when the work starts and whenever it makes progress. When the watchdog fires, [`check`](Self::check) fails with
    /// [`Loss::Stalled`], and the record is removed after the [margin](Timing::margin), or `timeout / 100` if that is longer.
    ///
    /// A blocked call cannot be interrupted, and may return while the next process leads. Send the
    /// [token](Self::token) with every write.
    ///
    /// # Waiting, and several tasks
    /// Give each concurrent task its own clone of the handle, and use that clone both to restart the watchdog and to
    /// wait in [`sleep`](Self::sleep) or [`idle`](Self::idle).
    ///
    /// All clones share one watchdog. It is paused only while at least one clone is waiting, and every clone that has
    /// restarted it is either waiting or dropped. So a task that hangs is detected even while another task waits. It is
    /// not detected while another task keeps restarting the watchdog.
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
        let first = self.0.update_watchdog(|watchdog| {
            let first = watchdog.timeout().is_none();
            self.set_busy(watchdog, true);
            watchdog.restart(timeout);
            first
        });
        if first {
            self.0.session.spawn(self.clone().give_up_if_stalled(timeout));
        }
    }

    /// Runs `step`, which may block, under a watchdog of one TTL. Only for the time before the work starts its own.
    pub(crate) fn under_watchdog(&self, step: impl FnOnce()) {
        let ttl = self.timing().ttl;
        self.0.update_watchdog(|watchdog| watchdog.restart(ttl));
        let task = self.0.session.runtime().spawn(self.clone().give_up_if_stalled(ttl));
        step();
        self.0.update_watchdog(|watchdog| *watchdog = Watchdog::default());
        if self.0.valid().is_ok() {
            task.abort();
        }
    }

    /// Ends the leadership as if a watchdog with this timeout had fired.
    pub(crate) fn stall(&self, timeout: Duration) {
        if self.0.valid().is_ok() && self.0.end(Loss::Stalled) {
            self.0.session.spawn(self.clone().give_up_if_stalled(timeout));
        }
    }

    async fn give_up_if_stalled(self, timeout: Duration) {
        if self.ended().await == Loss::Stalled {
            let timeout = self.0.update_watchdog(|watchdog| watchdog.timeout()).unwrap_or(timeout);
            tracing::warn!(
                election = %self.election(), token = %self.token(), ?timeout,
                "the watchdog was not restarted in time: giving up the leadership"
            );
            sleep(self.timing().margin.max(timeout / 100)).await;
            let record = self.0.record.lock().take();
            if let Some(record) = record {
                drop(record.remove());
            }
        }
    }

    /// Changes the value that observers see. The leader and its token stay the same.
    ///
    /// The request is retried if its response is lost. Of several consecutive calls the last one wins, even if earlier
    /// ones failed or were cancelled. [`candidate`](Self::candidate) and later campaigns keep the original value.
    /// It also works during a graceful shutdown, since the process leads until it resigns.
    ///
    /// ```
    /// # use election_core::LeadershipHandle;
    /// async fn moved(leadership: &LeadershipHandle) -> election_core::Result<()> {
    ///     leadership.set_value("10.0.0.8:8080").await
    /// }
    /// ```
    ///
    /// # Errors
    /// - [`NotLeader`](Kind::NotLeader), with the [`Loss`] as its cause, if the leadership has ended. A successor's value
    ///   is never changed.
    /// - [`InvalidConfig`](Kind::InvalidConfig) if the value exceeds [`MAX_VALUE_BYTES`](crate::MAX_VALUE_BYTES).
    /// - [`Unavailable`](Kind::Unavailable) or [`Timeout`](Kind::Timeout) if the leadership is still valid, but the
    ///   service did not confirm the value by the [deadline](Self::valid_until) in force at the time of the call.
    ///   Observers may see the old or the new value.
    ///
    /// # Cancel safety
    /// If the future is dropped, observers may see the old or the new value until the next call.
    pub async fn set_value(&self, value: impl Into<Bytes>) -> Result<()> {
        let value = self.candidate().clone().with_value(value)?.value().clone();
        let write = self.request(Operation::SetValue, |record| record.set_value(value.clone()));
        self.while_held(Operation::SetValue, write).await
    }

    /// Loads the election's [`Checkpoint`] from the service. From then on, no save of an earlier leader takes effect.
    ///
    /// ```
    /// # use election_core::{LeadershipHandle, Result};
    /// # async fn charge_invoice_after(_: &[u8]) -> Vec<u8> { Vec::new() }
    /// async fn work(leadership: LeadershipHandle) -> Result<()> {
    ///     let mut cursor = leadership.load_checkpoint().await?.value;
    ///     while leadership.check().is_ok() {
    ///         cursor = charge_invoice_after(&cursor).await.into();
    ///         leadership.save_checkpoint(cursor.clone()).await?;
    ///     }
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// As [`save_checkpoint`](Self::save_checkpoint).
    ///
    /// # Cancel safety
    /// Cancel safe: it only reads.
    pub async fn load_checkpoint(&self) -> Result<Checkpoint> {
        let load = self.request(Operation::Checkpoint, |record| record.load_checkpoint());
        let checkpoint = self.while_held(Operation::Checkpoint, load).await?;
        if checkpoint.schedule_format().is_some() {
            self.reserve_checkpoint();
        }
        Ok(checkpoint)
    }

    /// Saves the election's [`Checkpoint`], and returns when the service has committed it. That is one request, which is
    /// repeated if its response is lost. Concurrent saves are made one by one, in the order in which they were first polled.
    ///
    /// It also works during a graceful shutdown, when [`check`](Self::check) already fails, so the work can save its
    /// final progress for the next leader.
    ///
    /// # Errors
    /// - [`InvalidConfig`](Kind::InvalidConfig) if the value exceeds [`MAX_CHECKPOINT_BYTES`](crate::MAX_CHECKPOINT_BYTES), and
    ///   [`PermissionDenied`](Kind::PermissionDenied) if a permission is missing. The checkpoint is unchanged.
    /// - [`Refused`](Kind::Refused) in the work of a scheduled job, or if this leadership has loaded a job's checkpoint.
    /// - [`NotLeader`](Kind::NotLeader), with the [`Loss`] as its cause, if the leadership has ended.
    /// - [`Unavailable`](Kind::Unavailable) or [`Timeout`](Kind::Timeout) if the leadership is still valid, but the
    ///   service did not answer by the [deadline](Self::valid_until) in force when the request was first sent.
    ///
    /// After the last two, the save may or may not take effect, but never after a later save or a successor's load.
    ///
    /// # Cancel safety
    /// If the future is dropped, the save may or may not take effect, as after a timeout.
    pub async fn save_checkpoint(&self, value: impl Into<Bytes>) -> Result<()> {
        self.refuse_if_reserved()?;
        self.save_even_if_reserved(value.into()).await
    }

    /// Keeps the application from overwriting a job's record.
    pub(crate) fn reserve_checkpoint(&self) {
        self.0.extras().is_reserved.store(true, Ordering::SeqCst);
    }

    fn refuse_if_reserved(&self) -> Result<()> {
        if !self.0.extras().is_reserved.load(Ordering::SeqCst) {
            return Ok(());
        }
        Err(Error::new(Kind::Refused, Operation::Checkpoint).with_election(self.election()).with_message(
            "the checkpoint is the record of a scheduled job, and is left unchanged: give other work an election of its \
             own; the job itself saves with `Run::save_cursor`",
        ))
    }

    fn next_sequence(&self, value: &[u8]) -> Result<u64> {
        let held = self.still_valid().map_err(|loss| not_leader(self.0.report(loss), Operation::Checkpoint));
        held.and_then(|_| check_size(value)).map_err(|error| error.with_election(self.election()))?;
        Ok(self.0.extras().saves.fetch_add(1, Ordering::SeqCst) + 1)
    }

    pub(crate) async fn save_even_if_reserved(&self, value: Bytes) -> Result<()> {
        let save = async {
            let _saving = self.0.extras().saving.lock().await;
            let sequence = self.next_sequence(&value)?;
            let save =
                |record: &dyn LeaderRecord| record.save_checkpoint(self.token(), sequence, value.clone());
            self.request(Operation::Checkpoint, save).await
        };
        self.while_held(Operation::Checkpoint, save).await
    }

    /// Waits until this leader is asked to step down: by a [transfer](crate::Coordinator::transfer), by a candidate that
    /// [preempts](Candidate::with_preemption), or by its own [health](Candidate::with_health). Later calls return the
    /// same reason.
    ///
    /// The request does not end the leadership. [`lead_until`](crate::ElectorExt::lead_until) handles it for you: it
    /// stops the work as at a shutdown, resigns, and campaigns again. If you use `lead` or hold a [`Leadership`], do
    /// that yourself, or ignore the request. This does not return when the leadership ends, so wait for
    /// [`lost`](Self::lost) as well.
    ///
    /// # Cancel safety
    /// Not cancel safe: in a loop with `select!`, create and pin the future before the loop. It takes two round trips
    /// to verify a request with the service, and dropping it meanwhile loses that request. The sender repeats the
    /// request, but a future that is always dropped that soon never completes.
    pub async fn step_down_requested(&self) -> StepDown {
        self.0.report(self.until_step_down().await)
    }

    /// The same, for the library: the work has not heard of it.
    pub(crate) async fn until_step_down(&self) -> StepDown {
        if self.0.extras().is_shard.load(Ordering::Relaxed) {
            self.lost().await;
            let Some(why) = self.step_down() else { return pending().await };
            return why;
        }
        let requested = || async {
            loop {
                tokio::select! {
                    biased;
                    reason = self.candidate().unfit() => {
                        tracing::warn!(election = %self.election(), reason, "unfit to lead");
                        return StepDown::Unfit;
                    }
                    why = self.next_request() => match why {
                        StepDown::Rebalanced => self.0.extras().is_awaited.store(true, Ordering::Relaxed),
                        why => return why,
                    },
                }
            }
        };
        *self.0.extras().step_down.get_or_init(requested).await
    }

    fn next_request(&self) -> BoxFuture<'static, StepDown> {
        self.0
            .record
            .lock()
            .as_ref()
            .map_or_else(|| Box::pin(pending()) as _, |record| record.step_down_requested())
    }

    /// Returns what [`step_down_requested`](Self::step_down_requested) has returned.
    pub(crate) fn step_down(&self) -> Option<StepDown> {
        self.0.step_down()
    }

    /// Returns the end of the leadership if a call on any handle has reported it, or a request to step down.
    #[cfg(feature = "schedule")]
    pub(crate) fn reported(&self) -> Option<Loss> {
        self.0.is_reported.load(Ordering::SeqCst).then(|| self.0.valid().err().unwrap_or(Loss::Closed))
    }

    /// Returns whether a candidate has [asked for its turn](crate::elector::Sealed::request_rebalance).
    #[cfg(feature = "schedule")]
    pub(crate) fn is_awaited(&self) -> bool {
        self.0.extras().is_awaited.load(Ordering::Relaxed)
    }

    /// Leaves the requests to step down to [`rebalance_requested`](Self::rebalance_requested).
    pub(crate) fn mark_as_shard(&self) {
        self.0.extras().is_shard.store(true, Ordering::Relaxed);
    }

    /// Waits until another member of the shard group asks for this shard, and ignores all other requests.
    pub(crate) async fn rebalance_requested(&self) {
        while self.next_request().await != StepDown::Rebalanced {}
    }

    /// Records that the shard's owner grants that request, for the log and the metrics.
    pub(crate) fn grant_rebalance(&self) {
        let _ = self.0.extras().step_down.set(StepDown::Rebalanced);
    }

    /// Runs `step` until the leadership ends. A graceful shutdown does not end it.
    async fn while_held<T>(&self, operation: Operation, step: impl Future<Output = Result<T>>) -> Result<T> {
        let done = tokio::select! {
            biased;
            loss = self.ended() => Err(not_leader(self.0.report(loss), operation)),
            done = step => done,
        };
        done.map_err(|error| error.during(operation).with_election(self.election()))
    }

    /// Retries until the service answers or the current deadline passes.
    async fn request<T>(
        &self,
        operation: Operation,
        attempt: impl Fn(&dyn LeaderRecord) -> BoxFuture<'static, Result<T>>,
    ) -> Result<T> {
        let ended = |loss| not_leader(self.0.report(loss), operation);
        let until = self.0.valid().map_err(ended)?;
        let mut backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(250));
        let mut last = Error::new(Kind::Timeout, operation);
        loop {
            let answer = self.0.record.lock().as_deref().map(&attempt);
            let answer = answer.ok_or_else(|| ended(self.0.valid().err().unwrap_or(Loss::Closed)))?;
            let left = until.saturating_duration_since(self.now());
            match timeout(left, answer).await {
                Ok(Err(error)) if error.is_retryable() => last = error,
                Ok(Err(error)) if error.kind() == Kind::NotLeader => {
                    depose(self);
                    return Err(ended(self.0.valid().err().unwrap_or(Loss::Deposed)));
                }
                Ok(answer) => return answer,
                Err(_) => {}
            }
            if self.now() >= until {
                self.0.valid().map_err(ended)?;
                return Err(last);
            }
            sleep(backoff.next_delay()).await;
        }
    }

    /// Returns the fencing token, whether or not the leadership is still valid.
    #[must_use]
    pub fn token(&self) -> FencingToken {
        self.0.token
    }

    /// Returns the name of the election.
    #[must_use]
    pub fn election(&self) -> &ElectionName {
        &self.0.election
    }

    /// Returns the candidate that was elected.
    #[must_use]
    pub fn candidate(&self) -> &Candidate {
        &self.0.candidate
    }

    /// Returns the current time on the clock of [`valid_until`](Self::valid_until).
    #[must_use]
    pub fn now(&self) -> Instant {
        self.0.session.clock().now()
    }
}

impl Clone for LeadershipHandle {
    fn clone(&self) -> Self {
        Self::new(self.0.clone())
    }
}

impl Drop for LeadershipHandle {
    fn drop(&mut self) {
        if *self.1.get_mut() {
            self.0.update_watchdog(|watchdog| self.set_busy(watchdog, false));
        }
    }
}

/// Counts a handle as waiting until it is dropped.
struct Waiting<'a> {
    handle: &'a LeadershipHandle,
    was_busy: bool,
    wait: Wait,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.handle.0.update_watchdog(|watchdog| {
            watchdog.end_wait(self.wait);
            if self.was_busy {
                self.handle.set_busy(watchdog, true);
            }
        });
    }
}

/// The error of an operation on a leadership that has ended.
fn not_leader(loss: Loss, operation: Operation) -> Error {
    Error::new(Kind::NotLeader, operation)
        .with_message("the leadership has ended: campaign again to lead")
        .with_source(loss)
}

/// Like [`check`](LeadershipHandle::check), but succeeds during a graceful shutdown: the record is still there, and must
/// still be watched.
///
/// # Errors
/// The reason the leadership ended.
pub fn check_held(leadership: &LeadershipHandle) -> Result<(), Loss> {
    leadership.still_valid().map(drop)
}

/// Like [`valid_until`](LeadershipHandle::valid_until), but succeeds during a graceful shutdown: for a supervisor that
/// must end the stopping work by the deadline.
///
/// # Errors
/// The reason the leadership ended.
pub fn held_until(leadership: &LeadershipHandle) -> Result<Instant, Loss> {
    leadership.still_valid()
}

/// Like [`lost`](LeadershipHandle::lost), but keeps waiting during a graceful shutdown.
///
/// # Cancel safety
/// Cancel safe: it holds no state.
pub async fn until_not_held(leadership: &LeadershipHandle) -> Loss {
    leadership.ended().await
}

/// Like [`step_down_requested`](LeadershipHandle::step_down_requested), but does not count as telling the work to stop.
/// This is for supervisors.
///
/// # Cancel safety
/// As [`step_down_requested`](LeadershipHandle::step_down_requested).
pub async fn until_step_down(leadership: &LeadershipHandle) -> StepDown {
    leadership.until_step_down().await
}

/// Waits until a renewal has moved [`held_until`] beyond `deadline`. If the leadership ends first, it never completes.
///
/// # Cancel safety
/// Cancel safe: it holds no state.
pub async fn until_held_beyond(leadership: &LeadershipHandle, deadline: Instant) {
    loop {
        // Created before the deadline is read, so that no renewal is missed in between.
        let renewed = leadership.0.session.renewed();
        if leadership.still_valid().is_ok_and(|held| held > deadline) {
            return;
        }
        renewed.await;
    }
}

/// Returns the sequence number for a save of the checkpoint that the backend offers itself, as in the user's transaction.
///
/// # Errors
/// [`Kind::InvalidConfig`] if `value` is too large. [`Kind::NotLeader`] if the leadership has ended; a graceful shutdown
/// does not count. [`Kind::Refused`] if the checkpoint is a scheduled job's.
pub fn next_save(leadership: &LeadershipHandle, value: &[u8]) -> Result<u64> {
    leadership.refuse_if_reserved()?;
    leadership.next_sequence(value)
}

/// Ends a leadership with [`Loss::Deposed`], because the service no longer has its record. If the leadership or its
/// session has already ended, the earlier reason is kept.
pub fn depose(leadership: &LeadershipHandle) {
    let loss = leadership.0.valid().err().unwrap_or(Loss::Deposed);
    leadership.0.end(loss);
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

/// The result of a successful campaign. Its owner leads as long as [`check`](LeadershipHandle::check) succeeds.
///
/// The leadership can be lost while you hold this value. Dropping it resigns in the background;
/// [`resign`](Self::resign) also waits for the service's confirmation. It cannot be cloned, but dereferences to a
/// [`LeadershipHandle`], which can.
#[must_use = "dropping a leadership resigns it"]
pub struct Leadership {
    handle: LeadershipHandle,
}

impl Leadership {
    /// Creates a leadership that is valid as long as `session` is. Fails if the session has already ended; the record
    /// then goes with the session.
    pub(crate) fn new(
        election: ElectionName,
        candidate: Candidate,
        token: FencingToken,
        session: Arc<SessionState>,
        record: Box<dyn LeaderRecord>,
    ) -> Result<Self> {
        session.leadership_began();
        let shared = Shared {
            election,
            candidate,
            token,
            session,
            ended: AtomicU8::new(0),
            is_reported: AtomicBool::new(false),
            watchdog: AtomicU64::new(NEVER),
            countdown: Mutex::default(),
            changed: Notify::new(),
            #[cfg(feature = "tokio-util")]
            cancelled: OnceLock::new(),
            extras: OnceLock::new(),
            record: Mutex::new(Some(record)),
        };
        let leadership = Self { handle: LeadershipHandle::new(Arc::new(shared)) };
        counter!("election_won_total").increment(1);
        gauge!("election_leading").increment(1.0);
        match leadership.check() {
            Ok(_) => Ok(leadership),
            Err(loss) => Err(loss.during(Operation::Campaign).with_election(leadership.election())),
        }
    }

    /// Resigns a leadership that was never used, and counts it as stalled.
    pub(crate) fn give_up(self) {
        self.handle.0.end(Loss::Stalled);
        drop(self.handle.0.remove_record(None));
    }

    /// Returns a handle for the tasks that do the leader's work.
    #[must_use]
    pub fn handle(&self) -> LeadershipHandle {
        self.handle.clone()
    }

    /// Ends the leadership. It ends even if this returns an error.
    ///
    /// Checks fail from the moment of the call, before the record is removed. Stop the work before you resign;
    /// [`ElectorExt::lead`](crate::ElectorExt::lead) does both in the right order.
    ///
    /// # Errors
    /// [`Kind::NotLeader`], with the [`Loss`] as its cause, if the leadership had already ended; a successor's record is
    /// never touched. Any other error means that the service did not confirm the removal of the record. It is then
    /// removed in the background, at the latest when the session expires.
    ///
    /// # Cancel safety
    /// Dropping the future does not cancel the resignation; only the confirmation is lost.
    pub fn resign(self) -> impl Future<Output = Result<()>> + Send + 'static {
        let lost = self.handle.0.valid().err();
        self.handle.0.end(Loss::Closed);
        let removed = self.handle.0.remove_record(lost);
        async move { self.resigned(lost, removed).await }
    }

    async fn resigned(self, lost: Option<Loss>, removed: Option<Removed>) -> Result<()> {
        if let Some(loss) = lost {
            return Err(not_leader(loss, Operation::Resign).with_election(self.election()));
        }
        match removed {
            Some(outcome) => outcome.await.unwrap_or_else(|_| {
                Err(Error::new(Kind::Unavailable, Operation::Resign).with_election(self.election()).with_message(
                    "the coordinator stopped before the service confirmed; the record expires with the TTL",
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
        // `Drop` cannot report the outcome.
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
