//! Sessions: an expiry ends all candidacies of a session, and a new session replaces it.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use election_core::ErrorKind;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::fixture::Fixture;
use super::helpers::{
    Campaign, candidate, elector, ended_early, eventually, lead, lead_retrying, records, setup,
};
use crate::assert_safe;

/// A session that expires while a candidate waits fails that campaign with `SessionLost`: it never hangs.
pub async fn an_expired_session_fails_its_waiting_campaign(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    let leader = lead(&*first, &election).await;
    let waiting = Campaign::queued(fixture, &*second, &election, 2).await;
    second.expire().await;
    let error = waiting.fails(fixture.failover_bound()).await;
    assert_eq!(error.kind(), ErrorKind::SessionLost, "{error}");
    records(fixture, &election, 1, fixture.prompt()).await;
    leader.check().expect("it leads");
}

/// A candidate whose session has expired never wins, even if the leader resigns right after the expiry.
pub async fn a_candidate_whose_session_has_gone_never_wins(fixture: &dyn Fixture) {
    let ([first, second, third], election) = setup(fixture).await;
    let leader = lead(&*first, &election).await;
    let gone = Campaign::queued(fixture, &*second, &election, 2).await;
    let next = Campaign::queued(fixture, &*third, &election, 3).await;
    second.expire().await;
    leader.resign().await.expect("confirmed");
    let next = next.wins(fixture.failover_bound()).await;
    let error = gone.fails(fixture.failover_bound()).await;
    assert_eq!(error.kind(), ErrorKind::SessionLost, "{error}");
    next.check().expect("it leads");
    records(fixture, &election, 1, fixture.prompt()).await;
}

/// A waiting candidate that is partitioned for longer than the TTL fails by its own clock.
pub async fn a_partitioned_waiter_fails_at_its_deadline(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    let leader = lead(&*first, &election).await;
    let waiting = Campaign::queued(fixture, &*second, &election, 2).await;
    second.sever();
    let error = waiting.fails(fixture.unreachable_bound()).await;
    assert!(error.is_retryable(), "{error}");
    records(fixture, &election, 1, fixture.failover_bound()).await;
    second.heal().await;
    let again = Campaign::queued_retrying(fixture, &*second, &election, 2).await;
    leader.resign().await.expect("confirmed");
    again.wins(fixture.prompt()).await.check().expect("it leads");
}

/// A waiting candidate whose own record is deleted fails with `SessionLost` and never wins.
pub async fn a_waiter_whose_record_is_deleted_fails(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    let leader = lead(&*first, &election).await;
    let waiting = Campaign::queued(fixture, &*second, &election, 2).await;
    fixture.delete_last_record(&election).await;
    let error = waiting.fails(fixture.prompt()).await;
    assert_eq!(error.kind(), ErrorKind::SessionLost, "{error}");
    assert_eq!(fixture.records(&election).await, 1);
    // The candidate's session is unaffected.
    let again = Campaign::queued(fixture, &*second, &election, 2).await;
    leader.resign().await.expect("confirmed");
    again.wins(fixture.prompt()).await.check().expect("it leads");
}

/// A waiting candidate does not win if its own record and the leader's are deleted together.
pub async fn a_waiter_without_a_record_never_wins(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    let leader = lead(&*first, &election).await;
    let mut waiting = Campaign::queued(fixture, &*second, &election, 2).await;
    fixture.delete_last_record(&election).await;
    fixture.delete_record(&election, leader.token()).await;
    let error = match waiting.result(fixture.prompt(), "the failure of a campaign").await {
        Err(error) => error,
        won => ended_early(won, &leader),
    };
    assert_eq!(error.kind(), ErrorKind::SessionLost, "{error}");
    assert_eq!(fixture.records(&election).await, 0);
}

/// After an expiry the same coordinator campaigns again, on a new session.
pub async fn a_new_session_replaces_an_expired_one(fixture: &dyn Fixture) {
    let ([process], election) = setup(fixture).await;
    let mut token = None;
    for _ in 0..3 {
        let leader = lead_retrying(&*process, &election).await;
        assert_safe!(Some(leader.token()) > token, "{} after {token:?}", leader.token());
        token = Some(leader.token());
        assert_eq!(leader.check().expect("it leads"), leader.token());
        process.expire().await;
        records(fixture, &election, 0, fixture.prompt()).await;
    }
}

/// Sessions expire repeatedly, at any stage of a campaign. Tokens increase within each process and are never reused.
/// Afterwards no record is left, and both processes can lead again.
pub async fn repeated_expiries_leave_nothing(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    // Tokens are collected per process. Across processes they may be out of order: after a forced expiry, the other
    // process may lead before the expired one has noticed.
    let claimed = Arc::new(Mutex::new([Vec::new(), Vec::new()]));
    let mut campaigns = JoinSet::new();
    // Three campaigns per process, so that an expiry can hit leaders, waiters and new campaigns.
    for (process, own) in [&first, &second].into_iter().zip(0..).cycle().take(6) {
        let (elector, claimed) = (elector(&**process, &election), claimed.clone());
        campaigns.spawn(async move {
            loop {
                match elector.campaign(candidate("expiring")).await {
                    Ok(leadership) => {
                        // The check and the push happen under one lock, and a process's leaderships do not overlap, so
                        // the list is in the order of the leaderships.
                        if let (mut claimed, Ok(token)) =
                            (claimed.lock().expect("no panic"), leadership.check())
                        {
                            claimed[own].push(token);
                        }
                        leadership.ended().await;
                    }
                    Err(error) if error.is_retryable() => sleep(Duration::from_millis(5)).await,
                    Err(error) => panic!("{error}"),
                }
            }
        });
    }
    let claims = || claimed.lock().expect("no panic").iter().map(Vec::len).sum::<usize>();
    for _ in 0..4 {
        let before = claims();
        for process in [&first, &second, &first, &second] {
            process.expire().await;
        }
        // On a fast service, expiries without a pause could end every campaign before it wins.
        let has_led = || async { claims() > before };
        eventually(fixture.failover_bound() * 2, "a leadership between expiries", has_led).await;
    }
    campaigns.shutdown().await;
    let claimed = claimed.lock().expect("no panic").clone();
    assert_safe!(
        claimed.iter().all(|own| own.is_sorted_by(|a, b| a < b)),
        "tokens in the order of the claims of each process: {claimed:?}"
    );
    let mut all = claimed.concat();
    all.sort_unstable();
    assert_safe!(all.is_sorted_by(|a, b| a < b), "a token was issued twice: {claimed:?}");
    records(fixture, &election, 0, fixture.failover_bound()).await;
    for process in [&first, &second] {
        lead_retrying(&**process, &election).await.resign().await.expect("confirmed");
    }
}
