//! How long a worker waits for work that was told to stop, and for the guards that outlast it.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::clock::rounded;
use crate::failure::BoxError;
use crate::leadership::LeadershipHandle;

/// How long work may take to stop, in addition to the longest timeout of its watchdog. So work without one is dropped
/// before Kubernetes kills its pod, after 30 s.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// The timeout of the watchdog that limits the wait for guards, unless the application has set one.
pub(super) const GUARD_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs `work`. Drops it and fails if it outlasts its stop by the stop timeout.
///
/// That happens in the work's own task, so the worker never resigns while the work blocks that task.
pub(crate) async fn with_stop_timeout<E: Into<BoxError>>(
    work: impl Future<Output = Result<(), E>>,
    leadership: LeadershipHandle,
) -> Result<(), BoxError> {
    let _guards = WatchdogOnDrop(&leadership);
    let timeout = tokio::select! {
        // The work is polled last, because it may use up the task's budget.
        biased;
        timeout = timed_out(&leadership) => rounded(timeout),
        returned = work => return returned.map_err(Into::into),
    };
    // It may have just sent a request.
    sleep(leadership.timing().margin).await;
    Err(format!(
        "it was dropped {timeout:?} after the request to stop: return when leadership.check() fails, and wait with \
         leadership.sleep or leadership.idle. If stopping takes longer, pass all of that time to leadership.restart_watchdog"
    )
    .into())
}

/// Waits for the stop, and then for the stop timeout, which it returns. The work can still lengthen that meanwhile.
async fn timed_out(leadership: &LeadershipHandle) -> Duration {
    leadership.lost().await;
    let stopped = Instant::now();
    loop {
        let timeout = STOP_TIMEOUT.saturating_add(leadership.longest_watchdog());
        match timeout.saturating_sub(stopped.elapsed()) {
            Duration::ZERO => return timeout,
            left => sleep(left).await,
        }
    }
}

/// Puts the guards under a watchdog, however the work ends.
struct WatchdogOnDrop<'a>(&'a LeadershipHandle);

impl Drop for WatchdogOnDrop<'_> {
    fn drop(&mut self) {
        self.0.start_watchdog(GUARD_TIMEOUT);
    }
}
