//! Randomised tests of how many shards move (the table in the `shards` module documentation), and of recovery
//! from faults. `SHARD_SEEDS` sets the number of seeds for each test.
//!
//! A seed determines the group, the faults and the network delays. The library's own random numbers still
//! vary, so a failing seed may need several runs to fail again.

use std::time::Duration;

use election_core::memory;
use tokio::time::sleep;

use super::world::{MOMENT, SETTLING, TTL, WATCHDOG, World};

/// Runs `test` with 26 seeds. `SHARD_SEEDS` sets another number, and `SHARD_SEEDS=many` selects `many`.
pub(super) fn for_seeds(many: u64, test: impl AsyncFn(u64)) {
    let seeds = match std::env::var("SHARD_SEEDS").as_deref() {
        Ok("many") => many,
        Ok(number) => number.parse().expect("a number"),
        Err(_) => 26,
    };
    let fails = |&seed: &u64| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        let run = std::panic::AssertUnwindSafe(|| runtime.unwrap().block_on(test(seed)));
        std::panic::catch_unwind(run).is_err()
    };
    let failed: Vec<_> = (0..seeds).filter(fails).take(5).collect();
    assert!(failed.is_empty(), "with the seeds {failed:?}");
}

/// Returns a balanced group of 1 to 13 shards and 2 to 5 members, and the number of members.
pub(super) async fn group(seed: u64) -> (World, u32) {
    let members = 2 + (seed % 4) as u32;
    (World::balanced(seed, 1 + (seed % 13) as u32, members).await, members)
}

#[test]
fn a_join_moves_only_the_newcomers_share_and_leaves_no_gap() {
    for_seeds(400, async |seed| {
        let (mut world, members) = group(seed).await;
        let stop_time = world.up_to(MOMENT / 4);
        world.set_stop_time(stop_time);
        world.start();
        sleep(SETTLING + MOMENT).await;
        world.assert_balanced_and_silent().await;
        let moved = world.shards / (members + 1);
        assert_eq!(world.take_starts(), moved);
        assert_eq!(world.longest_gap(), Duration::ZERO);
        assert_eq!(world.counted(), u64::from(world.shards + 2 * moved));
    });
}

#[test]
fn a_crash_or_a_shutdown_moves_only_that_members_shards() {
    for_seeds(400, async |seed| {
        let (mut world, _) = group(seed).await;
        let process = world.any_running();
        let share = world.shares()[process];
        if world.draw(0..=1) == 0 {
            world.crash(process);
            sleep(TTL).await;
        } else {
            world.stop(process);
        }
        sleep(MOMENT).await;
        world.assert_balanced_and_silent().await;
        assert_eq!(world.take_starts(), share);
        assert_eq!(world.longest_gap(), Duration::ZERO);
    });
}

#[test]
fn a_crash_loop_moves_nothing() {
    for_seeds(200, async |seed| {
        let (mut world, _) = group(seed).await;
        for _ in 0..3 {
            let newcomer = world.start();
            sleep(world.up_to(SETTLING * 9 / 10)).await;
            world.crash(newcomer);
        }
        sleep(TTL + MOMENT).await;
        world.assert_balanced_and_silent().await;
        assert_eq!(world.take_starts(), 0);
    });
}

#[test]
fn a_rolling_deployment_moves_each_shard_once() {
    for_seeds(300, async |seed| {
        let (mut world, _) = group(seed).await;
        let mut remaining = world.running();
        while !remaining.is_empty() {
            let old = remaining.remove(world.draw(0..=remaining.len() as u32 - 1) as usize);
            world.start();
            sleep(MOMENT / 10 + world.up_to(SETTLING / 2)).await;
            world.stop(old);
            (&mut world.processes[old].task).await.unwrap().unwrap();
        }
        sleep(MOMENT).await;
        world.assert_balanced_and_silent().await;
        assert_eq!(world.take_starts(), world.shards);
        assert_eq!(world.longest_gap(), Duration::ZERO);
    });
}

#[test]
fn members_that_stop_at_almost_the_same_time_leave_each_heir_a_rank_of_its_own() {
    for_seeds(200, async |seed| {
        let mut world = World::balanced(seed, 12, 3).await;
        for _ in 0..3 {
            world.start();
        }
        sleep(MOMENT).await;
        for old in (0..3).rev() {
            world.stop(old);
            sleep(world.up_to(MOMENT / 25)).await;
        }
        sleep(MOMENT).await;
        world.assert_balanced_and_silent().await;
        world.take_starts();
        for old in world.running() {
            world.start();
            sleep(MOMENT).await;
            world.stop(old);
            sleep(MOMENT).await;
        }
        world.assert_balanced_and_silent().await;
        assert_eq!(world.take_starts(), world.shards, "in the next deployment");
    });
}

#[test]
fn a_slow_rolling_deployment_moves_each_shard_about_twice() {
    for_seeds(100, async |seed| {
        let (mut world, members) = group(seed).await;
        let stops_first = world.draw(0..=1) == 0;
        for old in world.running() {
            if stops_first {
                world.stop(old);
                sleep(MOMENT).await;
            }
            world.start();
            sleep(SETTLING + MOMENT).await;
            world.stop(old);
            sleep(MOMENT).await;
        }
        world.assert_balanced_and_silent().await;
        let moved = world.take_starts();
        assert!(moved <= 2 * world.shards + members, "{moved} moves");
    });
}

#[test]
fn after_any_faults_the_group_is_balanced_and_silent() {
    for_seeds(600, async |seed| {
        let mut world = World::new(seed, 1 + (seed % 13) as u32);
        let start = |world: &mut World| match (seed % 3, world.draw(0..=6)) {
            (0, _) => world.start(),
            (1, _) => world.start_with_limit(1),
            (_, limit) => world.start_with_limit(limit),
        };
        for _ in 0..3 {
            start(&mut world);
        }
        sleep(world.up_to(SETTLING / 2)).await;
        for _ in 0..8 {
            let process = world.any_running();
            let is_last = world.running().len() == 1;
            match world.draw(0..=10) {
                0 if !is_last => world.crash(process),
                1 if !is_last => world.stop(process),
                2 => world.hang(process),
                3 => memory::sever(&world.processes[process].coordinator),
                4 => world.health(process).set_unfit("a fault"),
                5 => {
                    let (shard, time) = (world.draw(0..=world.shards - 1), world.up_to(TTL / 2));
                    world.set_stop_time_of(shard, time);
                }
                6 => world.service.stop(),
                7 | 8 => world.recover(),
                _ => drop(start(&mut world)),
            }
            let longest = [MOMENT / 10, MOMENT, WATCHDOG * 3][world.draw(0..=2) as usize];
            sleep(world.up_to(longest)).await;
        }
        world.recover();
        sleep(TTL * 2 + SETTLING + MOMENT * 2).await;
        world.assert_balanced_and_silent().await;
    });
}
