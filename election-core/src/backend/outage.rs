//! [`Outage`]: whether the service has ever accepted this process, and when it last recovered from an outage.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use metrics::counter;
use tokio::time::Instant;

use super::SessionService;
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

    /// Returns whether `error` rejects the whole client, although the service has accepted it before.
    pub(crate) fn is_locked_out(&self, service: &impl SessionService, error: &Error) -> bool {
        self.was_accepted.load(Relaxed) && service.rejects_client(error)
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

/// Makes an error of the service retryable if the same request `has_worked` before, unless the error is
/// [final](ErrorKind#which-errors-end-a-worker). An operator has probably changed something and will change it
/// back. Ending every worker would turn that into an outage of the application.
#[must_use]
pub fn retryable_if(has_worked: bool, error: Error) -> Error {
    if !has_worked || error.is_retryable() || error.is_final() {
        return error;
    }
    let kind = error.kind();
    counter!("election_refusals_total", "kind" => kind.to_string().replace(' ', "_")).increment(1);
    let advice = match kind {
        ErrorKind::PermissionDenied => {
            ". If the password has changed: a file is reloaded automatically, but a URL needs a restart"
        }
        _ => "",
    };
    let reason = error.reason();
    let why =
        format!("the service accepted this process earlier, but refuses it now ({kind}): {reason}{advice}");
    error.with_kind(ErrorKind::Unavailable).with_message(why)
}
