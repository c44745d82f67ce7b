//! [`LeadershipHandle`]: tells the leader's work whether the leadership is valid, and whether it must stop.

use std::any::Any;
use std::fmt;
use std::future::{pending, poll_fn};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::task::Poll;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::sleep;
#[cfg(feature = "tokio-util")]
use tokio_util::sync::CancellationToken;

use super::claim::{Claim, Hold, IssueHold};
use super::watchdog::{Wait, Watchdog};
use crate::candidate::{Candidate, ElectionName};
use crate::clock::Instant;
use crate::error::{Error, Result};
use crate::fencing::FencingToken;
use crate::session::deadline::Loss;
use crate::session::timing::Timing;
use crate::stop_reason::{StepDown, StopReason};

/// A cloneable view of a [`Leadership`](crate::Leadership), for the tasks that do the leader's work.
///
/// Dropping a handle does not end the leadership, and keeping a handle does not extend the leadership. A
/// handle that outlives its leadership reports [`Loss::Resigned`], unless the leadership was lost first.
///
/// A handle reports two kinds of event:
///
/// - **The leadership has ended.** Another process may already lead.
/// - **The work was [told to stop](Loss::Stopped)**, for example at a shutdown. This process still leads
///   until the work has returned.
///
/// Most work treats both events alike. [`ignoring_stop`](Self::ignoring_stop) returns a handle that reports only the end of
/// the leadership.
pub struct LeadershipHandle {
    pub(super) claim: Arc<Claim>,
    pub(super) stop: Arc<Stop>,
    /// Whether this handle ignores stop requests. Set by [`ignoring_stop`](Self::ignoring_stop), and inherited by clones.
    ignores_stop: bool,
    /// Whether this handle is counted in [`Watchdog::busy`]. Changed only under the watchdog's lock.
    is_busy: AtomicBool,
}

/// The request to stop one run of work. A handle shares it with its clones.
#[derive(Default)]
pub(super) struct Stop {
    /// The stop request of the enclosing run of work. Stopping the parent stops this run too.
    pub(super) parent: Option<Arc<Stop>>,
    pub(super) reason: OnceLock<StopReason>,
    /// See [`LeadershipExt::reported`](super::ext::LeadershipExt::reported).
    pub(super) reported: OnceLock<Loss>,
    /// Created on first use.
    #[cfg(feature = "tokio-util")]
    pub(super) cancelled: OnceLock<CancellationToken>,
}

impl Stop {
    #[inline]
    fn reason(&self) -> Option<StopReason> {
        self.reason.get().copied().or_else(|| self.parent.as_ref()?.reason())
    }
}

impl LeadershipHandle {
    pub(super) fn new(claim: Arc<Claim>) -> Self {
        Self { claim, stop: Arc::default(), ignores_stop: false, is_busy: AtomicBool::new(false) }
    }

    /// Returns the fencing token if the leadership is valid at the moment of the call.
    ///
    /// This compares the deadline with the clock, so the result is correct even if the process was just paused. It
    /// takes no lock, does not allocate and makes no system call.
    ///
    /// Call it once before each unit of work, and then finish and record that unit. The check also fails when the
    /// work is told to stop, so checking again before the record would lose a result at every shutdown. For the
    /// record's fence, use [`token`](Self::token).
    ///
    /// A process can still be paused or killed after the check. Give each unit of work an idempotency key, or do it
    /// in one transaction that compares the token (see [`fencing`](crate::fencing)).
    ///
    /// # Errors
    /// The reason the leadership ended, or [`Loss::Stopped`] if the work was told to stop (see
    /// [`Worker`](crate::Worker)). Once a check has failed, all later checks fail.
    #[inline]
    pub fn check(&self) -> Result<FencingToken, Loss> {
        self.valid_until().map(|_| self.claim.token)
    }

    /// Returns the current deadline, on the coordinator's clock. [`check`](Self::check) fails from this instant on,
    /// unless a renewal extends it first.
    ///
    /// # Errors
    /// Those of [`check`](Self::check).
    #[inline]
    pub fn valid_until(&self) -> Result<Instant, Loss> {
        self.state().map_err(|loss| self.report(loss))
    }

    #[inline]
    fn state(&self) -> Result<Instant, Loss> {
        let deadline = self.claim.valid()?;
        match self.stop.reason() {
            Some(why) if !self.ignores_stop => Err(Loss::Stopped(why)),
            _ => Ok(deadline),
        }
    }

    /// Returns a handle to the same leadership that ignores requests to stop.
    ///
    /// The new handle's [`check`](Self::check) fails only when the leadership has ended, so it can guard the
    /// final steps of work that is stopping. Receiving a [request to step down](Self::step_down_requested)
    /// through the new handle does not mark the work as stopped either.
    ///
    /// ```
    /// # use election_core::{LeadershipHandle, Result};
    /// # async fn flush(_: election_core::FencingToken) {}
    /// async fn work(leadership: LeadershipHandle) -> Result<()> {
    ///     leadership.cancelled().await;
    ///     flush(leadership.ignoring_stop().check()?).await; // at a shutdown, this process still leads
    ///     Ok(())
    /// }
    /// ```
    #[must_use]
    pub fn ignoring_stop(&self) -> Self {
        let mut handle = self.clone();
        handle.ignores_stop = true;
        handle
    }

    /// Records that a caller has been given `loss` as a reason to stop, and returns `loss`.
    #[cold]
    pub(super) fn report(&self, loss: Loss) -> Loss {
        let _ = self.stop.reported.set(loss);
        loss
    }

    /// Returns the timing of the leadership's session, with the TTL that the service granted.
    #[must_use]
    pub fn timing(&self) -> &Timing {
        self.claim.session.timing()
    }

    /// Waits until the work must stop, and returns the reason: either the work was
    /// [told to stop](Loss::Stopped), or the leadership has ended.
    ///
    /// The future completes when [`check`](Self::check) begins to fail, or immediately if `check` already
    /// fails.
    ///
    /// After a request to stop, the process still leads until the work has returned. To wait only for the end of the
    /// leadership, use [`ended`](Self::ended).
    ///
    /// The notification is advisory, because the waiting task may be scheduled late. Only
    /// [`check`](Self::check) is always up to date.
    ///
    /// # Cancel safety
    /// Cancel safe: it holds no state.
    pub async fn cancelled(&self) -> Loss {
        self.claim.until_err(|| self.valid_until()).await
    }

    /// Waits until the leadership has ended, and returns the reason.
    ///
    /// Unlike [`cancelled`](Self::cancelled), this method ignores requests to stop. A worker resigns only
    /// after its work has returned, so work that waits only for `ended` would block the shutdown.
    ///
    /// # Cancel safety
    /// Cancel safe: it holds no state.
    pub async fn ended(&self) -> Loss {
        self.report(self.claim.ended().await)
    }

    /// Waits for `duration` between two units of work. Returns early if the leadership ends or the work is told to
    /// stop. The time spent sleeping does not count towards the [watchdog](Self::restart_watchdog)'s timeout.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use election_core::{LeadershipHandle, Result};
    /// # async fn refresh_cache() {}
    /// async fn work(leadership: LeadershipHandle) -> Result<()> {
    ///     loop {
    ///         leadership.restart_watchdog(Duration::from_secs(30));
    ///         refresh_cache().await;
    ///         leadership.sleep(Duration::from_hours(1)).await?;
    ///     }
    /// }
    /// ```
    ///
    /// # Errors
    /// Those of [`check`](Self::check).
    ///
    /// # Cancel safety
    /// Cancel safe: the watchdog resumes with its remaining time.
    pub async fn sleep(&self, duration: Duration) -> Result<(), Loss> {
        self.wait(Some(duration), sleep(duration)).await
    }

    /// Like [`sleep`](Self::sleep), but waits for `future`, such as the next message of a queue.
    ///
    /// Use this method only to wait for work, not to do work, because the watchdog cannot detect that
    /// `future` hangs. The watchdog still detects a hang of the whole runtime, up to one TTL later than
    /// usual.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use election_core::{LeadershipHandle, Result};
    /// # use tokio::sync::mpsc::Receiver;
    /// # async fn charge(invoice: u64, idempotency_key: &str) {}
    /// async fn work(leadership: LeadershipHandle, invoices: &mut Receiver<u64>) -> Result<()> {
    ///     loop {
    ///         leadership.restart_watchdog(Duration::from_secs(30));
    ///         let Some(invoice) = leadership.idle(invoices.recv()).await? else { return Ok(()) };
    ///         charge(invoice, &format!("invoice-{invoice}")).await;
    ///     }
    /// }
    /// ```
    ///
    /// # Errors
    /// The errors of [`check`](Self::check). `future` is dropped in that case.
    ///
    /// # Cancel safety
    /// Cancel safe if `future` is.
    pub fn idle<F: IntoFuture>(&self, future: F) -> impl Future<Output = Result<F::Output, Loss>> {
        self.wait(None, Box::pin(future.into_future()))
    }

    /// Awaits `future` with the watchdog paused.
    ///
    /// The watchdog is told when the wait will end. If `length` is `None`, the wait is registered for one TTL
    /// at a time and then renewed. A hung runtime cannot renew the wait, so the watchdog still detects the
    /// hang.
    async fn wait<F: Future>(&self, length: Option<Duration>, future: F) -> Result<F::Output, Loss> {
        let announced = length.unwrap_or(self.timing().ttl);
        let mut waiting = self.claim.update_watchdog(|watchdog| Waiting {
            handle: self,
            was_busy: self.set_busy(watchdog, false),
            wait: watchdog.begin_wait(self.now() + announced),
        });
        let announce = async {
            while length.is_none() {
                sleep(announced).await;
                self.claim.update_watchdog(|watchdog| {
                    watchdog.end_wait(waiting.wait);
                    waiting.wait = watchdog.begin_wait(self.now() + announced);
                });
            }
            pending().await
        };
        tokio::select! {
            biased;
            loss = self.cancelled() => Err(loss),
            output = future => Ok(output),
            never = announce => never,
        }
    }

    /// Marks this handle as busy or idle for the watchdog. Returns whether the handle was busy before.
    pub(super) fn set_busy(&self, watchdog: &mut Watchdog, busy: bool) -> bool {
        let was_busy = self.is_busy.swap(busy, Ordering::Relaxed);
        watchdog.busy = watchdog.busy + usize::from(busy) - usize::from(was_busy);
        was_busy
    }

    /// Returns a [`CancellationToken`] that is cancelled when the leadership ends or the work is told to stop.
    ///
    /// Each call returns a new child token, so cancelling it affects neither the leadership nor other tokens.
    /// Like [`cancelled`](Self::cancelled), the token is advisory.
    ///
    /// ```
    /// # use election_core::{Candidate, memory};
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
        let cancelled = if self.ignores_stop { &self.claim.extras().cancelled } else { &self.stop.cancelled };
        let cancelled = cancelled.get_or_init(|| {
            let handle = self.clone();
            let cancelled = CancellationToken::new();
            let cancel = cancelled.clone();
            self.claim.session.spawn(async move {
                handle.cancelled().await;
                cancel.cancel();
            });
            cancelled
        });
        // Do not wait for the task above: it may run late, and in the child of a `fork` it never runs.
        if self.check().is_err() {
            cancelled.cancel();
        }
        cancelled.child_token()
    }

    /// Returns the backend's record, or an error if the leadership has ended.
    pub(crate) fn record(&self) -> Result<Arc<dyn Any + Send + Sync>, Loss> {
        self.claim.valid().map_err(|loss| self.report(loss))?;
        self.claim.record.lock().as_ref().map(|record| record.as_any()).ok_or(Loss::Resigned)
    }

    /// Lets all handles of this leadership issue guards, for as long as `issuer` is alive.
    pub(crate) fn set_issuer(&self, issuer: Weak<IssueHold>) {
        let _ = self.claim.extras().issuer.set(issuer);
    }

    pub(crate) fn issuer(&self) -> Option<&Weak<IssueHold>> {
        self.claim.extras().issuer.get()
    }

    /// As [`LeaderRecord::delay_close`](super::LeaderRecord::delay_close).
    pub(crate) fn delay_close(&self) -> Result<BoxFuture<'static, Arc<Hold>>> {
        self.claim.record.lock().as_ref().ok_or(Loss::Resigned)?.delay_close()
    }

    /// Runs the work until it completes or the leadership is lost.
    ///
    /// The deadline is checked before each poll: after a pause of the process, the work's I/O can be ready before the
    /// deadline's timer has fired.
    pub(crate) async fn run_while_leading<F: Future>(&self, work: F) -> Result<F::Output> {
        tokio::pin!(work);
        let work = poll_fn(|context| match self.claim.valid() {
            Ok(_) => work.as_mut().poll(context).map(Ok),
            Err(loss) => Poll::Ready(Err(loss)),
        });
        let loss = tokio::select! {
            // The work is polled last: work that is always ready exhausts the task's coop budget, and would starve any
            // branch after it.
            biased;
            loss = self.claim.ended() => loss,
            done = work => match done {
                Ok(done) => return Ok(done),
                Err(loss) => loss,
            },
        };
        Err(Error::from(loss).with_election(self.election()))
    }

    /// Starts or restarts a watchdog, which ends the leadership unless this method is called again within
    /// `timeout`.
    ///
    /// Sessions are renewed in the background, so without a watchdog a leader whose work hangs leads forever.
    /// Call this method when the work starts and whenever it makes progress.
    ///
    /// When the watchdog fires, [`check`](Self::check) fails with [`Loss::Stalled`]. The leader's record is
    /// removed after the [safety margin](Timing::margin), or `timeout / 100` if that is longer, plus the
    /// [linger](Timing::linger).
    ///
    /// The watchdog cannot interrupt a blocked call, which may return while another process leads. Send the
    /// [token](Self::token) with every write.
    ///
    /// # Using the watchdog from several tasks
    /// Give each concurrent task its own clone of the handle, and use that clone both to restart the watchdog and to
    /// wait in [`sleep`](Self::sleep) or [`idle`](Self::idle).
    ///
    /// All clones share one watchdog. The watchdog is paused only while at least one clone is waiting, and
    /// every clone that has restarted the watchdog is either waiting or dropped. A hung task is therefore
    /// detected even while another task waits, but not while another task keeps restarting the watchdog.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use election_core::LeadershipHandle;
    /// # async fn delete_expired_rows() {}
    /// async fn work(leadership: LeadershipHandle) {
    ///     while leadership.check().is_ok() {
    ///         leadership.restart_watchdog(Duration::from_secs(30));
    ///         delete_expired_rows().await;
    ///     }
    /// }
    /// ```
    pub fn restart_watchdog(&self, timeout: Duration) {
        self.restart(timeout, false);
    }

    pub(super) fn restart(&self, timeout: Duration, is_internal: bool) {
        if self.claim.valid().is_err() {
            return;
        }
        let first = self.claim.update_watchdog(|watchdog| {
            let first = watchdog.timeout().is_none();
            self.set_busy(watchdog, true);
            watchdog.restart(timeout);
            watchdog.is_internal = is_internal;
            first
        });
        if first {
            self.claim.session.spawn(self.claim.clone().give_up_if_stalled(timeout));
        }
    }

    pub(crate) fn watchdog_timeout(&self) -> Option<Duration> {
        self.claim.update_watchdog(|watchdog| watchdog.timeout())
    }

    /// Spawns `future` on the library's runtime, where it runs until it completes or the leadership ends. A
    /// watchdog that the library set for its own code is paused in the meantime.
    pub(crate) fn wait_in_background(&self, future: impl Future<Output = ()> + Send + 'static) {
        let handle = self.clone();
        self.claim.update_watchdog(|watchdog| watchdog.background_waits += 1);
        self.claim.session.spawn(async move {
            let _ = handle.run_while_leading(future).await;
            handle.claim.update_watchdog(|watchdog| watchdog.background_waits -= 1);
        });
    }

    /// Runs `step`, which may block, under a watchdog of one TTL. This resets the watchdog afterwards, so
    /// call it only before the work starts.
    pub(crate) fn under_watchdog(&self, step: impl FnOnce()) {
        let ttl = self.timing().ttl;
        self.claim.update_watchdog(|watchdog| watchdog.restart(ttl));
        let task = self.claim.session.runtime().spawn(self.claim.clone().give_up_if_stalled(ttl));
        step();
        self.claim.update_watchdog(|watchdog| *watchdog = Watchdog::default());
        if self.claim.valid().is_ok() {
            task.abort();
        }
    }

    /// Waits until this leader is asked to step down, and returns the reason. Later calls return the same
    /// reason.
    ///
    /// The request can come from a [transfer](crate::Coordinator::transfer), from a candidate that
    /// [preempts](Candidate::with_preemption), or from the leader's own [health](Candidate::with_health).
    ///
    /// The request does not end the leadership. A [`Worker`](crate::Worker) handles the request for you: it
    /// stops the work as it would at a shutdown, resigns, and campaigns again. If you use `lead` or hold a
    /// [`Leadership`](crate::Leadership), perform these steps yourself, or ignore the request.
    ///
    /// This future does not complete when the leadership ends, so wait for [`cancelled`](Self::cancelled) as
    /// well.
    ///
    /// # Cancel safety
    /// Not cancel safe. To use this method with `select!` in a loop, create and pin the future before the
    /// loop.
    ///
    /// Verifying a request with the service takes two round trips, and dropping the future during that time
    /// loses the request. The sender repeats its request, but if each new future is dropped before the
    /// verification finishes, the request is never received.
    pub async fn step_down_requested(&self) -> StepDown {
        let why = self.claim.step_down_requested().await;
        if !self.ignores_stop {
            self.report(Loss::Stopped(StopReason::StepDown(why)));
        }
        why
    }

    /// Notifies the leader that a waiting candidate has asked for its turn to lead.
    pub(crate) fn request_turn(&self) {
        self.claim.extras().turn_requested.notify_one();
    }

    /// Returns the fencing token, whether or not the leadership is still valid.
    ///
    /// Pass it to a [fence](crate::fencing) when you record a unit of work. The fence rejects the token if a newer
    /// leader has written.
    #[must_use]
    pub fn token(&self) -> FencingToken {
        self.claim.token
    }

    /// Returns the name of the election.
    #[must_use]
    pub fn election(&self) -> &ElectionName {
        &self.claim.election
    }

    /// Returns the candidate that was elected.
    #[must_use]
    pub fn candidate(&self) -> &Candidate {
        &self.claim.candidate
    }

    /// Returns the current time on the clock of [`valid_until`](Self::valid_until).
    #[must_use]
    pub fn now(&self) -> Instant {
        self.claim.session.clock().now()
    }
}

impl Clone for LeadershipHandle {
    fn clone(&self) -> Self {
        let (claim, stop) = (self.claim.clone(), self.stop.clone());
        Self { claim, stop, ignores_stop: self.ignores_stop, is_busy: AtomicBool::new(false) }
    }
}

impl Drop for LeadershipHandle {
    fn drop(&mut self) {
        if *self.is_busy.get_mut() {
            self.claim.update_watchdog(|watchdog| self.set_busy(watchdog, false));
        }
    }
}

/// A guard that counts a handle as waiting, for the watchdog, until the guard is dropped.
struct Waiting<'a> {
    handle: &'a LeadershipHandle,
    was_busy: bool,
    wait: Wait,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.handle.claim.update_watchdog(|watchdog| {
            watchdog.end_wait(self.wait);
            if self.was_busy {
                self.handle.set_busy(watchdog, true);
            }
        });
    }
}

/// Waits until a session renewal has extended the leadership's deadline beyond `deadline`. Never completes if
/// the leadership ends first.
///
/// # Cancel safety
/// Cancel safe: it holds no state.
pub async fn until_renewed(leadership: &LeadershipHandle, deadline: Instant) {
    loop {
        // Created before the deadline is read, so that no renewal is missed in between.
        let renewed = leadership.claim.session.renewed();
        if leadership.claim.valid().is_ok_and(|valid| valid > deadline) {
            return;
        }
        renewed.await;
    }
}

/// Ends a leadership with [`Loss::Deposed`], because the service no longer has its record. If the leadership or its
/// session has already ended, the earlier reason is kept.
pub fn depose(leadership: &LeadershipHandle) {
    let loss = leadership.claim.valid().err().unwrap_or(Loss::Deposed);
    leadership.claim.end(loss);
}

impl fmt::Debug for LeadershipHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeadershipHandle")
            .field("election", &self.claim.election)
            .field("candidate", self.claim.candidate.id())
            .field("token", &self.claim.token)
            .field("valid", &self.state())
            .finish()
    }
}
