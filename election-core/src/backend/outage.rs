//! [`Outage`]: whether the service has ever accepted this process, and when it last recovered from an outage.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use tokio::time::Instant;

use crate::error::{Error, ErrorExt, ErrorKind};
use crate::util::mutex::Mutex;

#[derive(Debug, Default)]
pub(crate) struct Outage {
    was_accepted: AtomicBool,
    is_ongoing: AtomicBool,
    /// When an outage was last seen. Recipes use this to distinguish an outage, after which the previous
    /// leader will probably return, from a crash of that leader.
    pub(crate) last_seen: Mutex<Option<Instant>>,
}

impl Outage {
    /// Records that a request has succeeded, which shows that the settings and the credentials were valid.
    pub(crate) fn accepted(&self) {
        self.was_accepted.store(true, Relaxed);
    }

    /// Converts a refusal into a retryable error, if the service has accepted this process before. The operator is
    /// probably rotating the credentials, and ending every worker would turn that into an outage of the application.
    pub(crate) fn classify(&self, error: Error, is_temporary: impl FnOnce(&Error) -> bool) -> Error {
        if error.is_retryable() || !self.was_accepted.load(Relaxed) || !is_temporary(&error) {
            return error;
        }
        let advice = match error.kind() {
            ErrorKind::PermissionDenied => {
                ". Credential files are reloaded automatically, but a new password in the URL needs a restart"
            }
            _ => "",
        };
        let why = format!(
            "the service accepted this process earlier, but refuses it now: {}{advice}",
            error.reason()
        );
        error.with_kind(ErrorKind::Unavailable).with_message(why)
    }

    /// Starts an outage, after a lost session or a failure to connect or to campaign. The outage lasts until
    /// a candidate has [joined](Self::joined) a queue. A new session does not prove recovery, because some
    /// backends open a session without sending a request.
    pub(crate) fn begin(&self) {
        self.is_ongoing.store(true, Relaxed);
    }

    pub(crate) fn joined(&self) {
        self.accepted();
        if self.is_ongoing.swap(false, Relaxed) {
            tracing::info!("recovered: the service accepts campaigns again");
            self.seen_now();
        }
    }

    pub(crate) fn seen_now(&self) {
        *self.last_seen.lock() = Some(Instant::now());
    }
}
