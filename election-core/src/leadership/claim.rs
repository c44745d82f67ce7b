//! [`Claim`]: the validity state of a leadership, shared by all its handles.

use std::any::Any;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, pending};
use metrics::{counter, gauge};
use tokio::sync::{Notify, SetOnce, oneshot};
use tokio::task::coop::unconstrained;
use tokio::time::sleep;

use super::watchdog::Watchdog;
use crate::candidate::{Candidate, CandidateExt, ElectionName};
use crate::checkpoint::Checkpoint;
use crate::clock::Instant;
use crate::error::Result;
use crate::fencing::FencingToken;
use crate::session::deadline::{Loss, SessionState};
use crate::stop_reason::StepDown;
use crate::util::mutex::Mutex;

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

    /// Fails if the service can lose checkpoints, unless the settings accept that.
    fn check_durable(&self) -> BoxFuture<'static, Result<()>>;

    /// Waits for a request to step down, and verifies it against the election's queue. The future does not
    /// keep the record alive.
    fn step_down_requested(&self) -> BoxFuture<'static, StepDown>;

    /// Keeps the coordinator from closing until the returned future, or its output, is dropped. The future
    /// completes when the coordinator is asked to close. Fails if that has already happened.
    fn delay_close(&self) -> Result<BoxFuture<'static, Arc<Hold>>>;

    /// Returns the backend's record.
    fn as_any(&self) -> Arc<dyn Any + Send + Sync>;

    /// Announces that [`remove`](Self::remove) will be called after a delay, so that a worker's shutdown waits for it.
    fn removal_pending(&self) {}

    /// Removes the record in the background once the leadership has ended. Called by `resign`, by `Drop` or by the
    /// watchdog; not called if the session has passed its deadline.
    fn remove(self: Box<Self>) -> Removed;
}

/// Receives the outcome of a record's removal.
pub(crate) type Removed = oneshot::Receiver<Result<()>>;

/// What a `LeadershipGuard` holds. A worker or `lead` resigns only after the last reference to it is dropped.
pub(crate) type Hold = dyn Send + Sync;

/// Returns the [`Hold`] for a new guard.
pub(crate) type IssueHold = dyn Fn() -> Result<Arc<Hold>> + Send + Sync;

/// The value of `Claim::watchdog` when no watchdog timeout applies.
const NEVER: u64 = u64::MAX;

/// A process's claim to lead. The claim ends permanently when the session ends, the record is deleted, the
/// watchdog fires or the leader resigns.
pub(super) struct Claim {
    pub(super) election: ElectionName,
    pub(super) candidate: Candidate,
    pub(super) token: FencingToken,
    pub(super) session: Arc<SessionState>,
    /// The code of the [`Loss`] that ended the leadership, or 0 if the leadership has not ended.
    ended: AtomicU8,
    /// Whether work may be running under this claim. If not, nothing can be cut off, and the linger does not apply.
    pub(super) has_work: AtomicBool,
    /// When the watchdog ends the claim, in nanoseconds on the session's clock, or [`NEVER`].
    watchdog: AtomicU64,
    /// Wakes the tasks in [`until_err`](Self::until_err).
    pub(super) changed: Notify,
    /// Allocated on first use, so that a leadership that does not use these features stays small.
    extras: OnceLock<Box<Extras>>,
    /// Taken when the claim ends.
    pub(super) record: Mutex<Option<Box<dyn LeaderRecord>>>,
}

#[derive(Default)]
pub(super) struct Extras {
    /// The state from which `Claim::watchdog` is computed. `check` reads only that atomic, and never takes
    /// this lock.
    countdown: Mutex<Watchdog>,
    /// The record is not removed before this time, in nanoseconds on the session's clock.
    handover_at: AtomicU64,
    /// The sequence number of the latest save of the checkpoint.
    pub(super) saves: AtomicU64,
    /// Held during a checkpoint save and its retries, so that no retry is sent after a later save.
    pub(super) saving: tokio::sync::Mutex<()>,
    /// The name of the recipe that manages the checkpoint, once known.
    pub(super) recipe: OnceLock<String>,
    /// Whether the application has loaded the checkpoint, which shows that it may use checkpoints, and whether a
    /// recipe manages this one.
    pub(super) is_loaded: AtomicBool,
    /// Why the leader was asked to step down.
    pub(super) step_down: SetOnce<StepDown>,
    /// Held by the task that currently listens for requests to step down, so that only one task does.
    listening: tokio::sync::Mutex<()>,
    /// Notified when a waiting candidate asks for its turn.
    pub(super) turn_requested: Notify,
    /// Set when a worker or `lead` starts its work under this claim.
    pub(super) issuer: OnceLock<Weak<IssueHold>>,
    /// Cancelled when the claim ends.
    #[cfg(feature = "tokio-util")]
    pub(super) cancelled: OnceLock<tokio_util::sync::CancellationToken>,
}

impl Claim {
    pub(super) fn new(
        election: ElectionName,
        candidate: Candidate,
        token: FencingToken,
        session: Arc<SessionState>,
        record: Box<dyn LeaderRecord>,
    ) -> Self {
        session.leadership_began();
        counter!("election_won_total").increment(1);
        gauge!("election_leading").increment(1.0);
        Self {
            election,
            candidate,
            token,
            session,
            ended: AtomicU8::new(0),
            has_work: AtomicBool::new(false),
            watchdog: AtomicU64::new(NEVER),
            changed: Notify::new(),
            extras: OnceLock::new(),
            record: Mutex::new(Some(record)),
        }
    }

    pub(super) fn extras(&self) -> &Extras {
        self.extras.get_or_init(Box::default)
    }

    /// Returns how long the next leader must wait if this claim's work is cut off.
    pub(super) fn linger(&self) -> Duration {
        if self.has_work.load(Ordering::SeqCst) { self.session.timing().linger } else { Duration::ZERO }
    }

    /// Keeps the record for at least `delay` from now, whether the leadership is resigned or its session is closed.
    pub(super) fn delay_handover(&self, delay: Duration) {
        if !delay.is_zero() {
            let until = self.session.clock().now() + delay;
            self.extras().handover_at.fetch_max(until.as_nanos(), Ordering::SeqCst);
            self.session.delay_handover(until);
        }
    }

    fn handover_delay(&self) -> Duration {
        let Some(extras) = self.extras.get() else { return Duration::ZERO };
        let at = Instant::from_nanos(extras.handover_at.load(Ordering::SeqCst));
        at.saturating_duration_since(self.session.clock().now())
    }

    /// Ends the claim. Returns `false` if it had already ended.
    pub(super) fn end(&self, loss: Loss) -> bool {
        // Every code fits into a `u8`: see `Loss::code`.
        let code = loss.code() as u8;
        let first = self.ended.compare_exchange(0, code, Ordering::SeqCst, Ordering::SeqCst).is_ok();
        if first {
            self.session.leadership_ended(loss, self.linger());
            gauge!("election_leading").decrement(1.0);
            let step_down = self.step_down().filter(|_| matches!(loss, Loss::Resigned | Loss::Closed));
            counter!("election_ended_total", "why" => step_down.map_or(loss.label(), StepDown::label))
                .increment(1);
            self.changed.notify_waiters();
        }
        first
    }

    /// Returns the deadline until which this process may act as the leader, or the reason the leadership has
    /// ended.
    #[inline]
    pub(super) fn valid(&self) -> Result<Instant, Loss> {
        let ended = || Loss::from_code(self.ended.load(Ordering::SeqCst).into());
        if let Some(loss) = ended() {
            return Err(loss);
        }
        let lost = |loss| {
            self.end(loss);
            // If another thread has ended the leadership first, report that thread's reason.
            ended().unwrap_or(loss)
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

    /// Waits until the claim ends.
    pub(super) async fn ended(&self) -> Loss {
        self.until_err(|| self.valid()).await
    }

    /// Waits until the closure `deadline` returns an error. Calls the closure again whenever the claim or the
    /// session changes, and when the instant that it last returned is reached.
    pub(super) async fn until_err(&self, deadline: impl Fn() -> Result<Instant, Loss>) -> Loss {
        // Must complete even if another future in the same task has exhausted the coop budget.
        unconstrained(async {
            loop {
                let own = self.changed.notified();
                let session = self.session.changed();
                tokio::pin!(own, session);
                // Register before reading the state, so that no notification is missed in between.
                own.as_mut().enable();
                session.as_mut().enable();
                let remaining = match deadline() {
                    Ok(deadline) => deadline.saturating_duration_since(self.session.clock().now()),
                    Err(loss) => return loss,
                };
                tokio::select! {
                    () = own => {}
                    () = session => {}
                    () = sleep(remaining) => {}
                }
            }
        })
        .await
    }

    /// Starts removing the leader's record from the service, after any [delay](Self::delay_handover).
    ///
    /// After three kinds of loss, another task removes the record instead:
    /// - After [`Loss::Unproven`], the session task closes the session, which removes the record.
    /// - After [`Loss::Stalled`], the watchdog task removes the record.
    /// - After [`Loss::Deposed`], a newly spawned task removes the record. The record may still exist,
    ///   because a backend can report this loss when it has merely given up on the record.
    ///
    /// Each of these tasks first waits for the safety margin and the linger, because an action whose check has just
    /// succeeded may still be in progress.
    pub(super) fn remove_record(&self, lost: Option<Loss>) -> Option<Removed> {
        if lost == Some(Loss::Stalled) {
            return None;
        }
        let record = self.record.lock().take()?;
        if lost == Some(Loss::Deposed) {
            self.delay_handover(self.session.timing().margin + self.linger());
        }
        let delay = self.handover_delay();
        if !delay.is_zero() && self.session.valid().is_ok() {
            let (confirm, removed) = oneshot::channel();
            record.removal_pending();
            self.session.spawn(async move {
                sleep(delay).await;
                if let Ok(outcome) = record.remove().await {
                    drop(confirm.send(outcome));
                }
            });
            return Some(removed);
        }
        (lost != Some(Loss::Unproven)).then(|| record.remove())
    }

    /// Applies `change` to the watchdog's state, and stores the new expiry time for `valid` to read.
    pub(super) fn update_watchdog<T>(&self, change: impl FnOnce(&mut Watchdog) -> T) -> T {
        let mut countdown = self.extras().countdown.lock();
        // If the watchdog has already expired, record the loss now, so that the change cannot undo it.
        let _ = self.valid();
        let changed = change(&mut countdown);
        let due =
            countdown.due(self.session.clock().now()).map_or(NEVER, |due| due.as_nanos().min(NEVER - 1));
        let before = self.watchdog.swap(due, Ordering::SeqCst);
        drop(countdown);
        if due < before {
            // The deadline moved closer: tasks in `ended` must reset their timers.
            self.changed.notify_waiters();
        }
        changed
    }

    /// Waits until the leadership ends. If the watchdog has ended it, waits for the safety margin and the linger,
    /// and then removes the leader's record.
    pub(super) async fn give_up_if_stalled(self: Arc<Self>, timeout: Duration) {
        if self.ended().await == Loss::Stalled {
            let timeout = self.update_watchdog(|watchdog| watchdog.timeout()).unwrap_or(timeout);
            tracing::warn!(
                election = %self.election, token = %self.token, ?timeout,
                "the leader's work seems to hang, because it did not restart the watchdog in time: giving up the leadership"
            );
            self.record.lock().iter().for_each(|record| record.removal_pending());
            let delay = self.session.timing().margin.max(timeout / 100) + self.linger();
            sleep(delay.max(self.handover_delay())).await;
            let record = self.record.lock().take();
            if let Some(record) = record {
                drop(record.remove());
            }
        }
    }

    /// Returns why the leader was asked to step down, if it was.
    pub(super) fn step_down(&self) -> Option<StepDown> {
        self.extras.get()?.step_down.get().copied()
    }

    /// Waits until the leader is asked to step down. Any number of tasks may wait, and all get the same reason.
    pub(super) async fn step_down_requested(&self) -> StepDown {
        let Extras { step_down, listening, .. } = self.extras();
        let listen = async {
            let _listening = listening.lock().await;
            let request = self.record.lock().as_ref().map(|record| record.step_down_requested());
            let why = tokio::select! {
                biased;
                reason = self.candidate.unfit() => {
                    tracing::warn!(election = %self.election, reason, "the health check reports this leader as unfit: asking it to step down");
                    StepDown::Unfit
                }
                why = request.unwrap_or_else(|| Box::pin(pending())) => why,
            };
            let _ = step_down.set(why);
        };
        tokio::select! {
            biased;
            _ = step_down.wait() => {}
            () = listen => {}
        }
        *step_down.wait().await
    }
}
