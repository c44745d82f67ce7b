use std::task::Poll;

use election_conformance::assert_lost;
use election_core::memory;
use election_core::recipe::LeadershipExt;

use super::*;
use crate::schedule::Job;
use crate::schedule::run::TIMED_OUT;

/// Reproduces lukas-krecan/ShedLock#6 and #870: hosts that started at different times each ran a short job.
#[tokio::test(start_paused = true)]
async fn each_tick_runs_once_and_on_time_however_many_hosts_there_are() {
    let world = World::new();
    let mut hosts = Vec::new();
    for second in [5, 25, 70] {
        world.until(second).await;
        hosts.push(world.start(world.job("@every 1m"), succeed));
    }
    world.until(185).await;
    assert_eq!((world.ticks(), world.times()), (vec![60, 120, 180], vec![60, 120, 180]));
    let state = world.state().await;
    assert_eq!((state.last_success, state.next_tick()), (Some(at(180)), Some(at(240))));
}

#[tokio::test(start_paused = true)]
async fn the_leader_logs_once_for_which_tick_it_waits() {
    let world = World::new();
    let _host = world.start(world.job(MINUTELY), succeed);
    world.until(65).await;
    let log = test_log::text();
    let waits = log.lines().filter(|line| line.contains("waiting for the next tick"));
    let ticks: Vec<_> = waits.map(|line| tick(line.split_once(" tick=").unwrap().1)).collect();
    assert_eq!(ticks, [at(60), at(120)], "{log}");
}

#[tokio::test(start_paused = true)]
async fn a_tick_that_has_finished_is_not_repeated_after_a_crash() {
    let world = World::new();
    let first = world.start(world.job(MINUTELY), succeed);
    world.until(62).await;
    let _second = world.start(world.job(MINUTELY), succeed);
    first.crash();
    world.until(120).await;
    assert_eq!(world.ticks(), [60, 120]);
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_tick_is_repeated_unless_the_job_runs_at_most_once() {
    for (is_at_most_once, ticks, outcome, attempts) in
        [(false, vec![60, 60], Outcome::Finished, 2), (true, vec![60], Outcome::Interrupted, 1)]
    {
        let world = World::new();
        let job = world.job(MINUTELY).max_lateness(secs(15));
        let job = if is_at_most_once { job.at_most_once() } else { job };
        let first = world.start(job.clone(), take_20s);
        world.until(65).await;
        assert_eq!(world.last().await, (at(60), Outcome::Started, 1));
        let _second = world.start(job, take_20s);
        first.crash();
        world.until(110).await;
        assert_eq!((world.ticks(), world.last().await), (ticks, (at(60), outcome, attempts)));
    }
}

#[tokio::test(start_paused = true)]
async fn no_repeat_starts_after_the_maximum_lateness() {
    let world = World::new();
    let job = world.job(MINUTELY).max_lateness(secs(10)).backoff(Backoff::new(secs(30), secs(30)));
    let first = world.start(job.clone(), take_20s);
    world.until(65).await;
    first.crash();
    world.until(90).await;
    let _second = world.start(job, async |_| Err("no"));
    world.until(110).await;
    assert_eq!(world.last().await, (at(60), Outcome::Interrupted, 1));
    world.until(170).await;
    assert_eq!((world.ticks(), world.last().await), (vec![60, 120], (at(120), Outcome::Failed, 1)));
}

#[tokio::test(start_paused = true)]
async fn after_a_failure_a_waiting_host_makes_the_next_attempt_or_runs_the_next_tick() {
    for (attempts, times) in [(3, [60..=60, 64..=68, 120..=120]), (1, [60..=60, 120..=120, 180..=180])] {
        let world = World::new();
        let job = world.job(MINUTELY).attempts(attempts).backoff(Backoff::new(secs(8), secs(8)));
        let _broken = world.start(job.clone(), async |_| Err("not found"));
        world.until(1).await;
        let _healthy = world.start(job, succeed);
        world.until(180).await;
        let started = world.times();
        assert!(times.iter().zip(&started).all(|(range, time)| range.contains(time)), "{started:?}");
        assert_eq!(world.last().await, (at(180), Outcome::Finished, 1));
    }
}

/// Reproduces dkron-io/dkron#1210 and #998, where jobs did not run during and after an election, and
/// mesos/chronos#371, where a job ran twice after a re-election.
#[tokio::test(start_paused = true)]
async fn a_tick_without_a_leader_runs_once_when_the_same_host_leads_again() {
    let world = World::new();
    let host = world.start(world.job(MINUTELY), succeed);
    world.until(50).await;
    memory::sever(&host.coordinator);
    world.until(70).await;
    assert!(world.ticks().is_empty());
    memory::heal(&host.coordinator);
    world.until(180).await;
    assert_eq!(world.ticks(), [60, 120, 180]);
}

/// Reproduces riverqueue/river#791: a job never ran if its process restarted more often than the job's
/// period.
#[tokio::test(start_paused = true)]
async fn restarts_neither_postpone_a_tick_nor_lose_the_first() {
    let world = World::new();
    for second in (0..130).step_by(13) {
        world.until(second).await;
        let host = world.start(world.job("@every 1m"), succeed);
        sleep(secs(2)).await;
        host.stop().await;
    }
    assert_eq!((world.ticks(), world.times()), (vec![60], vec![65]));
}

/// Reproduces kubernetes/kubernetes#42649, where a job stopped running after 100 missed ticks, and
/// riverqueue/river#1035, where a job ran once for every missed tick.
#[tokio::test(start_paused = true)]
async fn after_years_without_a_leader_the_latest_tick_runs() {
    const YEARS: u64 = 3 * 365 * 86_400;
    for schedule in ["@every 5s", "*/5 * * * * *"] {
        let world = World::new();
        let host = world.start(world.job(schedule), succeed);
        world.until(1).await;
        host.stop().await;
        let host = world.start(world.job(schedule), succeed);
        host.clock.step_forward(secs(YEARS));
        world.until(5).await;
        assert_eq!(world.ticks(), [YEARS, YEARS + 5]);
    }
}

#[tokio::test(start_paused = true)]
async fn catch_up_and_max_lateness_decide_which_missed_ticks_run() {
    for (catch_up, lateness, ticks) in [
        (3, 3600, vec![180, 240, 300]),
        (u32::MAX, 3600, vec![60, 120, 180, 240, 300]),
        (u32::MAX, 90, vec![240, 300]),
        (1, 29, vec![]),
    ] {
        let world = World::new();
        let job = world.job(MINUTELY).catch_up(catch_up).max_lateness(secs(lateness));
        let host = world.start(job.clone(), succeed);
        world.until(1).await;
        host.stop().await;
        world.until(330).await;
        let _host = world.start(job, succeed);
        world.until(335).await;
        assert_eq!((world.ticks(), world.state().await.next_tick()), (ticks, Some(at(360))));
    }
}

/// Reproduces lukas-krecan/ShedLock#1502: a job that outlasted its period ran on all hosts at once.
#[tokio::test(start_paused = true)]
async fn work_that_outlasts_its_period_never_overlaps() {
    let world = World::new();
    let _hosts = [(); 3].map(|()| world.start(world.job("@every 6s"), take_20s));
    world.until(50).await;
    assert_eq!((world.ticks(), world.times()), (vec![6, 24, 42], vec![6, 26, 46]));
}

#[tokio::test(start_paused = true)]
async fn work_that_fails_or_panics_is_retried_with_backoff_and_the_schedule_goes_on() {
    let world = World::new();
    let job = world.job(MINUTELY).backoff(Backoff::new(secs(4), secs(60)));
    let _host = world.start(job, async |run| match run.attempt() {
        2 => panic!("a bug"),
        _ if run.tick() == at(60) => Err("the printer is on fire"),
        _ => Ok(()),
    });
    world.until(100).await;
    assert_eq!((world.last().await, world.state().await.last_success), ((at(60), Outcome::Failed, 3), None));
    assert_logged("the work panicked: a bug");
    assert!(matches!(world.times()[..], [60, 62..=64, 66..=72]), "{:?}", world.times());
    world.until(120).await;
    assert_eq!(world.last().await, (at(120), Outcome::Finished, 1));
}

#[tokio::test(start_paused = true)]
async fn at_most_once_a_failure_is_not_retried() {
    let world = World::new();
    let _host = world.start(world.job(MINUTELY).at_most_once().attempts(5), async |_| Err("no"));
    world.until(110).await;
    assert_eq!((world.ticks(), world.last().await), (vec![60], (at(60), Outcome::Failed, 1)));
}

#[tokio::test(start_paused = true)]
async fn a_tick_that_crashes_its_process_fails_after_its_attempts() {
    let world = World::new();
    for second in [61, 70, 80, 90] {
        let host = world.start(world.job(MINUTELY), take_20s);
        world.until(second).await;
        host.crash();
    }
    assert_eq!((world.ticks(), world.last().await), (vec![60; 3], (at(60), Outcome::Failed, 3)));
}

#[tokio::test(start_paused = true)]
async fn at_its_timeout_work_is_told_to_stop_and_later_dropped() {
    let world = World::new();
    let job = world.job(MINUTELY).timeout(secs(5)).grace(secs(7));
    let _host = world.start(job.backoff(Backoff::new(Duration::ZERO, Duration::ZERO)), async |run| {
        assert_eq!(run.cancelled().await, TIMED_OUT);
        assert_lost(run.check(), TIMED_OUT);
        match run.attempt() {
            1 => {}
            2 => pending().await,
            _ => run.complete(),
        }
        Ok(())
    });
    world.until(110).await;
    assert_eq!((world.times(), world.last().await), (vec![60, 65, 77], (at(60), Outcome::Finished, 3)));
}

#[tokio::test(start_paused = true)]
async fn the_watchdog_spares_long_work_and_long_waits() {
    let world = World::new();
    let host = world.start(world.job("@every 10m"), async |run| {
        sleep(secs(200)).await;
        run.restart_watchdog(secs(1));
        run.sleep(secs(100)).await.map_err(|_| "stalled")
    });
    world.until(1).await;
    let token = host.coordinator.candidates(ELECTION).await.unwrap()[0].token;
    world.until(1200).await;
    assert_eq!(world.ticks(), [600, 1200]);
    assert_eq!(host.coordinator.candidates(ELECTION).await.unwrap()[0].token, token);
}

#[tokio::test(start_paused = true)]
async fn stopped_work_goes_on_from_its_cursor_and_uses_up_no_attempt() {
    let world = World::new();
    let work = async |run: Run| {
        run.cancelled().await;
        sleep(secs(1)).await;
        run.save_cursor([&run.cursor()[..], b"+"].concat()).await.unwrap();
        if run.cursor().len() == 3 {
            run.complete();
        }
        Ok(())
    };
    for second in [61, 70, 80, 90] {
        let host = world.start(world.job(MINUTELY).attempts(1).drain(Duration::ZERO), work);
        world.until(second).await;
        host.stop().await;
    }
    assert_eq!((world.ticks(), world.last().await), (vec![60; 3], (at(60), Outcome::Finished, 3)));
    assert_eq!(world.state().await.cursor, "+++");
}

#[tokio::test(start_paused = true)]
async fn no_tick_starts_before_its_save_nor_once_the_stop_has_begun() {
    let world = World::new();
    let job = world.job(MINUTELY).at_most_once();
    let Host { coordinator, shutdown, task, .. } = world.start(job.clone(), succeed);
    world.until(59).await;
    memory::sever(&coordinator);
    sleep(Duration::from_millis(600)).await;
    shutdown.send(()).unwrap();
    sleep(Duration::from_millis(100)).await;
    memory::heal(&coordinator);
    task.await.unwrap().unwrap();
    assert!(world.ticks().is_empty());
    // The first host undid its start of the tick, so the second host can still run the tick.
    let _second = world.start(job, succeed);
    world.until(65).await;
    assert_eq!(world.ticks(), [60]);
}

#[tokio::test(start_paused = true)]
async fn a_cursor_that_is_too_large_or_too_late_changes_nothing() {
    let world = World::new();
    let (leak, mut leaked) = tokio::sync::mpsc::unbounded_channel();
    let _host = world.start(world.job(MINUTELY), move |run| {
        leak.send(run.clone()).unwrap();
        async move {
            run.save_cursor(vec![1; MAX_CURSOR_BYTES]).await.unwrap();
            let error = run.save_cursor(vec![2; MAX_CURSOR_BYTES + 1]).await.unwrap_err();
            assert!(error.to_string().contains("the limit is 2048"), "{error}");
            Ok(())
        }
    });
    world.until(61).await;
    let late = leaked.recv().await.unwrap().save_cursor("late").await;
    assert_eq!(late.unwrap_err().kind(), ErrorKind::Refused);
    assert_eq!(world.last().await, (at(60), Outcome::Finished, 1));
    assert_eq!(world.state().await.cursor, vec![1; MAX_CURSOR_BYTES]);
}

#[tokio::test(start_paused = true)]
async fn after_lost_saves_at_most_once_skips_what_is_due() {
    for (is_at_most_once, ticks) in [(true, vec![60, 120]), (false, vec![60, 60, 120])] {
        let world = World::new();
        let job = if is_at_most_once { world.job(MINUTELY).at_most_once() } else { world.job(MINUTELY) };
        let host = world.start(job.clone(), succeed);
        world.until(1).await;
        let earlier = host.coordinator.checkpoint(ELECTION).await.unwrap();
        let roll_back = || world.service.roll_back_checkpoint(&ELECTION.parse().unwrap(), earlier.clone());
        world.until(61).await;
        host.stop().await;
        roll_back();
        world
            .start_once(job.clone().at_most_once(), succeed)
            .fails(ErrorKind::Refused, "may have lost")
            .await;
        roll_back();
        let _host = world.start(job, succeed);
        world.until(120).await;
        assert_eq!(world.ticks(), ticks);
    }
}

/// Reproduces kubernetes/kubernetes#65457: changing a job's schedule made the job run immediately.
#[tokio::test(start_paused = true)]
async fn a_changed_schedule_invents_no_tick_and_loses_none_that_both_name() {
    for (changed, ticks) in [("30 * * * * *", vec![60, 150]), ("@every 2m", vec![60, 120])] {
        let world = World::new();
        let old = world.start(world.job(MINUTELY), succeed);
        world.until(61).await;
        old.stop().await;
        world.until(125).await;
        let _new = world.start(world.job(changed), succeed);
        world.until(170).await;
        assert_eq!((world.ticks(), world.state().await.schedule), (ticks, changed.to_owned()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_step_of_the_clock_is_noticed_within_a_second_and_repeats_nothing() {
    let world = World::new();
    let host = world.start(world.job("@hourly"), succeed);
    world.until(10).await;
    host.clock.step_forward(secs(3595));
    world.until(12).await;
    assert_eq!((world.ticks(), world.times()), (vec![3600], vec![11]));
    host.clock.step_back(secs(60));
    world.until(200).await;
    assert_eq!(world.ticks(), [3600]);
}

/// Reproduces lukas-krecan/ShedLock#231, where the hosts' clocks were three minutes apart.
#[tokio::test(start_paused = true)]
async fn a_leader_whose_clock_is_behind_repeats_nothing_and_makes_way() {
    let world = World::new();
    let first = world.start(world.job(MINUTELY), succeed);
    world.until(61).await;
    let behind = world.start(world.job(MINUTELY), succeed);
    behind.clock.step_back(secs(180));
    world.until(62).await;
    let _third = world.start(world.job(MINUTELY), succeed);
    world.until(63).await;
    first.stop().await;
    world.until(300).await;
    assert_eq!(world.ticks(), [60, 120, 180, 240, 300]);
    assert_eq!(world.times(), world.ticks());
}

#[tokio::test(start_paused = true)]
async fn a_tick_in_the_future_is_reported_and_can_be_rewound_while_the_hosts_run() {
    let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let world = World::new();
    let admin = world.service.connect();
    let host =
        world.start(world.job(MINUTELY), async |run| run.save_cursor("kept").await.map_err(|_| "lost"));
    world.until(1).await;
    assert_eq!(rewind(&admin, ELECTION, candidate(), &world.clock()).await.unwrap(), None);
    host.clock.step_forward(secs(86_400));
    world.until(5).await;
    host.clock.step_back(secs(86_400));
    let _second = world.start(world.job(MINUTELY), succeed);
    world.until(100).await;
    assert_eq!(world.state().await.tick_in_future(world.clock().now()), Some(at(86_400)));
    let metrics = recorder.handle().render();
    assert!(metrics.contains("election_job_tick_in_future_total{election=\"job\"}"), "{metrics}");
    assert!(metrics.contains("election_job_due_timestamp_seconds{election=\"job\"} 0\n"), "{metrics}");
    let error = world.start_once(world.job(MINUTELY), succeed).exit().await.unwrap_err();
    assert_eq!(error.downcast_ref(), Some(&crate::schedule::Remedy::Rewind), "{error}");

    let rewound = rewind(&admin, ELECTION, candidate(), &world.clock()).await.unwrap();
    assert_eq!(rewound, Some(Rewound { from: at(86_400), to: at(100) }));
    world.until(180).await;
    assert_eq!((world.ticks(), world.state().await.cursor), (vec![86_400, 120, 180], "kept".into()));
}

#[tokio::test(start_paused = true)]
async fn a_tick_in_the_future_does_not_fail_the_shutdown() {
    let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let world = World::new();
    let first = world.start(world.job(MINUTELY), succeed);
    world.until(61).await;
    first.stop().await;
    // Trigger the shutdown after the leader has refused the future tick, but before it has finished
    // resigning.
    let metrics = recorder.handle();
    let shutdown = std::future::poll_fn(move |_| {
        let has_refused = metrics.render().contains("election_job_tick_in_future_total{election=\"job\"} 1");
        if has_refused { Poll::Ready(()) } else { Poll::Pending }
    });
    let job = world.job(MINUTELY);
    job.clock.step_back(secs(180));
    let behind =
        world.spawn(job, async move |job, _| job.candidate(candidate()).stop_on(shutdown).run(succeed).await);
    behind.exit().await.unwrap();
    assert_logged("lies in the future");
}

#[tokio::test(start_paused = true)]
async fn a_checkpoint_that_is_not_a_schedules_is_an_error_and_is_kept() {
    for (value, why) in [
        ("invoice 7", "of its own"),
        ("election-recipe=schedule/1 {}\n", "of its own"),
        ("election-recipe=schedule/3 {}\n", "has format 3, and this version reads formats 1 and 2: upgrade"),
    ] {
        let world = World::new();
        let other = world.service.connect();
        let save =
            async |leadership: election_core::LeadershipHandle| leadership.save_checkpoint(value).await;
        other.elector(ELECTION).unwrap().lead(candidate(), save).await.unwrap().unwrap();
        for error in [
            world.start(world.job(MINUTELY), succeed).exit().await.unwrap_err(),
            world.start_once(world.job(MINUTELY), succeed).exit().await.unwrap_err(),
            rewind(&other, ELECTION, candidate(), &world.clock()).await.unwrap_err(),
        ] {
            assert!(error.kind() == ErrorKind::Refused && error.to_string().contains(why), "{error}");
        }
        assert_eq!(other.checkpoint(ELECTION).await.unwrap().value, value);
        assert!(world.ticks().is_empty());
    }
}

/// Reproduces riverqueue/river#342: only the jobs that were registered with a single global leader ran.
#[tokio::test(start_paused = true)]
async fn jobs_in_one_process_are_independent_and_have_their_own_metrics() {
    let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let world = World::new();
    let _other_service = world.start(world.job("@daily"), succeed);
    let coordinator = world.service.connect();
    let run = async |election, seconds| {
        let work = move |_| async move {
            sleep(secs(seconds)).await;
            Done::Ok(())
        };
        let job =
            Job::new(&coordinator, election, "@every 10s".parse().unwrap()).unwrap().clock(world.clock());
        job.candidate(candidate()).run(work).await
    };
    tokio::select! {
        ended = async { tokio::try_join!(run("hangs", 3600), run("works", 1)) } => panic!("{ended:?}"),
        () = world.until(35) => {}
    }
    let metrics = recorder.handle().render();
    for line in [
        format!("due_timestamp_seconds{{election=\"hangs\"}} {}\n", at(10).unix_seconds()),
        format!("due_timestamp_seconds{{election=\"works\"}} {}\n", at(40).unix_seconds()),
        "last_success_timestamp_seconds{election=\"hangs\"} 0\n".to_owned(),
        format!("last_success_timestamp_seconds{{election=\"works\"}} {}\n", at(30).unix_seconds()),
        "ticks_total{election=\"works\",outcome=\"finished\"} 3\n".to_owned(),
    ] {
        assert!(metrics.contains(&format!("election_job_{line}")), "no {line} in\n{metrics}");
    }
}

#[tokio::test(start_paused = true)]
async fn after_an_edit_the_catch_up_has_every_missed_tick_that_both_schedules_name() {
    use Reason::{Missed, ScheduleChanged};
    for (changed, catch_up, ticks, gaps) in [
        ("* * * * 1-5", 100, vec![60, 120, 180, 240, 300], vec![]),
        ("*/20 * * * * *", 2, vec![240, 300], vec![(60, 180, Missed)]),
        ("1,4 * * * *", 100, vec![60, 240], vec![(120, 180, ScheduleChanged), (300, 300, ScheduleChanged)]),
    ] {
        let world = World::new();
        let old = world.start(world.job(MINUTELY), succeed);
        world.until(1).await;
        old.stop().await;
        // Each short-lived process catches up on one tick.
        for second in 325..331 {
            world.until(second).await;
            let new = world.start(world.job(changed).catch_up(catch_up), |_| sleep(secs(1)).map(Ok));
            sleep(Duration::from_millis(100)).await;
            new.stop().await;
        }
        assert_eq!((world.ticks(), world.gaps().await), (ticks, gaps), "{changed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_says_that_its_leader_runs_no_job_or_another_schedule() {
    let world = World::new();
    let stranger = world.service.connect().elector(ELECTION).unwrap();
    let stranger = stranger.campaign(Candidate::new("worker").unwrap()).await.unwrap();
    let _host = world.start(world.job(MINUTELY), succeed);
    world.until(5).await;
    assert_logged("the leader, \"worker\", runs no scheduled job");
    world.until(185).await;
    stranger.resign().await.unwrap();
    let _other = world.start(world.job("@hourly"), succeed);
    world.until(190).await;
    assert_logged("runs the schedule \"* * * * *\", not \"@hourly\"");
    assert_eq!((world.ticks(), world.gaps().await), (vec![180], vec![(60, 120, Reason::Missed)]));
}

#[tokio::test(start_paused = true)]
async fn neither_the_work_nor_another_leader_overwrites_the_record() {
    let world = World::new();
    let work = async |run: Run| {
        assert_eq!(run.leadership().save_checkpoint("7").await.unwrap_err().kind(), ErrorKind::Refused);
        assert_eq!(
            election_core::backend::next_save_sequence(run.leadership(), b"7").unwrap_err().kind(),
            ErrorKind::Refused
        );
        Ok(())
    };
    world.start_once(world.job(MINUTELY), work).exit().await.unwrap();
    let other = world.service.connect().elector(ELECTION).unwrap().campaign(candidate()).await.unwrap();
    other.load_checkpoint().await.unwrap();
    assert_eq!(other.save_checkpoint("7").await.unwrap_err().kind(), ErrorKind::Refused);
    assert_eq!(world.last().await, (at(0), Outcome::Finished, 1));
}

#[tokio::test(start_paused = true)]
async fn a_process_that_outlives_the_record_accounts_for_the_ticks_in_between() {
    for (is_at_most_once, ticks, gaps) in
        [(false, vec![60, 60, 120], vec![]), (true, vec![60], vec![(60, 120, Reason::MayHaveRun)])]
    {
        let world = World::new();
        let job = world.job(MINUTELY).catch_up(5);
        let host = world.start(if is_at_most_once { job.at_most_once() } else { job }, take_20s);
        world.until(70).await;
        memory::sever(&host.coordinator);
        world.until(130).await;
        world.service.connect().remove_checkpoint(ELECTION).await.unwrap();
        memory::heal(&host.coordinator);
        world.until(170).await;
        assert_eq!((world.ticks(), world.gaps().await), (ticks, gaps));
    }
}

/// This test also checks at compile time that the job's future is `Send`, which a boxed error can easily
/// break.
#[tokio::test(start_paused = true)]
async fn a_constant_backoff_is_kept_and_the_error_is_logged() {
    let world = World::new();
    let job = world.job(MINUTELY).backoff(Backoff::constant(secs(15)));
    let work = async |_| Err::<(), election_core::BoxError>("no paper".into());
    tokio::spawn(async move { job.candidate(candidate()).run(work).await });
    world.until(89).await;
    assert_eq!(world.last().await, (at(60), Outcome::Started, 2));
    world.until(90).await;
    let words = format!("the leader's work failed election=job tick={} attempt=3 error=no paper", at(60));
    assert_logged(&words);
    assert!(test_log::text().lines().any(|line| line.starts_with("ERROR") && line.contains(&words)));
}

/// Simulates a restore of etcd from a backup, which the backend cannot detect.
#[tokio::test(start_paused = true)]
async fn a_record_that_has_gone_back_counts_as_stale() {
    let world = World::new();
    // Make the first tick fail. If it succeeded, the process would restore that result from memory.
    let work = async |run: Run| if run.tick() == at(60) { Err("no") } else { Ok(()) };
    let host = world.start(world.job(MINUTELY).at_most_once(), work);
    world.until(1).await;
    let backup = world.checkpoint().await.value;
    world.until(61).await;
    memory::sever(&host.coordinator);
    let restore =
        async |leadership: election_core::LeadershipHandle| leadership.save_managed_checkpoint(backup).await;
    world.service.connect().elector(ELECTION).unwrap().lead(candidate(), restore).await.unwrap().unwrap();
    memory::heal(&host.coordinator);
    world.until(120).await;
    assert_eq!((world.ticks(), world.gaps().await), (vec![60, 120], vec![(60, 60, Reason::MayHaveRun)]));
}
