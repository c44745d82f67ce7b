//! [`Store`]: holds a leader's copy of the job's [`State`], and saves changes to the checkpoint.

use bytes::Bytes;
use election_core::recipe::{ErrorExt, LeadershipExt, Mutex, should_log};
use election_core::{Backoff, Coordinator, FencingToken, LeadershipHandle, Result};
use tokio::time::sleep;

use super::state::State;

#[derive(Debug)]
pub(super) struct Store {
    /// The scheduler's leadership handle. Each attempt gets a child of this handle.
    pub(super) leadership: LeadershipHandle,
    /// An error if the work may not use a cursor, because the service can lose it.
    pub(super) allows_cursor: Result<()>,
    state: Mutex<State>,
    /// Held from reading the state until the state is saved. Otherwise, saving a cursor could overwrite an
    /// outcome that is saved concurrently.
    saving: tokio::sync::Mutex<()>,
}

impl Store {
    /// Creates a store and saves `state`, even if it is unchanged. The save stamps the checkpoint with this
    /// leader's token, which tells waiting processes that the leader runs the job.
    pub(super) async fn create(
        leadership: LeadershipHandle,
        state: State,
        allows_cursor: Result<()>,
    ) -> Result<Self> {
        let store = Self {
            leadership,
            allows_cursor,
            state: Mutex::new(state),
            saving: tokio::sync::Mutex::default(),
        };
        store.save(|_| ()).await?;
        Ok(store)
    }

    pub(super) fn state(&self) -> State {
        self.state.lock().clone()
    }

    /// Applies `change` and saves the state. The save is retried for as long as the leadership lasts, because
    /// a tick whose outcome is not saved would run again.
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

/// Reads the job's state without being the leader. Also returns the token of the leader that saved the state.
pub(super) async fn read(
    coordinator: &Coordinator,
    election: &str,
) -> Result<(Option<State>, Option<FencingToken>)> {
    let checkpoint = retry(|| coordinator.checkpoint(election)).await?;
    Ok((State::read(&checkpoint).map_err(|error| error.with_election(election))?, checkpoint.token))
}

/// Retries a request until it succeeds or fails with a non-retryable error.
pub(super) async fn retry<T, F: Future<Output = Result<T>>>(request: impl Fn() -> F) -> Result<T> {
    let mut backoff = Backoff::default();
    loop {
        match request().await {
            Err(error) if error.is_retryable() => {
                if should_log(&error.reason()) {
                    tracing::warn!(%error, "a scheduled job's request failed, retrying");
                }
                sleep(backoff.next_delay()).await;
            }
            result => return result,
        }
    }
}
