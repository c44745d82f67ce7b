//! Tests of whether a tick counts as finished when a shutdown, a transfer or an outage occurs during the
//! tick.

use election_conformance::assert_safe;
use election_core::{StopReason, memory};

use super::*;

#[tokio::test(start_paused = true)]
async fn a_tick_that_ends_within_the_drain_time_has_finished_and_is_the_last() {
    for by_transfer in [false, true] {
        let world = World::new();
        let first = world.start(world.job("@every 10s"), check_for_20s);
        world.until(22).await;
        let _second = world.start(world.job("@every 10s"), async |_| Err("the second"));
        world.until(23).await;
        if by_transfer {
            first.coordinator.transfer(ELECTION, None, secs(30)).await.unwrap();
        } else {
            first.stop().await;
        }
        sleep(Duration::from_millis(100)).await;
        assert_eq!((world.ticks(), world.times()), (vec![10, 30], vec![10, 30]));
        assert_eq!(world.state().await.outcome(at(10)), Some(Outcome::Finished));
        assert_logged("attempt=1 error=the second");
    }
}

#[tokio::test(start_paused = true)]
async fn work_that_succeeds_has_finished_unless_it_was_told_to_stop() {
    for call in ["none", "save", "complete", "check", "lost", "valid_until", "sleep", "step_down"] {
        let world = World::new();
        let first = world.start(world.job(MINUTELY), move |run| async move {
            sleep(secs(20)).await;
            match call {
                "save" => run.save_cursor("saved").await.unwrap(),
                "complete" => run.cancelled().map(|_| run.complete()).await,
                "check" => _ = run.check(),
                "lost" => _ = run.cancelled().await,
                "valid_until" => _ = run.leadership().clone().valid_until(),
                "sleep" => _ = run.sleep(secs(1)).await,
                "step_down" => _ = run.leadership().step_down_requested().await,
                _ => {}
            }
            Ok(())
        });
        world.until(61).await;
        let _second = world.start(world.job(MINUTELY), succeed);
        world.until(62).await;
        first.coordinator.transfer(ELECTION, None, secs(30)).await.unwrap();
        world.until(110).await;
        let attempts = if ["none", "save", "complete"].contains(&call) { 1 } else { 2 };
        assert_eq!(world.last().await, (at(60), Outcome::Finished, attempts), "{call}");
    }
}

/// A health probe, a request handler or a log statement may read the leadership status at any time.
#[tokio::test(start_paused = true)]
async fn a_look_at_the_leadership_by_another_task_repeats_no_tick() {
    let world = World::new();
    let first = world.start(world.job(MINUTELY), take_20s);
    let status = first.status();
    world.until(61).await;
    let guard = status.leadership().unwrap();
    let _second = world.start(world.job(MINUTELY), succeed);
    let probe = async {
        world.until(62).await;
        assert!(status.is_leader() && guard.check().is_ok(), "the tick may need its guards during the drain");
        // The drain time is over, and the work still runs.
        world.until(75).await;
        assert_safe!(!status.is_leader() && status.leadership().is_none());
        assert_eq!(guard.cancelled().await, Loss::Stopped(StopReason::Shutdown));
        assert_safe!(guard.check().is_err());
        assert!(guard.ignoring_stop().check().is_ok());
        drop(guard);
    };
    tokio::join!(first.stop(), probe);
    world.until(110).await;
    assert_eq!((world.ticks(), world.last().await), (vec![60], (at(60), Outcome::Finished, 1)));
}

#[tokio::test(start_paused = true)]
async fn a_task_that_an_attempt_has_left_behind_is_stopped_and_repeats_no_later_tick() {
    let world = World::new();
    let (left, mut stopped) = tokio::sync::mpsc::unbounded_channel();
    let first = world.start(world.job(MINUTELY), move |run: Run| {
        let (left, leadership) = (left.clone(), run.leadership().clone());
        if run.tick() == at(60) {
            tokio::spawn(async move {
                left.send(leadership.cancelled().await).unwrap();
                loop {
                    sleep(secs(1)).await;
                    assert_safe!(leadership.check().is_err());
                }
            });
        }
        take_20s(run)
    });
    world.until(121).await;
    assert_eq!(stopped.try_recv(), Ok(Loss::Stopped(StopReason::Ended)));
    let _second = world.start(world.job(MINUTELY), succeed);
    first.stop().await;
    world.until(170).await;
    assert_eq!((world.ticks(), world.last().await), (vec![60, 120], (at(120), Outcome::Finished, 1)));
}

#[tokio::test(start_paused = true)]
async fn a_stop_that_is_passed_on_is_no_failure_but_a_timeout_is() {
    async fn work(run: Run, checks: bool) -> Result<()> {
        if checks {
            sleep(secs(20)).await;
            run.check()?;
        } else {
            run.sleep(secs(20)).await?;
        }
        Ok(())
    }

    for checks in [false, true] {
        for (timeout, outcome) in [(30, Outcome::Started), (5, Outcome::Failed)] {
            let world = World::new();
            let job = world.job(MINUTELY).attempts(1).timeout(secs(timeout)).grace(secs(30));
            let host = world.spawn(job, async move |job, told| {
                job.candidate(candidate()).stop_on(told).run(move |run| work(run, checks)).await
            });
            world.until(61).await;
            host.stop().await;
            assert_eq!(world.last().await, (at(60), outcome, 1));
            let log = test_log::text();
            for words in ["the leader's work failed", "exceeded its timeout"] {
                assert_eq!(log.contains(words), outcome == Outcome::Failed, "{log}");
            }
            assert!(!log.contains("campaign again"), "{log}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn after_the_drain_time_the_work_is_stopped_and_the_successor_repeats_it() {
    let world = World::new();
    let first = world.start(world.job(MINUTELY), check_for_20s);
    world.until(65).await;
    let _second = world.start(world.job(MINUTELY), succeed);
    first.stop().await;
    world.until(110).await;
    assert_eq!((world.times(), world.last().await), (vec![60, 76], (at(60), Outcome::Finished, 2)));
}

#[tokio::test(start_paused = true)]
async fn an_outcome_that_could_not_be_saved_is_saved_by_the_next_leadership() {
    for (done, gaps) in [(Ok(()), vec![]), (Err("no"), vec![(60, 60, Reason::Error)])] {
        let world = World::new();
        let _host = world.start(world.job(MINUTELY).attempts(1), move |_| sleep(secs(1)).map(move |()| done));
        world.until(60).await;
        world.service.stop();
        world.until(70).await;
        world.service.start();
        world.until(110).await;
        assert_eq!((world.ticks(), world.gaps().await), (vec![60], gaps));
        assert_eq!(world.state().await.last_success, done.ok().map(|()| at(60)));
    }
}

#[tokio::test(start_paused = true)]
async fn an_unsaved_success_does_not_stand_for_the_attempt_of_another_host() {
    let world = World::new();
    let first = world.start(world.job(MINUTELY), |_| sleep(secs(1)).map(Ok));
    world.until(60).await;
    memory::sever(&first.coordinator);
    let second = world.start(world.job(MINUTELY), take_20s);
    world.until(70).await;
    second.crash();
    memory::heal(&first.coordinator);
    world.until(110).await;
    assert_eq!(world.last().await, (at(60), Outcome::Finished, 3));
}

#[tokio::test(start_paused = true)]
async fn a_tick_that_is_always_stopped_fails_unless_it_advances_its_cursor() {
    for (advances, ticks) in [(false, [0, 0, 0, 0, 0, 300, 300]), (true, [0; 7])] {
        let world = World::new();
        for minute in 0..7 {
            world.until(minute * 60).await;
            let pod = world.start_once(world.job(MINUTELY), move |run| async move {
                run.save_cursor(if advances { minute.to_string() } else { String::new() }).await.unwrap();
                check_for_20s(run).await
            });
            sleep(secs(1)).await;
            pod.try_stop().await.unwrap_err();
        }
        assert_eq!(world.ticks(), ticks);
        assert_eq!(world.gaps().await.first(), (!advances).then_some(&(0, 0, Reason::NoProgress)));
    }
}

/// Signals affect the whole process, so this test runs itself in a child process for each signal.
#[cfg(unix)]
#[tokio::test]
async fn ctrl_c_or_a_second_signal_ends_the_drain() {
    use std::process::{self, Command};
    let Ok(signal) = std::env::var("DRAIN_SIGNAL") else {
        for signal in ["INT", "TERM"] {
            let mut child = Command::new(std::env::current_exe().unwrap());
            let ended = child.arg("ctrl_c_or_a_second_signal").env("DRAIN_SIGNAL", signal).output().unwrap();
            assert!(String::from_utf8_lossy(&ended.stdout).contains(" 1 passed"), "{ended:?}");
        }
        return;
    };
    let send =
        || Command::new("sh").args(["-c", &format!("kill -{signal} {}", process::id())]).status().unwrap();
    let work = async |run: Run| {
        send();
        if signal == "TERM" {
            sleep(Duration::from_millis(100)).await;
            run.check().unwrap();
            while tokio::time::timeout(Duration::from_millis(50), run.cancelled()).await.is_err() {
                send();
            }
        }
        run.cancelled().await;
        run.complete();
        Done::Ok(())
    };
    let own = Service::builder().ttl(secs(600)).build().unwrap().connect();
    let job = Job::new(&own, ELECTION, "@yearly".parse().unwrap()).unwrap().drain(secs(3600));
    let ran = job.candidate(candidate()).stop_on(election_core::shutdown_signal()).run_once(work);
    tokio::time::timeout(secs(60), ran).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_unsaved_success_corrects_a_tick_that_another_host_has_called_interrupted() {
    let world = World::new();
    let job = world.job(MINUTELY).at_most_once();
    let first = world.start(job.clone(), |_| sleep(secs(1)).map(Ok));
    world.until(60).await;
    memory::sever(&first.coordinator);
    world.start_once(job, succeed).fails(ErrorKind::Refused, "was interrupted").await;
    memory::heal(&first.coordinator);
    world.until(110).await;
    assert_eq!((world.last().await, world.gaps().await), ((at(60), Outcome::Finished, 1), vec![]));
}
