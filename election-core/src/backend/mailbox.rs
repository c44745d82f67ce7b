//! [`Mailbox`]: where a backend puts the requests to yield that arrive for a candidacy.

use std::sync::Arc;

use tokio::sync::Notify;

use crate::mutex::Mutex;

/// The maximum length of a request to yield, in bytes.
pub const MAX_REQUEST_BYTES: usize = 256;

/// Holds the latest request to one candidacy. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Mailbox(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    request: Mutex<Option<String>>,
    delivered: Notify,
}

impl Mailbox {
    /// Hands over a request that [`Backend::send`](super::Backend::send) was given. It replaces one that has not been read.
    pub fn deliver(&self, request: impl Into<String>) {
        *self.0.request.lock() = Some(request.into());
        self.0.delivered.notify_waiters();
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
