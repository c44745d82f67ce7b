//! [`Session`]: a row of `sessions`, and the requests that are made in its name.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use election_core::backend::{ErrorExt, Mutex, SessionState};
use election_core::{Error, ErrorKind, Loss, Operation, Result};
use tokio::sync::Notify;

use crate::backend::Known;
use crate::database::Database;
use crate::error::{LATER_EPOCH, has_code, is_mixed_up};
use crate::row::Row;
use crate::timers::Timers;
use crate::watches::Watches;

/// A session's row.
pub struct Session {
    pub(crate) id: i64,
    pub(crate) epoch: i64,
    /// The server's system identifier.
    pub(crate) system: i64,
    /// A lower bound of the schema's `max_ttl`.
    pub(crate) max_ttl: Duration,
    /// Whether the process has had no other session.
    pub(crate) is_first: bool,
    pub(crate) timers: Mutex<Timers>,
    pub(crate) known: Arc<Known>,
    pub(crate) state: Arc<SessionState>,
    pub(crate) database: Arc<Database>,
    pub(crate) watches: Arc<Watches>,
    /// Starts the checks for idle fenced transactions.
    pub(crate) fence_created: Notify,
    pub(crate) serials: AtomicU64,
    /// When the last poll was answered, in nanoseconds on the session's clock.
    pub(crate) polled: AtomicU64,
}

impl AsRef<Arc<SessionState>> for Session {
    fn as_ref(&self) -> &Arc<SessionState> {
        &self.state
    }
}

impl Session {
    /// Calls a function whose first arguments are the session and its epoch. Ends the session if the server has.
    pub(crate) async fn call(&self, operation: Operation, function: &str, more: &str) -> Result<Vec<Row>> {
        self.call_after(operation, None, function, more).await
    }

    /// The same when the limiter allows it, unless the session ends first.
    ///
    /// A former primary still answers reads. But a newer epoch elects no leader while a session of an older one is valid,
    /// so the response is current if the session is valid after it.
    pub(crate) async fn call_limited(
        &self,
        operation: Operation,
        function: &str,
        more: &str,
    ) -> Result<Vec<Row>> {
        let call = self.state.campaign(async {
            let permit = self.database.limiter.acquire(self.database.config.session.timeout).await?;
            let rows = self.call(operation, function, more).await?;
            permit.answered();
            Ok(rows)
        });
        let rows = call.await?;
        self.state.valid().map(|_| rows).map_err(|loss| loss.during(operation))
    }

    /// The same as [`call`](Self::call), and leaves what remains of the session's timers to other processes.
    pub(crate) async fn call_saving_timers(
        &self,
        operation: Operation,
        function: &str,
        more: &str,
    ) -> Result<Vec<Row>> {
        let save = self.timers.lock().save(self.epoch);
        self.call_after(operation, save.as_deref(), function, more).await
    }

    async fn call_after(
        &self,
        operation: Operation,
        procedure: Option<&str>,
        function: &str,
        more: &str,
    ) -> Result<Vec<Row>> {
        let comma = if more.is_empty() { "" } else { ", " };
        let call = format!("{function}({}, {}{comma}{more})", self.id, self.epoch);
        self.database.call_after(operation, procedure, &call).await.inspect_err(|error| {
            if is_mixed_up(error) {
                // Another client may have repeated one of our joins. That row would block its queue while the session lasts.
                tracing::error!(%error, "ending the session");
                self.state.end(Loss::SessionExpired);
            } else if has_code(error, &[LATER_EPOCH]) {
                self.state.end(Loss::Replaced);
            } else if error.kind() == ErrorKind::SessionLost {
                self.state.end(Loss::SessionExpired);
            }
        })
    }

    /// Ends this session and its epoch, because `evidence` shows that the data is from another time. The next epoch waits
    /// for all leaders of this one, and has higher tokens.
    pub(crate) async fn end_epoch(&self, operation: Operation, evidence: &str) -> Error {
        let Self { epoch, database, .. } = self;
        tracing::error!(epoch, "{evidence}: the schema was restored or reset, so a new epoch begins");
        let raise = format!(
            "UPDATE {}.cluster SET epoch_offset = epoch_offset + 1 WHERE epoch_offset + timeline = {epoch}",
            database.schema
        );
        if let Err(error) = database.run(operation, &raise).await {
            tracing::warn!(%error, "cannot begin a new epoch");
        }
        self.state.end(Loss::SessionExpired);
        Loss::SessionExpired.during(operation).with_message(evidence)
    }

    /// Returns a number that identifies a candidacy within this session.
    pub(crate) fn next_serial(&self) -> u64 {
        self.serials.fetch_add(1, Ordering::Relaxed)
    }
}
