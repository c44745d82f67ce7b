//! How long a [`Worker`](crate::Worker) waits for work that was told to stop, and for the guards that outlast it.
//!
//! It cannot resign at the timeout, because a thread or a guard's holder may still act. Only the end of the process stops
//! those. So the worker fails, which makes the application exit, and it keeps the leadership until then.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::published::PublishedLeadership;
use crate::clock::rounded;
use crate::error::{Error, ErrorExt, ErrorKind, Operation};
use crate::leadership::registry::{Awaited, Phase, Progress, STOP_TIMEOUT};
use crate::stop_reason::StopReason;
use crate::worker::signals::next_ctrl_c;

/// One Ctrl-C can arrive twice within this time: from the terminal, and from a parent that forwards it.
const SAME_CTRL_C: Duration = Duration::from_secs(1);

/// The stop timeout of one leadership. `None` without a worker, and once it has expired.
pub(super) struct StopTimeout<'a>(Option<Awaited<'a>>);

impl<'a> StopTimeout<'a> {
    pub(super) fn new(worker: Option<&'a Progress>) -> Self {
        Self(worker.map(Progress::awaited))
    }

    /// A step-down can wait, because the work is still being done. It counts only from a shutdown on.
    pub(super) async fn for_work(&mut self, leadership: &PublishedLeadership, why: StopReason) -> Infallible {
        if let (Some(Awaited(worker)), StopReason::StepDown(_)) = (&self.0, why) {
            worker.reached(Phase::Stopping).await;
        }
        let remedy =
            "Return when leadership.check() fails, and wait with leadership.sleep or leadership.idle";
        self.run(leadership, "the work has not returned", remedy).await
    }

    /// Counts however the work has ended, because no process does it meanwhile.
    pub(super) async fn for_guards(&mut self, leadership: &PublishedLeadership) -> Infallible {
        self.run(leadership, "a leadership guard is still held", "Drop each guard after its action").await
    }

    async fn run(&mut self, leadership: &PublishedLeadership, fault: &str, remedy: &str) -> Infallible {
        let Some(Awaited(worker)) = self.0 else { return pending().await };
        let (handle, began) = (leadership.handle(), Instant::now());
        let timeout = async {
            sleep(STOP_TIMEOUT).await;
            sleep(handle.watchdog_timeout().unwrap_or_default()).await;
        };
        let ctrl_c_again = async {
            worker.reached(Phase::Stopping).await;
            sleep(SAME_CTRL_C).await;
            next_ctrl_c().await;
        };
        tokio::select! {
            () = timeout => {}
            () = ctrl_c_again => {}
        }
        let error = Error::new(ErrorKind::Unexpected, Operation::Lead)
            .with_election(handle.election())
            .with_message(format!(
                "{fault} after {:?} of waiting, so no other process can lead until this one exits (with \
                 std::process::exit, if a thread hangs). {remedy}. If stopping takes more than {STOP_TIMEOUT:?}, \
                 pass that time to restart_watchdog",
                rounded(began.elapsed())
            ));
        leadership.keep();
        tracing::error!(election = %handle.election(), %error, "the worker has failed, and campaigns no more");
        worker.time_out(error);
        self.0 = None;
        pending().await
    }
}
