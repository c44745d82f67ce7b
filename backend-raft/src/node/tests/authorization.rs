//! Which requests a node accepts from clients, administrators and members.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use election_embedded::network::{
    Answer, Failure, Identity, LocalNode, MembershipChange, Principal, Request, Response, Sender, SessionKey,
};
use election_embedded::server::{ConnectionInfo, Handler};
use election_embedded::state_machine::{CandidacyId, Command, Outcome, Refusal};
use futures::{StreamExt, TryStreamExt, stream};
use openraft::impls::leader_id_adv::LeaderId as AdvLeaderId;
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use openraft::{BasicNode, ChangeMembers};

use super::{Disk, TIMEOUT, ask, campaign, eventually, open, single_node, start_serving, write, written};
use crate::node::Node;
use crate::raft_messages::{self, RaftRequest, SnapshotChunk, TransferLeader};
use crate::types::{SnapshotMeta, Vote};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn internal_commands_are_refused_from_clients() {
    let (_dir, node) = single_node().await;
    let session = open(&node, 1, 60_000).await;
    let expire = Command::ExpireSessions { sessions: vec![session] };
    assert!(matches!(write(&node, 1, expire.clone()).await, Err(Failure::Forbidden { .. })));
    let administer = |command| written(&node, Request::Administer(command));
    assert!(matches!(administer(expire).await, Err(Failure::Forbidden { .. })));
    let open = Command::OpenSession { nonce: 1, ttl_ms: 1000 };
    assert!(matches!(administer(open).await, Err(Failure::Forbidden { .. })));
    let candidacy = CandidacyId { session, number: 0 };
    let remove = Command::Remove { candidacy, election: "e".into() };
    assert!(matches!(write(&node, 1, remove.clone()).await, Err(Failure::Forbidden { .. })));
    assert_eq!(administer(remove).await.unwrap(), Outcome::Absent);
    let command = Command::RemoveCheckpoint { election: "e".into(), token: None };
    assert!(matches!(write(&node, 1, command).await, Err(Failure::Forbidden { .. })));
    let save = Command::SaveCheckpoint { candidacy, sequence: 1, election: "e".into(), value: "x".into() };
    assert!(matches!(administer(save).await, Err(Failure::Forbidden { .. })));
    let name = Request::Observe { election: "x".repeat(1000) };
    assert!(matches!(node.service.clone().call(name).await, Answer::Once(Err(Failure::Forbidden { .. }))));
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_accepts_only_its_own_key() {
    let (_dir, node) = single_node().await;
    let session = open(&node, 1, 60_000).await;
    write(&node, 1, campaign(session, 0)).await.unwrap();
    let own = SessionKey::of(1);
    let other = SessionKey::of(2);
    let withdraw =
        Command::Withdraw { candidacy: CandidacyId { session, number: 0 }, floor: 0, election: "e".into() };
    let candidacy = CandidacyId { session, number: 0 };
    let save = Command::SaveCheckpoint { candidacy, sequence: 1, election: "e".into(), value: "x".into() };
    let join = election_embedded::testing::messages::campaign_with_attributes(candidacy);
    for command in [campaign(session, 1), join, save, withdraw.clone(), Command::CloseSession { session }] {
        let refused = write(&node, 2, command.clone()).await;
        assert!(matches!(refused, Err(Failure::Forbidden { .. })), "{command}: {refused:?}");
    }
    let renew = |session, key| ask(&node, Request::Renew { session, key });
    assert!(matches!(renew(session, other).await, Err(Failure::Forbidden { .. })));
    assert!(matches!(renew(session, own).await, Ok(Response::Renewed(true))));
    let watch = |key| node.service.clone().call(Request::WatchSession { session, key });
    assert!(matches!(watch(other).await, Answer::Once(Err(Failure::Forbidden { .. }))));
    assert!(matches!(watch(own).await, Answer::Stream(_)));
    // A request for an unknown session writes nothing to the log, whatever its key.
    for (command, expected) in [
        (campaign(session + 100, 0), Outcome::NoSession),
        (Command::CloseSession { session: session + 100 }, Outcome::Absent),
    ] {
        let answered = ask(&node, Request::Write { key: other, command }).await.unwrap();
        assert!(
            matches!(&answered, Response::Written { position: 0, outcome } if *outcome == expected),
            "{answered:?}"
        );
    }
    // Nothing has changed, and the right key still works.
    assert_eq!(write(&node, 1, withdraw).await.unwrap(), Outcome::Removed);
    assert_eq!(write(&node, 1, Command::CloseSession { session }).await.unwrap(), Outcome::Removed);
    node.shutdown().await;
}

/// Removing this many candidacies takes several log entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closing_a_large_session_removes_all_its_candidacies() {
    let (_dir, node) = single_node().await;
    let session = open(&node, 1, 60_000).await;
    let entered = stream::iter(0..3000).map(|number| write(&node, 1, campaign(session, number)));
    entered.buffered(100).try_for_each(|_| async { Ok(()) }).await.unwrap();
    let closed = write(&node, 1, Command::CloseSession { session }).await.unwrap();
    assert_eq!(closed, Outcome::Removed);
    eventually(|| async {
        matches!(ask(&node, Request::Status).await, Ok(Response::Status(now)) if now.elections == 0)
    })
    .await;
    node.shutdown().await;
}

/// If such a candidacy were accepted, administrators could neither query nor remove it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_candidacy_with_an_invalid_name_is_refused() {
    let (_dir, node) = single_node().await;
    let session = open(&node, 1, 60_000).await;
    let named = |election: &str, id: &str| Command::Campaign {
        candidacy: CandidacyId { session, number: 0 },
        floor: 0,
        election: election.into(),
        id: id.into(),
        value: Default::default(),
        attributes: String::new(),
    };
    for (election, id) in [("a b", "c"), ("..e", "c"), ("e", "\u{1b}[2J")] {
        let refused = write(&node, 1, named(election, id)).await.unwrap();
        assert_eq!(refused, Outcome::Refused(Refusal::Name), "{election:?} {id:?}");
    }
    assert!(matches!(write(&node, 1, named("e", "c")).await.unwrap(), Outcome::Queued { .. }));
    node.shutdown().await;
}

/// Sends a request as if it came from `caller`.
async fn ask_as(node: &Node, caller: &Arc<ConnectionInfo>, request: Request) -> Result<Response, Failure> {
    match node.service.handle(caller.clone(), request).await {
        Answer::Once(result) => result,
        Answer::Stream(_) => panic!("a stream"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_member_loses_its_admin_rights() {
    let (_dir, node) = single_node().await;
    let other = Arc::new(ConnectionInfo::new(Sender::Client, Principal::Certificate(Identity::Node(2))));
    let end = || Request::Administer(Command::CloseSession { session: 99 });
    ask_as(&node, &other, end()).await.unwrap();
    let change = async |change| node.ctx.raft.change_membership(change, false).await.unwrap();
    change(ChangeMembers::AddNodes([(2, BasicNode::new("h2:1"))].into())).await;
    ask_as(&node, &other, end()).await.unwrap();
    change(ChangeMembers::RemoveNodes([2].into())).await;
    for request in [end(), Request::ChangeMembership(MembershipChange::Remove { node: 1, force: true })] {
        let refused = ask_as(&node, &other, request).await.unwrap_err();
        assert!(refused.to_string().contains("node 2, which was removed"), "{refused}");
    }
    // The removed member keeps the rights of a client.
    ask_as(&node, &other, Request::Open { key: SessionKey::of(1), ttl_ms: 1000 }).await.unwrap();
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_request_limit_of_one_client_does_not_affect_others() {
    let (_dir, node) = single_node().await;
    let caller =
        |last| Arc::new(ConnectionInfo::new(Sender::Client, Principal::address([10, 0, 0, last].into())));
    let busy = caller(1);
    let other = caller(2);
    let open = |key| Request::Open { key: SessionKey::of(key), ttl_ms: 60_000 };
    let all = busy
        .quota
        .writes
        .acquire_many(u32::try_from(busy.quota.writes.available_permits()).unwrap())
        .await
        .unwrap();
    let refused = ask_as(&node, &busy, open(1)).await.unwrap_err();
    assert!(
        matches!(&refused, Failure::LimitExceeded { what } if what.contains("is 256 for 10.0.0.1")),
        "{refused}"
    );
    ask_as(&node, &other, open(2)).await.unwrap();
    drop(all);
    ask_as(&node, &busy, open(1)).await.unwrap();
    // The permit of a cancelled request is released when its write is done.
    let left = busy.quota.writes.available_permits();
    for key in 10..60 {
        let asked = ask_as(&node, &busy, open(key));
        tokio::time::timeout(Duration::from_micros(1), asked).await.ok();
    }
    eventually(|| async { busy.quota.writes.available_permits() >= left }).await;
    node.shutdown().await;
}

/// Otherwise the retries of clients would fill the leader's memory for as long as the disks hang.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_that_has_timed_out_keeps_its_permit_until_it_is_applied() {
    let dir = tempfile::tempdir().unwrap();
    let (store, disk) = Disk::open(dir.path());
    let node = start_serving(store, dir.path()).await;
    let caller = Arc::new(ConnectionInfo::new(Sender::Client, Principal::address([10, 0, 0, 1].into())));
    let all = caller.quota.writes.available_permits();
    disk.stalls.store(true, Ordering::SeqCst);
    let opened = ask_as(&node, &caller, Request::Open { key: SessionKey::of(1), ttl_ms: 60_000 }).await;
    let left = caller.quota.writes.available_permits();
    disk.stalls.store(false, Ordering::SeqCst);
    assert!(matches!(opened, Err(Failure::OutcomeUnknown)), "{opened:?}");
    assert_eq!(left, all - 1);
    let given_back = caller.quota.writes.acquire_many(u32::try_from(all).unwrap());
    drop(tokio::time::timeout(TIMEOUT, given_back).await.unwrap().unwrap());
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_messages_must_come_from_the_authenticated_member() {
    let (_dir, node) = single_node().await;
    let vote = |node_id| {
        let vote = Vote { leader_id: AdvLeaderId { term: 99, node_id }, committed: true };
        [
            RaftRequest::Append(AppendEntriesRequest {
                vote,
                prev_log_id: None,
                entries: Vec::new(),
                leader_commit: None,
            }),
            RaftRequest::Vote(VoteRequest::new(vote, None)),
            RaftRequest::PreVote(VoteRequest::new(vote, None)),
            RaftRequest::Snapshot(SnapshotChunk {
                vote,
                meta: SnapshotMeta::default(),
                offset: 0,
                bytes: Default::default(),
                last: true,
            }),
            RaftRequest::Transfer(TransferLeader { from: vote, to: 1, last: None }),
        ]
        .map(|request| Request::Peer(raft_messages::encode(&request).unwrap()))
    };
    let origin = Principal::Certificate(Identity::Node(2));
    let member = Arc::new(ConnectionInfo::new(
        Sender::Member { id: 2, boot: election_embedded::testing::boot(1) },
        origin.clone(),
    ));
    let client = Arc::new(ConnectionInfo::new(Sender::Client, origin));
    for request in vote(3) {
        let refused = ask_as(&node, &member, request).await.unwrap_err();
        assert_eq!(refused.to_string(), "the node refuses the request: node 2 claims to be node 3");
    }
    for request in vote(2) {
        let refused = ask_as(&node, &client, request).await.unwrap_err();
        assert!(refused.to_string().contains("only members of the group may send"), "{refused}");
    }
    // A member's connection does not accept client requests.
    let open = Request::Open { key: SessionKey::of(1), ttl_ms: 1000 };
    let refused = ask_as(&node, &member, open).await.unwrap_err();
    assert!(refused.to_string().contains("not allowed on a member's connection"), "{refused}");
    assert!(node.service.is_serving(), "term 99 must not have reached Raft");
    node.shutdown().await;
}
