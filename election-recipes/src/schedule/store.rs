//! [`Store`]: a leadership's copy of the [`State`], and its saves.

use bytes::Bytes;
use election_core::recipe::{ErrorExt, LeadershipExt, Mutex, log_due};
use election_core::{Backoff, Coordinator, FencingToken, LeadershipHandle, Result};
use tokio::time::sleep;

use super::state::State;

#[derive(Debug)]
pub(super) struct Store {
    /// The scheduler's handle. Each attempt has a child of it.
    pub(super) leadership: LeadershipHandle,
    state: Mutex<State>,
    /// Held from reading the state until it is saved, or a cursor's save could undo a concurrent outcome.
    saving: tokio::sync::Mutex<()>,
}

impl Store {
    /// Saves `state`, even if it is unchanged: the token of that save tells waiting processes that their leader runs the job.
    pub(super) async fn create(leadership: LeadershipHandle, state: State) -> Result<Self> {
        let store = Self { leadership, state: Mutex::new(state), saving: tokio::sync::Mutex::default() };
        store.save(|_| ()).await?;
        Ok(store)
    }

    pub(super) fn state(&self) -> State {
        self.state.lock().clone()
    }

    /// Saves a change. It retries for as long as the leadership lasts, because an unsaved outcome repeats a tick.
    pub(super) async fn update(&self, change: impl FnOnce(&mut State) -> Result<()>) -> Result<()> {
        let _saving = self.saving.lock().await;
        let mut state = self.state();
        change(&mut state)?;
        let value = Bytes::from(state.encode()?);
        retry(|| self.leadership.save_managed_checkpoint(value.clone())).await?;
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

/// Reads the state without leading, and the token of the leadership that has saved it.
pub(super) async fn read(
    coordinator: &Coordinator,
    election: &str,
) -> Result<(Option<State>, Option<FencingToken>)> {
    let checkpoint = retry(|| coordinator.checkpoint(election)).await?;
    Ok((State::read(&checkpoint).map_err(|error| error.with_election(election))?, checkpoint.token))
}

/// Repeats a request until it succeeds or fails for good.
pub(super) async fn retry<T, F: Future<Output = Result<T>>>(request: impl Fn() -> F) -> Result<T> {
    let mut backoff = Backoff::default();
    loop {
        match request().await {
            Err(error) if error.is_retryable() => {
                if log_due(&error.reason()) {
                    tracing::warn!(%error, "a request of the job failed, retrying");
                }
                sleep(backoff.next_delay()).await;
            }
            result => return result,
        }
    }
}
