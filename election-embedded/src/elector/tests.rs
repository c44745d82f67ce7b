//! The client against fake members.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use election_core::backend::{Candidacy, LeaderFeed, Sessions};
use election_core::clock::Instant;
use election_core::{Candidate, ElectionName, Error, Kind, LeaderEvent, Loss, Operation, Timing};
use futures::StreamExt;
use tokio::sync::mpsc;

use super::campaign::Record;
use super::observe::LeaderWatch;
use super::session::{Session, SessionClient};
use crate::network::{ClusterClient, Failure, HandshakeError, Request, Response, Security};
use crate::state_machine::{Command, Outcome, Refusal, View};
use crate::testing::members as testing;

struct Fake;

impl crate::Backend for Fake {
    const NAME: &str = "fake";
}

/// Opens a session with a fake one-member group that responds with `answers`.
async fn open(
    timing: Timing,
    answers: impl Fn(Request) -> Result<Response, Failure> + Send + Sync + 'static,
) -> (Arc<ClusterClient>, Arc<Session>, Sessions<SessionClient<Fake>>) {
    let members = [(1, testing::answering(answers).await)].into();
    let group = ClusterClient::new("election", &members, None, Duration::from_secs(1), &Security::Plaintext);
    let group = Arc::new(group);
    let sessions = Sessions::start(SessionClient::new(group.clone(), timing, timing.ttl), timing.ttl);
    let session = sessions.current(Operation::Campaign).await.unwrap();
    (group, session, sessions)
}

/// The group is reachable but renews nothing. Closing the session lets the next candidate lead, so it must wait until
/// the margin has passed.
#[tokio::test]
async fn an_unrenewed_session_is_closed_no_sooner_than_a_margin_after_its_deadline() {
    let timing = Timing { margin: Duration::from_millis(100), ..Timing::for_ttl(Duration::from_secs(1)) };
    let (ended, mut endings) = mpsc::unbounded_channel();
    let opened = AtomicBool::new(false);
    let answers = move |request| {
        let outcome = match request {
            Request::Open { .. } if !opened.swap(true, Ordering::SeqCst) => Outcome::Opened { session: 1 },
            Request::Write { command: Command::CloseSession { .. }, .. } => {
                ended.send(Instant::now()).ok();
                Outcome::Nothing
            }
            _ => return Err(Failure::NoQuorum),
        };
        Ok(Response::Written { outcome, position: 1 })
    };
    let (_, session, _sessions) = open(timing, answers).await;
    let deadline = session.state.valid().unwrap();
    let ended = tokio::time::timeout(timing.ttl * 10, endings.recv()).await.unwrap().unwrap();
    assert!(ended >= deadline + timing.margin, "{:?} before", deadline.saturating_duration_since(ended));
}

/// For example because a limit on streams is reached.
#[tokio::test]
async fn a_session_that_cannot_be_watched_ends() {
    let timing = Timing::for_ttl(Duration::from_millis(900));
    let answers = |request| match request {
        Request::Open { .. } => {
            Ok(Response::Written { outcome: Outcome::Opened { session: 1 }, position: 1 })
        }
        Request::Renew { .. } => Ok(Response::Renewed(true)),
        _ => Err(Failure::LimitExceeded { what: "the streams".into() }),
    };
    let (_, session, _sessions) = open(timing, answers).await;
    let ended = tokio::time::timeout(Duration::from_secs(30), session.state.ended()).await;
    assert_eq!(ended, Ok(Loss::Unproven));
}

/// If the client gave up, a campaign request still in flight could create a record that stays as long as the session.
#[tokio::test]
async fn a_refused_withdrawal_is_retried() {
    let refused = AtomicBool::new(false);
    let (removed, mut told) = mpsc::unbounded_channel();
    let answers = move |request| {
        let outcome = match request {
            Request::Open { .. } => Outcome::Opened { session: 1 },
            Request::Write { command: Command::Withdraw { .. }, .. } => {
                if refused.swap(true, Ordering::SeqCst) {
                    removed.send(()).ok();
                    Outcome::Removed
                } else {
                    Outcome::Refused(Refusal::ClientRecords)
                }
            }
            _ => return Err(Failure::NoQuorum),
        };
        Ok(Response::Written { outcome, position: 1 })
    };
    let (group, session, _sessions) = open(Timing::for_ttl(Duration::from_secs(60)), answers).await;
    let election = ElectionName::new("e").unwrap();
    let (record, _) = Record::new(group, session.clone(), &election, Arc::new(()));
    drop(Candidacy::new(session.state.clone(), session.timing.ttl, record));
    tokio::time::timeout(Duration::from_secs(30), told.recv()).await.unwrap().unwrap();
}

/// Happens when the group was formed again, and another process has opened a session with the same id.
#[tokio::test]
async fn a_rejected_session_key_fails_the_campaign_with_session_lost() {
    let timing = Timing::for_ttl(Duration::from_secs(60));
    let answers = |request| match request {
        Request::Open { .. } => {
            Ok(Response::Written { outcome: Outcome::Opened { session: 1 }, position: 1 })
        }
        Request::Write { .. } => Err(Failure::Forbidden { why: "another's".into() }),
        _ => Err(Failure::NoQuorum),
    };
    let (group, session, _sessions) = open(timing, answers).await;
    let election = ElectionName::new("e").unwrap();
    let (record, status) = Record::new(group, session.clone(), &election, Arc::new(()));
    let error = record.campaign(&Candidate::new("c").unwrap(), status).await.unwrap_err();
    assert_eq!((error.kind(), session.state.valid()), (Kind::SessionLost, Err(Loss::SessionExpired)));
}

async fn follow(group: &ClusterClient, feed: &mut LeaderFeed) -> Error {
    let watch = LeaderWatch { group, election: "e", timeout: Duration::from_secs(1) };
    let Err(error) = watch.run(feed).await;
    error
}

#[tokio::test]
async fn an_observer_that_every_member_refuses_gets_the_reason() {
    let refused = HandshakeError::Cluster { theirs: "b".into(), ours: "a".into() };
    let members = [(1, testing::refusing(refused).await)].into();
    let group = ClusterClient::new("a", &members, None, Duration::from_secs(1), &Security::Plaintext);
    let (mut feed, _events) = LeaderFeed::with_observer();
    let error = follow(&group, &mut feed).await;
    assert!(!error.is_retryable() && error.to_string().contains("belongs to cluster \"b\""), "{error}");
}

#[tokio::test]
async fn an_observation_over_the_stream_limit_fails_and_is_not_reopened() {
    let asked = Arc::new(AtomicUsize::new(0));
    let counts = asked.clone();
    let answers = move |request| match request {
        Request::Read { .. } => Ok(Response::View(View { at: 1, leader: None })),
        Request::Observe { .. } => {
            counts.fetch_add(1, Ordering::Relaxed);
            Err(Failure::LimitExceeded { what: "a connection has 7 streams".into() })
        }
        request => unreachable!("{request:?}"),
    };
    let members = [(1, testing::answering(answers).await)].into();
    let group = ClusterClient::new("a", &members, None, Duration::from_secs(1), &Security::Plaintext);
    let (mut feed, mut events) = LeaderFeed::with_observer();
    let error = follow(&group, &mut feed).await;
    assert_eq!(events.next().await.unwrap().unwrap(), LeaderEvent::Vacant);
    assert_eq!(error.kind(), Kind::Unavailable, "{error}");
    assert!(error.to_string().contains("a connection has 7 streams"), "{error}");
    // The request itself is retried until its timeout. After that the observation must not be reopened.
    let before = asked.load(Ordering::Relaxed);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(asked.load(Ordering::Relaxed), before);
}
