//! Listing elections with their leaders, and observing an election's queue of candidates.

use bytes::Bytes;
use election_core::recipe::CandidateExt;
use election_core::{CandidateStatus, ErrorKind, Leader, MAX_NAME_BYTES, Result};
use futures::StreamExt;
use futures::stream::BoxStream;
use tokio::sync::watch;

use super::checkpoint::save;
use super::fixture::Fixture;
use super::helpers::{Campaign, HANG_TIMEOUT, candidate, retrying, setup, within};

/// Waits for a list that shows `expected`, in the form `id=value`.
async fn sees(
    lists: &mut BoxStream<'static, Result<Vec<CandidateStatus>>>,
    expected: &[&str],
) -> Vec<CandidateStatus> {
    let show = |entry: &CandidateStatus| format!("{}={}", entry.id, String::from_utf8_lossy(&entry.value));
    let seen = async {
        loop {
            match lists.next().await.expect("the stream goes on") {
                Ok(list) if list.iter().map(show).eq(expected.iter().copied()) => return list,
                Ok(_) => {}
                Err(error) => assert!(error.is_retryable(), "{error}"),
            }
        }
    };
    within(HANG_TIMEOUT, &format!("the queue {expected:?}"), seen).await
}

/// The leaders under a prefix are listed with their elections' exact names. An election is listed while it has a leader
/// or a checkpoint.
pub async fn elections_are_listed_with_their_leaders(fixture: &dyn Fixture) {
    let ([process, other, watching], _) = setup(fixture).await;
    let long = format!("g_{}", "X".repeat(MAX_NAME_BYTES / 2 - 2));
    let names = ["g_1", "g_10", &long, "gx1", "retired", "gone"].map(|name| fixture.election(name));
    let mut leaders = Vec::new();
    for name in &names {
        let candidate = candidate("c").with_value(name.to_string()).expect("short");
        leaders.push(Campaign::of(&*process, name, candidate).wins(HANG_TIMEOUT).await);
    }
    let _waiting = Campaign::queued(fixture, &*other, &names[0], 2).await;
    save(&leaders[4], b"kept").await;
    for leader in leaders.drain(4..) {
        leader.resign().await.expect("confirmed");
    }
    let prefix = fixture.election("g_");
    let listed =
        retrying("the leaders", || watching.coordinator().leaders(prefix.as_str())).await.expect("a list");
    let expected = leaders[..3].iter().map(|leader| {
        (leader.election().clone(), Leader::new("c", leader.election().to_string(), leader.token()))
    });
    assert_eq!(listed, expected.collect());
    let all = retrying("the elections", || watching.coordinator().elections()).await.expect("a list");
    assert_eq!(names.map(|name| all.contains(&name)), [true, true, true, true, true, false]);
}

/// An observer of the queue sees every kind of change, including a change to a waiting candidate's value.
pub async fn every_change_of_a_queue_is_seen(fixture: &dyn Fixture) {
    let ([first, second, watching], election) = setup(fixture).await;
    let mut lists = watching.coordinator().observe_candidates(election.as_str());
    sees(&mut lists, &[]).await;
    let leader = Campaign::of(&*first, &election, candidate("a")).wins(HANG_TIMEOUT).await;
    sees(&mut lists, &["a="]).await;
    let (value, values) = watch::channel(Bytes::new());
    let next = Campaign::of(&*second, &election, candidate("b").with_values(values));
    sees(&mut lists, &["a=", "b="]).await;
    let last = Campaign::of(&*first, &election, candidate("c"));
    sees(&mut lists, &["a=", "b=", "c="]).await;
    value.send_replace("waits".into());
    sees(&mut lists, &["a=", "b=waits", "c="]).await;
    leader.set_value("leads").await.expect("confirmed");
    sees(&mut lists, &["a=leads", "b=waits", "c="]).await;
    drop(last);
    sees(&mut lists, &["a=leads", "b=waits"]).await;
    leader.resign().await.expect("confirmed");
    let next = next.wins(HANG_TIMEOUT).await;
    while sees(&mut lists, &["b=waits"]).await[0].token != Some(next.token()) {}
    watching.coordinator().close().await.expect("closed");
    let rest: Vec<_> = within(HANG_TIMEOUT, "the end of the stream", lists.collect()).await;
    assert_eq!(rest.last().expect("an item").as_ref().expect_err("an error").kind(), ErrorKind::Closed);
}

/// An observer of the queue sees crashed candidates disappear, even if no other candidate is left to notice
/// the crash. The observer also catches up after it was partitioned.
pub async fn an_observer_of_a_queue_sees_deaths_and_outlives_a_partition(fixture: &dyn Fixture) {
    let ([first, second, watching], election) = setup(fixture).await;
    let mut lists = watching.coordinator().observe_candidates(election.as_str());
    let _leader = Campaign::of(&*first, &election, candidate("a")).wins(HANG_TIMEOUT).await;
    sees(&mut lists, &["a="]).await;
    watching.sever();
    let _waiting =
        Campaign::of(&*second, &election, candidate("b")).wait_for_place(fixture, &election, 2).await;
    let failed = async { while lists.next().await.expect("the stream goes on").is_ok() {} };
    within(HANG_TIMEOUT, "the error of a partitioned observer", failed).await;
    watching.heal().await;
    sees(&mut lists, &["a=", "b="]).await;
    second.crash();
    sees(&mut lists, &["a="]).await;
    first.crash();
    sees(&mut lists, &[]).await;
}
