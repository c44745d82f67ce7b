//! [`Store`]: a leadership's copy of the [`State`], and its saves.

use tokio::time::sleep;

use super::state::State;
use crate::backoff::Backoff;
use crate::error::Result;
use crate::leadership::LeadershipHandle;
use crate::log_throttle::log_due;
use crate::mutex::Mutex;

#[derive(Debug)]
pub(super) struct Store {
    /// The scheduler and the work share this handle, so the watchdog sees them as one task.
    pub(super) leadership: LeadershipHandle,
    state: Mutex<State>,
    /// Held from reading the state until it is saved, or a cursor's save could undo a concurrent outcome.
    saving: tokio::sync::Mutex<()>,
}

impl Store {
    pub(super) fn new(leadership: LeadershipHandle, state: State) -> Self {
        Self { leadership, state: Mutex::new(state), saving: tokio::sync::Mutex::default() }
    }

    pub(super) fn state(&self) -> State {
        self.state.lock().clone()
    }

    /// Saves a change. It retries for as long as the leadership lasts, because an unsaved outcome repeats a tick.
    pub(super) async fn update(&self, change: impl FnOnce(&mut State) -> Result<()>) -> Result<()> {
        let _saving = self.saving.lock().await;
        let mut state = self.state();
        change(&mut state)?;
        let value = state.encode()?;
        retry(|| self.leadership.save_checkpoint(value.clone())).await?;
        *self.state.lock() = state;
        Ok(())
    }

    /// Saves a change that cannot fail.
    pub(super) async fn save(&self, change: impl FnOnce(&mut State)) -> Result<()> {
        self.update(|state| {
            change(state);
            Ok(())
        })
        .await
    }
}

/// Repeats a request for the checkpoint until it succeeds or fails for good.
pub(super) async fn retry<T, F: Future<Output = Result<T>>>(request: impl Fn() -> F) -> Result<T> {
    let mut backoff = Backoff::default();
    loop {
        match request().await {
            Err(error) if error.is_retryable() => {
                if log_due(&error.reason()) {
                    tracing::warn!(%error, "the request for the checkpoint failed, retrying");
                }
                sleep(backoff.next_delay()).await;
            }
            result => return result,
        }
    }
}
