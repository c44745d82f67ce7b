//! Leader discovery and request limiting, against fake members.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::FutureExt;
use tokio::sync::mpsc;

use super::{MAX_READS, MAX_WRITES, Watermark};
use crate::network::{
    CallError, ClusterClient, Failure, HandshakeError, Request, Response, Security, Status,
};
use crate::state_machine::{Command, Member, View};
use crate::testing::members as testing;
use crate::testing::messages::status;

fn read() -> Request {
    Request::Read { election: "e".into() }
}

fn wrong_cluster() -> HandshakeError {
    HandshakeError::Cluster { theirs: "b".into(), ours: "a".into() }
}

fn client(members: Vec<String>) -> ClusterClient {
    let members = (1..).zip(members).collect();
    ClusterClient::new("a", &members, None, Duration::from_secs(1), &Security::Plaintext)
}

#[tokio::test]
async fn one_member_rejecting_the_handshake_does_not_fail_the_request() {
    let asked = AtomicUsize::new(0);
    // The member reports no leader for ten attempts, which is more attempts than there are members.
    let electing = move |_| match asked.fetch_add(1, Ordering::Relaxed) {
        0..10 => Err(Failure::NotLeader { leader: None }),
        _ => Ok(Response::View(View { at: 1, leader: None })),
    };
    let client = client(vec![testing::refusing(wrong_cluster()).await, testing::answering(electing).await]);
    client.call(read(), Duration::from_secs(30)).await.unwrap();
}

/// Floods a member with 1,000 requests that never succeed, then sends `last`. Returns how many requests the
/// member received before `last`.
async fn before(last: Request, flood: impl Fn(u64) -> Request) -> usize {
    let (asked, mut requests) = mpsc::unbounded_channel();
    let is_last = std::mem::discriminant(&last);
    let is_last = move |request: &Request| match request {
        Request::Write { command, .. } => matches!(command, Command::CloseSession { .. }),
        request => std::mem::discriminant(request) == is_last,
    };
    let answers = move |request| {
        let is_last = is_last(&request);
        asked.send(is_last).ok();
        // Fail the flood's requests with an error that the client keeps retrying.
        if is_last {
            Ok(Response::Renewed(true))
        } else {
            Err(Failure::LimitExceeded { what: "busy".into() })
        }
    };
    let client = Arc::new(client(vec![testing::answering(answers).await]));
    let flood = (0..1000).map(|number| {
        let client = client.clone();
        let request = flood(number);
        tokio::spawn(async move { client.call(request, Duration::from_secs(600)).await })
    });
    let flood: Vec<_> = flood.collect();
    assert_eq!(requests.recv().await, Some(false));
    client.call(last, Duration::from_secs(60)).await.unwrap();
    let mut before = 1;
    while requests.recv().await == Some(false) {
        before += 1;
    }
    flood.iter().for_each(tokio::task::JoinHandle::abort);
    before
}

#[tokio::test]
async fn a_renewal_waits_behind_a_bounded_number_of_requests() {
    let key = crate::network::SessionKey::of(1);
    let candidacy = |number| crate::state_machine::CandidacyId { session: 1, number };
    let campaign = |number| Command::Campaign {
        candidacy: candidacy(number),
        floor: 0,
        election: "e".into(),
        id: "c".into(),
        value: vec![0; 64 * 1024].into(),
        attributes: String::new(),
    };
    let renewal = Request::Renew { session: 1, key };
    // The bounds are loose, because some of the flood's requests may have been retried.
    let campaigns = before(renewal.clone(), |number| Request::Write { key, command: campaign(number) });
    let campaigns = campaigns.await;
    assert!(campaigns < 200, "TIMING: {campaigns} campaigns of a thousand were before it");
    let observations = before(renewal, |number| Request::Observe { election: format!("e-{number}") }).await;
    assert!(observations < 3 * MAX_READS, "TIMING: {observations} observations of a thousand were before it");
}

/// Closing the session removes all its candidacies in one entry.
#[tokio::test]
async fn closing_a_session_does_not_wait_for_its_withdrawals() {
    let key = crate::network::SessionKey::of(1);
    let write = |command| Request::Write { key, command };
    let withdraw = |number| {
        let candidacy = crate::state_machine::CandidacyId { session: 1, number };
        write(Command::Withdraw { candidacy, floor: 0, election: "e".into() })
    };
    let end = write(Command::CloseSession { session: 1 });
    assert!(before(end, withdraw).await < 3 * MAX_WRITES, "TIMING");
}

/// Three members are cut off from the current leader. Two of them redirect to the old leader, which knows no
/// leader.
#[tokio::test]
async fn stale_redirects_do_not_hide_the_leader() {
    let deposed = |_| Err(Failure::NotLeader { leader: None });
    let cut_off = |_| Err(Failure::NotLeader { leader: Some(1) });
    let leading = |_| Ok(Response::View(View { at: 1, leader: None }));
    let members = vec![
        testing::answering(deposed).await,
        testing::answering(cut_off).await,
        testing::answering(cut_off).await,
        testing::answering(leading).await,
    ];
    client(members).call(read(), Duration::from_secs(10)).await.unwrap();
}

/// Callers treat a rejected handshake as permanent, so it must not be reported during an election.
#[tokio::test]
async fn an_outage_is_not_reported_as_one_members_rejection() {
    let electing = |_| Err(Failure::NotLeader { leader: None });
    let members = vec![testing::answering(electing).await, testing::refusing(wrong_cluster()).await];
    let client = client(members);
    for _ in 0..10 {
        let error = client.call(read(), Duration::from_millis(50)).await.unwrap_err();
        assert!(!matches!(error.last, CallError::Refused(_)), "{error}");
    }
}

#[tokio::test]
async fn rejection_by_all_members_fails_at_once() {
    let client =
        client(vec![testing::refusing(wrong_cluster()).await, testing::refusing(wrong_cluster()).await]);
    let asked = tokio::time::timeout(Duration::from_secs(10), client.call(read(), Duration::from_hours(1)));
    let error = asked.await.expect("it must not retry").unwrap_err();
    assert!(matches!(error.last, CallError::Refused(HandshakeError::Cluster { .. })), "{error}");
}

#[test]
fn concurrent_responses_may_be_reordered_but_positions_never_go_back() {
    let watermark = Watermark::default();
    let first = watermark.get();
    let second = watermark.get();
    watermark.check(second, 7).unwrap();
    watermark.check(first, 6).unwrap();
    assert_eq!(watermark.get(), 7);
    let error = watermark.check(7, 6).unwrap_err().to_string();
    assert!(error.contains("was recreated") && error.contains("(from 7 to 6)"), "{error}");
    // Positions are accepted again once the epoch has been raised.
    watermark.check(watermark.get(), 1 << 44).unwrap();
}

#[tokio::test]
async fn a_stream_that_is_still_opening_fails_when_two_clusters_are_found() {
    let member_of = |cluster: &'static str| {
        testing::answering(move |request| match request {
            Request::Status => {
                let members = vec![Member { id: 1, address: format!("{cluster}:7001"), votes: true }];
                Ok(Response::Status(Status { formed: true, members, ..status() }))
            }
            _ => Ok(Response::Done),
        })
    };
    let client = client(vec![member_of("one").await, member_of("other").await]);
    let mut opening = client.stream(Request::WatchMembers, Duration::from_secs(30)).boxed();
    assert!((&mut opening).now_or_never().is_none());
    client.verify_single_cluster().await;
    let Err(error) = opening.await else { panic!("the stream stays open") };
    assert!(matches!(error.last, CallError::TwoClusters(_)), "{error}");
}
