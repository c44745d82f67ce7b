//! Background workers: shutdown and readiness.

use std::time::Duration;

use election_core::{ElectionName, Worker};

use super::fixture::{Fixture, Process};
use super::helpers::{HANG_TIMEOUT, candidate, eventually, lead, setup, within};

async fn ready_worker(process: &dyn Process, election: &ElectionName) -> Worker {
    let worker = process
        .coordinator()
        .worker(election.as_str())
        .candidate(candidate("c"))
        .flag_pause(Duration::ZERO)
        .spawn_flag();
    let worker = worker.expect("a valid name");
    eventually(HANG_TIMEOUT, "readiness", || async { worker.status().is_ready() }).await;
    worker
}

/// A worker's record is gone when `shutdown` returns, so the process may exit immediately. This holds for
/// both leaders and standbys.
pub async fn a_worker_that_has_shut_down_leaves_no_record(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    let leader = ready_worker(&*first, &election).await;
    let standby = ready_worker(&*second, &election).await;
    for (worker, process, left) in [(standby, second, 1), (leader, first, 0)] {
        within(HANG_TIMEOUT, "the shutdown", worker.shutdown()).await.expect("no failure");
        process.crash();
        // The failure is marked "TIMING" because the removal can time out on a host that stalls.
        assert_eq!(
            fixture.records(&election).await,
            left,
            "TIMING, or the shutdown does not wait for the removal"
        );
    }
}

/// A waiting worker is not ready while it cannot reach the service, not even between two attempts.
pub async fn a_standby_is_ready_only_while_it_reaches_the_service(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    let _leader = lead(&*first, &election).await;
    let standby = ready_worker(&*second, &election).await;
    second.sever();
    eventually(fixture.ttl() * 2, "the end of readiness", || async { !standby.status().is_ready() }).await;
    let ready = || {
        eventually(fixture.unreachable_bound() + HANG_TIMEOUT, "readiness", || async {
            standby.status().is_ready()
        })
    };
    assert!(tokio::time::timeout(fixture.prompt(), ready()).await.is_err(), "it is ready in a partition");
    second.heal().await;
    ready().await;
    within(HANG_TIMEOUT, "the shutdown", standby.shutdown()).await.expect("no failure");
}
