//! Resigning: explicitly, by drop, during a partition, and after the leadership has ended.

use election_core::{ErrorKind, Loss};
use tokio::time::sleep;

use super::fixture::Fixture;
use super::helpers::{
    Campaign, HANG_TIMEOUT, PollOutcome, QUIET, drop_at_poll, elector, eventually, expires, lead, records,
    setup, within,
};
use crate::{assert_lost, assert_safe};

/// The leadership ends when `resign` is called, and its record is gone when `resign` returns.
pub async fn resign_ends_the_leadership_and_removes_the_record(fixture: &dyn Fixture) {
    let ([process], election) = setup(fixture).await;
    let leader = lead(&*process, &election).await;
    let handle = leader.handle();
    // Resign through the trait, as a wrapper would. The check must fail before any response can have arrived.
    let elector = elector(&*process, &election);
    let mut resign = elector.resign(leader);
    if let PollOutcome::Dropped = drop_at_poll(&mut resign, 1, HANG_TIMEOUT).await {
        assert_lost(handle.check(), Loss::Resigned);
        within(HANG_TIMEOUT, "the confirmation of a resign", resign).await.expect("confirmed");
    }
    assert_lost(handle.check(), Loss::Resigned);
    assert_eq!(within(HANG_TIMEOUT, "ended() called after the loss", handle.ended()).await, Loss::Resigned);
    assert_eq!(fixture.records(&election).await, 0);
}

/// A resignation completes even if its future is dropped, at any await point.
pub async fn a_resign_dropped_anywhere_resigns(fixture: &dyn Fixture) {
    let ([process], election) = setup(fixture).await;
    for polls in 0.. {
        let leader = lead(&*process, &election).await;
        let handle = leader.handle();
        let outcome = drop_at_poll(leader.resign(), polls, HANG_TIMEOUT).await;
        assert_lost(handle.check(), Loss::Resigned);
        records(fixture, &election, 0, fixture.prompt()).await;
        if matches!(outcome, PollOutcome::Done(_)) {
            break;
        }
    }
}

/// Dropping a leadership resigns it, even outside a runtime.
pub async fn dropping_a_leadership_resigns(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    let leader = lead(&*first, &election).await;
    let handle = leader.handle();
    let waiting = Campaign::queued(fixture, &*second, &election, 2).await;
    std::thread::spawn(move || drop(leader)).join().expect("a drop never panics");
    assert_lost(handle.check(), Loss::Resigned);
    let successor = waiting.wins(fixture.prompt()).await;
    assert_safe!(successor.token() > handle.token(), "tokens out of order");
    records(fixture, &election, 1, fixture.prompt()).await;
}

/// Resigning a leadership that has ended fails with `NotLeader`, and does not affect the successor.
pub async fn a_late_resign_does_not_affect_the_successor(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    let leader = lead(&*first, &election).await;
    let waiting = Campaign::queued(fixture, &*second, &election, 2).await;
    first.expire().await;
    let successor = waiting.wins(fixture.failover_bound()).await;
    expires(HANG_TIMEOUT, &leader).await;
    let error = within(HANG_TIMEOUT, "a late resign", leader.resign()).await.expect_err("it had ended");
    assert_eq!(error.kind(), ErrorKind::NotLeader, "{error}");
    // The late resignation does not affect a new candidacy of the same process either.
    let next = Campaign::queued_retrying(fixture, &*first, &election, 2).await;
    successor.check().expect("it leads");
    successor.resign().await.expect("confirmed");
    next.wins(fixture.prompt()).await.check().expect("it leads");
}

/// Resigning a deposed leadership does not remove a newer record of the same session in the same election.
pub async fn a_stale_resign_spares_the_next_leadership_of_its_process(fixture: &dyn Fixture) {
    let ([process], election) = setup(fixture).await;
    let stale = lead(&*process, &election).await;
    fixture.delete_record(&election, stale.token()).await;
    within(HANG_TIMEOUT, "the loss of a deposed leadership", stale.ended()).await;
    let present = lead(&*process, &election).await;
    assert_safe!(present.token() > stale.token(), "tokens out of order");
    let error = within(HANG_TIMEOUT, "a stale resign", stale.resign()).await.expect_err("it had ended");
    assert_eq!(error.kind(), ErrorKind::NotLeader, "{error}");
    // A deposed leader requests the removal of its record after the safety margin and the linger. Wait for both and
    // one more round trip, so that a wrong removal would have taken effect.
    sleep(present.timing().margin + present.timing().linger + QUIET).await;
    lead(&*process, &fixture.election("after")).await.resign().await.expect("confirmed");
    assert_eq!(present.check().expect("it leads"), present.token());
    assert_eq!(fixture.records(&election).await, 1);
}

/// A resignation that cannot be confirmed fails within the TTL, and the successor leads within the maximum
/// failover time.
pub async fn resign_in_a_partition_fails_in_bounded_time(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    let leader = lead(&*first, &election).await;
    let handle = leader.handle();
    let waiting = Campaign::queued(fixture, &*second, &election, 2).await;
    first.sever();
    let resigned = tokio::spawn(leader.resign());
    eventually(fixture.prompt(), "the end of the claim", || async { handle.check().is_err() }).await;
    let bound = fixture.ttl() + fixture.prompt();
    let error = within(bound, "a resign that cannot be confirmed", resigned).await.expect("no panic");
    let error = error.expect_err("it cannot have been confirmed");
    assert!(error.is_retryable(), "not confirmed, and not {:?}: {error}", error.kind());
    let successor = waiting.wins(fixture.failover_bound()).await;
    first.heal().await;
    let next = Campaign::queued_retrying(fixture, &*first, &election, 2).await;
    successor.check().expect("it leads");
    successor.resign().await.expect("confirmed");
    next.wins(fixture.prompt()).await.check().expect("it leads");
}

/// A resignation that starts during a partition takes effect, exactly once, when the partition heals.
pub async fn resign_completes_when_the_partition_heals(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    let leader = lead(&*first, &election).await;
    let waiting = Campaign::queued(fixture, &*second, &election, 2).await;
    first.sever();
    drop(leader);
    first.heal().await;
    let successor = waiting.wins(fixture.failover_bound()).await;
    // A retried removal must not delete the same process's next record.
    let next = Campaign::queued_retrying(fixture, &*first, &election, 2).await;
    successor.resign().await.expect("confirmed");
    let next = next.wins(fixture.prompt()).await;
    next.check().expect("it leads");
    records(fixture, &election, 1, fixture.prompt()).await;
}
