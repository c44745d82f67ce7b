//! Failover after a leader crashes or is partitioned.

use std::time::Duration;

use election_core::Loss;
use tokio::time::{Instant, sleep, timeout};

use super::fixture::{Fixture, Process};
use super::helpers::{
    Campaign, HANG_TIMEOUT, LastClaim, QUIET, assert_no_overlap, candidate, elector, ended_early,
    first_claim, lead, lead_retrying, records, renewed, setup, unwatched_expiry, within,
};
use super::list_candidates::list;
use crate::assert_safe;

/// After a crash, the next candidate leads within the maximum failover time, but not before the crashed
/// leader's deadline.
pub async fn a_successor_leads_in_time_after_a_crash(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    let leader = lead(&*first, &election).await;
    let waiting = Campaign::queued(fixture, &*second, &election, 2).await;
    renewed(&leader).await;
    let claim = LastClaim::watch(leader.handle());
    first.crash();
    let successor = waiting.wins(fixture.failover_bound()).await;
    let claimed = first_claim(&successor);
    assert_no_overlap(claim.at(fixture.ttl()).await, claimed);
    assert_safe!(successor.token() > leader.token(), "tokens out of order");
}

/// A partitioned leader's last successful `check` precedes its successor's first successful `check`.
pub async fn a_partitioned_leader_stops_before_its_successor_starts(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    for round in 0..3 {
        let leader = lead_retrying(&*first, &election).await;
        let waiting = Campaign::queued(fixture, &*second, &election, 2).await;
        // Test first with the initial deadline, and then with a deadline that renewals have extended.
        if round > 0 {
            renewed(&leader).await;
        }
        let claim = LastClaim::watch(leader.handle());
        first.sever();
        let successor = waiting.wins(fixture.failover_bound()).await;
        let claimed = first_claim(&successor);
        assert_no_overlap(claim.at(fixture.ttl()).await, claimed);
        assert_safe!(leader.check().is_err());
        assert!(matches!(leader.check(), Err(Loss::Unproven | Loss::SessionExpired)), "{leader:?}");
        first.heal().await;
        // The old leader is reconnected, and its resignation must not affect the successor.
        drop(leader);
        successor.check().expect("it leads");
        successor.resign().await.expect("confirmed");
        records(fixture, &election, 0, fixture.prompt()).await;
    }
}

/// A partition much shorter than the TTL changes neither the leader nor the queue.
pub async fn a_leadership_survives_a_short_partition(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    let leader = lead(&*first, &election).await;
    let mut waiting = Campaign::queued(fixture, &*second, &election, 2).await;
    first.sever();
    second.sever();
    // This sleep sets the length of the partition, so there is no event to wait for.
    sleep(fixture.ttl() / 8).await;
    first.heal().await;
    second.heal().await;
    // Renewals succeed again.
    renewed(&leader).await;
    waiting.keeps_waiting(&leader).await;
    leader.resign().await.expect("confirmed");
    waiting.wins(fixture.prompt()).await.check().expect("it leads");
}

/// A graceful handover does not wait for the TTL.
pub async fn a_handover_is_far_faster_than_a_takeover(fixture: &dyn Fixture) {
    const HANDOVERS: usize = 7;
    let ([first, second], election) = setup(fixture).await;
    let mut times: Vec<Duration> = Vec::new();
    for _ in 0..HANDOVERS {
        let leader = lead(&*first, &election).await;
        let waiting = Campaign::queued(fixture, &*second, &election, 2).await;
        let start = Instant::now();
        leader.resign().await.expect("confirmed");
        let successor = waiting.wins(fixture.prompt()).await;
        times.push(Instant::now().saturating_duration_since(start));
        successor.resign().await.expect("confirmed");
    }
    times.sort();
    // Use the median, to tolerate a briefly busy machine.
    let (median, bound) = (times[HANDOVERS / 2], fixture.ttl() / 5);
    assert!(median < bound, "TIMING: handovers took {times:?}, the bound is {bound:?}");
}

/// A crashed waiting candidate blocks the queue for no longer than the maximum failover time.
pub async fn a_crashed_waiter_is_skipped(fixture: &dyn Fixture) {
    let ([first, second, third], election) = setup(fixture).await;
    let leader = lead(&*first, &election).await;
    let _crashed = Campaign::queued(fixture, &*second, &election, 2).await;
    let mut waiting = Campaign::queued(fixture, &*third, &election, 3).await;
    second.crash();
    leader.resign().await.expect("confirmed");
    let successor = waiting.result(fixture.failover_bound(), "the waiter behind a crashed one").await;
    successor.expect("elected").check().expect("it leads");
}

/// Crashed waiting candidates are removed within the maximum failover time, even while the leader changes
/// and other candidates keep joining and crashing.
pub async fn a_crash_loop_hides_no_crashed_waiter(fixture: &dyn Fixture) {
    let ([first, second, third, fourth], election) = setup(fixture).await;
    let leader = lead(&*first, &election).await;
    let next = Campaign::queued(fixture, &*second, &election, 2).await;
    let mut campaigns = Vec::new();
    for (process, place) in [(&third, 3), (&fourth, 4)] {
        let campaign = Campaign::of(&**process, &election, candidate("dead"));
        campaigns.push(campaign.wait_for_place(fixture, &election, place).await);
    }
    third.crash();
    fourth.crash();
    let mut crashed = Vec::new();
    let crash_loop = async {
        loop {
            let process = fixture.process().await;
            campaigns.push(Campaign::start(&*process, &election));
            // Each process lives for less than a TTL, which is too short to detect another session's expiry.
            sleep(fixture.ttl() / 4).await;
            process.crash();
            crashed.push(process);
        }
    };
    let gone = async {
        // The leader resigns before it can have detected that the crashed candidates' sessions have expired.
        sleep(fixture.ttl() * 3 / 4).await;
        leader.resign().await.expect("confirmed");
        let successor = next.wins(HANG_TIMEOUT).await;
        while list(&*second, &election).await.iter().any(|listed| listed.id == "dead") {
            sleep(QUIET).await;
        }
        successor.check().expect("it leads");
    };
    tokio::select! {
        biased;
        () = within(fixture.failover_bound(), "the removal of the crashed waiters", gone) => {}
        never = crash_loop => never,
    }
}

/// A process repeatedly starts a campaign and drops it after a third of the TTL. The process is still elected
/// within the maximum failover time, although crashed candidates precede it in the queue.
pub async fn short_campaigns_get_past_crashed_waiters(fixture: &dyn Fixture) {
    let ([first, second, third, last], election) = setup(fixture).await;
    let leader = lead(&*first, &election).await;
    let _next = Campaign::queued(fixture, &*second, &election, 2).await;
    let _behind = Campaign::queued(fixture, &*third, &election, 3).await;
    second.crash();
    third.crash();
    leader.resign().await.expect("confirmed");
    let elector = elector(&*last, &election);
    let campaigns = async {
        loop {
            if let Ok(won) = timeout(fixture.ttl() / 3, elector.campaign(candidate("brief"))).await {
                return won.expect("elected");
            }
        }
    };
    let successor = within(fixture.failover_bound(), "a short campaign to win", campaigns).await;
    successor.check().expect("it leads");
}

/// In a new process, `try_campaign` loses to a live leader, but replaces a crashed leader even if no other
/// process observed the crash.
pub async fn a_single_attempt_replaces_a_leader_that_died_unwatched(fixture: &dyn Fixture) {
    let ([first], election) = setup(fixture).await;
    let attempt = async |process: &dyn Process| {
        let elector = elector(process, &election);
        within(HANG_TIMEOUT, "an attempt", elector.try_campaign(candidate("once"))).await.expect("no fault")
    };
    let leader = lead(&*first, &election).await;
    let early = fixture.process().await;
    if let Some(won) = attempt(&*early).await {
        ended_early(Ok(won), &leader);
    }
    early.coordinator().close().await.expect("confirmed");
    let claim = LastClaim::watch(leader.handle());
    first.crash();
    let failure = unwatched_expiry(fixture, &election).await;
    let late = fixture.process().await;
    let successor = attempt(&*late).await.expect(failure);
    let claimed = first_claim(&successor);
    assert_no_overlap(claim.at(fixture.ttl()).await, claimed);
}
