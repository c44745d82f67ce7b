//! [`Session`]: a row of `sessions`, and the requests that it makes.
//!
//! # What proves a renewal
//! The response to a committed increment of the session's counter. Another process ends the session only if the
//! counter has not changed for the TTL since it *received* that value, which was after we sent the renewal. Its
//! `UPDATE` compares the counter, so it fails if a later renewal has committed, and a later renewal fails if it has.
//!
//! A failover may lose the row. So a session belongs to one epoch, and a new epoch elects no leader until `max_ttl`
//! has passed. That is enough if the old primary acknowledges no commit sent after the promotion.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use election_core::backend::SessionState;
use election_core::clock::Instant;
use election_core::{Kind, Loss, Operation, Result};

use crate::database::{Database, Row};
use crate::watches::Watches;

pub(crate) struct Session {
    pub(crate) id: i64,
    pub(crate) epoch: i64,
    /// When this process may open the epoch, unless it was already open.
    pub(crate) opens_epoch_at: Option<Instant>,
    pub(crate) state: Arc<SessionState>,
    pub(crate) database: Arc<Database>,
    pub(crate) watches: Arc<Watches>,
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
        let comma = if more.is_empty() { "" } else { ", " };
        let call = format!("{function}({}, {}{comma}{more})", self.id, self.epoch);
        self.database.call(operation, &call).await.inspect_err(|error| {
            if error.kind() == Kind::SessionLost {
                self.state.end(Loss::SessionExpired);
            }
        })
    }

    /// Returns a number that identifies a candidacy within this session.
    pub(crate) fn next_serial(&self) -> u64 {
        self.serials.fetch_add(1, Ordering::Relaxed)
    }
}

/// Returns how long to wait, on our clock, until another process's TTL has certainly passed.
pub(crate) fn outlast(ttl_ms: u64, drift: f64) -> Duration {
    Duration::from_millis(ttl_ms).mul_f64(1.0 + drift)
}
