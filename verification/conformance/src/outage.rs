//! The whole service stops and restarts. These laws need a dedicated service.

use election_core::{ElectorExt, LeaderEvent, Loss, Operation};
use tokio::time::Instant;

use super::fixture::Fixture;
use super::helpers::{
    Campaign, HANG_TIMEOUT, LastClaim, candidate, elector, eventually, lead, lead_retrying, records, setup,
    within,
};
use super::observe::Observer;
use crate::assert_safe;

/// An observer reports `Disconnected` during the outage, and recovers afterwards.
pub async fn observers_survive_a_restart(fixture: &dyn Fixture) {
    let ([process, watching], election) = setup(fixture).await;
    let leader = lead(&*process, &election).await;
    let mut observer = Observer::new(&*watching, &election);
    let mut elsewhere = Observer::new(&*watching, &fixture.election("empty"));
    observer.sees(leader.token()).await;
    assert_eq!(elsewhere.next().await, LeaderEvent::Vacant);
    fixture.stop_service().await;
    let known = observer.sees_disconnection().await.expect("it had seen a leader");
    assert_eq!(known.token, leader.token());
    assert_eq!(elsewhere.sees_disconnection().await, None);
    // An observation that starts during the outage reports `Disconnected` without a leader.
    let mut late = Observer::new(&*watching, &election);
    assert_eq!(late.sees_disconnection().await, None);
    fixture.start_service().await;
    elsewhere.sees_vacancy().await;
    let token = leader.token();
    drop(leader);
    let mut next = lead_retrying(&*process, &election).await;
    // The campaign may have won just before the session from before the outage expired. A polling observer
    // could miss such a short leadership, so campaign again in that case.
    let until = next.valid_until();
    eventually(HANG_TIMEOUT, "a renewal", || async { until.is_err() || next.valid_until() != until }).await;
    if next.check() == Err(Loss::Unproven) {
        drop(next);
        next = lead_retrying(&*process, &election).await;
    }
    assert_safe!(next.token() > token, "tokens out of order");
    observer.sees(next.token()).await;
    late.sees(next.token()).await;
    next.resign().await.expect("confirmed");
    observer.sees_vacancy().await;
    late.sees_vacancy().await;
}

/// While the service is down, a campaign fails in bounded time, and `lead` retries until the service is back.
pub async fn lead_resumes_when_the_service_restarts(fixture: &dyn Fixture) {
    let ([process], election) = setup(fixture).await;
    fixture.stop_service().await;
    let error = Campaign::start(&*process, &election).fails(fixture.unreachable_bound()).await;
    assert!(error.is_retryable(), "{error}");
    let elector = elector(&*process, &election);
    let leading = tokio::spawn(async move {
        let lead = || elector.lead(candidate("c"), |leadership| async move { leadership.check() });
        // Retry once, because `lead` may win just before the session from before the outage expires.
        match lead().await {
            Ok(Err(Loss::Unproven)) => lead().await,
            Err(error) if error.operation() == Operation::Lead && error.is_retryable() => lead().await,
            led => led,
        }
    });
    fixture.start_service().await;
    let bound = fixture.unreachable_bound() + fixture.failover_bound();
    let checked = within(bound, "lead, once the service is back", leading).await;
    assert!(checked.expect("no panic").expect("led").is_ok());
    records(fixture, &election, 0, fixture.failover_bound()).await;
}

/// A leader's `check` fails by its deadline while the service is down, and tokens increase across the
/// restart.
pub async fn claims_end_and_tokens_increase_over_a_restart(fixture: &dyn Fixture) {
    let ([process], election) = setup(fixture).await;
    let leader = lead(&*process, &election).await;
    let claim = LastClaim::watch(leader.handle());
    fixture.stop_service().await;
    let stopped = Instant::now();
    let lasted = claim.at(fixture.ttl() * 2).await.saturating_duration_since(stopped);
    assert_safe!(lasted < fixture.ttl(), "it claimed for {lasted:?} after the service had stopped");
    fixture.start_service().await;
    let next = lead_retrying(&*process, &election).await;
    assert_safe!(next.token() > leader.token(), "tokens out of order");
    drop(leader);
    next.check().expect("it leads");
    records(fixture, &election, 1, fixture.failover_bound()).await;
}

/// After a restart of the service, every waiting candidate eventually leads.
pub async fn every_candidate_leads_after_a_restart(fixture: &dyn Fixture) {
    let ([first], election) = setup(fixture).await;
    let leader = lead(&*first, &election).await;
    let mut processes = Vec::new();
    let mut turns = Vec::new();
    for place in 2..=4 {
        let process = fixture.process().await;
        let elector = elector(&*process, &election);
        turns.push(tokio::spawn(async move {
            elector.lead(candidate("c"), |leadership| async move { leadership.token() }).await
        }));
        records(fixture, &election, place, HANG_TIMEOUT).await;
        processes.push(process);
    }
    fixture.stop_service().await;
    fixture.start_service().await;
    drop(leader);
    let mut tokens = Vec::new();
    for turn in turns {
        let bound = fixture.failover_bound() * 2 + HANG_TIMEOUT;
        tokens.push(within(bound, "a turn after the restart", turn).await.expect("no panic").expect("led"));
    }
    tokens.sort();
    assert_safe!(tokens.is_sorted_by(|a, b| a < b), "a token was issued twice: {tokens:?}");
    records(fixture, &election, 0, fixture.failover_bound()).await;
}
