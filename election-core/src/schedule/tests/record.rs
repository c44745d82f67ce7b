//! What the record says besides the ticks, and who else touches it.

use super::*;
use crate::LeadershipHandle;

#[tokio::test(start_paused = true)]
async fn a_run_by_hand_is_no_tick_and_overlaps_none() {
    let world = World::new();
    let by_hand = || {
        let work = world.recorded(async |run: Run| {
            assert!(run.key().parse::<Tick>().is_err(), "{}", run.key());
            sleep(secs(50)).await;
            run.set_exit_code(3);
            Err("no")
        });
        let operator = Candidate::new("operator").unwrap();
        world.spawn(world.job(MINUTELY), async move |job, told| job.run_now(told, operator, work).await)
    };
    by_hand().fails(Kind::Refused, "has failed").await;
    assert_eq!(world.state().await.next_tick(), None);
    let _host = world.start(world.job(MINUTELY), take_20s);
    world.until(65).await;
    let second = by_hand();
    world.until(100).await;
    let run = world.state().await.last_run.unwrap();
    assert_eq!((&*run.host, run.started, run.duration_ms, run.manual), ("operator", at(80), None, true));
    second.fails(Kind::Refused, "has failed").await;
    world.until(160).await;
    assert_eq!((world.times(), world.gaps().await), (vec![0, 60, 80, 130], vec![]));
    let State { counts, last_run: Some(run), .. } = world.state().await else { panic!("no last run") };
    assert_eq!((counts.finished, counts.failed), (2, 0));
    assert_eq!((&*run.host, run.duration_ms, run.exit_code, run.manual), ("host", Some(20_000), None, false));
}

#[tokio::test(start_paused = true)]
async fn each_failed_attempt_leaves_its_exit_code_and_may_give_up() {
    let world = World::new();
    let job = world.job(MINUTELY).with_backoff(Backoff::constant(secs(10)));
    let _host = world.start(job, async |run| {
        run.set_exit_code(run.attempt() as u8);
        if run.attempt() == 2 {
            run.give_up();
        }
        Err("no")
    });
    for (time, outcome, attempt) in [(61, Outcome::Started, 1), (110, Outcome::Failed, 2)] {
        world.until(time).await;
        assert_eq!(world.last().await, (at(60), outcome, attempt));
        assert_eq!(world.state().await.last_run.unwrap().exit_code, Some(attempt as u8));
    }
}

#[tokio::test(start_paused = true)]
async fn a_retired_job_keeps_its_record_and_makes_up_no_tick() {
    let world = World::new();
    let host = world.start(world.job(MINUTELY), take_20s);
    world.until(61).await;
    host.crash();
    for is_news in [true, false] {
        assert_eq!(retire(&*world.service.connect(), ELECTION, candidate()).await.unwrap(), is_news);
    }
    assert_eq!(world.state().await.due_tick(), None);
    world.until(200).await;
    let _host = world.start(world.job(MINUTELY), succeed);
    world.until(240).await;
    assert_eq!((world.ticks(), world.gaps().await), (vec![60, 240], vec![(60, 60, Reason::CutShort)]));
}

#[tokio::test(start_paused = true)]
async fn hosts_that_leave_between_ticks_are_back_in_time_to_take_over() {
    let world = World::new();
    let start = || world.start(world.job("*/5 * * * *").leave_between_ticks(), take_20s);
    let queue = async || world.service.connect().candidates(ELECTION).await.unwrap().len();
    let first = start();
    world.until(100).await;
    assert_eq!(queue().await, 0);
    world.until(280).await;
    let _second = start();
    world.until(305).await;
    first.crash();
    for (time, expected) in [(400, 0), (590, 1), (700, 0)] {
        world.until(time).await;
        assert_eq!(queue().await, expected, "at {time}");
    }
    assert_eq!(world.ticks(), [300, 300, 600]);
    assert!(matches!(world.times()[..], [300, 305..310, 600]), "{:?}", world.times());
}

#[tokio::test(start_paused = true)]
async fn a_cursor_may_be_stale_until_it_is_saved_again() {
    let world = World::new();
    let job = world.job(MINUTELY).with_attempts(1);
    let run = async |time, is_stale, cursor: Option<&'static str>| {
        world.until(time).await;
        let work = move |run: Run| async move {
            assert_eq!(run.cursor_may_be_stale(), is_stale);
            let Some(cursor) = cursor else { return Ok(()) };
            run.save_cursor(cursor).await.map_err(|_| "not saved")
        };
        world.start_once(job.clone(), work).exit().await.unwrap();
    };
    run(0, false, Some("100")).await;
    let earlier = world.checkpoint().await;
    run(60, false, Some("200")).await;
    world.service.roll_back_checkpoint(&ELECTION.parse().unwrap(), earlier);
    run(120, true, None).await;
    run(180, true, Some("200")).await;
    run(240, false, None).await;
    assert_logged("cursor may be stale");
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_saves_without_loading_leaves_the_record_alone() {
    let world = World::new();
    world.start_once(world.job(MINUTELY), succeed).exit().await.unwrap();
    let save = async |leadership: LeadershipHandle| leadership.save_checkpoint("7").await;
    let saved = world.service.connect().elector(ELECTION).unwrap().lead(candidate(), save).await.unwrap();
    assert_eq!(saved.unwrap_err().kind(), Kind::Refused);
    assert_eq!(world.last().await, (at(0), Outcome::Finished, 1));
}

#[tokio::test(start_paused = true)]
async fn a_rewind_names_the_leader_whose_clock_is_still_ahead() {
    let world = World::new();
    let host = world.start(world.job(MINUTELY), succeed);
    host.clock.step_forward(secs(3600));
    world.until(1).await;
    let correct = async {
        world.until(10).await;
        assert_logged("waiting for the leader, \"host\"");
        host.clock.step_back(secs(3600));
    };
    let (coordinator, clock) = (world.service.connect(), world.clock());
    let (rewound, ()) = tokio::join!(rewind(&*coordinator, ELECTION, candidate(), &clock), correct);
    assert!(rewound.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_job_that_replaces_another_neither_repeats_nor_loses_a_tick() {
    // In the first case the new host's clock is behind, and in the second it comes late.
    for (time, behind) in [(61, 5), (130, 0)] {
        let world = World::new();
        let old = world.start(world.job(MINUTELY), succeed);
        world.until(60).await;
        old.stop().await;
        world.until(time).await;
        let job = Job { election: "new".parse().unwrap(), ..world.job(MINUTELY) };
        job.clock.step_back(secs(behind));
        let handled = world.state().await.handled;
        let _new = world.start(
            job.with_origin(move |_| async move { Ok(Origin { after: handled, record: None }) }),
            succeed,
        );
        world.until(140).await;
        assert_eq!(world.ticks(), [60, 120]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_goes_on_with_the_record_of_its_origin() {
    // In the second case it repeats the last tick.
    for (after, ticks, gaps) in [(60, vec![60], 1), (59, vec![60, 60], 0)] {
        let world = World::new();
        let old = world.start(world.job(MINUTELY).with_attempts(1).with_fingerprint(1), async |run| {
            run.save_cursor("7").await.unwrap();
            Err("no")
        });
        world.until(61).await;
        old.stop().await;
        let origin = Origin { after: at(after), record: Some(world.state().await) };
        let job = Job { election: "new".parse().unwrap(), ..world.job(MINUTELY).with_fingerprint(2) };
        let _new = world.start(job.with_origin(move |_| std::future::ready(Ok(origin.clone()))), succeed);
        world.until(70).await;
        let new = State::read(&world.service.connect().checkpoint("new").await.unwrap()).unwrap().unwrap();
        assert_eq!((world.ticks(), new.gaps.len(), &new.cursor[..]), (ticks, gaps, &b"7"[..]));
        assert_eq!((world.state().await.fingerprint, new.fingerprint), (Some(1), Some(2)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_that_is_retired_during_a_run_makes_up_no_tick() {
    for crashes in [false, true] {
        let world = World::new();
        let host = world.start(world.job(MINUTELY), async |run| {
            if run.tick() == at(60) {
                run.retire().await.unwrap();
                sleep(secs(130)).await;
            }
            Ok(())
        });
        world.until(100).await;
        assert!(world.state().await.is_retired);
        if crashes {
            host.crash();
            assert!(retire(&*world.service.connect(), ELECTION, candidate()).await.unwrap());
            assert_eq!(world.last().await, (at(60), Outcome::Interrupted, 1));
        } else {
            world.until(240).await;
            assert_eq!((world.ticks(), world.state().await.counts.finished), (vec![60, 240], 2));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_host_in_another_time_zone_does_not_repeat_a_time_of_day() {
    let world = World::new();
    // Berlin is an hour ahead of UTC.
    let berlin = world.start(world.job("CRON_TZ=Europe/Berlin 1 1 * * *"), succeed);
    world.until(61).await;
    berlin.stop().await;
    let utc = world.start(world.job("1 1 * * *"), succeed);
    for (time, ticks) in [(3660, vec![60]), (90_060, vec![60, 90_060])] {
        world.until(world.began.elapsed().as_secs() + 1).await;
        utc.clock.step_forward(at(time).time().duration_since(utc.clock.now()).unwrap());
        sleep(secs(2)).await;
        assert_eq!((world.ticks(), world.gaps().await), (ticks, vec![(3660, 3660, Reason::ZoneRules)]));
    }
}

#[tokio::test(start_paused = true)]
async fn a_host_in_another_time_zone_makes_up_a_time_of_day_that_has_passed_there() {
    let world = World::new();
    let utc = world.start(world.job("1 1 * * *"), succeed);
    world.until(100).await;
    utc.stop().await;
    let _berlin = world.start(world.job("CRON_TZ=Europe/Berlin 1 1 * * *"), succeed);
    world.until(110).await;
    assert_eq!(world.ticks(), [60]);
}

#[tokio::test(start_paused = true)]
async fn a_job_that_moves_west_later_in_the_day_neither_runs_nor_reports_that_day() {
    // In the second case it has begun after its time of day.
    for (begins, ticks) in [(0, vec![60]), (100, vec![])] {
        let world = World::new();
        world.until(begins).await;
        let berlin = world.start(world.job("CRON_TZ=Europe/Berlin 1 1 * * *"), succeed);
        world.until(110).await;
        berlin.stop().await;
        let utc = world.job("1 1 * * *");
        utc.clock.step_forward(secs(7200));
        let _utc = world.start(utc, succeed);
        world.until(120).await;
        let state = world.state().await;
        assert_eq!((world.ticks(), state.next_tick(), state.gaps), (ticks, Some(at(90_060)), vec![]));
    }
}

#[tokio::test(start_paused = true)]
async fn a_run_by_hand_is_refused_if_its_job_is_retired_while_it_waits() {
    let world = World::new();
    let host = world.start(world.job(MINUTELY), async |run| {
        sleep(secs(20)).await;
        run.retire().await.unwrap();
        Ok(())
    });
    world.until(61).await;
    let (work, operator) = (world.recorded(succeed), Candidate::new("operator").unwrap());
    let by_hand =
        world.spawn(world.job(MINUTELY), async move |job, told| job.run_now(told, operator, work).await);
    by_hand.fails(Kind::Refused, "was retired while").await;
    host.stop().await;
    assert_eq!(world.ticks(), [60]);
}

#[tokio::test(start_paused = true)]
async fn a_job_waits_for_its_origin_through_a_crash_and_a_run_by_hand() {
    let world = World::new();
    let (began, asked) = (world.began, Arc::new(Mutex::new(Vec::new())));
    let start = || {
        let asked = asked.clone();
        let job = world.job(MINUTELY).with_origin(move |default| {
            asked.lock().push(default);
            tokio::time::sleep_until(began + secs(200)).map(|()| Ok(Origin { after: at(120), record: None }))
        });
        world.start(job, succeed)
    };
    let first = start();
    world.until(5).await;
    let second = start();
    world.until(100).await;
    first.crash();
    world.until(130).await;
    let work = world.recorded(succeed);
    let by_hand =
        world.spawn(world.job(MINUTELY), async move |job, told| job.run_now(told, candidate(), work).await);
    by_hand.exit().await.unwrap();
    assert_eq!(world.state().await.waiting_since, Some(at(0)));
    world.until(240).await;
    assert_eq!(world.state().await.waiting_since, None);
    second.stop().await;
    // A job that has begun does not ask.
    let _third = start();
    world.until(300).await;
    assert!(matches!(world.ticks()[..], [130..133, 180, 240, 300]), "{:?}", world.ticks());
    assert_eq!(world.gaps().await, []);
    assert_eq!(*asked.lock(), [at(0), at(5), at(5)]);
}
