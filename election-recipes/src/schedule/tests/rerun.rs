use super::*;

impl World {
    pub(super) fn rerun<F>(&self, tick: Manual, work: impl Fn(Run) -> F + Send + 'static) -> Host
    where
        F: Future<Output = Done> + Send + 'static,
    {
        let work = self.recorded(work);
        self.spawn(self.job(MINUTELY), async move |job, told| {
            job.candidate(candidate()).stop_on(told).run_manually(tick, work).await
        })
    }
}

#[tokio::test(start_paused = true)]
async fn a_rerun_waits_for_the_running_tick_and_leaves_the_schedule_alone() {
    let world = World::new();
    let work = async |run: Run| if run.tick() == at(60) { Err("no") } else { check_for_20s(run).await };
    let _hosts = [0, 5, 9].map(|priority| {
        let candidate = candidate().with_priority(priority).with_preemption(secs(1));
        let work = world.recorded(work);
        world.spawn(world.job(MINUTELY).at_most_once(), async move |job, told| {
            job.candidate(candidate).stop_on(told).run(work).await
        })
    });
    world.until(121).await;
    let first = world.rerun(Manual::Rerun(at(60)), check_for_20s);
    world.until(135).await;
    let second = world.rerun(Manual::Rerun(at(60)), succeed);
    first.exit().await.unwrap();
    second.fails(ErrorKind::Refused, "has finished").await;
    assert_logged("is still running the tick 2027-01-04T00:02:00Z");
    assert_eq!((world.last().await, world.gaps().await), ((at(120), Outcome::Finished, 1), vec![]));
    world.until(230).await;
    assert_eq!(world.ticks(), [60, 120, 60, 180]);
    assert!(matches!(world.times()[..], [60, 120, 140..145, 180]), "{:?}", world.times());
}

#[tokio::test(start_paused = true)]
async fn a_rerun_must_be_forced_unless_its_tick_is_known_not_to_have_finished() {
    let world = World::new();
    let of = |seconds| Manual::Rerun(at(seconds));
    world.rerun(Manual::ForcedRerun(at(0)), succeed).fails(ErrorKind::Refused, "no job has run").await;
    for second in [60, 300] {
        world.until(second).await;
        world.start_once(world.job(MINUTELY), succeed).exit().await.unwrap();
    }
    for (tick, why) in [
        (of(0), "does not show"),
        (of(60), "has finished"),
        (of(130), "not a tick"),
        (Manual::ForcedRerun(at(360)), "no outcome yet"),
    ] {
        world.rerun(tick, succeed).fails(ErrorKind::Refused, why).await;
    }
    world.rerun(of(180), async |_| Err("no")).fails(ErrorKind::Refused, "has failed").await;
    let others = [(120, 120, Reason::Missed), (240, 240, Reason::Missed)];
    assert_eq!(world.gaps().await, [others[0], (180, 180, Reason::Error), others[1]]);
    let crashes = world.rerun(of(180), take_20s);
    sleep(secs(1)).await;
    crashes.crash();
    world.rerun(of(180), succeed).fails(ErrorKind::Refused, "may already be done").await;
    world.rerun(Manual::ForcedRerun(at(180)), succeed).exit().await.unwrap();
    assert_eq!((world.ticks(), world.gaps().await), (vec![60, 300, 180, 180, 180], others.to_vec()));
}

#[tokio::test(start_paused = true)]
async fn an_outage_never_repeats_a_rerun() {
    for (seconds, outcome) in [(1, Outcome::Finished), (20, Outcome::Interrupted)] {
        let world = World::new();
        world.start_once(world.job(MINUTELY).at_most_once(), async |_| Err("no")).exit().await.unwrap_err();
        let rerun = world.rerun(Manual::Rerun(at(0)), move |_| sleep(secs(seconds)).map(Ok));
        world.until(0).await;
        world.service.stop();
        world.until(10).await;
        world.service.start();
        assert_eq!(rerun.exit().await.is_ok(), outcome == Outcome::Finished);
        assert_eq!((world.ticks(), world.last().await), (vec![0, 0], (at(0), outcome, 2)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_rerun_leaves_the_cursor_to_a_tick_that_is_half_done() {
    let world = World::new();
    world.start_once(world.job(MINUTELY), async |_| Err("no")).exit().await.unwrap_err();
    world.until(60).await;
    let host =
        world.start(world.job(MINUTELY), async |run| run.save_cursor("half").then(|_| pending()).await);
    world.until(61).await;
    host.crash();
    world.rerun(Manual::Rerun(at(0)), succeed).fails(ErrorKind::Refused, "is partly done").await;
    // No process is left to finish that tick, so a forced rerun continues from its cursor.
    world.rerun(Manual::Rerun(at(60)), succeed).fails(ErrorKind::Refused, "its process has died").await;
    let resume = async |run: Run| if run.cursor() == "half" { Ok(()) } else { Err("no cursor") };
    world.rerun(Manual::ForcedRerun(at(60)), resume).exit().await.unwrap();
    assert_eq!(world.last().await, (at(60), Outcome::Finished, 2));
}
