//! The linger: a successor waits for the requests of work that may have been cut off, and for no other work.

use std::future::pending;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::time::Duration;

use election_core::{BoxError, Loss, StopReason};
use election_core::{ElectorExt, LeadershipHandle};
use futures::FutureExt;
use tokio::sync::{SetOnce, oneshot};
use tokio::time::{Instant, sleep};

use super::fixture::Fixture;
use super::helpers::{Campaign, HANG_TIMEOUT, candidate, elector, lead};
use super::stalls::assert_not_expired;
use crate::assert_safe;

/// How a leader's work ends.
#[derive(Clone, Copy, Debug)]
enum End {
    Resigned,
    Dropped,
    Closed,
    Stalled,
    LeadReturns,
    LeadDropped,
    WorkerReturns,
    WorkerStops,
    WorkerFails,
    WorkerPanics,
}

/// Returns the time from the end of the work to the election of the successor, and the leader's linger.
async fn handover(fixture: &dyn Fixture, end: End) -> (Duration, Duration) {
    let (first, second) = (fixture.process().await, fixture.process().await);
    let (coordinator, election) = (first.coordinator(), fixture.election(&format!("{end:?}").to_lowercase()));
    let (started, has_started) = oneshot::channel();
    let (mut started, ended) = (Some(started), SetOnce::new());
    let mut work = |leadership: LeadershipHandle| {
        drop(started.take().map(|started| started.send(leadership)));
        ended.wait()
    };
    let leader = async {
        match end {
            End::Resigned | End::Dropped | End::Closed | End::Stalled => {
                let leadership = lead(&*first, &election).await;
                work(leadership.handle()).await;
                match end {
                    End::Resigned => return leadership.resign().await.expect("confirmed"),
                    End::Closed => coordinator.close().await.expect("confirmed"),
                    End::Stalled => leadership.restart_watchdog(Duration::ZERO),
                    _ => return,
                }
                pending().await
            }
            End::LeadReturns | End::LeadDropped => {
                let work = |leadership| {
                    let ended = work(leadership);
                    async move { if matches!(end, End::LeadReturns) { *ended.await } else { pending().await } }
                };
                tokio::select! {
                    led = elector(&*first, &election).lead(candidate("a"), work) => drop(led.expect("led")),
                    _ = ended.wait(), if matches!(end, End::LeadDropped) => {}
                }
            }
            End::WorkerReturns | End::WorkerStops | End::WorkerFails | End::WorkerPanics => {
                let work = |leadership| {
                    let ended = work(leadership);
                    async move {
                        ended.await;
                        match end {
                            End::WorkerReturns => Ok(()),
                            End::WorkerStops => Err(BoxError::from(Loss::Stopped(StopReason::Ended))),
                            End::WorkerPanics => resume_unwind(Box::new("a bug in the work")),
                            _ => Err(BoxError::from("a request has timed out")),
                        }
                    }
                };
                let run = coordinator.worker(election.as_str()).candidate(candidate("a")).run(work);
                drop(AssertUnwindSafe(run).catch_unwind().await);
            }
        }
    };
    let successor = async {
        let leadership = has_started.await.expect("the work starts");
        let waiting = Campaign::queued(fixture, &*second, &election, 2).await;
        // Let a successor that has just joined set its watch.
        sleep(leadership.timing().linger / 4).await;
        assert_not_expired(&leadership);
        let now = Instant::now();
        ended.set(now).expect("set once");
        let next = waiting.wins(HANG_TIMEOUT).await;
        let took = now.elapsed();
        next.resign().await.expect("confirmed");
        (took, leadership.timing().linger)
    };
    tokio::select! {
        never = async { leader.await; pending().await } => never,
        measured = successor => measured,
    }
}

/// Whenever the library ends a leadership whose work has not finished, the successor waits for the linger.
pub async fn a_successor_waits_for_work_that_was_cut_off(fixture: &dyn Fixture) {
    for end in
        [End::Dropped, End::Closed, End::Stalled, End::LeadDropped, End::WorkerFails, End::WorkerPanics]
    {
        let (took, linger) = handover(fixture, end).await;
        // A session that is closed is no longer renewed, so it may expire before a long linger has passed.
        let least = if matches!(end, End::Closed) { linger.min(fixture.ttl() / 2) } else { linger };
        assert_safe!(
            took >= least,
            "{end:?}: the successor led after {took:?}, and the linger is {linger:?}"
        );
    }
}

/// There is no linger after a resignation, or after work that has returned without a failure.
pub async fn a_successor_does_not_wait_for_work_that_has_finished(fixture: &dyn Fixture) {
    for end in [End::Resigned, End::LeadReturns, End::WorkerReturns, End::WorkerStops] {
        // A slow service can delay any single handover.
        for attempt in 1.. {
            let (took, linger) = handover(fixture, end).await;
            if took < linger || linger.is_zero() {
                break;
            }
            assert!(attempt < 4, "TIMING, or it lingers after {end:?}: the handover took {took:?}");
        }
    }
}
