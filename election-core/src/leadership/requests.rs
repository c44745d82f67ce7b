//! The requests that a leader sends to the service: setting its value, and loading and saving the checkpoint.
//! They require a valid leadership, but still work after the work was told to stop.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::{sleep, timeout};

use super::claim::LeaderRecord;
use super::ext::LeadershipExt;
use super::handle::{LeadershipHandle, depose};
use crate::checkpoint::{Checkpoint, check_size};
use crate::error::{Error, ErrorExt, ErrorKind, Operation, Result};
use crate::session::deadline::Loss;
use crate::util::backoff::Backoff;

impl LeadershipHandle {
    /// Changes the value that observers see. The leader and its token stay the same.
    ///
    /// The request is retried if its response is lost. After several consecutive calls, the last call's value
    /// wins, even if earlier calls failed or were cancelled. [`candidate`](Self::candidate) and later
    /// campaigns keep the original value.
    ///
    /// This method still works after the work was told to stop, because the process leads until it resigns.
    ///
    /// ```
    /// # use election_core::LeadershipHandle;
    /// async fn moved(leadership: &LeadershipHandle) -> election_core::Result<()> {
    ///     leadership.set_value("10.0.0.8:8080").await
    /// }
    /// ```
    ///
    /// # Errors
    /// - [`NotLeader`](ErrorKind::NotLeader), with the [`Loss`] as its cause, if the leadership has ended. A successor's value
    ///   is never changed.
    /// - [`InvalidConfig`](ErrorKind::InvalidConfig) if the value exceeds [`MAX_VALUE_BYTES`](crate::MAX_VALUE_BYTES).
    /// - [`Unavailable`](ErrorKind::Unavailable) or [`Timeout`](ErrorKind::Timeout) if the leadership is still valid, but the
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
    /// # async fn invoice_after(_: &[u8]) -> String { String::new() }
    /// # async fn charge(invoice: &str, idempotency_key: &str) {}
    /// async fn work(leadership: LeadershipHandle) -> Result<()> {
    ///     let mut cursor = leadership.load_checkpoint().await?.value;
    ///     while leadership.check().is_ok() {
    ///         let invoice = invoice_after(&cursor).await;
    ///         // If this process dies before the save, the next leader repeats the charge with the same key.
    ///         charge(&invoice, &format!("invoice-{invoice}")).await;
    ///         cursor = invoice.into();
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
        if !self.claim.extras().is_loaded.load(Ordering::SeqCst) {
            self.check_durable().await?;
        }
        let checkpoint = self.load_managed_checkpoint().await?;
        self.claim.extras().is_loaded.store(true, Ordering::SeqCst);
        Ok(checkpoint)
    }

    /// Saves the election's [`Checkpoint`], and returns when the service has committed it.
    ///
    /// A save is a single request, which is retried if its response is lost. Concurrent saves run one at a
    /// time, in the order in which they were first polled. If this leadership has not loaded the checkpoint
    /// yet, the save loads it first, to verify that no recipe (such as a scheduled job) manages it.
    ///
    /// This method still works after the work was told to stop, although [`check`](Self::check) already
    /// fails. The work can therefore save its final progress for the next leader.
    ///
    /// # Errors
    /// - [`InvalidConfig`](ErrorKind::InvalidConfig) if the value exceeds [`MAX_CHECKPOINT_BYTES`](crate::MAX_CHECKPOINT_BYTES).
    ///   The checkpoint is unchanged.
    /// - [`InvalidConfig`](ErrorKind::InvalidConfig) on Paxos, and on a Redis server that is not known to be durable,
    ///   unless the settings [accept the loss of checkpoints](crate::SessionOptions::accept_data_loss).
    /// - [`PermissionDenied`](ErrorKind::PermissionDenied) if a permission is missing at startup.
    /// - [`Refused`](ErrorKind::Refused) if a recipe manages the checkpoint.
    /// - [`NotLeader`](ErrorKind::NotLeader), with the [`Loss`] as its cause, if the leadership has ended.
    /// - [`Unavailable`](ErrorKind::Unavailable) or [`Timeout`](ErrorKind::Timeout) if the leadership is still valid, but the
    ///   service did not accept the save by the [deadline](Self::valid_until) in force when the request was first sent.
    ///   A later refusal is [retried](ErrorKind#which-errors-end-a-worker) until then, and the
    ///   message names it.
    ///
    /// After `NotLeader`, `Unavailable` or `Timeout`, the save may or may not take effect. It never takes
    /// effect after a later save, or after a successor has loaded the checkpoint.
    ///
    /// # Cancel safety
    /// If the future is dropped, the save may or may not take effect, as after a timeout.
    pub async fn save_checkpoint(&self, value: impl Into<Bytes>) -> Result<()> {
        let permission = async {
            if !self.claim.extras().is_loaded.load(Ordering::SeqCst) {
                self.load_checkpoint().await?;
            }
            self.refuse_if_managed()
        };
        self.save_if(permission, value.into()).await
    }

    /// Sends a request that reads the checkpoint, or the service's settings for it.
    pub(super) async fn read<T>(
        &self,
        attempt: impl Fn(&dyn LeaderRecord) -> BoxFuture<'static, Result<T>>,
    ) -> Result<T> {
        self.while_held(Operation::Checkpoint, self.request(Operation::Checkpoint, attempt)).await
    }

    /// Keeps the application from overwriting `checkpoint`, if a recipe manages it.
    pub(super) fn note_recipe(&self, checkpoint: &Checkpoint) {
        if let Some(recipe) = checkpoint.recipe() {
            let _ = self.claim.extras().recipe.set(recipe);
        }
    }

    fn refuse_if_managed(&self) -> Result<()> {
        let Some(recipe) = self.claim.extras().recipe.get() else { return Ok(()) };
        Err(Error::new(ErrorKind::Refused, Operation::Checkpoint).with_election(self.election()).with_message(format!(
            "cannot save the checkpoint, because it is managed by `election::{recipe}`: save progress through that module, \
             and use a separate election for other work"
        )))
    }

    fn next_sequence(&self, value: &[u8]) -> Result<u64> {
        let held = self.claim.valid().map_err(|loss| not_leader(self.report(loss), Operation::Checkpoint));
        held.and_then(|_| check_size(value)).map_err(|error| error.with_election(self.election()))?;
        Ok(self.claim.extras().saves.fetch_add(1, Ordering::SeqCst) + 1)
    }

    /// Saves `value` if `permission` succeeds. `permission` is awaited under the save lock, so that
    /// concurrent saves keep their order.
    pub(super) async fn save_if(
        &self,
        permission: impl Future<Output = Result<()>>,
        value: Bytes,
    ) -> Result<()> {
        let save = async {
            let _saving = self.claim.extras().saving.lock().await;
            let sequence = self.next_sequence(&value)?;
            permission.await?;
            let save =
                |record: &dyn LeaderRecord| record.save_checkpoint(self.token(), sequence, value.clone());
            self.request(Operation::Checkpoint, save).await
        };
        self.while_held(Operation::Checkpoint, save).await
    }

    /// Runs `step` until it completes or the leadership ends. Ignores requests to stop the work.
    async fn while_held<T>(&self, operation: Operation, step: impl Future<Output = Result<T>>) -> Result<T> {
        let done = tokio::select! {
            biased;
            loss = self.claim.ended() => Err(not_leader(self.report(loss), operation)),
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
        let ended = |loss| not_leader(self.report(loss), operation);
        let until = self.claim.valid().map_err(ended)?;
        let mut backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(250));
        let mut last = Error::new(ErrorKind::Timeout, operation);
        loop {
            let answer = self.claim.record.lock().as_deref().map(&attempt);
            let answer = answer.ok_or_else(|| ended(self.claim.valid().err().unwrap_or(Loss::Resigned)))?;
            let left = until.saturating_duration_since(self.now());
            match timeout(left, answer).await {
                Ok(Err(error)) if error.is_retryable() => last = error,
                Ok(Err(error)) if error.kind() == ErrorKind::NotLeader => {
                    depose(self);
                    return Err(ended(self.claim.valid().err().unwrap_or(Loss::Deposed)));
                }
                Ok(answer) => return answer,
                Err(_) => {}
            }
            if self.now() >= until {
                self.claim.valid().map_err(ended)?;
                return Err(last);
            }
            sleep(backoff.next_delay()).await;
        }
    }
}

/// Returns the error for an operation on a leadership that has ended.
pub(super) fn not_leader(loss: Loss, operation: Operation) -> Error {
    Error::new(ErrorKind::NotLeader, operation)
        .with_message("the leadership has ended: campaign again to lead")
        .with_source(loss)
}

/// Returns the sequence number for a checkpoint save that goes through a backend-specific API, for example a
/// save inside the application's own transaction.
///
/// # Errors
/// - [`ErrorKind::InvalidConfig`] if `value` is too large.
/// - [`ErrorKind::NotLeader`] if the leadership has ended. A request to stop the work does not cause this
///   error.
/// - [`ErrorKind::Refused`] if a recipe manages the checkpoint.
pub fn next_save_sequence(leadership: &LeadershipHandle, value: &[u8]) -> Result<u64> {
    leadership.refuse_if_managed()?;
    leadership.next_sequence(value)
}
