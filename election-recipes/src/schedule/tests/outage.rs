//! Tests of outages after which the new leader does not know the result of the last run.

use election_core::memory;

use super::*;

#[tokio::test(start_paused = true)]
async fn a_result_survives_an_outage_or_a_reset_if_its_process_returns_within_a_ttl() {
    for (is_one_shot, resets, returns_at, ticks) in [
        (false, false, 81, vec![60]),
        (false, true, 81, vec![60]),
        (true, false, 81, vec![60]),
        (true, true, 81, vec![60]),
        (false, false, 90, vec![60, 60]),
    ] {
        let world = World::new();
        let empty = world.checkpoint().await;
        let mut hosts = Vec::new();
        for (second, id) in [(57, "a"), (58, "b"), (59, "c")] {
            world.until(second).await;
            let work = world.recorded(move |_| tokio::time::sleep_until(world.began + secs(61)).map(Ok));
            let id = Candidate::new(id).unwrap();
            hosts.push(world.spawn(world.job(MINUTELY), async move |job, told| match is_one_shot {
                true => job.candidate(id).stop_on(told).run_once(work).await.map(drop),
                false => job.candidate(id).stop_on(told).run(work).await,
            }));
        }
        world.until(60).await;
        hosts.iter().for_each(|host| memory::sever(&host.coordinator));
        world.until(80).await;
        if resets {
            world.service.roll_back_checkpoint(&ELECTION.parse().unwrap(), empty);
        }
        hosts[1..].iter().for_each(|host| memory::heal(&host.coordinator));
        world.until(returns_at).await;
        memory::heal(&hosts[0].coordinator);
        world.until(110).await;
        let found = (world.ticks(), world.state().await.last_success);
        assert_eq!(found, (ticks, Some(at(60))), "one-shot: {is_one_shot}, reset: {resets}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_restored_backup_repeats_no_tick_and_does_not_delay_a_later_failover() {
    let world = World::new();
    let first = world.start(world.job(MINUTELY).catch_up(5), take_20s);
    world.until(61).await;
    let backup = world.checkpoint().await;
    let second = world.start(world.job(MINUTELY).catch_up(5), take_20s);
    world.until(141).await;
    world.service.stop();
    world.until(147).await;
    world.service.roll_back_checkpoint(&ELECTION.parse().unwrap(), backup);
    world.service.start();
    world.until(185).await;
    let first_leads = first.status().is_leader();
    if first_leads {
        first.crash()
    } else {
        second.crash()
    }
    world.until(189).await;
    assert_eq!(world.ticks(), [60, 120, 180, 180]);
}

#[tokio::test(start_paused = true)]
async fn a_tick_that_may_run_at_most_once_is_skipped_if_a_restore_lost_it_and_no_process_remembers_it() {
    let world = World::new();
    let job = world.job(MINUTELY).at_most_once();
    let first = world.start(job.clone(), succeed);
    world.until(1).await;
    let backup = world.checkpoint().await;
    world.until(61).await;
    first.stop().await;
    world.service.roll_back_checkpoint(&ELECTION.parse().unwrap(), backup);
    let _second = world.start(job, succeed);
    world.until(121).await;
    assert_eq!((world.ticks(), world.gaps().await), (vec![60, 120], vec![(60, 60, Reason::MayHaveRun)]));
}

#[tokio::test(start_paused = true)]
async fn a_new_process_that_leads_after_a_restore_yields_to_a_process_that_remembers_the_tick() {
    let world = World::new();
    let first = world.start(world.job(MINUTELY), succeed);
    world.until(1).await;
    let backup = world.checkpoint().await;
    world.until(61).await;
    memory::sever(&first.coordinator);
    // A restored service elects no leader for a while, during which both processes join the queue. Simulate
    // that delay with a leader that does not run the job.
    let elector = world.service.connect().elector(ELECTION).unwrap();
    let wait = elector.campaign(candidate()).await.unwrap();
    world.service.roll_back_checkpoint(&ELECTION.parse().unwrap(), backup);
    let _second = world.start(world.job(MINUTELY), succeed);
    world.until(70).await;
    memory::heal(&first.coordinator);
    world.until(80).await;
    wait.resign().await.unwrap();
    world.until(121).await;
    assert_eq!(world.ticks(), [60, 120]);
}

#[tokio::test(start_paused = true)]
async fn a_process_that_starts_during_an_outage_waits_for_the_result() {
    let world = World::new();
    let first = world.start(world.job(MINUTELY), move |_| sleep(secs(1)).map(Ok));
    world.until(60).await;
    memory::sever(&first.coordinator);
    world.until(79).await;
    world.service.stop();
    let _second = world.start(world.job(MINUTELY), succeed);
    sleep(Duration::from_millis(200)).await;
    world.service.start();
    world.until(80).await;
    memory::heal(&first.coordinator);
    world.until(110).await;
    assert_eq!((world.ticks(), world.state().await.last_success), (vec![60], Some(at(60))));
}
