//! One test for each rule in `PROTOCOL.md` that a single member can break. The patches
//! `verification/mutants/paxos-*.patch` break these rules, to check that the tests notice.

use std::sync::Arc;
use std::time::Duration;

use election_core::clock::RawInstant;
use election_embedded::Engine;
use election_embedded::network::{Failure, HandshakeError, Hello, Identity, Principal, Security, Sender};
use election_embedded::server::Handler;
use election_embedded::state_machine::{Command, Replica, State};
use tokio::sync::oneshot;

use crate::acceptor::Acceptor;
use crate::config::{Config, MAX_TTL, NodeConfig};
use crate::context::Context;
use crate::engine::PaxosEngine;
use crate::messages::{
    Answer, Ballot, Batch, Chosen, Founders, FoundingId, Index, Proposal, Reply, Request, Seats,
};
use crate::proposer;
use crate::service::PaxosService;
use crate::takeover::{Plan, decide};

const START: RawInstant = RawInstant::from_nanos(1_000_000_000);
const MS: Duration = Duration::from_millis(1);
const GROUP: FoundingId = 7;
/// The group's first index. It is ahead of the wall clock.
const FIRST: Index = 1 << 60;

fn ballot(round: u64) -> Ballot {
    Ballot { founding: GROUP, round, node: 2, incarnation: 2 }
}

fn up_to(index: Index) -> Chosen {
    Chosen { index, missed: Vec::new() }
}

fn heartbeat(round: u64, index: Index) -> Request {
    Request::Heartbeat(ballot(round), up_to(index))
}

/// Returns a batch that opens one session.
fn batch(start: Index, nonce: u128) -> Arc<Batch> {
    Arc::new(Batch {
        start,
        commands: vec![Command::OpenSession { nonce, ttl_ms: 1000 }],
        seats: Seats::new(),
    })
}

fn accept(round: u64, batch: Arc<Batch>) -> Request {
    let chosen = up_to(batch.start);
    Request::Accept(Proposal { ballot: ballot(round), batch }, chosen)
}

fn fresh() -> Acceptor {
    Acceptor::new(1, Vec::new(), Replica::default(), START)
}

/// Installs the group's initial state on member 1's acceptor, with that acceptor as a voter.
fn seat(acceptor: &mut Acceptor, now: RawInstant) {
    assert_eq!(acceptor.handle(&heartbeat(1, FIRST), now).answer, Answer::Behind);
    let seats = Seats::from([(1, acceptor.incarnation())]);
    assert!(acceptor.install(ballot(1), FIRST, seats, State::default(), now));
}

fn seated() -> Acceptor {
    let mut acceptor = fresh();
    seat(&mut acceptor, START);
    acceptor
}

/// Returns the invitation to bootstrap that a member would send right after polling `acceptor`.
fn found(acceptor: &Acceptor) -> Request {
    let founders = Founders::from([(1, (acceptor.incarnation(), acceptor.index()))]);
    Request::Found { founding: 8, founder: 3, founders }
}

/// Makes `acceptor` lose its proposer, and invites it to a bootstrap. Returns the `floor` that it reports if
/// it joins.
fn join(acceptor: &mut Acceptor, now: RawInstant) -> Option<Index> {
    acceptor.suspect(acceptor.promised());
    match acceptor.handle(&found(acceptor), now).answer {
        Answer::Joined { floor } => Some(floor),
        _ => None,
    }
}

#[test]
fn a_restarted_process_is_another_acceptor() {
    assert_ne!(seated().incarnation(), seated().incarnation());
}

#[test]
fn a_process_that_returns_to_its_group_is_another_acceptor() {
    let mut acceptor = seated();
    let before = acceptor.incarnation();
    join(&mut acceptor, START + MAX_TTL).unwrap();
    acceptor.suspect(acceptor.leader().unwrap());
    let reply = acceptor.handle(&heartbeat(1, FIRST), START + MAX_TTL);
    assert_eq!((reply.answer, reply.promised.founding), (Answer::Behind, GROUP));
    assert_ne!(reply.incarnation, before);
}

#[test]
fn a_new_process_waits_before_it_founds() {
    assert_eq!(join(&mut fresh(), START + MAX_TTL - MS), None);
    assert!(join(&mut fresh(), START + MAX_TTL).is_some());
}

#[test]
fn votes_begin_the_silence_anew_and_promises_do_not() {
    let voted = START + MAX_TTL;
    for vote in [heartbeat(1, FIRST), accept(1, batch(FIRST, 1))] {
        let mut acceptor = seated();
        assert!(matches!(acceptor.handle(&vote, voted).answer, Answer::Voted { .. }));
        let promise = acceptor.handle(&Request::Prepare { ballot: ballot(2), index: FIRST }, voted + MS);
        assert!(matches!(promise.answer, Answer::Promised(_)));
        assert_eq!(join(&mut acceptor, voted + MAX_TTL - MS), None);
        assert!(join(&mut acceptor, voted + MAX_TTL).is_some());
    }
}

#[test]
fn a_founder_never_votes_in_its_old_group_again() {
    let mut acceptor = seated();
    let now = START + MAX_TTL;
    join(&mut acceptor, now).unwrap();
    assert_eq!(acceptor.handle(&heartbeat(1, FIRST), now).answer, Answer::Refused);
}

#[test]
fn a_founding_starts_above_what_a_founder_has_accepted() {
    let mut acceptor = seated();
    acceptor.handle(&accept(1, batch(FIRST, 1)), START);
    assert!(join(&mut acceptor, START + MAX_TTL).unwrap() > FIRST + 1);
}

#[test]
fn a_member_that_has_got_a_state_since_the_poll_keeps_it() {
    let mut acceptor = fresh();
    let late = found(&acceptor);
    seat(&mut acceptor, START);
    acceptor.suspect(acceptor.promised());
    assert_eq!(acceptor.handle(&late, START + MAX_TTL).answer, Answer::Refused);
}

#[tokio::test]
async fn no_group_is_founded_while_a_majority_has_its_seats_or_may_still_answer() {
    let config = "paxos://127.0.0.1:1,127.0.0.1:2,127.0.0.1:3".parse::<Config>().unwrap();
    let ctx = Context::new(config, &NodeConfig::new(1), &Security::Plaintext);
    seat(&mut ctx.acceptor(), START);
    let seats = Seats::from([(1, ctx.acceptor().incarnation()), (2, 2), (3, 3)]);
    let polled = |incarnation, index: Option<Index>| {
        let seats = index.map_or_else(Seats::new, |_| seats.clone());
        let answer = Answer::Polled { leaderless: true, silent: true, highest: 0, seats };
        Reply { answer, incarnation, promised: ballot(1), index }
    };
    let founds = |others: &[(u64, Reply)], in_contact| {
        let replies = others.iter().cloned().chain([(1, polled(seats[&1], Some(FIRST)))]).collect();
        matches!(decide(&ctx, &replies, in_contact), Some((Plan::Found(_), _)))
    };
    let (ahead, restarted) =
        (|node: u64| (node, polled(node.into(), Some(FIRST + 1))), |node| (node, polled(9, None)));
    assert!(!founds(&[ahead(2)], MAX_TTL) && !founds(&[restarted(2), ahead(3)], MAX_TTL));
    assert!(!founds(&[restarted(2)], MAX_TTL - MS), "the third may be about to answer");
    assert!(founds(&[restarted(2)], MAX_TTL) && founds(&[restarted(2), restarted(3)], Duration::ZERO));
}

#[test]
fn nothing_is_answered_below_the_promise() {
    let prepare = |round| Request::Prepare { ballot: ballot(round), index: FIRST };
    for higher in [prepare(3), heartbeat(3, FIRST), accept(3, batch(FIRST, 1))] {
        let mut acceptor = seated();
        assert_ne!(acceptor.handle(&higher, START).answer, Answer::Refused);
        for lower in [prepare(2), heartbeat(2, FIRST), accept(2, batch(FIRST, 2))] {
            assert_eq!(acceptor.handle(&lower, START).answer, Answer::Refused, "{lower:?} after {higher:?}");
        }
    }
}

#[test]
fn an_accepted_batch_belongs_to_its_instance_and_ballot() {
    let mut acceptor = seated();
    acceptor.handle(&accept(1, batch(FIRST, 1)), START);
    assert_eq!(acceptor.handle(&heartbeat(2, FIRST + 1), START).answer, Answer::Behind, "it may have lost");
    let chosen = Chosen { index: FIRST + 1, missed: vec![batch(FIRST, 2)] };
    acceptor.handle(&Request::Heartbeat(ballot(2), chosen), START);
    let mut answer = |request| acceptor.handle(&request, START).answer;
    assert_eq!(answer(Request::Prepare { ballot: ballot(3), index: FIRST }), Answer::Refused);
    assert_eq!(answer(accept(3, batch(FIRST, 3))), Answer::Refused);
    assert_eq!(answer(Request::Prepare { ballot: ballot(3), index: FIRST + 1 }), Answer::Promised(None));
}

/// Returns the context of a single-member group whose member is already a voter.
fn alone() -> Arc<Context> {
    let config = "paxos://127.0.0.1:1?profile=fast".parse::<Config>().unwrap();
    let ctx = Context::new(config.clone(), &NodeConfig::new(1), &Security::Plaintext);
    seat(&mut ctx.acceptor(), RawInstant::now());
    Arc::new(ctx)
}

/// Makes the member take over as the proposer, and calls `look` at the moment when it begins to serve
/// clients.
async fn take_over<T>(ctx: &Arc<Context>, look: impl FnOnce() -> T) -> T {
    let own = Ballot { node: 1, incarnation: ctx.acceptor().incarnation(), ..ballot(2) };
    let (seen, serves) = oneshot::channel();
    tokio::select! {
        _ = proposer::run(ctx, own, |_| drop(seen.send(look()))) => panic!("the proposer has stepped down"),
        seen = serves => seen.unwrap(),
    }
}

#[tokio::test]
async fn a_new_proposer_finishes_the_last_batch_and_chooses_its_own_before_it_serves() {
    let ctx = alone();
    ctx.handle(&accept(1, batch(FIRST, 1)));
    let seen = take_over(&ctx, || (ctx.replica.totals().sessions, ctx.acceptor().index())).await;
    assert_eq!(seen, (1, Some(FIRST + 2)));
}

#[tokio::test]
async fn a_new_proposer_gives_every_session_a_full_ttl() {
    let ctx = alone();
    ctx.handle(&accept(1, batch(FIRST, 1)));
    ctx.handle(&heartbeat(1, FIRST + 1));
    let before = RawInstant::now();
    let (expired, deadline) = take_over(&ctx, || ctx.replica.mark_due(ctx.replica.serving().unwrap())).await;
    assert!(expired.is_empty() && deadline >= Some(before + 1000 * MS), "{deadline:?} after {before:?}");
}

#[tokio::test]
async fn a_member_refuses_a_ttl_that_a_founding_would_not_wait_for() {
    let engine = PaxosEngine::new(alone());
    let open =
        |ttl: Duration| engine.write(Command::OpenSession { nonce: 1, ttl_ms: ttl.as_millis() as u64 });
    assert!(matches!(open(MAX_TTL + MS).await, Err(Failure::Forbidden { .. })));
    assert!(matches!(open(MAX_TTL).await, Err(Failure::NotLeader { .. })));
}

#[tokio::test]
async fn an_id_outside_the_list_is_refused_in_the_handshake() {
    let ctx = alone();
    let engine = Arc::new(PaxosEngine::new(ctx.clone()));
    let service = PaxosService::new(ctx.clone(), engine, &Security::Plaintext);
    for id in [1, 9] {
        let member = Hello::new(&ctx.config.cluster_and_list(), Sender::Member { id, boot: ctx.boot }, 1);
        let client = Hello::new(&ctx.config.cluster, Sender::Client, 1);
        let certificate = Ok(Principal::Certificate(Identity::Node(id)));
        let plaintext = Ok(Principal::address([127, 0, 0, 1].into()));
        for (hello, origin) in [(&member, &certificate), (&member, &plaintext), (&client, &certificate)] {
            let answer = service.authenticate(hello, origin).await;
            assert!(
                matches!((id, &answer), (1, Ok(_)) | (9, Err(HandshakeError::Identity { .. }))),
                "{id}: {answer:?}"
            );
        }
    }
}

#[test]
fn the_log_is_kept_while_a_member_catches_up() {
    let mut acceptor = seated();
    let choose = |acceptor: &mut Acceptor| {
        // A batch of 1 MiB.
        let commands =
            vec![Command::ExpireSessions { sessions: Vec::new() }; (1 << 20) / size_of::<Command>()];
        let batch = Arc::new(Batch { start: acceptor.index().unwrap(), commands, seats: Seats::new() });
        acceptor.learn(ballot(1), &Chosen { index: batch.end(), missed: vec![batch] });
    };
    let kept = acceptor.keep_log();
    for _ in 0..6 {
        choose(&mut acceptor);
    }
    assert!(acceptor.chosen_after(FIRST, 0).is_some());
    drop(kept);
    choose(&mut acceptor);
    assert!(acceptor.chosen_after(FIRST, 0).is_none());
}
