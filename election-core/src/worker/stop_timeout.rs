//! How long a [`Worker`](crate::Worker) waits for work that was told to stop, and for guards that outlive the
//! work.
//!
//! The worker cannot resign when the timeout expires, because a thread or the holder of a guard may still act
//! as the leader, and only the exit of the process stops them. The worker therefore fails, which makes the
//! application exit, and keeps the leadership until the exit.

use std::future::pending;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::published::PublishedLeadership;
use super::registry::{Awaited, Phase, Progress, STOP_TIMEOUT};
use super::signals::next_ctrl_c;
use crate::clock::rounded;
use crate::error::{Error, ErrorKind, Operation};
use crate::stop_reason::StopReason;

/// One Ctrl-C can arrive twice within this time: from the terminal, and from a parent that forwards it.
const SAME_CTRL_C: Duration = Duration::from_secs(1);

/// Limits how long a worker waits for the work and the guards of one leadership. Holds `None` if the
/// leadership has no worker, or once the timeout has expired.
pub(super) struct StopTimeout<'a>(Option<Awaited<'a>>);

impl<'a> StopTimeout<'a> {
    pub(super) fn new(worker: Option<&'a Progress>) -> Self {
        Self(worker.map(Progress::awaited))
    }

    /// Runs the stop timeout for work that was told to stop. During a step-down, the timeout starts only if a
    /// shutdown begins. A slow step-down needs no limit, because this process keeps doing the leader's work
    /// in the meantime.
    pub(super) async fn for_work(&mut self, leadership: &PublishedLeadership, why: StopReason) -> ! {
        if let (Some(Awaited(worker)), StopReason::StepDown(_)) = (&self.0, why) {
            worker.reached(Phase::Stopping).await;
        }
        let remedy = "Make the work return when `leadership.check()` fails, and do its waiting in `leadership.sleep` \
                      or `leadership.idle`";
        self.run(leadership, "the work has not returned", remedy).await
    }

    /// Runs the stop timeout for the remaining guards. It applies regardless of why the work ended, because
    /// no process does the work while the guards delay the resignation.
    pub(super) async fn for_guards(&mut self, leadership: &PublishedLeadership) -> ! {
        self.run(leadership, "a leadership guard is still held", "Drop each guard after its action").await
    }

    async fn run(&mut self, leadership: &PublishedLeadership, fault: &str, remedy: &str) -> ! {
        let Some(Awaited(worker)) = self.0 else { pending().await };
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
                "{fault} after {:?} of waiting, so no other process can lead until this process exits (use \
                 `std::process::exit` if a thread hangs). {remedy}. If stopping needs more than {STOP_TIMEOUT:?}, \
                 pass the required time to `restart_watchdog`, whose timeout is added to this limit",
                rounded(began.elapsed())
            ));
        leadership.keep();
        tracing::error!(election = %handle.election(), %error, "the worker has failed and will not campaign again");
        worker.time_out(error);
        self.0 = None;
        pending().await
    }
}
