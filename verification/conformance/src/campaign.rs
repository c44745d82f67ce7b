//! Campaigns: candidates are elected one at a time, in order of arrival.

use election_core::{ErrorKind, Loss};
use futures::future::join_all;
use tokio::time::Instant;

use super::fixture::Fixture;
use super::helpers::{
    Campaign, HANG_TIMEOUT, candidate, elector, eventually, lead, name, on_temporary_runtime, records,
    renewed, setup, within,
};
use crate::{assert_lost, assert_safe};

/// A sole candidate is elected, and its leadership has the right election, candidate and deadline.
pub async fn a_sole_candidate_is_elected(fixture: &dyn Fixture) {
    let ([process], election) = setup(fixture).await;
    let alone = candidate("alone").with_value("10.0.0.7:8080").unwrap();
    let campaign = elector(&*process, &election);
    let leadership =
        within(HANG_TIMEOUT, "a sole candidate's election", campaign.campaign(alone.clone())).await;
    let leadership = leadership.expect("elected");
    assert_eq!(leadership.check().expect("it leads"), leadership.token());
    assert_eq!(leadership.election(), &election);
    assert_eq!(leadership.candidate(), &alone);
    let (until, now) = (leadership.valid_until().expect("valid"), leadership.now());
    assert!(now < until && until < now + fixture.ttl(), "valid until {until:?} at {now:?}");
    assert_eq!(fixture.records(&election).await, 1);
}

/// Session renewals keep a leadership valid for many TTLs.
pub async fn a_leadership_outlives_many_ttls(fixture: &dyn Fixture) {
    let ([process], election) = setup(fixture).await;
    let leadership = lead(&*process, &election).await;
    let end = Instant::now() + fixture.ttl() * 4;
    while Instant::now() < end {
        // Sleep until the current deadline, which renewals must have extended by then.
        let until = leadership.valid_until().expect("a renewed leadership is valid");
        let rest = until.saturating_duration_since(leadership.now());
        tokio::time::sleep(rest).await;
    }
    assert_eq!(leadership.check().expect("it leads"), leadership.token());
}

/// A second candidate waits for as long as the first candidate leads, and is elected when the first resigns.
pub async fn a_second_candidate_waits_until_the_first_resigns(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    let leader = lead(&*first, &election).await;
    let mut waiting = Campaign::queued(fixture, &*second, &election, 2).await;
    waiting.keeps_waiting(&leader).await;
    leader.check().expect("it leads");
    let (handle, token) = (leader.handle(), leader.token());
    leader.resign().await.expect("confirmed");
    let successor = waiting.wins(fixture.prompt()).await;
    assert_lost(handle.check(), Loss::Resigned);
    successor.check().expect("it leads");
    assert_safe!(successor.token() > token, "tokens out of order");
    records(fixture, &election, 1, fixture.prompt()).await;
}

/// Several candidates over several rounds: exactly one leads at a time, in the order of arrival.
pub async fn candidates_lead_in_the_order_of_arrival(fixture: &dyn Fixture) {
    const CANDIDATES: usize = 4;
    const ROUNDS: usize = 3;
    let election = fixture.election("e");
    let mut processes = Vec::new();
    let mut queue = std::collections::VecDeque::new();
    for place in 1..=CANDIDATES {
        let process = fixture.process().await;
        queue.push_back((place, Campaign::queued(fixture, &*process, &election, place).await));
        processes.push(process);
    }
    let mut last = None;
    for turn in 0..CANDIDATES * ROUNDS {
        let (place, next) = queue.pop_front().expect("the queue is never empty");
        let leader = next.wins(HANG_TIMEOUT).await;
        assert_eq!(place, turn % CANDIDATES + 1, "elected out of turn");
        assert_safe!(Some(leader.token()) > last, "{} after {last:?}", leader.token());
        last = Some(leader.token());
        for (_, waiting) in queue.iter_mut().filter(|(_, waiting)| waiting.is_finished()) {
            waiting.keeps_waiting(&leader).await;
        }
        // Rejoin at the end of the queue, before the current leadership ends.
        let process = &*processes[place - 1];
        queue.push_back((place, Campaign::queued(fixture, process, &election, CANDIDATES + 1).await));
        if turn % 2 == 0 {
            leader.resign().await.expect("confirmed");
        } else {
            let handle = leader.handle();
            drop(leader);
            assert_lost(handle.check(), Loss::Resigned);
        }
        records(fixture, &election, CANDIDATES, fixture.prompt()).await;
    }
}

/// Many campaigns on one session queue up like those of separate processes.
pub async fn one_process_may_run_many_campaigns(fixture: &dyn Fixture) {
    const TIMES: usize = 20;
    let ([process], election) = setup(fixture).await;
    let mut leader = lead(&*process, &election).await;
    let mut queue = Vec::new();
    for place in 2..=TIMES {
        queue.push(Campaign::queued(fixture, &*process, &election, place).await);
    }
    for (at, next) in queue.into_iter().enumerate() {
        let token = leader.token();
        leader.resign().await.expect("confirmed");
        leader = next.wins(fixture.prompt()).await;
        assert_safe!(leader.token() > token, "{} after {token}, the {at}-th handover", leader.token());
    }
    leader.resign().await.expect("confirmed");
    records(fixture, &election, 0, fixture.prompt()).await;
}

/// Exactly one of two concurrent `try_campaign` calls wins. The other call returns without leaving a record.
pub async fn one_of_two_attempts_with_the_same_id_wins(fixture: &dyn Fixture) {
    let (processes, election) = setup::<2>(fixture).await;
    let [one, other] = processes.each_ref().map(|process| elector(&**process, &election));
    for _ in 0..10 {
        // Wait until both electors see the vacancy, because a read may lag behind the last resignation.
        let vacant = || async { matches!((one.leader().await, other.leader().await), (Ok(None), Ok(None))) };
        eventually(HANG_TIMEOUT, "a vacancy", vacant).await;
        let attempts = join_all([&one, &other].map(|elector| elector.try_campaign(candidate("same"))));
        let attempts = within(HANG_TIMEOUT, "two attempts", attempts).await;
        let mut won: Vec<_> = attempts.into_iter().filter_map(|attempt| attempt.expect("no fault")).collect();
        assert_safe!(won.len() < 2 || won.iter().any(|it| it.check().is_err()), "{won:?}");
        assert_eq!(won.len(), 1, "{won:?}");
        records(fixture, &election, 1, fixture.prompt()).await;
        won.remove(0).resign().await.expect("confirmed");
        records(fixture, &election, 0, fixture.prompt()).await;
    }
}

/// A coordinator's tasks do not depend on the runtime of the first campaign.
pub async fn a_leadership_outlives_the_runtime_that_it_was_won_on(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    let elector = elector(&*first, &election);
    let won = on_temporary_runtime(async move { elector.campaign(candidate("passing")).await }).await;
    let leader = won.expect("elected");
    renewed(&leader).await;
    let next = Campaign::queued(fixture, &*second, &election, 2).await;
    leader.resign().await.expect("confirmed");
    next.wins(fixture.prompt()).await.check().expect("it leads");
}

/// Invalid election names are rejected before any request is sent, and unusual but valid names work.
pub async fn an_invalid_name_is_rejected(fixture: &dyn Fixture) {
    let process = fixture.process().await;
    for bad in ["", "a/b", ".hidden", "a b", "ä", &"x".repeat(129)] {
        let error = process.coordinator().elector(bad).expect_err("a bad name");
        assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{bad:?}: {error}");
    }
    for good in ["a", "A.b_c-9", "9", "_", "-", &"x".repeat(128)] {
        let leadership = lead(&*process, &name(good)).await;
        assert_eq!(fixture.records(&name(good)).await, 1, "{good:?}");
        leadership.resign().await.expect("confirmed");
    }
}
