//! Tokens strictly increase, whatever happens between two leaderships.

use election_core::{ElectionName, FencingToken};

use super::fixture::{Fixture, Process};
use super::helpers::{Campaign, HANG_TIMEOUT, expires, lead, lead_retrying, records, setup, within};
use crate::assert_safe;

/// Wins, asserts that the token has increased, and resigns.
async fn win_once(
    process: &dyn Process,
    election: &ElectionName,
    last: &mut Option<FencingToken>,
    when: &str,
) {
    let leader = lead(process, election).await;
    assert_safe!(Some(leader.token()) > *last, "{when}: {} after {last:?}", leader.token());
    *last = Some(leader.token());
    leader.resign().await.expect("confirmed");
}

/// Tokens increase when the same process wins again, and from process to process.
pub async fn tokens_increase_from_leadership_to_leadership(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    let mut last = None;
    for _ in 0..5 {
        win_once(&*first, &election, &mut last, "the same process again").await;
        win_once(&*first, &election, &mut last, "the same process again").await;
        win_once(&*second, &election, &mut last, "another process").await;
    }
}

/// Tokens increase across a crash and across a session expiry.
pub async fn tokens_increase_over_a_loss(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    let crashed = lead(&*first, &election).await;
    let waiting = Campaign::queued(fixture, &*second, &election, 2).await;
    first.crash();
    let successor = waiting.wins(fixture.failover_bound()).await;
    assert_safe!(successor.token() > crashed.token(), "tokens out of order");
    second.expire().await;
    expires(fixture.failover_bound(), &successor).await;
    assert_safe!(lead_retrying(&*second, &election).await.token() > successor.token(), "tokens out of order");
}

/// Tokens increase even if the election is completely removed from the service.
pub async fn tokens_increase_over_the_removal_of_an_election(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    let mut last = None;
    for _ in 0..3 {
        // Several wins, so that a counter that restarts would be detected.
        for _ in 0..3 {
            win_once(&*first, &election, &mut last, "before the removal").await;
        }
        fixture.remove_election(&election).await;
        win_once(&*second, &election, &mut last, "after the removal").await;
        fixture.remove_election(&election).await;
        win_once(&*first, &election, &mut last, "after the removal").await;
    }
}

/// Removing an election deposes its leader, and later campaigns in it work.
pub async fn a_removed_election_can_be_used_again(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    let leader = lead(&*first, &election).await;
    fixture.remove_election(&election).await;
    within(fixture.prompt(), "the loss of a leadership that was removed", leader.ended()).await;
    let successor = lead(&*second, &election).await;
    assert_safe!(successor.token() > leader.token(), "tokens out of order");
    drop(leader);
    let next = Campaign::queued(fixture, &*first, &election, 2).await;
    successor.resign().await.expect("confirmed");
    next.wins(fixture.prompt()).await.check().expect("it leads");
}

/// Under contention, tokens strictly increase in the order of the leaderships.
pub async fn tokens_are_unique_under_contention(fixture: &dyn Fixture) {
    const WINS: usize = 8;
    let election = fixture.election("e");
    let tokens = std::sync::Arc::new(std::sync::Mutex::new(Vec::new()));
    let mut workers = Vec::new();
    for _ in 0..3 {
        let process = fixture.process().await;
        let (tokens, election) = (tokens.clone(), election.clone());
        workers.push(tokio::spawn(async move {
            for _ in 0..WINS {
                let leader = lead(&*process, &election).await;
                // Recorded while leading, so the list is in the order of the leaderships.
                tokens.lock().expect("no panic").push(leader.token());
                leader.resign().await.expect("confirmed");
            }
        }));
    }
    for worker in workers {
        within(HANG_TIMEOUT, "three workers that take turns", worker).await.expect("no panic");
    }
    let tokens = tokens.lock().expect("no panic").clone();
    assert_eq!(tokens.len(), 3 * WINS);
    assert_safe!(tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
    records(fixture, &election, 0, fixture.prompt()).await;
}
