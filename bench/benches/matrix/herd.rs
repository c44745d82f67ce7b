//! Handover with a long queue: the time from `resign` until the next candidate leads. The old leader then queues again.
//! The time must not depend on the queue's length, and only the next candidate may be woken (no herd effect).
//!
//! Neighbours in the queue are on different sessions, because a process can take shortcuts within its own session.

use std::time::Duration;

use anyhow::Result;
use bench::environment::{Environment, settings};
use bench::handover::{Pair, wait_for_queue};
use bench::suite::{Figure, Suite};
use tokio::time::sleep;

/// The pause between handovers, so that the old leader's request to rejoin the queue does not overlap the
/// next handover.
const REST: Duration = Duration::from_millis(10);

pub(crate) fn herd(suite: &mut Suite) {
    // Skip backends that poll, where this benchmark would only measure the poll interval.
    for setting in settings(&suite.servers()).into_iter().filter(|setting| !setting.polls()) {
        let environment = suite.environment(setting, true);
        for &queue in suite.cases(&[10, 100, 1000]) {
            if !setting.is_measured_with(queue) {
                continue;
            }
            let mut figure = Figure::new(setting, queue);
            figure.samples = 20;
            suite.compare_with_raw_pushes(&environment, REST);
            suite.measure_each(
                &figure,
                async || gather(environment.get().await?, queue).await,
                async |herd| Ok(herd.hand_over(REST).await?.latency()),
            );
        }
    }
}

/// Starts a leader and `queue` waiting candidates.
async fn gather(environment: &Environment, queue: usize) -> Result<Pair> {
    // Use a separate election for each case, because the previous case may still be withdrawing its
    // candidates.
    let election = format!("herd-{queue}");
    let (local, remote) = (environment.local().await?, environment.remote().await?);
    let mut herd = Pair::start([local.elector(&election)?, remote.elector(&election)?]).await?;
    for _ in 1..queue {
        // Stagger the campaigns. etcd scans the queue to find each candidate's predecessor, so on a slow
        // machine the last of a thousand simultaneous campaigns would time out.
        sleep(Duration::from_millis(1)).await;
        herd.queue_again();
    }
    wait_for_queue(&local, &election, queue + 1).await?;
    Ok(herd)
}
