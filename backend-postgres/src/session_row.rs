//! [`Session`]: a row of `sessions`, and the requests that are made on its behalf.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use election_core::backend::{Mutex, SessionState};
use election_core::{Error, ErrorKind, Loss, Operation, Result};
use tokio::sync::Notify;

use crate::batch::Batches;
use crate::database::Database;
use crate::error::{LATER_EPOCH, has_code, is_mixed_up};
use crate::row::Row;
use crate::shared::Known;
use crate::timers::Timers;
use crate::watches::Watches;

/// The client-side state of a row of `sessions`.
pub struct Session {
    pub(crate) id: i64,
    pub(crate) epoch: i64,
    /// The server's system identifier.
    pub(crate) system: i64,
    /// A lower bound of the schema's `max_ttl`.
    pub(crate) max_ttl: Duration,
    /// Whether this is the first session of the process.
    pub(crate) is_first: bool,
    pub(crate) timers: Mutex<Timers>,
    pub(crate) known: Arc<Known>,
    pub(crate) state: Arc<SessionState>,
    pub(crate) database: Arc<Database>,
    pub(crate) watches: Arc<Watches>,
    pub(crate) batches: Batches,
    /// Notified when a `RecordFence` is created. This starts the checks for idle transactions that hold a
    /// fence lock.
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
    /// Calls an SQL function with the session id, the epoch and `more` as its arguments. Ends the session locally
    /// if the server reports that it has ended.
    pub(crate) async fn call(&self, operation: Operation, function: &str, more: &str) -> Result<Vec<Row>> {
        self.query(operation, None, &self.query_of(function, more)).await
    }

    /// Like [`call`](Self::call), as a [`read`](Self::read).
    pub(crate) async fn call_limited(
        &self,
        operation: Operation,
        function: &str,
        more: &str,
    ) -> Result<Vec<Row>> {
        self.read(operation, &self.query_of(function, more)).await
    }

    /// Runs a query that calls functions with the session id and the epoch. Waits for a permit from the request limiter,
    /// and fails if the session ends.
    ///
    /// A former primary still answers reads, so a response could be stale. But after a failover, the new
    /// primary elects no leader until all sessions of the former primary have expired. The response is
    /// therefore current if the session is still valid after the response has arrived.
    pub(crate) async fn read(&self, operation: Operation, query: &str) -> Result<Vec<Row>> {
        let Database { limiter, config, .. } = &*self.database;
        let rows = self
            .state
            .campaign(limiter.run(config.session.timeout, self.query(operation, None, query)))
            .await?;
        self.state.valid().map(|_| rows).map_err(|loss| loss.during(operation))
    }

    /// Like [`call`](Self::call), but also stores the session's expiry timers, so that other processes can
    /// continue them.
    pub(crate) async fn call_saving_timers(
        &self,
        operation: Operation,
        function: &str,
        more: &str,
    ) -> Result<Vec<Row>> {
        let save = self.timers.lock().save(self.epoch);
        self.query(operation, save.as_deref(), &self.query_of(function, more)).await
    }

    /// Returns the query that [`call`](Self::call) runs.
    pub(crate) fn query_of(&self, function: &str, more: &str) -> String {
        let comma = if more.is_empty() { "" } else { ", " };
        format!("SELECT * FROM {}.{function}({}, {}{comma}{more})", self.database.schema, self.id, self.epoch)
    }

    async fn query(&self, operation: Operation, procedure: Option<&str>, query: &str) -> Result<Vec<Row>> {
        self.database.query(operation, procedure, query).await.inspect_err(|error| self.end_if_lost(error))
    }

    /// Ends the session locally if the error of one of its requests shows that it cannot continue.
    pub(crate) fn end_if_lost(&self, error: &Error) {
        if is_mixed_up(error) {
            // Through the pooler, another client may have re-executed one of our `join_queue` statements. The
            // resulting row would block its queue for as long as this session lasts.
            tracing::error!(%error, "ending the session because a pooler has mixed up prepared statements");
            self.state.end(Loss::SessionExpired);
        } else if has_code(error, &[LATER_EPOCH]) {
            self.state.end(Loss::Replaced);
        } else if error.kind() == ErrorKind::SessionLost {
            self.state.end(Loss::SessionExpired);
        }
    }

    /// Ends this session and increments the schema's epoch (the high bits of fencing tokens), because
    /// `evidence` shows that the data was restored or reset. Elections then pause until all current leaders
    /// have expired, and later leaders get higher tokens.
    pub(crate) async fn end_epoch(&self, operation: Operation, evidence: &str) -> Error {
        let Self { epoch, database, .. } = self;
        tracing::error!(
            epoch,
            "{evidence}: the schema was restored or reset, so all sessions end, and elections pause for `max_ttl`"
        );
        let raise = format!(
            "UPDATE {}.cluster SET epoch_offset = epoch_offset + 1 WHERE epoch_offset + timeline = {epoch}",
            database.schema
        );
        if let Err(error) = database.run(operation, &raise).await {
            tracing::warn!(
                %error,
                "cannot raise the schema's epoch (the high bits of fencing tokens) after a restore or reset, so tokens may repeat"
            );
        }
        self.state.end(Loss::SessionExpired);
        Loss::SessionExpired.during(operation).with_message(evidence)
    }

    /// Returns a number that identifies a candidacy within this session.
    pub(crate) fn next_serial(&self) -> u64 {
        self.serials.fetch_add(1, Ordering::Relaxed)
    }
}
