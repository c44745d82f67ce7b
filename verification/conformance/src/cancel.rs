//! Cancel safety: a campaign dropped at any await point leaves no record behind.

use std::time::Duration;

use tokio::task::yield_now;
use tokio::time::sleep;

use super::fixture::Fixture;
use super::helpers::{
    Campaign, HANG_TIMEOUT, MAX_POLLS, PollOutcome, QUIET, candidate, cycle, drop_at_poll, elector,
    ended_early, lead, records, setup,
};

/// Drops an uncontested campaign at every await point, on an open session.
pub async fn a_campaign_dropped_anywhere_leaves_nothing(fixture: &dyn Fixture) {
    let ([process, other], election) = setup(fixture).await;
    // Open both sessions first, so that the campaigns below do not have to open them.
    cycle(&*process, &election).await;
    cycle(&*other, &election).await;
    let elector = elector(&*process, &election);
    for polls in 0..MAX_POLLS {
        let outcome = drop_at_poll(elector.campaign(candidate("dropped")), polls, HANG_TIMEOUT).await;
        let done = matches!(outcome, PollOutcome::Done(_));
        if let PollOutcome::Done(won) = outcome {
            drop(won.expect("elected"));
        }
        records(fixture, &election, 0, fixture.prompt()).await;
        // A record created by a request that was still in flight would block this campaign.
        let after = Campaign::start(&*other, &election).wins(fixture.prompt()).await;
        after.resign().await.expect("confirmed");
        if done {
            break;
        }
        assert!(polls + 1 < MAX_POLLS, "the campaign never ended");
    }
    records(fixture, &election, 0, fixture.prompt()).await;
}

/// Drops an uncontested campaign after increasing delays. A campaign runs on its own task, so dropping it at
/// the caller's await points does not cover the moments at which its requests are in flight.
pub async fn a_campaign_dropped_after_any_delay_leaves_nothing(fixture: &dyn Fixture) {
    let ([process, other], election) = setup(fixture).await;
    cycle(&*process, &election).await;
    cycle(&*other, &election).await;
    let elector = elector(&*process, &election);
    // Timers are too coarse for short delays, so use yields. A yield takes about a microsecond, or lets a
    // backend that runs on this thread take one step.
    const MAX_YIELDS: u64 = 4000;
    let mut micros = 0;
    let mut is_won = false;
    while !is_won {
        let delay = async {
            for _ in 0..micros.min(MAX_YIELDS) {
                yield_now().await;
            }
            // Sleep for the rest of the delay. Yields do not advance tokio's paused clock, so with yields
            // alone a lost request would never time out.
            if micros > MAX_YIELDS {
                sleep(Duration::from_micros(micros - MAX_YIELDS)).await;
            }
        };
        is_won = tokio::select! {
            biased;
            won = elector.campaign(candidate("dropped")) => won.map(|_| true).expect("elected"),
            () = delay => false,
        };
        // A record created by a request that was still in flight would block this campaign.
        let after = Campaign::start(&*other, &election).wins(fixture.prompt()).await;
        after.resign().await.expect("confirmed");
        records(fixture, &election, 0, fixture.prompt()).await;
        micros += 1 + micros / 2;
    }
}

/// Drops a process's first campaign, which opens the session, at every await point.
pub async fn a_first_campaign_dropped_anywhere_leaves_nothing(fixture: &dyn Fixture) {
    let election = fixture.election("e");
    for polls in 0..MAX_POLLS {
        let process = fixture.process().await;
        let elector = elector(&*process, &election);
        let outcome = drop_at_poll(elector.campaign(candidate("dropped")), polls, HANG_TIMEOUT).await;
        let done = matches!(outcome, PollOutcome::Done(Ok(_)));
        drop(outcome);
        records(fixture, &election, 0, fixture.prompt()).await;
        // The process can still campaign.
        cycle(&*process, &election).await;
        if done {
            break;
        }
        assert!(polls + 1 < MAX_POLLS, "the campaign never ended");
    }
}

/// Drops a campaign at every await point while it joins the queue and waits behind a leader.
pub async fn a_waiting_campaign_dropped_anywhere_leaves_nothing(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    cycle(&*second, &election).await;
    let leader = lead(&*first, &election).await;
    let elector = elector(&*second, &election);
    // A campaign that waits for a slow response also looks idle, so require several idle results in a row.
    let mut idle = 0;
    for polls in 0..MAX_POLLS {
        let outcome = drop_at_poll(elector.campaign(candidate("dropped")), polls, QUIET).await;
        records(fixture, &election, 1, fixture.prompt()).await;
        leader.check().expect("it leads");
        match outcome {
            PollOutcome::Done(result) => ended_early(result, &leader),
            PollOutcome::Dropped => idle = 0,
            PollOutcome::Waiting => idle += 1,
        }
        if idle == 4 {
            break;
        }
        assert!(polls + 1 < MAX_POLLS, "the campaign never became idle");
    }
    leader.resign().await.expect("confirmed");
    records(fixture, &election, 0, fixture.prompt()).await;
    assert!(lead(&*first, &election).await.check().is_ok());
}

/// Drops a waiting campaign at every await point between the leader's resignation and the campaign's win.
pub async fn a_campaign_dropped_while_it_wins_leaves_nothing(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    let elector = elector(&*second, &election);
    for polls in 0..MAX_POLLS {
        let leader = lead(&*first, &election).await;
        let mut waiting = elector.campaign(candidate("dropped"));
        tokio::select! {
            result = &mut waiting => ended_early(result, &leader),
            () = records(fixture, &election, 2, HANG_TIMEOUT) => {}
        }
        // Poll the campaign until it is idle, so that the polls counted below belong to the handover.
        if let Ok(result) = tokio::time::timeout(QUIET, &mut waiting).await {
            ended_early(result, &leader);
        }
        leader.resign().await.expect("confirmed");
        let outcome = drop_at_poll(waiting, polls, HANG_TIMEOUT).await;
        let done = matches!(outcome, PollOutcome::Done(Ok(_)));
        drop(outcome);
        records(fixture, &election, 0, fixture.prompt()).await;
        if done {
            break;
        }
        assert!(polls + 1 < MAX_POLLS, "the campaign never ended");
    }
    assert!(lead(&*first, &election).await.check().is_ok());
}

/// When a candidate leaves the middle of the queue, the others keep their order and are still woken.
pub async fn a_waiter_that_leaves_does_not_disturb_the_queue(fixture: &dyn Fixture) {
    let election = fixture.election("e");
    let (first, second) = (fixture.process().await, fixture.process().await);
    let (third, fourth) = (fixture.process().await, fixture.process().await);
    let leader = lead(&*first, &election).await;
    let leaving = Campaign::queued(fixture, &*second, &election, 2).await;
    let mut next = Campaign::queued(fixture, &*third, &election, 3).await;
    let mut last = Campaign::queued(fixture, &*fourth, &election, 4).await;
    drop(leaving);
    records(fixture, &election, 3, fixture.prompt()).await;
    next.keeps_waiting(&leader).await;
    leader.check().expect("it leads");
    leader.resign().await.expect("confirmed");
    let next = next.wins(fixture.prompt()).await;
    last.keeps_waiting(&next).await;
    drop(next);
    last.wins(fixture.prompt()).await.check().expect("it leads");
}

/// The record of a campaign dropped during a partition is removed within the TTL, so the next candidate can lead.
pub async fn a_campaign_dropped_in_a_partition_is_removed_within_the_ttl(fixture: &dyn Fixture) {
    let ([first, second, third], election) = setup(fixture).await;
    let leader = lead(&*first, &election).await;
    let dropped = Campaign::queued(fixture, &*second, &election, 2).await;
    let next = Campaign::queued(fixture, &*third, &election, 3).await;
    second.sever();
    drop(dropped);
    leader.resign().await.expect("confirmed");
    let next = next.wins(fixture.failover_bound()).await;
    records(fixture, &election, 1, fixture.prompt()).await;
    second.heal().await;
    next.check().expect("it leads");
    records(fixture, &election, 1, fixture.prompt()).await;
}
