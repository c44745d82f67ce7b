//! Shard groups, which exercise checkpoints, step-down requests, queue watches and leader listings together.

use std::sync::{Arc, OnceLock};

use election_core::backend::Mutex;
use election_core::{ErrorKind, LeadershipHandle, Result};
use election_recipes::shards::ShardGroup;
use futures::TryFutureExt;
use tokio::task::JoinSet;

use super::fixture::Fixture;
use super::helpers::{HANG_TIMEOUT, candidate, eventually, setup, within};
use crate::assert_safe;

const SHARDS: u32 = 6;

/// One run of a shard's work.
struct Start {
    process: usize,
    shard: u32,
    leadership: LeadershipHandle,
    /// Whether an earlier leadership of the shard was still valid.
    overlaps: bool,
    /// Whether this run loaded the checkpoint that the previous owner saved while stopping.
    follows_a_stop: bool,
}

async fn work(
    starts: Arc<Mutex<Vec<Start>>>,
    process: usize,
    shard: u32,
    leadership: LeadershipHandle,
) -> Result<()> {
    let overlaps = starts
        .lock()
        .iter()
        .any(|start| start.shard == shard && start.leadership.ignoring_stop().check().is_ok());
    let follows_a_stop = leadership.load_checkpoint().await?.value == "stopped";
    leadership.save_checkpoint("started").await?;
    starts.lock().push(Start { process, shard, leadership: leadership.clone(), overlaps, follows_a_stop });
    leadership.cancelled().await;
    leadership.save_checkpoint("stopped").await
}

/// When a member joins the group, only its share of the shards moves, together with their checkpoints. When a
/// member crashes, only that member's shards move.
pub async fn a_join_and_a_crash_move_only_the_shards_that_they_must(fixture: &dyn Fixture) {
    let (processes, name) = setup::<3>(fixture).await;
    let group = |process: usize, shards| {
        let group = ShardGroup::new(processes[process].coordinator(), name.as_str(), shards);
        group.expect("a valid group").settling_time(fixture.ttl() / 10).watchdog(HANG_TIMEOUT)
    };
    let starts = Arc::new(Mutex::new(Vec::new()));
    let timed_out = Arc::new(OnceLock::new());
    let run = |process: usize, shards| {
        let (group, starts, timed_out) = (group(process, shards), starts.clone(), timed_out.clone());
        let candidate = candidate("worker").with_value(process.to_string()).expect("a short value");
        let work = move |shard, leadership| {
            let timed_out = timed_out.clone();
            work(starts.clone(), process, shard, leadership).inspect_err(move |error| {
                if error.kind() == ErrorKind::Timeout {
                    timed_out.get_or_init(|| error.to_string());
                }
            })
        };
        async move { group.candidate(candidate).spawn(work)?.join().await }
    };
    let shares = || {
        let mut shares = [0; 3];
        for start in starts.lock().iter().filter(|start| start.leadership.check().is_ok()) {
            shares[start.process] += 1;
        }
        shares
    };
    let assert_starts = |count: usize, after_a_stop: usize| {
        let starts = starts.lock();
        assert_safe!(starts.iter().all(|start| !start.overlaps), "a shard had two owners");
        let found = (starts.len(), starts.iter().filter(|start| start.follows_a_stop).count());
        // Extra starts count as a timing failure, because a busy machine can lose a session and move more
        // shards.
        assert!(found.0 <= count, "TIMING: work has started {} times instead of {count}", found.0);
        if let Some(error) = timed_out.get() {
            assert!(found.1 >= after_a_stop, "TIMING: a checkpoint was not handed over: {error}");
        }
        assert_eq!(
            found,
            (count, after_a_stop),
            "starts, and those that loaded a stopped owner's checkpoint"
        );
    };

    let mut members = JoinSet::new();
    for (process, expected) in [[6, 0, 0], [3, 3, 0], [2, 2, 2]].into_iter().enumerate() {
        members.spawn(run(process, SHARDS));
        eventually(HANG_TIMEOUT, "the balance after a join", || async { shares() == expected }).await;
    }
    assert_starts(6 + 3 + 2, 3 + 2);

    let refused = within(HANG_TIMEOUT, "the refusal of another number", run(0, SHARDS + 1)).await;
    let refused = refused.expect_err("another number of shards");
    assert_eq!(refused.kind(), ErrorKind::InvalidConfig);
    assert!(refused.to_string().contains("has 6 shards, but this process was given 7"), "{refused}");
    assert_starts(6 + 3 + 2, 3 + 2);

    // Crash the member that joined last. No candidate is queued behind it in any election, so the other
    // members have to detect the crash themselves and take over its shards.
    processes[2].crash();
    let bound = fixture.failover_bound() * 2;
    eventually(bound, "the balance after a crash", || async { shares() == [3, 3, 0] }).await;
    assert_starts(6 + 3 + 2 + 2, 3 + 2);

    let found = ShardGroup::find(processes[1].coordinator(), name.as_str()).await;
    let owners = found.expect("read").expect("the group exists").owners().await.expect("listed");
    for start in starts.lock().iter().filter(|start| start.leadership.check().is_ok()) {
        let owner = owners[start.shard as usize].as_ref().expect("an owner");
        assert_eq!(
            (owner.token, &*owner.value),
            (start.leadership.token(), start.process.to_string().as_bytes())
        );
    }
}
