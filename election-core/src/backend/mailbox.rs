//! [`Mailbox`]: where a backend puts the requests to yield that arrive for a candidacy.

use std::fmt::Debug;
use std::sync::{Arc, OnceLock};

use tokio::sync::Notify;

use crate::util::mutex::Mutex;

/// The maximum length of a request to yield, in bytes.
pub const MAX_REQUEST_BYTES: usize = 256;

/// Holds the latest request to one candidacy. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Mailbox(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    request: Mutex<Option<String>>,
    delivered: Notify,
    responder: OnceLock<Box<dyn Responder>>,
}

/// Answers requests as they arrive, so that no task has to wait for them.
pub(super) trait Responder: Debug + Send + Sync {
    /// Returns whether it has taken the request. It must not block: the backend may hold a lock.
    fn respond(&self, request: &str) -> bool;
}

impl Mailbox {
    /// Hands over a request that [`Backend::send`](super::Backend::send) was given. It replaces one that has not been read.
    pub fn deliver(&self, request: impl Into<String>) {
        let request: String = request.into();
        if self.0.responder.get().is_some_and(|responder| responder.respond(&request)) {
            return;
        }
        *self.0.request.lock() = Some(request);
        self.0.delivered.notify_waiters();
    }

    /// Offers the unread request, and all later ones, to `responder` first. Only the first call sets it.
    pub(super) fn set_responder(&self, responder: Box<dyn Responder>) {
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
