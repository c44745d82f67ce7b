use std::future::pending;
use std::time::Duration;

use election_conformance::assert_lost;
use futures::FutureExt;
use tokio::time::{Instant, sleep, timeout};

use crate::clock::TokioClock;
use crate::memory::Service;
use crate::{Candidate, Coordinator, Leadership, LeadershipHandle, Loss, memory};

const SECOND: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(30);
const HOUR: Duration = Duration::from_hours(1);

fn process() -> Coordinator {
    Service::builder().ttl(HOUR).clock(TokioClock::default()).build().unwrap().connect()
}

async fn lead(process: &Coordinator) -> Leadership {
    process.elector("e").unwrap().campaign(Candidate::new("a").unwrap()).await.unwrap()
}

async fn stalls_after(leadership: &LeadershipHandle, seconds: u64) {
    let began = Instant::now();
    assert_eq!(timeout(HOUR * 10, leadership.cancelled()).await, Ok(Loss::Stalled));
    assert_eq!(began.elapsed().as_secs(), seconds);
}

#[tokio::test(start_paused = true)]
async fn an_hourly_job_runs_once_an_hour_and_a_shutdown_does_not_wait_for_it() {
    let process = process();
    let began = Instant::now();
    let runs = std::sync::Mutex::new(Vec::new());
    let work = async |leadership: LeadershipHandle| -> Result<(), Loss> {
        loop {
            leadership.restart_watchdog(TIMEOUT);
            runs.lock().unwrap().push(began.elapsed().as_secs());
            leadership.sleep(HOUR).await?;
        }
    };
    process
        .worker("e")
        .candidate(Candidate::new("a").unwrap())
        .stop_on(sleep(HOUR * 5 / 2))
        .run(work)
        .await
        .unwrap();
    assert_eq!(*runs.lock().unwrap(), [0, 3600, 7200]);
    assert_eq!(began.elapsed().as_secs(), 9000);
}

#[tokio::test(start_paused = true)]
async fn a_wait_ends_with_the_leadership() {
    let process = process();
    let leadership = lead(&process).await;
    let expire = async {
        sleep(SECOND).await;
        assert!(memory::expire(&process));
    };
    let (slept, idled, ()) = tokio::join!(leadership.sleep(HOUR), leadership.idle(pending::<()>()), expire);
    assert_eq!([slept, idled], [Err(Loss::SessionExpired); 2]);
    assert_eq!(leadership.idle(async {}).await, Err(Loss::SessionExpired));
}

#[tokio::test(start_paused = true)]
async fn after_a_wait_the_watchdog_has_the_time_that_was_left() {
    let process = process();
    let leadership = lead(&process).await;
    leadership.restart_watchdog(TIMEOUT);
    sleep(SECOND * 10).await;
    leadership.sleep(HOUR).await.unwrap();
    leadership.idle(sleep(HOUR)).await.unwrap();
    timeout(HOUR, leadership.sleep(Duration::MAX)).await.unwrap_err();
    stalls_after(&leadership, 20).await;
}

#[tokio::test(start_paused = true)]
async fn tasks_that_wait_do_not_hide_the_hang_of_another() {
    let process = process();
    let leadership = lead(&process).await;
    let [hangs, polls, waits] = [(); 3].map(|()| leadership.handle());
    hangs.restart_watchdog(TIMEOUT);
    hangs.sleep(HOUR).await.unwrap();
    waits.restart_watchdog(TIMEOUT);
    tokio::spawn(async move { while polls.sleep(SECOND).await.is_ok() {} });
    tokio::spawn(async move { waits.idle(pending::<()>()).await });
    stalls_after(&leadership, 30).await;
}

#[tokio::test(start_paused = true)]
async fn the_watchdog_is_paused_once_all_handles_wait_or_are_dropped() {
    let process = process();
    let leadership = lead(&process).await;
    let [waits, ends] = [(); 2].map(|()| leadership.handle());
    for handle in [&leadership, &waits, &ends] {
        handle.restart_watchdog(TIMEOUT);
    }
    tokio::spawn(async move { waits.sleep(HOUR).await });
    tokio::spawn(sleep(SECOND * 10).map(|()| drop(ends)));
    leadership.sleep(HOUR * 2).await.unwrap();
    stalls_after(&leadership, 20).await;
}

/// Simulates a blocked runtime, which never polls the sleeping task again.
#[tokio::test(start_paused = true)]
async fn a_sleep_that_is_never_polled_again_is_a_hang() {
    let process = process();
    let leadership = lead(&process).await;
    leadership.restart_watchdog(TIMEOUT);
    let mut sleeping = Box::pin(leadership.sleep(HOUR));
    assert!((&mut sleeping).now_or_never().is_none());
    stalls_after(&leadership, 3630).await;
}

#[tokio::test(start_paused = true)]
async fn an_idle_wait_lasts_for_many_ttls_but_is_a_hang_if_it_is_never_polled_again() {
    let process = process();
    let leadership = lead(&process).await;
    leadership.restart_watchdog(TIMEOUT);
    leadership.idle(sleep(HOUR * 5)).await.unwrap();
    let mut idling = Box::pin(leadership.idle(pending::<()>()));
    assert!((&mut idling).now_or_never().is_none());
    stalls_after(&leadership, 3630).await;
}

/// Simulates the "elected" log line blocking on a full pipe.
#[tokio::test(flavor = "multi_thread")]
async fn a_step_that_blocks_before_the_work_gives_the_next_candidate_its_turn() {
    let service = Service::builder().ttl(SECOND).build().unwrap();
    let leadership = lead(&service.connect()).await;
    leadership.under_watchdog(|| ());
    assert!(leadership.claim.update_watchdog(|watchdog| watchdog.timeout().is_none()));
    let (elected, is_elected) = std::sync::mpsc::channel();
    tokio::spawn(async move { elected.send(lead(&service.connect()).await) });
    leadership.under_watchdog(|| drop(is_elected.recv_timeout(TIMEOUT).unwrap()));
    assert_lost(leadership.check(), Loss::Stalled);
}

#[tokio::test(start_paused = true)]
async fn a_wait_does_not_revive_a_stalled_leadership() {
    let process = process();
    let leadership = lead(&process).await;
    leadership.restart_watchdog(Duration::ZERO);
    assert_eq!(leadership.sleep(SECOND).await, Err(Loss::Stalled));
}
