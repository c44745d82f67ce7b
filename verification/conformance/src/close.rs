//! Closing a coordinator ends its leaderships, campaigns and session.

use election_core::{ErrorKind, Loss};
use tokio::time::Instant;

use super::fixture::Fixture;
use super::helpers::{
    Campaign, HANG_TIMEOUT, LastClaim, candidate, elector, ended_early, lead, records, setup, within,
};
use crate::assert_lost;

/// `close` ends leaderships and waiting campaigns, and removes their records. Later campaigns fail with `Closed`, and a
/// second `close` succeeds.
pub async fn close_ends_everything(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    let (leader, other) = (lead(&*first, &election).await, lead(&*first, &fixture.election("other")).await);
    let own = Campaign::queued(fixture, &*first, &election, 2).await;
    let next = Campaign::queued(fixture, &*second, &election, 3).await;
    let before = elector(&*first, &election);
    within(HANG_TIMEOUT, "close", first.coordinator().close()).await.expect("confirmed");
    assert_lost(leader.check(), Loss::Closed);
    assert_lost(other.check(), Loss::Closed);
    let error = own.fails(fixture.prompt()).await;
    assert_eq!(error.kind(), ErrorKind::Closed, "{error}");
    let next = next.wins(fixture.prompt()).await;
    records(fixture, &election, 1, fixture.prompt()).await;
    records(fixture, &fixture.election("other"), 0, fixture.prompt()).await;
    for elector in [before, elector(&*first, &election)] {
        let campaign =
            within(HANG_TIMEOUT, "a campaign after close", elector.campaign(candidate("late"))).await;
        assert_eq!(campaign.expect_err("closed").kind(), ErrorKind::Closed);
    }
    within(HANG_TIMEOUT, "a second close", first.coordinator().close()).await.expect("no error");
    // A later resign or drop does not affect the successor.
    assert_eq!(leader.resign().await.expect_err("it had ended").kind(), ErrorKind::NotLeader);
    drop(other);
    next.check().expect("it leads");
    assert_eq!(fixture.records(&election).await, 1);
}

/// In a partition, `close` ends the leaderships immediately and returns in bounded time.
pub async fn close_in_a_partition_fails_in_bounded_time(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    let leader = lead(&*first, &election).await;
    let waiting = Campaign::queued(fixture, &*second, &election, 2).await;
    let claim = LastClaim::watch(leader.handle());
    first.sever();
    let (start, coordinator) = (Instant::now(), first.coordinator().clone());
    let closed = tokio::spawn(async move { coordinator.close().await });
    let lasted = claim.at(HANG_TIMEOUT).await.saturating_duration_since(start);
    assert!(lasted < fixture.prompt(), "it claimed for {lasted:?} after close was called");
    // The service cannot confirm the close, so `close` must fail, and must do so in bounded time.
    let closed = within(fixture.unreachable_bound(), "close in a partition", closed).await;
    assert!(closed.expect("no panic").is_err());
    waiting.wins(fixture.failover_bound()).await.check().expect("it leads");
}

/// `close` completes in the background if its future is dropped after the first poll.
pub async fn a_dropped_close_still_closes(fixture: &dyn Fixture) {
    let ([process], election) = setup(fixture).await;
    let leader = lead(&*process, &election).await;
    let coordinator = process.coordinator().clone();
    let _ = super::helpers::drop_at_poll(async move { coordinator.close().await }, 1, super::helpers::QUIET)
        .await;
    assert_lost(leader.check(), Loss::Closed);
    records(fixture, &election, 0, fixture.prompt()).await;
}

/// A campaign that is held but no longer polled, as after a `select!` on shutdown, does not keep its record alive.
pub async fn an_unpolled_campaign_ends_with_its_coordinator(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    let leader = lead(&*second, &election).await;
    let elector = elector(&*first, &election);
    let mut held = elector.campaign(candidate("held"));
    tokio::select! {
        result = &mut held => ended_early(result, &leader),
        () = records(fixture, &election, 2, HANG_TIMEOUT) => {}
    }
    within(HANG_TIMEOUT, "close", first.coordinator().close()).await.expect("confirmed");
    records(fixture, &election, 1, fixture.prompt()).await;
    leader.check().expect("it leads");
    assert_eq!(
        within(HANG_TIMEOUT, "the campaign", held).await.expect_err("closed").kind(),
        ErrorKind::Closed
    );
}
