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
    /// Has a receiver in each guard.
    guards: watch::Sender<()>,
    /// Empty once it is withdrawn.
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
                "the token is lower than this process's last: the service was re-created or restored from a backup, and \
                 resources that have seen the higher token refuse this one"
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
            // The guards may outlast the worker.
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

    /// From now on, dropping this and the guards does not resign. When `main` returns, tokio drops all tasks, and only then
    /// waits for the threads that they have started.
    pub(super) fn keep(&self) {
        let kept = (self.leadership.clone(), self.registration.clone());
        self.handle.wait_in_background(async move {
            let _kept = kept;
            pending().await
        });
    }

    /// Takes the leadership away from the guards that are left.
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
