//! [`LeadershipExt`]: how workers and recipes control the leader's work.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::handle::{LeadershipHandle, Stop};
use crate::checkpoint::Checkpoint;
use crate::error::Result;
use crate::session::deadline::Loss;
use crate::stop_reason::{StepDown, StopReason};

/// The methods of a [`LeadershipHandle`] that only recipes use.
pub trait LeadershipExt {
    /// Returns a handle for a part of the work. It is told to stop with this one, and can also be stopped alone.
    #[must_use]
    fn child(&self) -> Self;

    /// Tells the work that has this handle, or a clone of it, to stop. The leadership stays valid. The first reason is kept.
    fn stop(&self, why: StopReason);

    /// Returns the first reason to stop that a method of this handle, or of a clone, has returned. Work that was given none
    /// cannot have ended early because of one.
    fn reported(&self) -> Option<Loss>;

    /// Restarts the watchdog for the library's own loop. This timeout does not limit the wait for guards.
    fn restart_internal_watchdog(&self, timeout: Duration);

    /// Lets other handles pause the watchdog, as if this one were dropped, until it restarts the watchdog again.
    fn leave_watchdog(&self);

    /// Ends the leadership as if a watchdog with this timeout had fired.
    fn stall(&self, timeout: Duration);

    /// Returns why the leader was asked to step down, if it was.
    fn step_down(&self) -> Option<StepDown>;

    /// Grants a [request for a turn](Self::turn_requested), and tells the work to stop.
    fn grant_turn(&self);

    /// Waits until a waiting candidate asks for its turn, or has since the last call. Unlike a request to step down, such a
    /// request is not verified, and the leader grants it only when that suits it.
    ///
    /// # Cancel safety
    /// Cancel safe.
    fn turn_requested(&self) -> impl Future<Output = ()> + Send;

    /// Saves a [managed checkpoint](crate::recipe::MANAGED_CHECKPOINT).
    ///
    /// # Errors
    /// As [`save_checkpoint`](LeadershipHandle::save_checkpoint), except that it is not refused.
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

    fn stall(&self, timeout: Duration) {
        if self.claim.valid().is_ok() && self.claim.end(Loss::Stalled) {
            // The record's removal is delayed by a share of this timeout, not of a longer one that the work has set.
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

    async fn save_managed_checkpoint(&self, value: Bytes) -> Result<()> {
        self.note_recipe(&Checkpoint::new(value.clone(), self.token()));
        self.save_if(async { Ok(()) }, value).await
    }
}
