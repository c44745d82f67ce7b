use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use election_conformance::{assert_lost, assert_safe};
use tokio::sync::oneshot;
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, sleep, timeout};

use super::*;
use crate::clock::TokioClock;
use crate::coordinator::Coordinator;
use crate::memory::Service;
use crate::session::deadline::Loss;
use crate::stop_reason::StopReason;
use crate::worker::failure::Failure;
use crate::{BoxError, Error, ErrorKind, Leader, LeadershipGuard, memory};

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn work_is_dropped_at_once_when_the_coordinator_is_closed() {
    is_dropped_within(SECOND, pending()).await;
}

/// Work that is always ready, such as draining a queue that never empties.
async fn always_ready() {
    loop {
        consume_budget().await;
    }
}

#[tokio::test]
async fn always_ready_work_is_dropped_too() {
    // This test runs in real time, so allow for a busy machine.
    is_dropped_within(10 * SECOND, always_ready()).await;
}

#[tokio::test]
async fn always_ready_work_does_not_starve_cancelled() {
    let coordinator = Service::default().connect();
    let leadership = coordinator.elector("e").unwrap().campaign(Candidate::new("a").unwrap()).await.unwrap();
    let handle = leadership.handle();
    tokio::spawn(async move { coordinator.close().await });
    tokio::select! {
        biased;
        () = always_ready() => {}
        loss = handle.cancelled() => assert_eq!(loss, Loss::Closed),
    }
}

/// The work is always ready, as any work may be after a pause of its process.
#[tokio::test]
async fn work_is_not_polled_after_the_leadership_ends() {
    let coordinator = Service::default().connect();
    let elector = coordinator.elector("e").unwrap();
    let (sender, receiver) = oneshot::channel();
    let work = |leadership: LeadershipHandle| async move {
        let _ = sender.send(());
        loop {
            assert_eq!(leadership.check(), Ok(leadership.token()));
            tokio::task::yield_now().await;
        }
    };
    let leading = tokio::spawn(async move { elector.lead(Candidate::new("a").unwrap(), work).await });
    receiver.await.unwrap();
    coordinator.close().await.unwrap();
    let ended: Result<()> = leading.await.unwrap();
    assert_eq!(ended.unwrap_err().kind(), ErrorKind::Closed);
}

async fn is_dropped_within(bound: Duration, work: impl Future<Output = ()> + Send + 'static) {
    // Use a TTL so long that neither a renewal nor the deadline can be what ends the work.
    let ttl = 60 * bound;
    let service = Service::builder().ttl(ttl).clock(TokioClock::default()).build().unwrap();
    let coordinator = service.connect();
    let elector = coordinator.elector("e").unwrap();
    let (sender, receiver) = oneshot::channel();
    let leading = tokio::spawn(async move {
        let work = |leadership: LeadershipHandle| {
            let _ = sender.send(leadership);
            work
        };
        elector.lead(Candidate::new("a").unwrap(), work).await
    });
    let leadership = receiver.await.unwrap();
    let closed = Instant::now();
    // Close in the background, because `close` returns only after the safety margin.
    tokio::spawn(async move { coordinator.close().await });
    let error = leading.await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Closed);
    assert_lost(leadership.check(), Loss::Closed);
    assert!(closed.elapsed() < bound, "it kept running for {:?}", closed.elapsed());
}

/// Returns two simulated processes that share a service on tokio's clock.
fn two_processes() -> (Coordinator, Coordinator) {
    let service = Service::builder().clock(TokioClock::default()).build().unwrap();
    (service.connect(), service.connect())
}

fn candidate(id: &str) -> Candidate {
    Candidate::new(id).unwrap()
}

/// Works in one-second units, and logs its start and end.
async fn units(leadership: LeadershipHandle, log: Arc<Mutex<Vec<&'static str>>>) -> Result<()> {
    log.lock().unwrap().push("begins");
    while leadership.check().is_ok() {
        sleep(Duration::from_secs(1)).await;
    }
    log.lock().unwrap().push("has finished its unit");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn at_a_shutdown_the_leader_finishes_its_unit_and_hands_over() {
    let (first, second) = two_processes();
    let waits = second.elector("e").unwrap();
    let log = Arc::new(Mutex::new(Vec::new()));
    let (work, next) = (log.clone(), log.clone());
    let worker = first
        .worker("e")
        .candidate(candidate("a"))
        .stop_on(sleep(Duration::from_millis(2500)))
        .run(|leadership| units(leadership, work.clone()));
    let successor = async {
        sleep(Duration::from_millis(100)).await;
        let leadership = waits.campaign(candidate("b")).await.unwrap();
        next.lock().unwrap().push("the next one leads");
        leadership
    };
    let began = Instant::now();
    let (ended, _leadership) = tokio::join!(worker, successor);
    ended.unwrap();
    assert_eq!(*log.lock().unwrap(), ["begins", "has finished its unit", "the next one leads"]);
    assert!(began.elapsed() < Duration::from_millis(3100), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_waits_leaves_the_queue_at_a_shutdown() {
    let (first, second) = two_processes();
    let leadership = first.elector("e").unwrap().campaign(candidate("a")).await.unwrap();
    let waits = second.elector("e").unwrap();
    let work = |_| async { panic!("it never leads") as Result<()> };
    second
        .worker("e")
        .candidate(candidate("b"))
        .stop_on(sleep(Duration::from_secs(1)))
        .run(work)
        .await
        .unwrap();
    leadership.resign().await.unwrap();
    assert_eq!(waits.leader().await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn a_worker_leads_again_after_a_loss_and_after_a_failure() {
    let (process, _) = two_processes();
    let mut turns = 0;
    let (done, shutdown) = oneshot::channel();
    let mut done = Some(done);
    let work = |leadership: LeadershipHandle| {
        turns += 1;
        let (turn, process, done) = (turns, process.clone(), (turns == 3).then(|| done.take()).flatten());
        async move {
            match turn {
                1 => Err("the disk is full"),
                2 => {
                    assert!(memory::expire(&process));
                    pending().await
                }
                _ => {
                    done.unwrap().send(()).unwrap();
                    assert_eq!(leadership.cancelled().await, Loss::Stopped(StopReason::Shutdown));
                    Ok(())
                }
            }
        }
    };
    process.worker("e").candidate(candidate("a")).stop_on(shutdown).run(work).await.unwrap();
    assert_eq!(turns, 3);
}

#[tokio::test(start_paused = true)]
async fn a_request_that_acts_as_the_leader_ends_before_the_next_one_leads() {
    let (first, second) = two_processes();
    let waits = second.elector("e").unwrap();
    let work = |leadership: LeadershipHandle| async move {
        leadership.cancelled().await;
        Ok::<_, Error>(())
    };
    let worker = first.worker("e").candidate(candidate("a")).stop_on(sleep(SECOND)).spawn(work).unwrap();
    let status = worker.status();
    assert_safe!(!status.is_leader());
    let request = async {
        sleep(Duration::from_millis(500)).await;
        let leadership = status.leadership().expect("it leads");
        sleep(Duration::from_secs(2)).await;
        assert_safe!(leadership.check().is_err() && status.leadership().is_none(), "it shuts down");
        assert_eq!(
            waits.leader().await.unwrap().unwrap().id,
            "a",
            "SAFETY BROKEN: it has resigned in the middle of a request"
        );
    };
    let (ended, ()) = tokio::join!(worker.join(), request);
    ended.unwrap();
    let _ = waits.campaign(candidate("b")).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn try_campaign_wins_only_a_vacant_election_and_leaves_no_record() {
    let (first, second) = two_processes();
    let (one, other) = (first.elector("e").unwrap(), second.elector("e").unwrap());
    let leadership = one.try_campaign(candidate("a")).await.unwrap().expect("nobody leads");
    assert!(other.try_campaign(candidate("b")).await.unwrap().is_none());
    leadership.resign().await.unwrap();
    assert_eq!(one.leader().await.unwrap(), None);
    let (one, other) = tokio::join!(one.try_campaign(candidate("a")), other.try_campaign(candidate("b")));
    assert!(one.unwrap().is_some() != other.unwrap().is_some(), "exactly one wins");
}

#[tokio::test(start_paused = true)]
async fn a_request_finishes_at_a_shutdown_and_is_dropped_at_a_loss() {
    for lost in [false, true] {
        let (process, _) = two_processes();
        let work = |leadership: LeadershipHandle| async move {
            leadership.cancelled().await;
            Ok::<_, Error>(())
        };
        let (shut_down, shutdown) = oneshot::channel();
        let worker = process.worker("e").candidate(candidate("a")).stop_on(shutdown).spawn(work).unwrap();
        let status = worker.status();
        let request = async {
            sleep(Duration::from_millis(1)).await;
            let leadership = status.leadership().expect("it leads");
            let (done, ()) = tokio::join!(leadership.run_until_lost(sleep(Duration::from_secs(1))), async {
                if lost {
                    assert!(memory::expire(&process));
                }
                shut_down.send(()).unwrap();
            });
            assert_eq!(
                done.map_err(|error| error.kind()),
                if lost { Err(ErrorKind::SessionLost) } else { Ok(()) }
            );
        };
        let (ended, ()) = tokio::join!(worker.join(), request);
        assert_eq!(ended.map_err(|error| error.kind()).err(), lost.then_some(ErrorKind::SessionLost));
    }
}

#[cfg(feature = "tokio-util")]
#[tokio::test(start_paused = true)]
async fn a_cancellation_token_ends_with_the_leadership_or_at_a_shutdown() {
    let (process, _) = two_processes();
    let elector = process.elector("e").unwrap();
    let leadership = elector.campaign(candidate("a")).await.unwrap();
    let (token, another) = (leadership.cancellation_token(), leadership.cancellation_token());
    another.cancel();
    sleep(Duration::from_millis(1)).await;
    assert!(!token.is_cancelled() && leadership.check().is_ok());
    assert!(memory::expire(&process));
    token.cancelled().await;
    assert!(leadership.cancellation_token().is_cancelled(), "also when it is created after the loss");

    let work = |leadership: LeadershipHandle| async move {
        leadership.cancellation_token().cancelled().await;
        Ok::<_, Error>(())
    };
    process
        .worker("e")
        .candidate(candidate("a"))
        .stop_on(sleep(Duration::from_secs(1)))
        .run(work)
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_value_can_be_changed_during_a_shutdown() {
    let (process, _) = two_processes();
    let elector = process.elector("e").unwrap();
    let changed = Mutex::new(None);
    let work = async |leadership: LeadershipHandle| {
        leadership.cancelled().await;
        leadership.set_value("draining").await?;
        let leader = elector.leader().await?;
        *changed.lock().unwrap() = leader.map(|leader| leader.value);
        Ok::<_, Error>(())
    };
    process.worker("e").candidate(candidate("a")).stop_on(sleep(SECOND)).run(work).await.unwrap();
    assert_eq!(changed.into_inner().unwrap().unwrap(), "draining");
}

/// Panics unless the guard's checks fail, and `successor` is elected only once the guard is dropped.
async fn hands_over_after(guard: LeadershipGuard, successor: &dyn Elector) {
    assert_lost(guard.check(), Loss::Stopped(StopReason::Ended));
    let mut campaign = successor.campaign(candidate("b"));
    assert_safe!(
        timeout(SECOND * 60, &mut campaign).await.is_err(),
        "SAFETY BROKEN: it has resigned in the middle of a request"
    );
    drop(guard);
    drop(timeout(SECOND / 100, campaign).await.unwrap().unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_dropped_worker_resigns_after_its_guards() {
    let (first, second) = two_processes();
    let worker = first.spawn("e", |_| pending::<Result<()>>()).unwrap();
    let status = worker.status();
    sleep(SECOND).await;
    let guard = status.leadership().expect("it leads");
    drop(worker);
    assert_safe!(!status.is_leader());
    hands_over_after(guard, &*second.elector("e").unwrap()).await;
}

async fn panics_after_a_second(_: LeadershipHandle) -> Result<()> {
    sleep(SECOND).await;
    panic!("a bug in the work")
}

#[tokio::test(start_paused = true)]
async fn a_worker_whose_work_panics_resigns_after_its_guards() {
    let (first, second) = two_processes();
    let worker = first.spawn("e", panics_after_a_second).unwrap();
    sleep(SECOND / 2).await;
    let guard = worker.status().leadership().expect("it leads");
    sleep(SECOND).await;
    hands_over_after(guard, &*second.elector("e").unwrap()).await;
    // Do not shut the worker down. The backoff is random, so the shutdown could coincide with a later run of
    // the work, whose panic the worker would then return as its error.
    assert!(worker.status().is_ready(), "the worker has ended");
}

#[tokio::test(start_paused = true)]
async fn a_worker_campaigns_again_after_a_panic_and_backs_off() {
    let (process, _) = two_processes();
    let mut turns = 0;
    let work = |_| {
        turns += 1;
        assert!(turns % 2 == 0, "a bug in the closure");
        async { panic!("a bug in the future") as Result<()> }
    };
    process.worker("e").candidate(candidate("a")).stop_on(sleep(SECOND * 3)).run(work).await.unwrap();
    assert!((5..=6).contains(&turns), "{turns}");
}

#[tokio::test(start_paused = true)]
async fn lead_resigns_after_its_guards_and_then_passes_a_panic_on() {
    let (first, second) = two_processes();
    let elector = first.elector("e").unwrap();
    let (sender, guard) = oneshot::channel();
    let leading = tokio::spawn(elector.lead(candidate("a"), |leadership| {
        sender.send(leadership.guard().unwrap()).unwrap();
        panics_after_a_second(leadership)
    }));
    let guard = guard.await.unwrap();
    sleep(SECOND / 2).await;
    sleep(SECOND).await;
    assert!(!leading.is_finished());
    hands_over_after(guard, &*second.elector("e").unwrap()).await;
    assert_eq!(
        Failure::of_panic(&*leading.await.unwrap_err().into_panic()).to_string(),
        "the work panicked: a bug in the work"
    );
}

#[tokio::test(start_paused = true)]
async fn lead_returns_a_loss_that_has_stopped_a_guarded_task() {
    let (process, _) = two_processes();
    let work = |leadership: LeadershipHandle| {
        let (guard, process) = (leadership.guard().unwrap(), process.clone());
        tokio::spawn(async move {
            sleep(SECOND).await;
            memory::sever(&process);
            guard.ended().await
        });
        async {}
    };
    let led = process.elector("e").unwrap().lead(candidate("a"), work).await;
    assert_eq!(led.map_err(|error| error.kind()), Err(ErrorKind::SessionLost));
}

#[tokio::test(start_paused = true)]
async fn a_dropped_lead_resigns_after_its_guards() {
    let (first, second) = two_processes();
    let (sender, guard) = oneshot::channel();
    let leading = tokio::spawn(first.elector("e").unwrap().lead(candidate("a"), |leadership| {
        sender.send(leadership.guard().unwrap()).unwrap();
        pending::<()>()
    }));
    let guard = guard.await.unwrap();
    leading.abort();
    leading.await.unwrap_err();
    hands_over_after(guard, &*second.elector("e").unwrap()).await;
}

#[tokio::test(start_paused = true)]
async fn closing_stops_the_guards_of_lead_and_waits_for_them() {
    for is_lead_dropped in [false, true] {
        let (first, second) = two_processes();
        let (sender, guard) = oneshot::channel();
        let leading = tokio::spawn(first.elector("e").unwrap().lead(candidate("a"), |leadership| {
            sender.send(leadership.guard().unwrap()).unwrap();
            pending::<()>()
        }));
        let guard = guard.await.unwrap();
        if is_lead_dropped {
            leading.abort();
        }
        let closing = tokio::spawn(async move { first.close().await });
        assert!(matches!(guard.cancelled().await, Loss::Stopped(_)));
        let successor = second.elector("e").unwrap();
        let mut campaign = successor.campaign(candidate("b"));
        assert_safe!(
            timeout(SECOND * 60, &mut campaign).await.is_err(),
            "it has closed in the middle of a request"
        );
        drop(guard);
        closing.await.unwrap().unwrap();
        drop(timeout(SECOND, campaign).await.unwrap().unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn no_guard_is_issued_that_could_not_delay_the_resignation() {
    let (process, _) = two_processes();
    let elector = process.elector("e").unwrap();
    let ended = elector.lead(candidate("a"), async |leadership| leadership).await.unwrap();
    assert!(ended.guard().is_err());

    let leadership = elector.campaign(candidate("a")).await.unwrap();
    let error = leadership.guard().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidConfig);
    assert!(error.to_string().contains("use `lead` or a worker"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_status_recognises_its_own_record_and_its_own_value() {
    let (process, _) = two_processes();
    let stranger = |value| Leader::new("a", value, crate::FencingToken::new(u64::MAX));
    let anonymous = process.worker("other").spawn_flag().unwrap();
    assert!(!anonymous.status().is_self(&stranger("")));

    let worker =
        process.worker("e").candidate(candidate("a").with_value("here").unwrap()).spawn_flag().unwrap();
    let status = worker.status();
    assert!(worker.first_verdict().await);
    status.leadership().unwrap().set_value("moved").await.unwrap();
    let own = worker.elector().leader().await.unwrap().unwrap();
    worker.shutdown().await.unwrap();
    assert!(status.is_self(&own) && status.is_self(&stranger("here")));
    assert!(!status.is_self(&stranger("there")));
}

#[tokio::test(start_paused = true)]
async fn a_failure_during_the_shutdown_is_logged_and_returned_but_a_propagated_stop_is_not() {
    #[derive(Debug, thiserror::Error)]
    #[error("cannot go on")]
    struct Wrapped(#[source] BoxError);

    for (end, says) in [
        ("stop", None),
        ("flush", Some("cannot go on: disk full")),
        ("outage", Some("leadership was lost")),
        ("panic", Some("a bug")),
    ] {
        crate::util::test_log::start();
        let service = &Service::builder().clock(TokioClock::new()).build().unwrap();
        let process = service.connect();
        let work = |leadership: LeadershipHandle| async move {
            match (leadership.cancelled().await, end) {
                (loss, "stop") => Err(Wrapped(loss.into())),
                (_, "outage") => {
                    service.stop();
                    leadership.save_checkpoint("last").await.map_err(|error| Wrapped(error.into()))
                }
                (_, "flush") => Err(Wrapped("disk full".into())),
                _ => panic!("a bug"),
            }
        };
        let shutdown = sleep(SECOND);
        let led =
            process.worker("e").candidate(Candidate::new("a").unwrap()).stop_on(shutdown).run(work).await;
        match says {
            None => led.unwrap(),
            Some(says) => {
                assert!(led.unwrap_err().to_string().contains(says));
                crate::util::test_log::assert_logged(says);
            }
        }
    }
}
