//! Elections are isolated from each other.

use election_core::LeaderEvent;

use super::fixture::Fixture;
use super::helpers::{Campaign, lead, within};
use super::observe::Observer;

/// Names that a prefix, range or case-insensitive match could confuse.
const NAMES: [&str; 8] = ["a", "ab", "a-", "a.", "a_", "A", "a.b", "a-0"];

/// Similarly named elections have leaders at the same time, and a resignation in one does not affect another.
pub async fn elections_never_interfere(fixture: &dyn Fixture) {
    let (first, second) = (fixture.process().await, fixture.process().await);
    let mut led = Vec::new();
    for (i, election) in NAMES.iter().enumerate() {
        led.push(lead(if i % 2 == 0 { &*first } else { &*second }, &fixture.election(election)).await);
        assert_eq!(fixture.records(&fixture.election(election)).await, 1, "{election}");
    }
    led.iter().try_for_each(|leader| leader.check().map(drop)).expect("it leads");
    let mut waiting = Campaign::queued(fixture, &*second, &fixture.election("a"), 2).await;
    for other in led.split_off(1) {
        other.resign().await.expect("confirmed");
    }
    waiting.keeps_waiting(&led[0]).await;
    led[0].check().expect("it leads");
    led.pop().expect("the leader of a").resign().await.expect("confirmed");
    waiting.wins(fixture.prompt()).await.check().expect("it leads");
}

/// Observers see the leaders of their own election only.
pub async fn observers_see_their_own_election_only(fixture: &dyn Fixture) {
    let (process, watching) = (fixture.process().await, fixture.process().await);
    let mut observers = Vec::new();
    for election in NAMES {
        let mut observer = Observer::new(&*watching, &fixture.election(election));
        assert_eq!(observer.next().await, LeaderEvent::Vacant);
        observers.push(observer);
    }
    for (i, election) in NAMES.iter().enumerate() {
        let leader = lead(&*process, &fixture.election(election)).await;
        for (j, observer) in observers.iter_mut().enumerate() {
            if i == j {
                observer.sees(leader.token()).await;
            }
        }
        leader.resign().await.expect("confirmed");
        observers[i].sees_vacancy().await;
    }
    // Check that no event from another election is pending: each observer's next leader is from its own
    // election.
    for (election, observer) in NAMES.iter().zip(&mut observers) {
        let leader = lead(&*process, &fixture.election(election)).await;
        let event = observer.until("its next leader", |event| event.leader().is_some()).await;
        assert_eq!(event.leader().expect("a leader").token, leader.token(), "{election}");
    }
}

/// Removing an election, or its leader's record, does not affect other elections.
pub async fn removals_touch_no_other_election(fixture: &dyn Fixture) {
    let process = fixture.process().await;
    let (short, long) =
        (lead(&*process, &fixture.election("a")).await, lead(&*process, &fixture.election("ab")).await);
    fixture.delete_record(&fixture.election("a"), short.token()).await;
    within(fixture.prompt(), "the loss of the deposed leadership", short.ended()).await;
    let short = lead(&*process, &fixture.election("a")).await;
    fixture.remove_election(&fixture.election("a")).await;
    within(fixture.prompt(), "the loss of the removed leadership", short.ended()).await;
    // After a round trip on the same session, any notification about the other election would have arrived.
    lead(&*process, &fixture.election("after")).await.resign().await.expect("confirmed");
    assert_eq!(long.check().expect("it leads"), long.token());
    assert_eq!(fixture.records(&fixture.election("ab")).await, 1);
}
