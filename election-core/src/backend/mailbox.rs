//! [`Mailbox`]: receives the requests that ask a candidacy to yield, that is, to step down or to requeue.

use std::fmt::Debug;
use std::sync::{Arc, OnceLock};

use tokio::sync::Notify;

use crate::util::mutex::Mutex;

/// The maximum length of a request to yield (to step down or requeue), in bytes.
pub const MAX_REQUEST_BYTES: usize = 256;

/// Holds the latest request for one candidacy to yield (to step down or requeue). Clones share the same
/// mailbox.
#[derive(Debug, Clone, Default)]
pub struct Mailbox(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    request: Mutex<Option<String>>,
    delivered: Notify,
    responder: OnceLock<Box<dyn Responder>>,
}

/// Answers requests as they arrive, so that no task has to wait for them.
pub(crate) trait Responder: Debug + Send + Sync {
    /// Returns `true` if the request was handled. Must not block, because the backend may hold a lock.
    fn respond(&self, request: &str) -> bool;
}

impl Mailbox {
    /// Delivers a request that was passed to [`Backend::send`](super::Backend::send). Replaces any unread
    /// request.
    pub fn deliver(&self, request: impl Into<String>) {
        let request: String = request.into();
        if self.0.responder.get().is_some_and(|responder| responder.respond(&request)) {
            return;
        }
        *self.0.request.lock() = Some(request);
        self.0.delivered.notify_waiters();
    }

    /// Offers the unread request, and all later requests, to `responder` first. Only the first responder that
    /// is set takes effect.
    pub(crate) fn set_responder(&self, responder: Box<dyn Responder>) {
        let responder = self.0.responder.get_or_init(|| responder);
        self.0.request.lock().take_if(|request| responder.respond(request));
    }

    /// Takes the next request. Cancel safe.
    pub(crate) async fn next(&self) -> String {
        loop {
            let delivered = self.0.delivered.notified();
            if let Some(request) = self.0.request.lock().take() {
                return request;
            }
            delivered.await;
        }
    }
}
