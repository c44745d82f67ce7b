//! Reproduces public bug reports from other libraries that balance shards, partitions or leases.

use std::time::Duration;

use tokio::time::sleep;

use super::world::{MOMENT, SETTLING, TTL, World};
use crate::shards::ShardGroup;

/// vmware-archive/vmware-go-kcl#109: of 160 shards on 20 workers, some had 16 and some 1.
#[tokio::test(start_paused = true)]
async fn workers_that_start_one_after_another_get_equal_shares() {
    let mut world = World::new(1, 160);
    for _ in 0..20 {
        world.start();
        sleep(MOMENT / 2).await;
    }
    sleep(SETTLING + MOMENT).await;
    assert_eq!(world.shares(), [8; 20]);
}

/// awslabs/amazon-kinesis-client#708: a sixth worker for 40 shards stole from one worker at a time, every six minutes.
#[tokio::test(start_paused = true)]
async fn a_newcomer_takes_from_all_owners_at_once() {
    let mut world = World::balanced(2, 40, 5).await;
    world.set_stop_time(MOMENT * 2);
    let newcomer = world.start();
    sleep(SETTLING + MOMENT * 3).await;
    assert_eq!(world.shares()[newcomer], 6);
}

/// awslabs/amazon-kinesis-client#265: a lease was stolen before its owner could checkpoint, so records were handled twice.
#[tokio::test(start_paused = true)]
async fn an_owner_saves_its_checkpoint_before_the_shard_moves() {
    let mut world = World::balanced(3, 2, 1).await;
    world.set_stop_time(TTL * 2);
    world.start();
    sleep(SETTLING + TTL * 2 + MOMENT).await;
    world.assert_balanced();
    // The work counts each start and each graceful stop: two starts, one stop, and the new owner's start.
    assert_eq!(world.counted(), 4);
}

/// awslabs/amazon-kinesis-client#202: three workers with a limit of 40 left some of 120 shards unprocessed.
#[tokio::test(start_paused = true)]
async fn limits_that_add_up_to_the_shards_leave_none_over() {
    let mut world = World::new(4, 120);
    for _ in 0..3 {
        world.start_with_limit(40);
        sleep(SETTLING + MOMENT).await;
    }
    assert_eq!(world.shares(), [40; 3]);
    assert_eq!(world.take_starts(), 120);
}

/// Azure/azure-sdk-for-js#6945: a consumer without a partition was invisible to the owner of all four
/// partitions, and the two kept stealing from each other.
#[tokio::test(start_paused = true)]
async fn a_member_without_shards_is_counted() {
    let mut world = World::balanced(5, 4, 1).await;
    world.start();
    sleep(SETTLING + MOMENT).await;
    assert_eq!(world.shares(), [2, 2]);
    assert_eq!(world.take_starts(), 2);
    world.assert_balanced_and_silent().await;
}

/// Azure/azure-sdk-for-net#20775: in a balanced group, processors kept trying to steal, even from themselves.
#[tokio::test(start_paused = true)]
async fn an_uneven_remainder_or_an_idle_member_causes_no_requests() {
    for (shards, members) in [(7, 3), (2, 5)] {
        let world = World::balanced(6, shards, members).await;
        sleep(TTL * 10).await;
        world.assert_balanced_and_silent().await;
        assert_eq!(world.take_starts(), 0);
    }
}

/// akka/akka-core#27368: in a rolling update, shards moved to old nodes that were about to stop too.
#[tokio::test(start_paused = true)]
async fn old_members_get_no_shards_when_two_are_replaced_at_once() {
    let mut world = World::balanced(7, 14, 4).await;
    let before = world.shares();
    world.start();
    world.start();
    sleep(MOMENT).await;
    world.stop(0);
    world.stop(1);
    sleep(MOMENT).await;
    world.assert_balanced();
    assert_eq!(world.shares()[..4], [0, 0, before[2], before[3]]);
    assert_eq!(world.take_starts(), before[0] + before[1]);
}

/// akka/akka-core#30120: when several nodes stopped together, their shards had no owner for 10 to 30 s.
#[tokio::test(start_paused = true)]
async fn members_that_stop_together_leave_no_long_gap() {
    let mut world = World::balanced(8, 30, 5).await;
    (0..3).for_each(|process| world.stop(process));
    sleep(MOMENT).await;
    assert_eq!(world.shares(), [0, 0, 0, 15, 15]);
    assert!(world.longest_gap() < MOMENT / 4, "{:?}", world.longest_gap());
}

/// 500px/kinesis-stream#2: the handover of one shard hung, and its worker stopped processing all others.
#[tokio::test(start_paused = true)]
async fn a_shard_that_never_stops_holds_up_no_other() {
    let mut world = World::balanced(9, 8, 1).await;
    world.set_stop_time_of(7, Duration::from_hours(1));
    world.start();
    sleep(SETTLING + TTL * 3).await;
    assert_eq!(world.shares(), [5, 3]);
    assert!(world.leadership_of(0).check().is_ok());
    let summary = ShardGroup::new(&world.service.connect(), "billing", 8).unwrap().summary().await.unwrap();
    assert_eq!(Vec::from_iter(summary.members.into_iter().map(|it| it.overdue)), [vec![7], vec![]]);
    world.stop(0);
    sleep(TTL / 3 + MOMENT).await;
    assert_eq!(world.shares(), [1, 7]);
}

/// vmware-archive/vmware-go-kcl-v2#50: after the restart of a worker, a shard without an owner made rebalancing fail.
#[tokio::test(start_paused = true)]
async fn a_restarted_worker_takes_vacant_and_owned_shards_together() {
    let mut world = World::new(10, 12);
    world.start_with_limit(9);
    world.start();
    sleep(SETTLING).await;
    world.crash(1);
    sleep(TTL + MOMENT).await;
    assert_eq!(world.shares(), [9, 0]);
    world.start();
    sleep(SETTLING + MOMENT).await;
    assert_eq!(world.shares(), [6, 0, 6]);
}
