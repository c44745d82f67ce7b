//! [`PublishedLeadership`]: a worker's leadership, shared with its guards.

use std::future::pending;
use std::sync::Arc;

use tokio::sync::{oneshot, watch};

use super::guard::LeadershipGuard;
use super::registry::Registration;
use super::status::{LeaderStatus, Shown};
use crate::error::Result;
use crate::leadership::ext::LeadershipExt;
use crate::leadership::{Hold, IssueHold, Leadership, LeadershipHandle};
use crate::stop_reason::StopReason;
use crate::util::log_throttle::warn_while_waiting;
use crate::util::mutex::Mutex;

pub(super) struct PublishedLeadership {
    handle: LeadershipHandle,
    leadership: Arc<Mutex<Option<Leadership>>>,
    /// The hold contains a receiver, so the channel closes when the last guard is dropped.
    guards: watch::Sender<()>,
    /// Lets the leadership's handles issue guards. Cleared by `withdraw`.
    issuer: Option<Arc<IssueHold>>,
    /// Keeps the leadership visible in the worker's statuses. Cleared by `withdraw`.
    shown: Option<[Shown; 2]>,
    /// Keeps the coordinator from closing. `None` without a worker.
    registration: Option<Arc<Registration>>,
}

impl PublishedLeadership {
    /// Issues guards for `leadership` from now on, through its handles and the worker's status.
    pub(super) fn new(leadership: Leadership, worker: Option<(&LeaderStatus, &Arc<Registration>)>) -> Self {
        let handle = leadership.handle();
        let leadership = Arc::new(Mutex::new(Some(leadership)));
        let (guards, held) = watch::channel(());
        // The hold keeps the leadership alive if the worker is dropped. Dropping the last guard then resigns.
        let hold: Arc<Hold> = Arc::new((leadership.clone(), held));
        let (status, registration) = worker.unzip();
        let guard = LeadershipGuard { handle: handle.clone(), _hold: hold.clone() };
        let shown = status.map(|status| status.show(&guard));
        let issuer: Arc<IssueHold> = match worker {
            Some(_) => Arc::new(move || Ok(hold.clone())),
            None => Arc::new(move || delaying_close(&guard)),
        };
        handle.set_issuer(Arc::downgrade(&issuer));
        Self { handle, leadership, guards, issuer: Some(issuer), shown, registration: registration.cloned() }
    }

    pub(super) fn handle(&self) -> &LeadershipHandle {
        &self.handle
    }

    /// Makes checks fail, and stops issuing guards.
    pub(super) fn withdraw(&mut self) {
        self.handle.stop(StopReason::Ended);
        self.shown = None;
        self.issuer = None;
        if !self.guards.is_closed() {
            let (election, released) = (self.handle.election().clone(), self.released());
            let (what, registration) =
                ("waiting for leadership guards to be dropped before resigning", self.registration.clone());
            // Wait on the library's runtime, because the guards may outlive the worker.
            self.handle.wait_in_background(async move {
                warn_while_waiting(&election, what, released).await;
                drop(registration);
            });
        }
    }

    /// Waits until all guards are dropped. Call [`withdraw`](Self::withdraw) first.
    pub(super) fn released(&self) -> impl Future<Output = ()> + use<> {
        let guards = self.guards.clone();
        async move { guards.closed().await }
    }

    /// Keeps the leadership alive, so that dropping `self` and the guards no longer resigns.
    ///
    /// When `main` returns, tokio drops all tasks first, and only then waits for the blocking threads that
    /// they started. Resigning on drop would let the next leader start while those threads are still running.
    pub(super) fn keep(&self) {
        let kept = (self.leadership.clone(), self.registration.clone());
        self.handle.wait_in_background(async move {
            let _kept = kept;
            pending().await
        });
    }

    /// Takes ownership of the leadership, even if some guards remain.
    pub(super) fn into_leadership(self) -> Leadership {
        let leadership = self.leadership.lock().take();
        leadership.expect("it is taken only here")
    }
}

/// Returns a hold that also keeps the coordinator from closing, as a worker does for its own guards. If the
/// coordinator is asked to close in the meantime, the work and the guards are told to stop.
fn delaying_close(guard: &LeadershipGuard) -> Result<Arc<Hold>> {
    let closing = guard.delay_close()?;
    let handle = guard.handle.clone();
    let (held, mut released) = oneshot::channel::<()>();
    guard.wait_in_background(async move {
        tokio::select! {
            _ = &mut released => {}
            _delay = closing => {
                handle.stop(StopReason::Shutdown);
                let _ = released.await;
            }
        }
    });
    Ok(Arc::new((guard.clone(), held)))
}

impl Drop for PublishedLeadership {
    fn drop(&mut self) {
        self.withdraw();
    }
}
