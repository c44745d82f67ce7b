//! Candidate ids and values reach observers unchanged, and a leader can change its value.

use election_core::{
    Candidate, ElectionName, ErrorKind, Leadership, Loss, MAX_NAME_BYTES, MAX_VALUE_BYTES, Result,
};
use tokio::time::timeout;

use super::fixture::{Fixture, Process};
use super::helpers::{
    Campaign, HANG_TIMEOUT, MAX_POLLS, PollOutcome, candidate, drop_at_poll, elector, lead, records, renewed,
    setup, within,
};
use super::list_candidates::list;
use super::observe::Observer;
use crate::{assert_lost, assert_safe};

/// Empty, text, binary, separator-like and maximum-size values all round-trip.
pub async fn values_round_trip(fixture: &dyn Fixture) {
    let ([process, watching], election) = setup(fixture).await;
    let every_byte: Vec<u8> = (0..=255).collect();
    let largest: Vec<u8> = (0..MAX_VALUE_BYTES).map(|i| (i % 251) as u8).collect();
    let values =
        [vec![], b"10.0.0.7:8080".to_vec(), every_byte, b"\0".to_vec(), b"\n/{}\"".to_vec(), largest];
    let mut observer = Observer::new(&*watching, &election);
    for value in values {
        let candidate = Candidate::new("c").unwrap().with_value(value.clone()).expect("within the limit");
        let campaign = elector(&*process, &election);
        let leader = within(HANG_TIMEOUT, "a campaign with a value", campaign.campaign(candidate)).await;
        let leader = leader.expect("elected");
        let seen = observer.sees(leader.token()).await;
        assert!(seen.value == value, "{} bytes came back as {}", value.len(), seen.value.len());
        assert_eq!(seen.id, "c");
        leader.resign().await.expect("confirmed");
    }
}

/// The longest id, and ids with every kind of allowed character, round-trip.
pub async fn ids_round_trip(fixture: &dyn Fixture) {
    let ([process, watching], election) = setup(fixture).await;
    let mut observer = Observer::new(&*watching, &election);
    for id in ["a", "A.b_c-9", "-", "_c_latch-0000000001", &"x".repeat(MAX_NAME_BYTES)] {
        let campaign = elector(&*process, &election);
        let campaign = campaign.campaign(Candidate::new(id).expect("within the limit"));
        let leader = within(HANG_TIMEOUT, "a campaign with an id", campaign).await.expect("elected");
        assert_eq!(observer.sees(leader.token()).await.id, id);
        leader.resign().await.expect("confirmed");
    }
}

/// A value above the limit is rejected before any request is sent.
pub async fn an_oversized_value_is_rejected(fixture: &dyn Fixture) {
    let largest = Candidate::new("c").unwrap().with_value(vec![7; MAX_VALUE_BYTES]);
    let error = Candidate::new("c").unwrap().with_value(vec![7; MAX_VALUE_BYTES + 1]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidConfig);
    assert!(error.to_string().contains(&MAX_VALUE_BYTES.to_string()), "{error}");
    assert_eq!(Candidate::new("x".repeat(MAX_NAME_BYTES + 1)).unwrap_err().kind(), ErrorKind::InvalidConfig);
    // Two candidates with maximum-size values fit into one election.
    let ([first, second], election) = setup(fixture).await;
    let (one, two) = (elector(&*first, &election), elector(&*second, &election));
    let candidate = largest.expect("within the limit");
    let leader =
        within(HANG_TIMEOUT, "a large candidate", one.campaign(candidate.clone())).await.expect("elected");
    let waiting = tokio::spawn(async move { two.campaign(candidate).await });
    records(fixture, &election, 2, HANG_TIMEOUT).await;
    leader.resign().await.expect("confirmed");
    assert!(
        within(HANG_TIMEOUT, "the second", waiting)
            .await
            .expect("no panic")
            .expect("elected")
            .check()
            .is_ok()
    );
}

async fn change(leader: &Leadership, value: impl Into<bytes::Bytes>) {
    within(HANG_TIMEOUT, "a change of the value", leader.set_value(value)).await.expect("confirmed");
}

/// Returns the cause of an error, which must be [`ErrorKind::NotLeader`].
fn loss_of(outcome: Result<()>) -> Loss {
    let error = outcome.expect_err("SAFETY BROKEN: a former leader has changed the value");
    assert_eq!(error.kind(), ErrorKind::NotLeader, "{error}");
    *error.downcast_ref().expect("the loss is the cause")
}

/// Panics unless a fresh observer and a list show this leader with this value.
async fn assert_value(process: &dyn Process, election: &ElectionName, leader: &Leadership, value: &[u8]) {
    let event = Observer::new(process, election).next().await;
    let seen = event.leader().expect("there is a leader");
    assert_eq!((seen.token, &*seen.value), (leader.token(), value));
    let listed = list(process, election).await;
    assert_eq!((listed[0].token, &*listed[0].value), (Some(leader.token()), value));
}

/// A changed value reaches existing and new observers, with the same token. It survives renewals and a short partition.
pub async fn a_changed_value_is_seen_under_the_same_token(fixture: &dyn Fixture) {
    let ([process, other, watching], election) = setup(fixture).await;
    let mut observer = Observer::new(&*watching, &election);
    let leader = Campaign::of(&*process, &election, candidate("c").with_value("old").expect("short"));
    let leader = leader.wins(HANG_TIMEOUT).await;
    assert_eq!(observer.sees(leader.token()).await.value, "old");
    let mut waiting = Campaign::queued(fixture, &*other, &election, 2).await;
    for value in ["new", "", "newest"] {
        change(&leader, value).await;
        let seen = observer.sees(leader.token()).await;
        assert_eq!((seen.id.as_str(), &*seen.value), ("c", value.as_bytes()));
        assert_value(&*watching, &election, &leader, value.as_bytes()).await;
    }
    waiting.keeps_waiting(&leader).await;
    renewed(&leader).await;
    process.sever();
    tokio::time::sleep(fixture.prompt() / 8).await;
    process.heal().await;
    renewed(&leader).await;
    assert_value(&*watching, &election, &leader, b"newest").await;

    change(&leader, vec![7; MAX_VALUE_BYTES]).await;
    let error = leader.set_value(vec![7; MAX_VALUE_BYTES + 1]).await.expect_err("too long");
    assert_eq!(error.kind(), ErrorKind::InvalidConfig);
    assert_value(&*watching, &election, &leader, &[7; MAX_VALUE_BYTES]).await;
    leader.resign().await.expect("confirmed");
    let next = waiting.wins(fixture.prompt()).await;
    assert_value(&*watching, &election, &next, b"").await;
}

/// A `set_value` that is dropped, at any await point or during a partition, never overwrites a later one.
pub async fn a_dropped_change_never_undoes_a_later_one(fixture: &dyn Fixture) {
    let ([process, watching], election) = setup(fixture).await;
    let leader = lead(&*process, &election).await;
    for polls in 0..MAX_POLLS {
        let outcome = drop_at_poll(leader.set_value("dropped"), polls, HANG_TIMEOUT).await;
        let value = polls.to_string();
        change(&leader, value.clone()).await;
        assert_value(&*watching, &election, &leader, value.as_bytes()).await;
        if let PollOutcome::Done(changed) = outcome {
            changed.expect("confirmed");
            break;
        }
        assert!(polls + 1 < MAX_POLLS, "the change never ended");
    }
    process.sever();
    let severed = timeout(fixture.prompt() / 8, leader.set_value("held back")).await;
    assert!(severed.is_err(), "it returned during the partition: {severed:?}");
    process.heal().await;
    change(&leader, "last").await;
    // The delayed request may arrive now.
    renewed(&leader).await;
    assert_value(&*watching, &election, &leader, b"last").await;
}

/// After a leader's record is deleted, `set_value` neither changes the successor's value nor recreates the record.
pub async fn a_deposed_leader_changes_no_value(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    let leader = lead(&*first, &election).await;
    let waiting = Campaign::queued(fixture, &*second, &election, 2).await;
    fixture.delete_record(&election, leader.token()).await;
    // The leader may not have noticed the deletion yet.
    let changed = within(HANG_TIMEOUT, "a change without a record", leader.set_value("deposed")).await;
    assert_eq!(ErrorKind::from(loss_of(changed)), ErrorKind::SessionLost);
    assert_safe!(leader.check().is_err(), "set_value reported the loss, but check still succeeds");
    let successor = waiting.wins(fixture.prompt()).await;
    assert_value(&*second, &election, &successor, b"").await;
    let handle = successor.handle();
    successor.resign().await.expect("confirmed");
    let changed = within(HANG_TIMEOUT, "a change after the end", handle.set_value("resigned")).await;
    assert_eq!(loss_of(changed), Loss::Resigned);
    records(fixture, &election, 0, fixture.prompt()).await;
}

/// In a partition, `set_value` fails when the leadership ends.
pub async fn set_value_in_a_partition_fails_with_the_leadership(fixture: &dyn Fixture) {
    let ([process], election) = setup(fixture).await;
    let leader = lead(&*process, &election).await;
    process.sever();
    let change = || within(fixture.ttl() * 2, "a change in a partition", leader.set_value("v"));
    let deadline = leader.valid_until();
    let mut changed = change().await;
    // `set_value` gives up at the deadline that applied when it was called. A late response to an earlier
    // renewal may have extended the leadership since then, in which case a second call is needed.
    if changed
        .as_ref()
        .is_err_and(|error| matches!(error.kind(), ErrorKind::Timeout | ErrorKind::Unavailable))
    {
        assert_ne!(leader.valid_until(), deadline, "it gave up before the deadline");
        changed = change().await;
    }
    let loss = loss_of(changed);
    assert_eq!(ErrorKind::from(loss), ErrorKind::SessionLost);
    assert_lost(leader.check(), loss);
    assert_eq!(loss_of(leader.resign().await), loss);
}
