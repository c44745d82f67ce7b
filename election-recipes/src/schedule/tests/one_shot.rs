use super::*;

/// Reproduces lukas-krecan/ShedLock#8: a job ran twice if the second host started after the first had
/// finished.
#[tokio::test(start_paused = true)]
async fn hosts_that_start_early_together_or_late_run_the_tick_once() {
    let world = World::new();
    world.until(55).await;
    let early = world.start_once(world.job(MINUTELY), take_20s);
    world.until(60).await;
    let punctual = world.start_once(world.job(MINUTELY), take_20s);
    assert_eq!(punctual.exit().await.unwrap(), Once::AlreadyDone(at(60)));
    assert_eq!(world.last().await, (at(60), Outcome::Finished, 1));
    assert_eq!(early.exit().await.unwrap(), Once::Ran(at(60)));
    world.until(105).await;
    assert_eq!(
        world.start_once(world.job(MINUTELY), take_20s).exit().await.unwrap(),
        Once::AlreadyDone(at(60))
    );
    assert_eq!(world.ticks(), [60]);
}

#[tokio::test(start_paused = true)]
async fn the_tolerance_never_reaches_past_the_nearest_tick() {
    let world = World::new();
    world.until(4).await;
    let once = world.start_once(world.job("@every 2s"), succeed).exit().await.unwrap();
    assert_eq!(once, Once::Ran(at(4)));
}

#[tokio::test(start_paused = true)]
async fn a_waiting_host_takes_over_from_a_dead_one() {
    for (is_at_most_once, expected) in [(false, Ok(Once::Ran(at(0)))), (true, Err(ErrorKind::Refused))] {
        let world = World::new();
        let job = if is_at_most_once { world.job(MINUTELY).at_most_once() } else { world.job(MINUTELY) };
        let first = world.start_once(job.clone(), take_20s);
        world.until(1).await;
        let second = world.start_once(job, take_20s);
        world.until(10).await;
        first.crash();
        assert_eq!(second.exit().await.map_err(|error| error.kind()), expected);
        assert_eq!(world.ticks().len(), if is_at_most_once { 1 } else { 2 });
    }
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_tick_is_repeated_before_the_next() {
    let world = World::new();
    let first = world.start_once(world.job(MINUTELY), check_for_20s);
    world.until(1).await;
    assert_eq!(first.try_stop().await.unwrap_err().kind(), ErrorKind::Closed);
    world.until(180).await;
    let once = world.start_once(world.job(MINUTELY), take_20s).exit().await.unwrap();
    assert_eq!((once, world.ticks()), (Once::Ran(at(180)), vec![0, 0, 180]));
}

#[tokio::test(start_paused = true)]
async fn it_returns_when_a_leader_that_stays_has_run_the_tick() {
    let world = World::new();
    let _resident = world.start(world.job(MINUTELY), take_20s);
    world.until(60).await;
    assert_eq!(
        world.start_once(world.job(MINUTELY), succeed).exit().await.unwrap(),
        Once::AlreadyDone(at(60))
    );
    assert_eq!(world.last().await, (at(60), Outcome::Finished, 1));
}

#[tokio::test(start_paused = true)]
async fn it_says_that_a_tick_has_failed_or_is_too_late() {
    let world = World::new();
    // The second iteration simulates a restarted pod, which must not run the failed tick again.
    for _ in 0..2 {
        world
            .start_once(world.job(MINUTELY), async |_| Err("no"))
            .fails(ErrorKind::Refused, "has failed")
            .await;
        assert_eq!(world.ticks(), [0; 3]);
    }
    world.until(90).await;
    let late = world.start_once(world.job(MINUTELY).max_lateness(secs(10)), succeed);
    late.fails(ErrorKind::Refused, "was skipped (past the maximum lateness)").await;
}

#[tokio::test(start_paused = true)]
async fn a_changed_schedule_runs_its_own_tick_and_no_earlier_one() {
    let world = World::new();
    world.start_once(world.job(MINUTELY), succeed).exit().await.unwrap();
    world.until(150).await;
    world.start_once(world.job("30 * * * * *").catch_up(5), succeed).exit().await.unwrap();
    assert_eq!(world.ticks(), [0, 150]);
}

#[tokio::test(start_paused = true)]
async fn behind_a_tick_that_hangs_waiting_processes_say_so_and_do_not_pile_up() {
    for (catch_up, waiting, made_up) in [(1, 1, 1), (100, 3, 11)] {
        let world = World::new();
        let job = world.job(MINUTELY).catch_up(catch_up);
        let _hangs = world.start_once(job.clone(), |_| sleep(secs(700)).map(Ok));
        let mut hosts = Vec::new();
        for minute in 1..=11 {
            world.until(minute * 60).await;
            hosts.push(world.start_once(job.clone(), succeed));
        }
        world.until(665).await;
        assert_eq!(world.service.records(&ELECTION.parse().unwrap()), 1 + waiting);
        hosts.remove(0).fails(ErrorKind::Timeout, "is still running the tick 2027-01-04T00:00:00Z").await;
        assert_logged("the job is waiting: the leader, \"host\", is still running the tick");
        assert_logged("the tick is still running after 8m");
        assert_eq!(hosts.pop().unwrap().exit().await.unwrap(), Once::Ran(at(660)));
        assert_eq!(world.ticks().len(), 1 + made_up);
        assert_eq!(world.state().await.counts.skipped, 11 - made_up as u64);
    }
}

#[tokio::test(start_paused = true)]
async fn it_waits_silently_for_a_tick_that_has_started_in_time() {
    let world = World::new();
    let hosts = [(); 2].map(|()| world.start_once(world.job(MINUTELY).max_lateness(secs(5)), take_20s));
    for host in hosts {
        host.exit().await.unwrap();
    }
    assert!(!test_log::text().contains("WARN"), "{}", test_log::text());
}

#[tokio::test(start_paused = true)]
async fn without_the_service_or_while_unfit_it_gives_up_when_the_next_tick_is_due() {
    let world = World::new();
    let health = election_core::Health::new(secs(1));
    health.set_unfit("no disk");
    let unfit = world.spawn(world.job(MINUTELY), async move |job, told| {
        job.candidate(candidate().with_health(health)).stop_on(told).run_once(succeed).await
    });
    unfit.fails(ErrorKind::Timeout, "no disk").await;
    world.service.stop();
    world.start_once(world.job(MINUTELY), succeed).fails(ErrorKind::Timeout, "cannot be reached").await;
    assert!((120..127).contains(&world.began.elapsed().as_secs()));
}

#[tokio::test(start_paused = true)]
async fn a_tick_from_before_the_record_is_no_success() {
    let world = World::new();
    world.until(5).await;
    let _resident = world.start(world.job(MINUTELY), succeed);
    world.until(6).await;
    world.start_once(world.job(MINUTELY), succeed).fails(ErrorKind::Refused, "has no record of it").await;
}

#[tokio::test(start_paused = true)]
async fn a_new_epoch_costs_no_tick_that_comes_well_after_it() {
    for is_new in [false, true] {
        let world = World::new();
        let job = world.job("@hourly").at_most_once();
        if !is_new {
            world.start_once(job.clone(), succeed).exit().await.unwrap();
        }
        world.until(3580).await;
        world.service.roll_back_checkpoint(&ELECTION.parse().unwrap(), world.checkpoint().await);
        world.until(3600).await;
        assert_eq!(world.start_once(job, succeed).exit().await.unwrap(), Once::Ran(at(3600)));
    }
}

#[tokio::test(start_paused = true)]
async fn the_success_of_another_schedule_is_not_its_own() {
    let world = World::new();
    let _other_job = world.start(world.job(MINUTELY), succeed);
    world.until(120).await;
    world
        .start_once(world.job("@every 2m"), succeed)
        .fails(ErrorKind::Refused, "an election of its own")
        .await;

    // The other job is now a one-shot process that exits, so this process becomes the leader itself.
    let world = World::new();
    let _other_job = world.start_once(world.job(MINUTELY), take_20s);
    world.until(1).await;
    let hosts = ["@every 2m", MINUTELY].map(|schedule| world.start_once(world.job(schedule), succeed));
    let [own, other] = hosts;
    own.fails(ErrorKind::Refused, "an election of its own").await;
    assert_eq!(other.exit().await.unwrap(), Once::AlreadyDone(at(0)));
}

/// The time zone belongs to the whole process, so this test runs itself in a child process.
#[cfg(unix)]
#[tokio::test]
async fn a_time_of_day_needs_a_time_zone_on_a_host_that_is_not_in_utc() {
    const ZONE: &str = "EST5EDT,M3.2.0,M11.1.0";
    if std::env::var("TZ").as_deref() != Ok(ZONE) {
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        let ended = child.arg("a_time_of_day_needs_a_time_zone").env("TZ", ZONE).output().unwrap();
        return assert!(String::from_utf8_lossy(&ended.stdout).contains(" 1 passed"), "{ended:?}");
    }
    let once = async |schedule: &str| {
        let coordinator = Service::builder().build().unwrap().connect();
        Job::new(&coordinator, ELECTION, schedule.parse().unwrap()).unwrap().run_once(succeed).await
    };
    let refusal = once("0 9,21 * * *").await.unwrap_err();
    assert!(
        refusal.kind() == ErrorKind::InvalidConfig && refusal.to_string().contains("CRON_TZ"),
        "{refusal}"
    );
    assert!(matches!(once("CRON_TZ=UTC 0 9,21 * * *").await, Ok(Once::Ran(_))));
}

/// The host is in UTC, and its scheduler in New York, as with a CronJob's `timeZone`.
#[tokio::test(start_paused = true)]
async fn a_start_that_may_be_for_a_later_run_in_another_zone_does_not_succeed() {
    const HOUR: u64 = 3600;
    for (schedule, is_ambiguous) in
        [("0 9,10 * * *", true), ("CRON_TZ=UTC 0 9,10 * * *", false), ("0 10 * * *", false)]
    {
        let world = World::new();
        let once = async || world.start_once(world.job(schedule), succeed).exit().await;
        world.until(14 * HOUR).await;
        assert_eq!(once().await.unwrap(), Once::Ran(at(10 * HOUR)));
        world.until(15 * HOUR).await;
        match once().await {
            Ok(once) => {
                assert!(!is_ambiguous && once == Once::AlreadyDone(at(10 * HOUR)), "{schedule}: {once:?}")
            }
            Err(error) => assert!(
                is_ambiguous
                    && error.kind() == ErrorKind::InvalidConfig
                    && error.to_string().contains("CRON_TZ"),
                "{schedule}: {error}"
            ),
        }
    }
}
