//! Tests of the client against fake members.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use election_conformance::assert_lost;
use election_core::backend::{
    Backend, BackendConfig, CandidateRecord, LeaderFeed, Mailbox, SessionOptionsExt, SessionService,
};
use election_core::clock::Instant;
use election_core::{
    Candidate, Coordinator, ElectionName, Error, ErrorKind, LeaderEvent, Loss, Result, SessionOptions,
};
use futures::StreamExt;
use tokio::sync::mpsc;

use super::observe::LeaderWatch;
use super::{Embedded, GroupConfig, LocalMember};
use crate::config::{Group, Schemes};
use crate::network::{ClusterClient, Failure, HandshakeError, Request, Response, Security};
use crate::state_machine::{Command, LeaderRecord, Outcome, Refusal, View};
use crate::testing::members as testing;

/// The settings of a client of a fake one-member group.
struct Fake {
    servers: [String; 1],
    session: SessionOptions,
}

impl Fake {
    async fn new(
        ttl: Duration,
        answers: impl Fn(Request) -> Result<Response, Failure> + Send + Sync + 'static,
    ) -> Self {
        Self {
            servers: [testing::answering(answers).await],
            session: SessionOptions::new(ttl, Duration::from_secs(10)),
        }
    }

    async fn connect(self) -> Coordinator {
        Coordinator::connect(self).await.unwrap()
    }
}

impl BackendConfig for Fake {
    type Backend = Embedded<Self>;
}

impl GroupConfig for Fake {
    const BACKEND: &'static str = "fake";

    fn group(&self) -> Group<'_> {
        Group {
            schemes: &Schemes { plain: "fake", tls: "fakes" },
            servers: &self.servers,
            cluster: "election",
            node: None,
            listen: None,
            session: &self.session,
            tls: None,
            plaintext: false,
            election_timeout: Duration::from_secs(1),
        }
    }

    fn validate(&self) -> Result<()> {
        self.group().validate()
    }

    async fn start_member(&self, _: &Security) -> Result<Option<LocalMember>> {
        Ok(None)
    }
}

/// The group is reachable, but every renewal fails. Closing the session lets the next candidate lead, so the
/// client must not close the session until the safety margin after its deadline has passed.
#[tokio::test]
async fn an_unrenewed_session_is_closed_no_sooner_than_a_margin_after_its_deadline() {
    let ttl = Duration::from_secs(1);
    let margin = Duration::from_millis(100);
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
    let mut config = Fake::new(ttl, answers).await;
    config.session.margin = Some(margin);
    let coordinator = config.connect().await;
    let deadline =
        coordinator.backend::<Embedded<Fake>>().unwrap().newest_session().unwrap().valid().unwrap();
    let ended = tokio::time::timeout(ttl * 10, endings.recv()).await.unwrap().unwrap();
    assert!(ended >= deadline + margin, "{:?} before", deadline.saturating_duration_since(ended));
}

/// Opening the session's watch can fail persistently, for example because a limit on streams is reached.
#[tokio::test]
async fn a_session_that_cannot_be_watched_ends() {
    let answers = |request| match request {
        Request::Open { .. } => {
            Ok(Response::Written { outcome: Outcome::Opened { session: 1 }, position: 1 })
        }
        Request::Renew { .. } => Ok(Response::Renewed(true)),
        _ => Err(Failure::LimitExceeded { what: "the streams".into() }),
    };
    let coordinator = Fake::new(Duration::from_millis(900), answers).await.connect().await;
    let session = coordinator.backend::<Embedded<Fake>>().unwrap().newest_session().unwrap();
    let ended = tokio::time::timeout(Duration::from_secs(30), session.ended()).await;
    assert_eq!(ended, Ok(Loss::Unproven));
}

/// If the client gave up on the withdrawal, a campaign request that is still in flight could create a record
/// that stays until the session ends.
#[tokio::test]
async fn a_refused_withdrawal_is_retried() {
    let refused = AtomicBool::new(false);
    let (removed, mut told) = mpsc::unbounded_channel();
    let answers = move |request| {
        let outcome = match request {
            Request::Open { .. } => Outcome::Opened { session: 1 },
            Request::Write { command: Command::Campaign { .. }, .. } => {
                Outcome::Refused(Refusal::ClientRecords)
            }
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
    let coordinator = Fake::new(Duration::from_secs(60), answers).await.connect().await;
    coordinator.elector("e").unwrap().campaign(Candidate::new("c").unwrap()).await.unwrap_err();
    tokio::time::timeout(Duration::from_secs(30), told.recv()).await.unwrap().unwrap();
}

/// The group rejects the key if it was recreated, and another process has opened a session with the same id.
#[tokio::test]
async fn a_rejected_session_key_fails_the_campaign_with_session_lost() {
    let answers = |request| match request {
        Request::Open { .. } => {
            Ok(Response::Written { outcome: Outcome::Opened { session: 1 }, position: 1 })
        }
        Request::Write { .. } => Err(Failure::Forbidden { why: "another's".into() }),
        _ => Err(Failure::NoQuorum),
    };
    let backend = Arc::new(Embedded::new(Fake::new(Duration::from_secs(60), answers).await).await.unwrap());
    let session = Arc::new(backend.open().await.unwrap());
    let election = ElectionName::new("e").unwrap();
    let record = backend.record(&session, &election, &Candidate::new("c").unwrap()).await.unwrap();
    let error = record.join().await.break_value().unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::SessionLost);
    assert_lost(session.state.valid(), Loss::SessionExpired);
}

/// The floor is the lowest candidacy number in flight. It must keep rising, so that the group can drop the
/// session's tombstones.
#[tokio::test]
async fn a_record_that_never_joins_does_not_hold_back_the_floor() {
    let answers = |_| Ok(Response::Written { outcome: Outcome::Opened { session: 1 }, position: 1 });
    let backend = Arc::new(Embedded::new(Fake::new(Duration::from_secs(60), answers).await).await.unwrap());
    let session = Arc::new(backend.open().await.unwrap());
    let election = ElectionName::new("e").unwrap();
    drop(backend.record(&session, &election, &Candidate::new("c").unwrap()).await.unwrap());
    assert_eq!(session.candidacies.register(Mailbox::default()), session.candidacies.floor());
}

/// A checkpoint removal could arrive after the leader has saved again and resigned, and would delete the
/// newer save.
#[tokio::test]
async fn no_removal_is_sent_while_the_checkpoints_writer_leads() {
    let answers = |request| match request {
        Request::Checkpoint { .. } => Ok(Response::Checkpoint {
            saved: Some((7, "saved".into())),
            may_be_stale: false,
            epoch_age_ms: 0,
        }),
        Request::Read { .. } => {
            let leader = LeaderRecord { id: "c".into(), value: "".into(), token: 7 };
            Ok(Response::View(View { at: 8, leader: Some(leader) }))
        }
        _ => Ok(Response::Written { outcome: Outcome::Removed, position: 9 }),
    };
    let members = [(1, testing::answering(answers).await)].into();
    let group = ClusterClient::new("a", &members, None, Duration::from_secs(1), &Security::Plaintext);
    let election = ElectionName::new("e").unwrap();
    assert!(!super::checkpoint::remove(&group, &election, Duration::from_secs(10)).await.unwrap());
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
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(error.to_string().contains("a connection has 7 streams"), "{error}");
    // The request itself is retried until its timeout. After that the observation must not be reopened.
    let before = asked.load(Ordering::Relaxed);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(asked.load(Ordering::Relaxed) <= before + 1, "only the last attempt may arrive late");
}
