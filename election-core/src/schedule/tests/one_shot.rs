use super::*;

const MINUTELY: &str = "* * * * *";

/// lukas-krecan/ShedLock#8: the second host starts after the first has finished.
#[tokio::test(start_paused = true)]
async fn hosts_that_start_early_together_or_late_run_the_tick_once() {
    let world = World::new();
    world.until(55).await;
    let early = world.start_once(world.job(MINUTELY), take_20s);
    world.until(60).await;
    let punctual = world.start_once(world.job(MINUTELY), take_20s);
    assert_eq!(punctual.exit().await.unwrap(), Once::AlreadyDone(at(60)));
    assert_eq!(world.last().await, (at(60), Outcome::Finished, 1));
    assert_eq!(early.exit().await.unwrap(), Once::Ran(at(60), Outcome::Finished));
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
    assert_eq!(once, Once::Ran(at(4), Outcome::Finished));
}

#[tokio::test(start_paused = true)]
async fn a_waiting_host_takes_over_from_a_dead_one() {
    for (is_at_most_once, expected) in
        [(false, Once::Ran(at(0), Outcome::Finished)), (true, Once::AlreadyDone(at(0)))]
    {
        let world = World::new();
        let job = if is_at_most_once { world.job(MINUTELY).at_most_once() } else { world.job(MINUTELY) };
        let first = world.start_once(job.clone(), take_20s);
        world.until(1).await;
        let second = world.start_once(job, take_20s);
        world.until(10).await;
        first.crash();
        assert_eq!(second.exit().await.unwrap(), expected);
        assert_eq!(world.ticks().len(), if is_at_most_once { 1 } else { 2 });
    }
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_tick_is_repeated_before_the_next() {
    let world = World::new();
    let first = world.start_once(world.job(MINUTELY), take_20s);
    world.until(1).await;
    assert_eq!(first.stop().await, Once::Stopped);
    world.until(180).await;
    let once = world.start_once(world.job(MINUTELY), take_20s).exit().await.unwrap();
    assert_eq!((once, world.ticks()), (Once::Ran(at(180), Outcome::Finished), vec![0, 0, 180]));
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
    let failed = world.start_once(world.job(MINUTELY), async |_| Err("no")).exit().await.unwrap();
    assert_eq!((failed, world.ticks()), (Once::Ran(at(0), Outcome::Failed), vec![0; 3]));
    world.until(90).await;
    let late = world.start_once(world.job(MINUTELY).with_max_lateness(secs(10)), succeed);
    assert_eq!(late.exit().await.unwrap(), Once::Skipped(at(60)));
}

#[tokio::test(start_paused = true)]
async fn a_changed_schedule_runs_its_own_tick_and_no_earlier_one() {
    let world = World::new();
    world.start_once(world.job(MINUTELY), succeed).exit().await.unwrap();
    world.until(150).await;
    world.start_once(world.job("30 * * * * *").with_catch_up(5), succeed).exit().await.unwrap();
    assert_eq!(world.ticks(), [0, 150]);
}
