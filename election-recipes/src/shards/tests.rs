//! Tests of shard groups, on the memory backend in paused time.

mod failures;
mod lagging;
mod reports;
mod seeds;
mod world;

use std::sync::Arc;
use std::time::Duration;

use election_conformance::assert_safe;
use election_core::clock::TokioClock;
use election_core::recipe::{CandidateExt, Mutex, WorkerContext, request_turn};
use election_core::{
    BoxError, Candidate, ErrorKind, LeaderStatus, LeadershipHandle, Loss, Result, StepDown, memory,
};
use tokio::time::{Instant, sleep};

use self::world::{MOMENT, SETTLING, TTL, WATCHDOG, World};
use super::{MAX_SHARDS, MemberState, ShardGroup, group_of};

async fn idle(_: u32, leadership: LeadershipHandle) -> Result<()> {
    leadership.cancelled().await;
    Ok(())
}

impl ShardGroup {
    /// Like `spawn` followed by `join`, in the caller's task, so that a test can suspend it.
    async fn run_in_place<F, E>(
        self,
        work: impl FnMut(u32, LeadershipHandle) -> F + Send + 'static,
    ) -> Result<()>
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<BoxError> + 'static,
    {
        let main = |context: WorkerContext| async {
            self.validate(context.candidate())?;
            self.clone().run(context, work).await
        };
        WorkerContext::run(self.worker.clone(), main).await
    }
}

#[tokio::test]
async fn a_key_has_the_shard_that_zlib_gives_it() {
    let group = ShardGroup::new(&memory::Service::default().connect(), "billing", 1000).unwrap();
    // The check value of CRC-32/ISO-HDLC.
    assert_eq!(group.shard_of("123456789"), 0xcbf4_3926 % 1000);
    assert_eq!(group.shard_of(""), 0);
}

#[test]
fn the_elections_of_a_group_are_told_by_name() {
    for election in ["a.b.shards", "a.b.shards.0", "a.b.shards.65535"] {
        assert_eq!(group_of(election), Some("a.b"));
    }
    for election in ["a", "shards", "a.7", "a.shards.x", "a.shards.07", "a.shards.1.2", "a-shards"] {
        assert_eq!(group_of(election), None);
    }
}

#[tokio::test]
async fn invalid_settings_are_rejected_with_their_limits() {
    let coordinator = memory::Service::default().connect();
    let group = |name: &str, shards| ShardGroup::new(&coordinator, name, shards);
    let longest = group(&"x".repeat(115), MAX_SHARDS).unwrap();
    longest.elector(MAX_SHARDS - 1).unwrap();
    let run = async |group: ShardGroup, id: &str| {
        group.candidate(Candidate::new(id).unwrap()).run_in_place(idle).await.unwrap_err()
    };
    let preferred = Candidate::new("a").unwrap().with_priority(9);
    for (error, says) in [
        (
            longest.clone().candidate(preferred).run_in_place(idle).await.unwrap_err(),
            "has the priority 9, but",
        ),
        (group("a", 0).unwrap_err(), "cannot have 0 shards: use 1 to 65536"),
        (group("a", MAX_SHARDS + 1).unwrap_err(), "cannot have 65537 shards"),
        (group(&"x".repeat(116), 1).unwrap_err(), "116 bytes, the limit is 115"),
        (longest.elector(MAX_SHARDS).unwrap_err(), "no shard 65536: use 0 to 65535"),
        (run(longest.clone(), &"x".repeat(120)).await, "120 bytes, the limit in a shard group is 119"),
        (run(longest.watchdog(Duration::ZERO), "a").await, "watchdog timeout must be above zero"),
    ] {
        assert_eq!(error.kind(), ErrorKind::InvalidConfig);
        assert!(error.to_string().contains(says), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn another_number_of_shards_is_refused_also_when_all_members_have_stopped() {
    let mut world = World::balanced(0, 8, 2).await;
    for stop in [false, true] {
        if stop {
            (0..2).for_each(|process| world.stop(process));
            sleep(TTL).await;
        }
        let group = ShardGroup::new(&world.service.connect(), "billing", 12).unwrap();
        let group = group.settling_time(Duration::ZERO);
        let error = group.candidate(Candidate::new("other").unwrap()).run_in_place(idle).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidConfig);
        assert!(error.to_string().contains("has 8 shards, but this process was given 12"), "{error}");
        assert_eq!(world.take_starts(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn of_two_numbers_in_a_cold_start_one_is_refused_before_it_works() {
    let service = World::new(0, 1).service;
    let worked = Arc::new(Mutex::new(Vec::new()));
    let run = async |shards| {
        let group = ShardGroup::new(&service.connect(), "billing", shards)?.settling_time(Duration::ZERO);
        let worked = worked.clone();
        let work = move |shard, leadership| {
            worked.lock().push(shards);
            idle(shard, leadership)
        };
        group.candidate(Candidate::new("worker")?).stop_on(sleep(TTL)).run_in_place(work).await
    };
    let (two, three) = tokio::join!(run(2), run(3));
    assert_ne!(two.is_ok(), three.is_ok());
    assert_eq!(*worked.lock(), if two.is_ok() { vec![2; 2] } else { vec![3; 3] });
}

#[tokio::test(start_paused = true)]
async fn any_process_finds_the_group_its_owners_and_their_shares() {
    let mut world = World::new(0, 7);
    let find = async |world: &World| ShardGroup::find(&world.service.connect(), "billing").await.unwrap();
    assert!(find(&world).await.is_none());
    world.start_with_limit(2);
    world.start_with_limit(3);
    sleep(SETTLING).await;
    world.start_with_limit(0);
    sleep(SETTLING / 20).await;

    let group = find(&world).await.unwrap();
    assert_eq!(group.shards(), 7);
    let summary = group.summary().await.unwrap();
    let mut shares: Vec<_> = summary.members.iter().map(|it| (it.quota, it.shards.len(), it.state)).collect();
    shares.sort_by_key(|(quota, ..)| *quota);
    assert_eq!(
        shares,
        [(0, 0, MemberState::Settling), (2, 2, MemberState::Settled), (3, 3, MemberState::Settled)]
    );
    assert_eq!(summary.vacant(), [5, 6]);
    for shard in 0..7 {
        let owner = group.owner(shard).await.unwrap();
        assert_eq!(owner, summary.owners[shard as usize]);
        let address = world.worker_of(shard).map(|process| format!("10.0.0.{process}:80").into());
        assert_eq!(owner.map(|owner| owner.value), address);
    }
}

#[tokio::test(start_paused = true)]
async fn the_metrics_count_shards_owned_moved_and_vacant() {
    let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let shows = |owned: u32, moved: u32, vacant: u32| {
        let page = recorder.handle().render();
        let value = |name: &str| {
            let name = format!("election_shards_{name}{{group=\"billing\"}} ");
            page.lines().find_map(|line| line.strip_prefix(&name)).map_or(0, |value| value.parse().unwrap())
        };
        assert_eq!([value("owned"), value("moved_total"), value("vacant")], [owned, moved, vacant], "{page}");
    };
    let mut world = World::new(0, 8);
    world.start_with_limit(6);
    sleep(SETTLING).await;
    shows(6, 0, 2);
    world.start();
    sleep(SETTLING + MOMENT).await;
    shows(8, 2, 0);
    (0..2).for_each(|process| world.stop(process));
    sleep(TTL).await;
    assert!(recorder.handle().render().contains("election_shards_owned{group=\"billing\"} 0"));
}

#[tokio::test(start_paused = true)]
async fn the_metrics_and_the_summary_show_a_failing_shard_without_a_break() {
    let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let world = World::balanced(0, 4, 2).await;
    let group = ShardGroup::new(&world.service.connect(), "billing", 4).unwrap();
    for (failing, delay) in [(vec![1], 0), (vec![], 0), (vec![2], 20), (vec![], 0)] {
        world
            .defects
            .send_modify(|it| (it.shards, it.delay) = (failing.iter().copied().collect(), MOMENT * delay));
        // The shard is first tried on the other member.
        sleep(MOMENT * (80 + 8 * delay)).await;
        for _ in 0..60 {
            let page = recorder.handle().render();
            assert!(page.contains("election_shards{group=\"billing\"} 4\n"), "{page}");
            assert!(
                page.contains(&format!("_working{{group=\"billing\"}} {}\n", 4 - failing.len())),
                "{page}"
            );
            let summary = group.summary().await.unwrap();
            let shown = summary.members.iter().flat_map(|it| it.failing.clone()).chain(summary.vacant());
            assert_eq!(shown.collect::<Vec<_>>(), failing);
            sleep(MOMENT).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_healthy_group_logs_no_warning() {
    crate::test_log::start();
    let mut world = World::balanced(0, 12, 3).await;
    world.start();
    sleep(SETTLING + MOMENT).await;
    world.stop(0);
    sleep(TTL * 3).await;
    assert_eq!(crate::test_log::text(), "");
}

#[tokio::test(start_paused = true)]
async fn a_hung_member_loses_its_shards_and_its_waiting_candidacies_and_comes_back() {
    let mut world = World::balanced(0, 9, 2).await;
    // The third member hangs while it is queued behind owners that are slow to stop.
    world.set_stop_time(TTL / 3);
    world.start();
    sleep(SETTLING + MOMENT).await;
    world.hang(0);
    world.hang(2);
    let leadership = world.leadership_of(0);
    sleep(WATCHDOG * 5 / 4 + MOMENT).await;
    assert_eq!(world.shares(), [0, 9, 0]);
    assert_safe!(leadership.check().is_err());
    assert!(matches!(leadership.check(), Err(Loss::Stalled | Loss::Resigned)));
    world.recover();
    sleep(SETTLING + TTL).await;
    world.assert_balanced_and_silent().await;
}

#[tokio::test(start_paused = true)]
async fn an_unfit_member_hands_over_and_returns_as_a_newcomer() {
    let world = World::balanced(0, 6, 2).await;
    world.health(0).set_unfit("the disk is full");
    sleep(MOMENT).await;
    assert_eq!(world.shares(), [0, 6]);
    world.health(0).set_fit();
    sleep(SETTLING - MOMENT).await;
    assert_eq!(world.shares(), [0, 6]);
    sleep(MOMENT * 2).await;
    world.assert_balanced_and_silent().await;
}

#[tokio::test(start_paused = true)]
async fn a_closed_coordinator_ends_its_member_and_a_dropped_future_leaves_nothing() {
    let mut world = World::balanced(0, 6, 3).await;
    world.processes[0].coordinator.close().await.unwrap();
    (&mut world.processes[0].task).await.unwrap().unwrap();
    world.processes[1].task.abort();
    sleep(MOMENT).await;
    assert_eq!(world.shares(), [0, 0, 6]);
}

#[tokio::test(start_paused = true)]
async fn a_member_whose_record_is_deleted_joins_again() {
    let world = World::balanced(0, 6, 3).await;
    let election = "billing.shards".parse().unwrap();
    for token in world.service.tokens(&election).into_iter().step_by(2) {
        assert!(world.service.delete_record(&election, token));
    }
    sleep(SETTLING + MOMENT * 2).await;
    world.assert_balanced_and_silent().await;
}

#[tokio::test(start_paused = true)]
async fn work_that_fails_or_panics_is_restarted_ever_later_and_disturbs_no_other_shard() {
    let group = ShardGroup::new(&World::new(0, 1).service.connect(), "billing", 3).unwrap();
    let starts = Arc::new(Mutex::new([0; 3]));
    let counted = starts.clone();
    let work = move |shard: u32, leadership: LeadershipHandle| {
        counted.lock()[shard as usize] += 1;
        async move {
            match shard {
                0 => Err("the database refuses"),
                1 => panic!("a defect"),
                _ => idle(shard, leadership).await.or(Ok(())),
            }
        }
    };
    group
        .candidate(Candidate::new("worker").unwrap())
        .stop_on(sleep(Duration::from_secs(60)))
        .run_in_place(work)
        .await
        .unwrap();
    let [failed, panicked, healthy] = *starts.lock();
    assert!((8..14).contains(&failed) && (8..14).contains(&panicked), "{failed} and {panicked} starts");
    assert_eq!(healthy, 1);
}

#[tokio::test(start_paused = true)]
async fn the_last_member_stops_at_once_and_one_with_a_dead_heir_after_a_third_of_the_ttl() {
    let mut world = World::balanced(0, 4, 2).await;
    let heir = world.start();
    sleep(MOMENT).await;
    world.crash(heir);
    for (process, bound) in [(0, TTL / 3 + MOMENT), (1, MOMENT)] {
        let began = Instant::now();
        world.stop(process);
        (&mut world.processes[process].task).await.unwrap().unwrap();
        assert!(began.elapsed() < bound, "process {process} took {:?}", began.elapsed());
        sleep(TTL).await;
        assert_eq!(world.shares(), if process == 0 { [0, 4, 0] } else { [0; 3] });
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_moves_no_shard_of_a_balanced_group_and_a_transfer_spoils_no_later_move() {
    let mut world = World::balanced(0, 4, 2).await;
    let stranger = world.service.connect();
    let elector = stranger.elector("billing.shards.0").unwrap();
    let ask = async {
        sleep(MOMENT).await;
        request_turn(&stranger, "billing.shards.0").await.unwrap();
        sleep(MOMENT).await;
        stranger.transfer("billing.shards.0", None, TTL).await.unwrap_err();
    };
    tokio::select! {
        won = elector.campaign(Candidate::new("stranger").unwrap()) => panic!("{won:?}"),
        () = ask => assert_eq!(world.take_starts(), 0),
    }
    world.stop(world.worker_of(0).unwrap());
    sleep(MOMENT).await;
    world.assert_balanced_and_silent().await;
}

#[tokio::test(start_paused = true)]
async fn a_member_withdraws_from_shards_that_are_no_longer_its_part() {
    // When the third member joins, the shards that the second member is waiting for stay the same (2 shards),
    // are no longer needed because its quota drops (4 shards), or change (6 shards).
    for (shards, stuck) in [(2, 1..2), (4, 3..4), (6, 3..6)] {
        let mut world = World::balanced(0, shards, 1).await;
        stuck.clone().for_each(|shard| world.set_stop_time_of(shard, Duration::from_hours(1)));
        for _ in 0..2 {
            world.start();
            sleep(SETTLING + MOMENT * 2).await;
        }
        for shard in stuck {
            let election = format!("billing.shards.{shard}").parse().unwrap();
            assert_eq!(world.service.records(&election), 2, "the owner and one successor of {election}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_newcomer_takes_at_once_what_the_limits_leave_over_and_no_more() {
    let mut world = World::new(0, 4);
    world.start_with_limit(3);
    sleep(SETTLING).await;
    world.start_with_limit(2);
    for wait in [SETTLING / 20, SETTLING - MOMENT] {
        sleep(wait).await;
        assert_eq!(world.shares(), [3, 1]);
    }
    sleep(MOMENT * 2).await;
    world.assert_balanced_and_silent().await;
    world.stop(0);
    sleep(MOMENT).await;
    world.start_with_limit(2);
    sleep(SETTLING / 20).await;
    assert_eq!(world.shares(), [0, 2, 2]);
}

#[tokio::test(start_paused = true)]
async fn a_member_with_a_limit_of_zero_does_not_delay_a_cold_start() {
    let mut world = World::new(0, 4);
    world.start_with_limit(0);
    sleep(SETTLING).await;
    world.start();
    sleep(SETTLING / 10 + MOMENT).await;
    world.assert_balanced_and_silent().await;
}

#[tokio::test(start_paused = true)]
async fn work_learns_that_its_shard_is_rebalanced() {
    let service = World::new(0, 1).service;
    let (told, mut reasons) = tokio::sync::mpsc::unbounded_channel();
    let work = move |_, leadership: LeadershipHandle| {
        let told = told.clone();
        async move { told.send(leadership.step_down_requested().await) }
    };
    let run = async |after| {
        sleep(after).await;
        let group = ShardGroup::new(&service.connect(), "billing", 2)?.settling_time(Duration::ZERO);
        group.candidate(Candidate::new("worker")?).run_in_place(work.clone()).await
    };
    tokio::select! {
        ended = futures::future::join(run(Duration::ZERO), run(MOMENT)) => panic!("{ended:?}"),
        why = tokio::time::timeout(TTL, reasons.recv()) => assert_eq!(why, Ok(Some(StepDown::Rebalanced))),
    }
}

/// This test uses real time, because paused time would not advance while the busy work is running.
#[tokio::test]
async fn work_that_never_waits_is_told_to_stop_with_and_without_shards() {
    let coordinator = memory::Service::builder().ttl(TTL).build().unwrap().connect();
    let (stopped, started) = (Arc::new(Mutex::new(0)), Arc::new(tokio::sync::Notify::new()));
    let (count, start) = (stopped.clone(), started.clone());
    let work = move |leadership: LeadershipHandle| {
        let (count, start) = (count.clone(), start.clone());
        async move {
            start.notify_waiters();
            let began = Instant::now();
            while leadership.check().is_ok() && began.elapsed() < TTL {
                tokio::task::consume_budget().await;
            }
            *count.lock() += u32::from(leadership.check().is_err());
            Result::<()>::Ok(())
        }
    };
    let shutdown = || {
        let started = started.clone().notified_owned();
        tokio::spawn(started)
    };
    let me = Candidate::new("worker").unwrap();
    coordinator.worker("plain").candidate(me.clone()).stop_on(shutdown()).run(work.clone()).await.unwrap();
    let group = ShardGroup::new(&coordinator, "billing", 1).unwrap().settling_time(Duration::ZERO);
    group
        .candidate(me)
        .stop_on(shutdown())
        .run_in_place(move |_, leadership| work(leadership))
        .await
        .unwrap();
    assert_eq!(*stopped.lock(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_restarted_member_recognises_the_records_of_its_previous_run() {
    let mut world = World::balanced(0, 2, 1).await;
    world.crash(0);
    let group = ShardGroup::new(&world.service.connect(), "billing", 2).unwrap();
    let me = Candidate::new("worker").unwrap().with_value("10.0.0.0:80").unwrap();
    let worker = group.clone().candidate(me).spawn(idle).unwrap();
    for shard in 0..2 {
        let owner = group.owner(shard).await.unwrap().unwrap();
        assert!(group.status(&worker.status(), shard).unwrap().is_self(&owner));
    }
}

#[tokio::test(start_paused = true)]
async fn the_status_of_a_shard_follows_only_that_shard() -> Result<()> {
    let world = World::new(0, 2);
    let join = || {
        ShardGroup::new(&world.service.connect(), "billing", 2)?.settling_time(MOMENT).limit(1).spawn(idle)
    };
    let first = join()?;
    let second = join()?;
    // A handler may use another handle to the group than the one that started the worker.
    let group = ShardGroup::new(&world.service.connect(), "billing", 2)?;
    let mut statuses = [group.status(&first.status(), 0)?, group.status(&first.status(), 1)?];
    sleep(TTL).await;
    statuses.sort_by_key(LeaderStatus::is_leader);
    let [mut other, mut own] = statuses;
    assert!(own.is_leader() && !other.is_leader());
    assert_eq!(own.changed().await, Some(true));
    assert_eq!(group.status(&first.status(), 2).unwrap_err().kind(), ErrorKind::InvalidConfig);
    let stranger = world.service.connect().worker("billing").spawn_flag()?;
    assert_eq!(group.status(&stranger.status(), 0).unwrap_err().kind(), ErrorKind::InvalidConfig);

    let guard = own.leadership().unwrap();
    let elector = world.service.connect().elector(guard.election().as_str())?;
    let shutdown = tokio::spawn(first.shutdown());
    sleep(TTL * 2).await;
    assert_eq!(
        elector.leader().await?.map(|owner| owner.token),
        Some(guard.token()),
        "the guard holds the shard"
    );
    assert_eq!(own.changed().await, Some(false));
    drop(guard);
    assert_eq!(other.changed().await, None);
    shutdown.await.unwrap()?;
    second.shutdown().await
}

#[tokio::test(start_paused = true)]
async fn an_owner_that_cannot_be_asked_costs_the_asker_none_of_its_shards() {
    let mut world = World::new(0, 3);
    let stranger = world.service.connect();
    let elector = stranger.elector("billing.shards.0").unwrap();
    let _held = elector.campaign(Candidate::new("stranger").unwrap().unyielding()).await.unwrap();
    world.start();
    sleep(SETTLING + TTL).await;
    let refused = request_turn(&stranger, "billing.shards.0").await.unwrap_err();
    assert!(!refused.is_retryable(), "{refused}");
    assert_eq!(world.shares(), [2]);
}

#[tokio::test(start_paused = true)]
async fn a_member_repeats_no_request_while_shards_keep_arriving() {
    let mut world = World::balanced(0, 200, 1).await;
    (100..200).for_each(|shard| world.set_stop_time_of(shard, Duration::from_millis(3) * (shard - 100)));
    let before = world.requests();
    world.start();
    sleep(SETTLING + MOMENT).await;
    world.assert_balanced();
    // Each of 100 shards moves with eight requests: the campaign, the request to step down, the resignation, and the reads
    // that go with them. The members add a few reads of their own.
    let requests = world.requests() - before;
    assert!(requests <= 830, "{requests} requests");
}

#[tokio::test(start_paused = true)]
async fn a_thousand_shards_on_ten_members() {
    let mut world = World::balanced(0, 1000, 10).await;
    world.start();
    sleep(SETTLING + MOMENT).await;
    world.assert_balanced();
    assert_eq!(world.take_starts(), 90);
}

#[tokio::test(start_paused = true)]
async fn a_transfer_moves_no_shard() -> Result<()> {
    let service = memory::Service::builder().clock(TokioClock::new()).ttl(TTL).build()?;
    let coordinator = service.connect();
    let work = |_, _| std::future::pending::<Result<()>>();
    let _member = ShardGroup::new(&coordinator, "e", 4)?.spawn(work)?;
    // An election may have the name of a group.
    let _plain =
        ["a", "b"].map(|id| coordinator.worker("e").candidate(Candidate::new(id).unwrap()).spawn_flag());
    sleep(TTL * 2).await;
    for (name, advice) in
        [("e.shards", "manages"), ("e.shards.3", "manages"), ("e.shards.4", "has no leader")]
    {
        let error = coordinator.transfer(name, None, TTL).await.unwrap_err();
        assert!(error.kind() == ErrorKind::Refused && error.to_string().contains(advice), "{error}");
    }
    let standby = coordinator.candidates("e").await?.remove(1);
    assert_eq!(coordinator.transfer("e", None, TTL).await?.id, standby.id);
    Ok(())
}
