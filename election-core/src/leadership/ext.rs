//! [`LeadershipExt`]: how workers and recipes control the leader's work.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;

use super::handle::{LeadershipHandle, Stop};
use crate::checkpoint::Checkpoint;
use crate::error::Result;
use crate::session::deadline::Loss;
use crate::stop_reason::{StepDown, StopReason};

/// The methods of a [`LeadershipHandle`] that only recipes use.
pub trait LeadershipExt {
    /// Returns a child handle for a subtask. Stopping this handle stops the child too, and the child can also
    /// be stopped on its own.
    #[must_use]
    fn child(&self) -> Self;

    /// Tells the work that holds this handle, or a clone of it, to stop. The leadership stays valid. If
    /// called more than once, the first reason is kept.
    fn stop(&self, why: StopReason);

    /// Returns the first [`Loss`] that a method of this handle, or of a clone, has returned to its caller.
    ///
    /// `None` means that the work never saw a reason to stop, so it cannot have returned early because of a
    /// stop request or a lost leadership.
    fn reported(&self) -> Option<Loss>;

    /// Restarts the watchdog on behalf of the library's own loop. Unlike a timeout that the application sets,
    /// this timeout is suspended while the worker waits for leadership guards to be dropped.
    fn restart_internal_watchdog(&self, timeout: Duration);

    /// Makes the watchdog ignore this handle until the handle next restarts the watchdog.
    ///
    /// A handle that has restarted the watchdog normally keeps the countdown running, even while other
    /// handles wait in `sleep` or `idle`. After this call, those waits pause the countdown.
    fn leave_watchdog(&self);

    /// Returns the timeout of the watchdog, if the application has set one and the leadership is valid.
    fn own_watchdog(&self) -> Option<Duration>;

    /// Sets whether work may be running under this leadership, as it may once a campaign has returned. A leadership
    /// without work has no [linger](crate::Timing::linger).
    fn set_has_work(&self, has_work: bool);

    /// Keeps the next leader from starting for `delay` from now, even if this leader resigns or closes its session.
    /// Call this with the [linger](crate::Timing::linger) when work has been cut off.
    fn delay_handover(&self, delay: Duration);

    /// Ends the leadership as if a watchdog with this timeout had fired.
    fn stall(&self, timeout: Duration);

    /// Returns why the leader was asked to step down, if it was.
    fn step_down(&self) -> Option<StepDown>;

    /// Grants a [request for a turn](Self::turn_requested), and tells the work to stop.
    fn grant_turn(&self);

    /// Waits until a waiting candidate asks for its turn to lead. Returns immediately if a request has
    /// arrived since the last call.
    ///
    /// Unlike a request to step down, this request is not verified with the service, and the leader decides
    /// when to grant it.
    ///
    /// # Cancel safety
    /// Cancel safe.
    fn turn_requested(&self) -> impl Future<Output = ()> + Send;

    /// Checks that the application may keep its progress in the checkpoint.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if the service can lose checkpoints and the settings do not
    /// [accept that](crate::SessionOptions::accept_data_loss). Otherwise as
    /// [`load_checkpoint`](LeadershipHandle::load_checkpoint).
    ///
    /// # Cancel safety
    /// Cancel safe: it only reads.
    fn check_durable(&self) -> impl Future<Output = Result<()>> + Send;

    /// Loads a checkpoint that belongs to the recipe, which must cope with the loss of that checkpoint.
    ///
    /// # Errors
    /// As [`load_checkpoint`](LeadershipHandle::load_checkpoint), except that the service need not be durable.
    ///
    /// # Cancel safety
    /// Cancel safe: it only reads.
    fn load_managed_checkpoint(&self) -> impl Future<Output = Result<Checkpoint>> + Send;

    /// Saves a [managed checkpoint](crate::recipe::MANAGED_CHECKPOINT).
    ///
    /// # Errors
    /// As [`save_checkpoint`](LeadershipHandle::save_checkpoint), except that a managed checkpoint does not
    /// cause `Refused`, and the service need not be durable.
    ///
    /// # Cancel safety
    /// As [`save_checkpoint`](LeadershipHandle::save_checkpoint).
    fn save_managed_checkpoint(&self, value: Bytes) -> impl Future<Output = Result<()>> + Send;
}

impl LeadershipExt for LeadershipHandle {
    fn child(&self) -> Self {
        let mut child = Self::new(self.claim.clone());
        child.stop = Arc::new(Stop { parent: Some(self.stop.clone()), ..Stop::default() });
        child
    }

    fn stop(&self, why: StopReason) {
        if self.stop.reason.set(why).is_ok() {
            self.claim.changed.notify_waiters();
        }
    }

    fn reported(&self) -> Option<Loss> {
        self.stop.reported.get().copied()
    }

    fn restart_internal_watchdog(&self, timeout: Duration) {
        self.restart(timeout, true);
    }

    fn leave_watchdog(&self) {
        self.claim.update_watchdog(|watchdog| self.set_busy(watchdog, false));
    }

    fn own_watchdog(&self) -> Option<Duration> {
        let timeout =
            self.claim.update_watchdog(|watchdog| watchdog.timeout().filter(|_| !watchdog.is_internal));
        timeout.filter(|_| self.claim.valid().is_ok())
    }

    fn set_has_work(&self, has_work: bool) {
        self.claim.has_work.store(has_work, Ordering::SeqCst);
    }

    fn delay_handover(&self, delay: Duration) {
        self.claim.delay_handover(delay);
    }

    fn stall(&self, timeout: Duration) {
        if self.claim.valid().is_ok() && self.claim.end(Loss::Stalled) {
            // `give_up_if_stalled` waits for at least 1% of the watchdog's timeout before it removes the
            // leader's record. The work may have set a very long timeout, so replace it to keep that wait
            // short.
            self.claim.update_watchdog(|watchdog| watchdog.restart(timeout));
            self.claim.session.spawn(self.claim.clone().give_up_if_stalled(timeout));
        }
    }

    fn step_down(&self) -> Option<StepDown> {
        self.claim.step_down()
    }

    fn grant_turn(&self) {
        let _ = self.claim.extras().step_down.set(StepDown::Rebalanced);
        self.stop(StopReason::StepDown(StepDown::Rebalanced));
    }

    async fn turn_requested(&self) {
        self.claim.extras().turn_requested.notified().await;
    }

    async fn check_durable(&self) -> Result<()> {
        self.read(|record| record.check_durable()).await
    }

    async fn load_managed_checkpoint(&self) -> Result<Checkpoint> {
        self.read(|record| record.load_checkpoint()).await.inspect(|checkpoint| self.note_recipe(checkpoint))
    }

    async fn save_managed_checkpoint(&self, value: Bytes) -> Result<()> {
        self.note_recipe(&Checkpoint::new(value.clone(), self.token()));
        self.save_if(async { Ok(()) }, value).await
    }
}
