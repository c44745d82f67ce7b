//! One process is partitioned from the service.

use election_core::ElectorExt;

use super::fixture::Fixture;
use super::helpers::{Campaign, candidate, cycle, elector, lead, lead_retrying, records, setup, within};

/// A campaign that cannot reach the service fails in a bounded time, with a retryable error, and leaves
/// nothing behind.
pub async fn a_campaign_in_a_partition_fails_retryably_in_bounded_time(fixture: &dyn Fixture) {
    let ([process, other], election) = setup(fixture).await;
    // The first campaign starts on a valid session, the second without one.
    cycle(&*process, &election).await;
    process.sever();
    for _ in 0..2 {
        let error = Campaign::start(&*process, &election).fails(fixture.unreachable_bound()).await;
        assert!(error.is_retryable(), "{error}");
    }
    process.heal().await;
    let after = Campaign::start(&*other, &election).wins(fixture.failover_bound()).await;
    // Delayed requests may arrive now. Their records must be removed within the TTL.
    records(fixture, &election, 1, fixture.failover_bound()).await;
    after.resign().await.expect("confirmed");
    assert!(lead_retrying(&*process, &election).await.check().is_ok());
}

/// `lead` retries until the partition heals.
pub async fn lead_resumes_when_the_partition_heals(fixture: &dyn Fixture) {
    let ([process], election) = setup(fixture).await;
    process.sever();
    let elector = elector(&*process, &election);
    let error =
        within(fixture.unreachable_bound(), "a campaign in a partition", elector.campaign(candidate("c")))
            .await;
    assert!(error.expect_err("severed").is_retryable());
    let leading = tokio::spawn(async move {
        elector.lead(candidate("c"), |leadership| async move { leadership.check() }).await
    });
    process.heal().await;
    let checked = within(fixture.unreachable_bound(), "lead, after the partition healed", leading).await;
    assert!(checked.expect("no panic").expect("led").is_ok());
    records(fixture, &election, 0, fixture.prompt()).await;
}

/// A waiting candidate keeps its place in the queue through a partition shorter than the TTL.
pub async fn a_waiter_keeps_its_place_through_a_short_outage(fixture: &dyn Fixture) {
    let ([first, second, third], election) = setup(fixture).await;
    let leader = lead(&*first, &election).await;
    let waiting = Campaign::queued(fixture, &*second, &election, 2).await;
    let last = Campaign::queued(fixture, &*third, &election, 3).await;
    second.sever();
    // The waiting candidate is cut off when its turn comes, and may miss the notification. The backend must
    // elect it anyway.
    leader.resign().await.expect("confirmed");
    second.heal().await;
    let waiting = waiting.wins(fixture.failover_bound()).await;
    assert!(!last.is_finished());
    drop(waiting);
    last.wins(fixture.prompt()).await.check().expect("it leads");
}
