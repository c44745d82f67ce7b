//! [`Abortable`]: a response body that another task can abort.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use axum::body::{Body, Bytes, HttpBody};
use election_core::backend::Mutex;
use http_body::{Frame, SizeHint};
use tokio::task::AbortHandle;

use crate::LeadershipGuard;

/// A response body that is dropped when an abort future completes. It then yields an error, so that the
/// client does not mistake the response for a complete one.
///
/// A separate task awaits the abort future, because the server does not poll a body whose client has stopped
/// reading.
pub(super) struct Abortable {
    /// `None` after the abort.
    streaming: Arc<Mutex<Option<Streaming>>>,
    task: AbortHandle,
}

struct Streaming {
    body: Body,
    /// Declared after `body`, so that the guard is dropped after the body.
    guard: Option<LeadershipGuard>,
    waker: Waker,
}

impl Abortable {
    /// Streams `body` until `abort` completes. The returned body holds `guard`, and sends nothing once the
    /// guard's leadership has ended.
    pub(super) fn wrap(
        body: Body,
        guard: Option<LeadershipGuard>,
        abort: impl Future<Output: Send> + Send + 'static,
    ) -> Body {
        if body.is_end_stream() {
            return body;
        }
        let streaming = Arc::new(Mutex::new(Some(Streaming { body, guard, waker: Waker::noop().clone() })));
        let watched = Arc::downgrade(&streaming);
        let task = tokio::spawn(async move {
            abort.await;
            if let Some(aborted) = watched.upgrade().and_then(|streaming| streaming.lock().take()) {
                aborted.waker.wake_by_ref();
            }
        });
        Body::new(Self { streaming, task: task.abort_handle() })
    }
}

impl HttpBody for Abortable {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let mut streaming = self.streaming.lock();
        // Check the leadership here too: after a process pause, this poll can run before the abort task does.
        streaming.take_if(|it| it.guard.as_ref().is_some_and(|guard| guard.ignoring_stop().check().is_err()));
        let Some(Streaming { body, waker, .. }) = &mut *streaming else {
            return Poll::Ready(Some(Err(axum::Error::new(
                "response aborted because the leadership has ended",
            ))));
        };
        waker.clone_from(context.waker());
        Pin::new(body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.streaming.lock().as_ref().is_some_and(|it| it.body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.streaming.lock().as_ref().map_or_else(SizeHint::new, |it| it.body.size_hint())
    }
}

impl Drop for Abortable {
    fn drop(&mut self) {
        self.task.abort();
    }
}
