//! Membership changes, and the treatment of removed members.

use std::collections::{BTreeMap, BTreeSet};
use std::slice::from_ref;
use std::time::Duration;

use election_embedded::network::{
    Answer, Failure, HandshakeError, Hello, Item, LocalNode, MembershipChange, Principal, Request, Response,
    Security, Sender, SessionKey,
};
use election_embedded::server::Handler;
use election_embedded::state_machine::{Command, SessionEvent};
use futures::future::try_join_all;
use futures::{FutureExt, StreamExt};
use openraft::async_runtime::WatchReceiver;
use openraft::{BasicNode, ChangeMembers, EntryPayload, Membership};
use testkit::ports::Port;

use super::{TIMEOUT, ask, serving, single_node, start_serving};
use crate::config::{Config, Join, NodeConfig};
use crate::node::Node;
use crate::store::tests::faulty_disk::Disk;
use election_embedded::testing::members as testing;

/// Waits until the node's latest membership satisfies `wanted`.
async fn until(node: &Node, wanted: impl Fn(&Membership<u64, BasicNode>) -> bool) {
    let mut metrics = node.ctx.raft.metrics();
    let found = async {
        while !wanted(metrics.borrow_watched().membership_config.membership()) {
            metrics.changed().await.unwrap();
        }
    };
    tokio::time::timeout(TIMEOUT, found).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_change_is_completed() {
    let (_dir, node) = single_node().await;
    let membership = node.ctx.latest_membership().membership().clone();
    let nodes: BTreeMap<u64, BasicNode> = membership.nodes().map(|(id, at)| (*id, at.clone())).collect();
    let voters = BTreeSet::from([1]);
    // The joint consensus that a leader leaves behind if it dies during a change.
    let half = Membership::new(vec![voters.clone(), voters], nodes).unwrap();
    node.ctx.raft.append_membership(half, EntryPayload::Blank, []).await.unwrap();
    until(&node, |membership| membership.get_joint_config().len() == 1).await;
    node.shutdown().await;
}

/// A leader without a quorum may have been deposed, and the session may have been opened under its successor.
/// Reporting the session as gone would end valid leaderships, as the simulation once showed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_raft_leader_without_a_quorum_does_not_report_a_session_as_gone() {
    let (_dir, node) = single_node().await;
    let watch = Request::WatchSession { session: 7, key: SessionKey::of(1) };
    let Answer::Stream(mut events) = node.service.clone().call(watch.clone()).await else {
        panic!("no stream");
    };
    assert_eq!(events.next().await, Some(Item::Session(SessionEvent::Gone)), "a quorum of one confirms it");

    // Add an unreachable voter.
    let raft = node.ctx.raft.clone();
    let members = raft.metrics().borrow_watched().membership_config.membership().clone();
    let mut nodes: BTreeMap<u64, BasicNode> = members.nodes().map(|(id, at)| (*id, at.clone())).collect();
    nodes.insert(2, BasicNode::new("127.0.0.1:1"));
    let both = Membership::new(vec![BTreeSet::from([1]), BTreeSet::from([1, 2])], nodes).unwrap();
    // This is never committed.
    let added = tokio::spawn(async move { raft.append_membership(both, EntryPayload::Blank, []).await });
    until(&node, |membership| membership.voter_ids().count() == 2).await;
    let answer = node.service.clone().call(watch).await;
    assert!(matches!(answer, Answer::Once(Err(_))));
    added.abort();
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_changes_are_refused_and_members_are_enrolled() {
    let (_dir, node) = single_node().await;
    let refused = async |change| match ask(&node, Request::ChangeMembership(change)).await {
        Err(Failure::InvalidChange { why } | Failure::ChangeNotPossibleNow { why }) => why,
        other => panic!("{other:?}"),
    };
    for (change, says) in [
        (MembershipChange::Remove { node: 1, force: true }, "cannot remove the last member"),
        (MembershipChange::Remove { node: 9, force: false }, "node 9 was never a member: the members are 1"),
        (add(0, "h:1", None), "0 is not a valid node id: use 2"),
        (add(2, "h", None), "expected `host:port`"),
        (add(2, "127.0.0.1:1", Some(7)), "is not a member"),
        (add(2, "127.0.0.1:1", None), "node 2 is not responding at 127.0.0.1:1"),
        (add(1, "h:1", Some(1)), "node 1 is already a member, at"),
    ] {
        let why = refused(change).await;
        assert!(why.contains(says), "{why}");
    }
    // Adding an existing member succeeds for an administrator, and fails for a node with another data directory.
    let members = node.ctx.latest_membership().membership().clone();
    let address = &members.get_node(&1).unwrap().addr;
    assert!(ask(&node, Request::ChangeMembership(add(1, address, None))).await.is_ok());
    let other =
        MembershipChange::Add { node: 1, address: "h:1".into(), replaces: None, incarnation: Some(7) };
    let why = refused(other).await;
    assert!(why.contains("node 1 was seen before with another data directory"), "{why}");
    // The member registry records node 1, so that nodes that join later can verify its data directory.
    let enrolled = async {
        loop {
            match ask(&node, Request::Status).await {
                Ok(Response::Status(status)) if status.used == [1] && status.members.len() == 1 => return,
                Ok(Response::Status(_)) => tokio::time::sleep(Duration::from_millis(5)).await,
                other => panic!("{other:?}"),
            }
        }
    };
    tokio::time::timeout(TIMEOUT, enrolled).await.unwrap();
    node.shutdown().await;
}

fn add(node: u64, address: &str, replaces: Option<u64>) -> MembershipChange {
    MembershipChange::Add { node, address: address.into(), replaces, incarnation: None }
}

/// Adds an unreachable learner, like one that died while it caught up.
async fn add_dead_learner(node: &Node, id: u64) {
    let dead = ChangeMembers::AddNodes(BTreeMap::from([(id, BasicNode::new("127.0.0.1:1"))]));
    node.ctx.raft.change_membership(dead, false).await.unwrap();
}

/// Starts a node that waits to be added to the group of `member`.
async fn waiting(id: u64, member: &str, dir: &std::path::Path) -> (Node, Port) {
    let port = Port::lease().unwrap();
    let mut config = Config::new([member.to_owned(), format!("{id}@{}", port.address())]);
    config.cluster = "test".into();
    let own = NodeConfig { join: Join::Wait, ..NodeConfig::new(id, dir.join(id.to_string())) };
    (Node::start(config, own, Security::Plaintext).await.unwrap(), port)
}

/// Tries the nodes in turn until one makes the change. Returns the new members.
async fn changed(nodes: &[Node], change: MembershipChange) -> Vec<u64> {
    let change = async {
        for node in nodes.iter().cycle() {
            match ask(node, Request::ChangeMembership(change.clone())).await {
                Ok(Response::Members(members)) => return members.iter().map(|member| member.id).collect(),
                Err(Failure::NotLeader { .. } | Failure::NoQuorum | Failure::OutcomeUnknown) => {
                    tokio::time::sleep(Duration::from_millis(5)).await
                }
                other => panic!("{other:?}"),
            }
        }
        unreachable!("there are nodes")
    };
    tokio::time::timeout(TIMEOUT, change).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_voter_and_a_dead_learner_can_be_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _disk) = Disk::open(&dir.path().join("1"));
    let first = start_serving(store, &dir.path().join("1")).await;
    let members = first.ctx.latest_membership().membership().clone();
    let address = &members.get_node(&1).unwrap().addr;
    let (second, port) = waiting(2, &format!("1@{address}"), dir.path()).await;
    let replace = add(2, &port.address().to_string(), Some(1));
    // The node transfers its leadership, and the next Raft leader makes the change.
    let handed_over = ask(&first, Request::ChangeMembership(replace.clone())).await;
    assert!(matches!(handed_over, Err(Failure::NotLeader { .. })), "{handed_over:?}");
    assert_eq!(changed(from_ref(&second), replace).await, [2]);

    add_dead_learner(&second, 3).await;
    let (fourth, port) = waiting(4, &format!("2@{}", port.address()), dir.path()).await;
    // The dead learner's data directory is not in the registry, so a new member could not verify it.
    match ask(&second, Request::ChangeMembership(add(4, &port.address().to_string(), None))).await {
        Err(Failure::ChangeNotPossibleNow { why }) => {
            assert!(
                why.contains("start node 3 first")
                    && why.contains("if it is permanently lost, remove it or replace it"),
                "{why}"
            );
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(changed(from_ref(&second), add(4, &port.address().to_string(), Some(3))).await, [2, 4]);
    for node in [first, fourth, second] {
        node.shutdown().await;
    }
}

/// A node that is told of its removal stops permanently. A group that was formed anew may have an unrelated member
/// with the same id.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_removed_incarnation_is_told_of_the_removal() {
    let (_dir, node) = single_node().await;
    node.ctx.raft.client_write(Command::Enroll { node: 2, incarnation: 7 }.into()).await.unwrap();
    add_dead_learner(&node, 2).await;
    assert_eq!(changed(from_ref(&node), MembershipChange::Remove { node: 2, force: false }).await, [1]);
    let authenticate = async |incarnation| {
        let hello = Hello::new(
            "test",
            Sender::Member { id: 2, boot: election_embedded::testing::boot(incarnation) },
            1,
        );
        node.service.authenticate(&hello, &Ok(Principal::address([127, 0, 0, 1].into()))).await
    };
    assert_eq!(authenticate(7).await.unwrap_err(), HandshakeError::Removed { id: 2, free: 3 });
    assert_eq!(authenticate(8).await.unwrap_err(), HandshakeError::Incarnation { id: 2 });
    node.shutdown().await;
}

/// A removed member's key may have been stolen. If a node believed that member's claim that the node was removed, it
/// would record the removal on disk and never start again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejections_by_a_removed_member_are_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let ports = [(); 3].map(|()| Port::lease().unwrap());
    let list = ports.each_ref().map(|port| port.address().to_string());
    let start = |id: u64| {
        let mut config = Config::new(list.clone());
        config.cluster = "test".into();
        Node::start(config, NodeConfig::new(id, dir.path().join(id.to_string())), Security::Plaintext)
    };
    let mut nodes = try_join_all((1..=3).map(start)).await.unwrap();
    let leader = serving(&nodes, None).await;
    let place = (leader + 1) % 3;
    let change = MembershipChange::Remove { node: place as u64 + 1, force: false };
    assert_eq!(changed(&nodes, change).await.len(), 2);
    nodes.remove(place).shutdown().await;
    testing::refusing_at(&list[place], HandshakeError::Removed { id: 1, free: 9 }).await;
    // Each node probes one other member per second.
    tokio::time::sleep(Duration::from_secs(3)).await;
    for node in nodes {
        let failed = node.failed().now_or_never();
        assert!(failed.is_none(), "{failed:?}");
        node.shutdown().await;
    }
}
