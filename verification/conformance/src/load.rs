//! Load tests with many elections and large values. These laws run [alone](super::Needs::Alone).

use std::time::Duration;

use election_core::{Candidate, Leadership, MAX_VALUE_BYTES};
use futures::{StreamExt, stream};

use super::fixture::{Fixture, Process};
use super::helpers::{Campaign, HANG_TIMEOUT, candidate, elector, eventually, expires, setup, within};
use super::list_candidates::list;

/// A thousand leaderships share one session: the same renewals extend all of them, and its expiry ends all of them.
pub async fn a_thousand_elections_share_one_session(fixture: &dyn Fixture) {
    const ELECTIONS: usize = 1000;
    let process = fixture.process().await;
    let campaign = |i| {
        let election = fixture.election(&format!("e{i}"));
        let elector = elector(&*process, &election);
        async move { elector.campaign(candidate("many")).await.expect("elected") }
    };
    let campaigns = stream::iter(0..ELECTIONS).map(campaign).buffer_unordered(32);
    let bound = HANG_TIMEOUT * 2;
    let led: Vec<Leadership> = within(bound, "a thousand campaigns", campaigns.collect()).await;
    assert_all_share_one_deadline(&led, fixture.ttl()).await;
    let beyond = led[0].now() + fixture.ttl();
    let what = "renewals that carry a thousand elections past their first TTL";
    eventually(fixture.ttl() * 3, what, || async { led[0].valid_until().expect("valid") > beyond }).await;
    assert_all_share_one_deadline(&led, fixture.ttl()).await;
    assert_eq!(fixture.records(&fixture.election("e999")).await, 1);
    process.expire().await;
    for leadership in &led {
        expires(fixture.failover_bound(), leadership).await;
    }
    assert_eq!(fixture.records(&fixture.election("e0")).await, 0);
    close(&*process).await;
}

/// Asserts that all leaderships have the same deadline. Retries, because a renewal can happen between the reads.
async fn assert_all_share_one_deadline(led: &[Leadership], bound: Duration) {
    eventually(bound, "one deadline of all elections of a session", || async {
        let deadlines = led.iter().map(|one| one.valid_until().expect("valid"));
        let deadlines: Vec<_> = deadlines.collect();
        deadlines.iter().all(|one| *one == deadlines[0])
    })
    .await;
}

/// A list is complete even if it is larger than one response of the service.
pub async fn many_large_values_are_listed(fixture: &dyn Fixture) {
    let ([process, watching], election) = setup(fixture).await;
    let value = |number: u8| vec![number; MAX_VALUE_BYTES];
    let mut campaigns = Vec::new();
    for number in 0..40 {
        let candidate = Candidate::new("large").and_then(|large| large.with_value(value(number)));
        let campaign = Campaign::of(&*process, &election, candidate.expect("within the limit"));
        campaigns.push(campaign.wait_for_place(fixture, &election, usize::from(number) + 1).await);
    }
    let listed = list(&*watching, &election).await;
    assert_eq!(listed.len(), campaigns.len());
    for (number, candidate) in (0..).zip(listed) {
        assert!(candidate.value == value(number), "candidate {number} has another value");
        assert_eq!(candidate.token.is_some(), number == 0);
    }
    close(&*process).await;
}

/// Closes the coordinator while this law still runs alone. Candidacies that were merely dropped would be
/// removed one by one, which would load the service during the next laws.
async fn close(process: &dyn Process) {
    within(HANG_TIMEOUT, "the close after a load", process.coordinator().close()).await.expect("confirmed");
}
