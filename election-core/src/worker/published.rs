//! [`PublishedLeadership`]: a worker's leadership, shared with its guards.

use std::future::pending;
use std::sync::Arc;

use tokio::sync::watch;

use crate::leadership::ext::LeadershipExt;
use crate::leadership::guard::LeadershipGuard;
use crate::leadership::registry::Registration;
use crate::leadership::status::{LeaderStatus, Shown};
use crate::leadership::{Leadership, LeadershipHandle};
use crate::stop_reason::StopReason;
use crate::util::log_throttle::warn_while_waiting;
use crate::util::mutex::Mutex;

pub(super) struct PublishedLeadership {
    handle: LeadershipHandle,
    leadership: Arc<Mutex<Option<Leadership>>>,
    /// Each guard holds a receiver, so the channel closes when the last guard is dropped.
    guards: watch::Sender<()>,
    /// Keeps the leadership visible in the statuses. Cleared by `withdraw`.
    shown: Vec<Shown>,
    /// Keeps the coordinator from closing. `None` without a worker.
    registration: Option<Arc<Registration>>,
}

impl PublishedLeadership {
    /// Issues guards for `leadership` from now on, through both the election's status and the worker's status.
    pub(super) fn new(
        leadership: Leadership,
        status: &LeaderStatus,
        worker: Option<(&LeaderStatus, &Arc<Registration>)>,
    ) -> Self {
        let handle = leadership.handle();
        let before = status.election.token.lock().replace(handle.token());
        let leadership = Arc::new(Mutex::new(Some(leadership)));
        let (guards, held) = watch::channel(());
        let guard = LeadershipGuard { handle: handle.clone(), _leadership: leadership.clone(), _held: held };
        let (of_worker, registration) = worker.unzip();
        let shown = [status].into_iter().chain(of_worker).map(|status| status.show(guard.clone())).collect();
        if let Some(before) = before.filter(|before| *before > handle.token()) {
            tracing::error!(
                election = %handle.election(), token = %handle.token(), %before,
                "the fencing token is lower than this process's previous token: the service was re-created or restored from \
                 a backup, and resources that have seen the higher token will reject this leader"
            );
        }
        Self { handle, leadership, guards, shown, registration: registration.cloned() }
    }

    pub(super) fn handle(&self) -> &LeadershipHandle {
        &self.handle
    }

    /// Makes checks fail, and stops issuing guards.
    pub(super) fn withdraw(&mut self) {
        self.handle.stop(StopReason::Ended);
        self.shown.clear();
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

impl Drop for PublishedLeadership {
    fn drop(&mut self) {
        self.withdraw();
    }
}
