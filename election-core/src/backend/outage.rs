//! [`Outage`]: when this process last recovered from losing contact with the service.

use std::mem::take;

use tokio::time::Instant;

use crate::mutex::Mutex;

/// Lets a job tell an outage, after which the previous leader will probably return, from a crash of that leader.
#[derive(Debug, Default)]
pub(super) struct Outage {
    is_ongoing: Mutex<bool>,
    pub(super) last_seen: Mutex<Option<Instant>>,
}

impl Outage {
    /// Notes a lost session or a failed campaign. The outage lasts until a candidate has [joined](Self::joined) a queue.
    /// A new session does not show recovery, because some backends open one without a request.
    pub(super) fn begin(&self) {
        *self.is_ongoing.lock() = true;
    }

    pub(super) fn joined(&self) {
        if take(&mut *self.is_ongoing.lock()) {
            self.seen_now();
        }
    }

    pub(super) fn seen_now(&self) {
        *self.last_seen.lock() = Some(Instant::now());
    }
}
