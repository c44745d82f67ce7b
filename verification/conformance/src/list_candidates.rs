//! Listing the candidates of an election.

use election_core::{CandidateStatus, ElectionName, ErrorKind, FencingToken, recipe};

use super::checkpoint::save;
use super::fixture::{Fixture, Process};
use super::helpers::{
    Campaign, HANG_TIMEOUT, MAX_POLLS, PollOutcome, candidate, cycle, drop_at_poll, eventually, lead,
    records, retrying, setup, unwatched_expiry, within,
};

pub(super) async fn list(process: &dyn Process, election: &ElectionName) -> Vec<CandidateStatus> {
    retrying("the list of candidates", || process.coordinator().candidates(election.as_str()))
        .await
        .expect("a list")
}

/// Every candidate is listed in order of arrival, with its id and its value. Only the leader has a token.
pub async fn candidates_are_listed_in_the_order_of_the_queue(fixture: &dyn Fixture) {
    let ([first, second, watching], election) = setup(fixture).await;
    assert_eq!(list(&*watching, &election).await, []);
    // An election with a similar name must not appear in the list.
    let _other = lead(&*first, &fixture.election("e.e")).await;
    let mut campaigns = Vec::new();
    for (place, (id, process)) in [("c", &first), ("a", &second), ("b", &first)].into_iter().enumerate() {
        let candidate = candidate(id).with_value(format!("value of {id}")).expect("within the limit");
        let campaign = Campaign::of(&**process, &election, candidate);
        campaigns.push(campaign.wait_for_place(fixture, &election, place + 1).await);
    }
    let status =
        |id: &str, token: Option<FencingToken>| CandidateStatus::new(id, format!("value of {id}"), token);
    let listed = async |process: &dyn Process| {
        let queue = list(process, &election).await;
        assert!(
            queue.iter().all(|it| it.priority == 0 && !it.preempts && it.blocked_by.is_none()),
            "{queue:?}"
        );
        queue
            .into_iter()
            .map(|candidate| CandidateStatus::new(candidate.id, candidate.value, candidate.token))
            .collect::<Vec<_>>()
    };
    let [leader, next, last] = campaigns.try_into().ok().expect("three campaigns");
    let leader = leader.wins(HANG_TIMEOUT).await;
    let expected = [status("c", Some(leader.token())), status("a", None), status("b", None)];
    for process in [&first, &second, &watching] {
        assert_eq!(listed(&**process).await, expected);
    }
    leader.resign().await.expect("confirmed");
    let next = next.wins(fixture.prompt()).await;
    let expected = [status("a", Some(next.token())), status("b", None)];
    assert_eq!(listed(&*watching).await, expected);
    drop(last);
    records(fixture, &election, 1, fixture.prompt()).await;
    assert_eq!(listed(&*watching).await, expected[..1]);
}

/// A list of candidates shows the leader that was elected before the call, never an earlier leader.
pub async fn a_list_is_never_older_than_a_claim_before_it(fixture: &dyn Fixture) {
    let ([first, second, watching], election) = setup(fixture).await;
    for _ in 0..10 {
        for process in [&first, &second] {
            let leader = lead(&**process, &election).await;
            let listed = list(&*watching, &election).await;
            leader.check().expect("it leads on");
            let tokens: Vec<_> = listed.iter().map(|candidate| candidate.token).collect();
            assert_eq!(
                tokens,
                [Some(leader.token())],
                "SAFETY BROKEN: the list does not show the valid leader"
            );
            leader.resign().await.expect("confirmed");
            assert_eq!(list(&*watching, &election).await, []);
        }
    }
}

/// A newly started process lists a live leader as alive. It does not list a crashed leader as alive, even if
/// no other process observed the crash.
pub async fn only_a_living_leader_is_listed_as_alive(fixture: &dyn Fixture) {
    let ([first], election) = setup(fixture).await;
    let live_tokens = async || {
        let process = fixture.process().await;
        let listed = process.coordinator().live_candidates(election.as_str());
        let listed = within(HANG_TIMEOUT, "the living candidates", listed).await.expect("a list");
        process.coordinator().close().await.expect("confirmed");
        listed.iter().map(|candidate| candidate.token).collect::<Vec<_>>()
    };
    let leader = lead(&*first, &election).await;
    assert_eq!(live_tokens().await, [Some(leader.token())]);
    first.crash();
    let failure = unwatched_expiry(fixture, &election).await;
    assert!(live_tokens().await.is_empty(), "{failure}");
}

/// A newly started process that reads many elections at once gets the same queues and checkpoints as from single reads.
pub async fn many_elections_are_read_like_single_ones(fixture: &dyn Fixture) {
    let ([living, crashing], _) = setup(fixture).await;
    let names =
        ["shared", "led", "dead", "dead-too", "retired", "unused", "led"].map(|name| fixture.election(name));
    let leaders = [lead(&*living, &names[0]).await, lead(&*living, &names[1]).await];
    let _waiting = Campaign::queued(fixture, &*living, &names[0], 2).await;
    let _dead = [lead(&*crashing, &names[2]).await, lead(&*crashing, &names[3]).await];
    let retired = lead(&*living, &names[4]).await;
    let saved = [save(&leaders[1], b"led").await.value, save(&retired, b"retired").await.value];
    retired.resign().await.expect("confirmed");
    crashing.crash();
    let failure = unwatched_expiry(fixture, &names[2]).await;

    let reader = fixture.process().await;
    let queues = retrying("the queues", || recipe::live_candidates(reader.coordinator(), &names)).await;
    let queues: Vec<_> = queues.expect("no outage").into_iter().map(|queue| queue.expect("a list")).collect();
    assert!(queues[2].is_empty() && queues[3].is_empty(), "{failure}");
    let [shared, led] = leaders.each_ref().map(|leader| Some(leader.token()));
    let tokens: Vec<Vec<_>> = queues.iter().map(|queue| queue.iter().map(|it| it.token).collect()).collect();
    assert_eq!(tokens, [&[shared, None][..], &[led], &[], &[], &[], &[], &[led]]);
    assert_eq!(queues[0], list(&*reader, &names[0]).await);
    let checkpoints = retrying("the checkpoints", || recipe::checkpoints(reader.coordinator(), &names)).await;
    let values = checkpoints.expect("no outage").into_iter().map(|read| read.expect("a checkpoint").value);
    assert_eq!(Vec::from_iter(values), [&[][..], &saved[0], &[], &[], &saved[1], &[], &saved[0]]);

    // This time, no process is left to notice the crash.
    reader.coordinator().close().await.expect("confirmed");
    living.crash();
    let failure = unwatched_expiry(fixture, &names[1]).await;
    let reader = fixture.process().await;
    let queues = retrying("the queues", || recipe::live_candidates(reader.coordinator(), &names[1..])).await;
    assert!(
        queues.expect("no outage").into_iter().all(|queue| queue.expect("a list").is_empty()),
        "{failure}"
    );
}

/// Dropping the future of a list at any await point affects neither the election nor later lists.
pub async fn a_list_dropped_anywhere_changes_nothing(fixture: &dyn Fixture) {
    let ([process], election) = setup(fixture).await;
    let leader = lead(&*process, &election).await;
    for polls in 0..MAX_POLLS {
        let listed = process.coordinator().candidates(election.as_str());
        if let PollOutcome::Done(listed) = drop_at_poll(listed, polls, HANG_TIMEOUT).await {
            assert_eq!(listed.expect("a list").len(), 1);
            break;
        }
        assert!(polls + 1 < MAX_POLLS, "the list never came");
    }
    leader.check().expect("it leads");
    assert_eq!(list(&*process, &election).await.len(), 1);
    assert_eq!(fixture.records(&election).await, 1);
}

/// Listing fails in bounded time for an invalid name, in a partition, and after `close`.
pub async fn listing_fails_in_bounded_time(fixture: &dyn Fixture) {
    let ([process], election) = setup(fixture).await;
    let coordinator = process.coordinator();
    let read = || coordinator.candidates(election.as_str());
    assert_eq!(coordinator.candidates("a/b").await.unwrap_err().kind(), ErrorKind::InvalidConfig);
    cycle(&*process, &election).await;
    process.sever();
    let severed = within(fixture.unreachable_bound(), "a list in a partition", read()).await;
    let error = severed.expect_err("severed");
    assert!(error.is_retryable(), "{error}");
    process.heal().await;
    eventually(HANG_TIMEOUT, "a list after the partition healed", || async { read().await.is_ok() }).await;
    coordinator.close().await.expect("confirmed");
    let closed = within(HANG_TIMEOUT, "a list after the end", read()).await.expect_err("closed");
    assert_eq!(closed.kind(), ErrorKind::Closed);
}
