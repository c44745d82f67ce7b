//! Tests of a node inside the test process: starting, stopping, disk failures and session expiry.

mod authorization;
mod bootstrap;
mod divergence;
#[cfg(target_os = "linux")]
mod election_timer;
#[cfg(target_os = "linux")]
mod membership;
#[cfg(target_os = "linux")]
mod supervisor;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use election_embedded::network::{
    Answer, Failure, Identity, Item, LocalNode, MembershipChange, Principal, Request, Response, Security,
    Sender, SessionKey,
};
use election_embedded::server::{ConnectionInfo, Handler};
use election_embedded::state_machine::{CandidacyId, Command, Outcome, SessionEvent};
use futures::StreamExt;
use futures::future::try_join_all;
use tokio::net::TcpListener;

use super::Node;
use crate::config::{Config, NodeConfig, Profile};
use crate::error::NodeError;
use crate::raft_messages::{RaftRequest, encode};
use crate::store::Store;
use crate::store::tests::faulty_disk::Disk;

const TIMEOUT: Duration = Duration::from_secs(10);

/// Polls `condition` until it holds.
async fn eventually<F: Future<Output = bool>>(condition: impl Fn() -> F) {
    let polling = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, polling).await.unwrap();
}

/// Starts a single-member group in a new directory, and waits until it serves clients.
async fn single_node() -> (tempfile::TempDir, Node) {
    let dir = tempfile::tempdir().unwrap();
    let (store, _disk) = Disk::open(dir.path());
    let node = start_serving(store, dir.path()).await;
    (dir, node)
}

/// Starts a single-member group on `store`, and waits until it serves clients.
async fn start_serving(store: Store, dir: &std::path::Path) -> Node {
    let node = start_on(store, dir, Profile::Fast).await;
    eventually(|| async { node.service.is_serving() }).await;
    node
}

/// Starts a single-member group on `store`, without waiting until it serves clients.
async fn start_on(store: Store, dir: &std::path::Path, profile: Profile) -> Node {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let own = NodeConfig::new(1, dir);
    let mut config = Config::new([address]).with_profile(profile);
    // Writes time out after 4 × `election_max`. With `fast` that is half a second, which a busy disk can exceed.
    config.raft.election_max = config.raft.election_max.max(Duration::from_secs(1));
    config.cluster = "test".into();
    Node::run(&config, &own, &Security::Plaintext, listener.into(), store).await.unwrap()
}

/// Opens the store again, once the previous writer has released it.
async fn reopen(dir: &std::path::Path) -> Store {
    loop {
        match Store::open(dir, "test", 1) {
            Err(crate::store::StoreError::InUse { .. }) => tokio::time::sleep(Duration::from_millis(2)).await,
            other => return other.unwrap(),
        }
    }
}

async fn ask(node: &Node, request: Request) -> Result<Response, Failure> {
    match node.service.clone().call(request).await {
        Answer::Once(result) => result,
        Answer::Stream(_) => panic!("a stream"),
    }
}

async fn written(node: &Node, request: Request) -> Result<Outcome, Failure> {
    match ask(node, request).await? {
        Response::Written { outcome, .. } => Ok(outcome),
        other => panic!("{other:?}"),
    }
}

async fn write(node: &Node, key: u128, command: Command) -> Result<Outcome, Failure> {
    written(node, Request::Write { key: SessionKey::of(key), command }).await
}

async fn open(node: &Node, key: u128, ttl_ms: u64) -> u64 {
    let key = SessionKey::of(key);
    match written(node, Request::Open { key, ttl_ms }).await.unwrap() {
        Outcome::Opened { session } => session,
        other => panic!("{other:?}"),
    }
}

fn campaign(session: u64, number: u64) -> Command {
    let candidacy = CandidacyId { session, number };
    Command::Campaign {
        candidacy,
        floor: 0,
        election: "e".into(),
        id: "c".into(),
        value: Default::default(),
        attributes: String::new(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_stops_the_node_and_loses_no_acknowledged_write() {
    let dir = tempfile::tempdir().unwrap();
    let (store, disk) = Disk::open(dir.path());
    let node = start_serving(store, dir.path()).await;
    let session = open(&node, 1, 60_000).await;
    assert!(matches!(
        write(&node, 1, campaign(session, 0)).await.unwrap(),
        Outcome::Queued { token: Some(_), .. }
    ));
    disk.full.store(true, Ordering::SeqCst);
    assert!(write(&node, 1, campaign(session, 1)).await.is_err(), "not on disk, not acknowledged");
    let found = tokio::time::timeout(TIMEOUT, node.failed()).await.unwrap();
    assert!(matches!(found, NodeError::DiskFull { .. }), "{found:?}");
    let idle = async {
        while node.service.is_serving() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, idle).await.unwrap();
    node.shutdown().await;

    disk.full.store(false, Ordering::SeqCst);
    let store = reopen(dir.path()).await;
    let node = start_serving(store, dir.path()).await;
    match ask(&node, Request::Queue { election: "e".into(), after: 0 }).await.unwrap() {
        Response::Queue(places) => assert_eq!(places[0].0.candidacy, CandidacyId { session, number: 0 }),
        other => panic!("{other:?}"),
    }
    node.shutdown().await;
}

async fn three_nodes(dir: &std::path::Path) -> (Vec<Node>, Vec<Disk>) {
    let listeners = try_join_all([(); 3].map(|()| TcpListener::bind("127.0.0.1:0"))).await.unwrap();
    let addresses = listeners.iter().map(|listener| listener.local_addr().unwrap().to_string());
    let mut config = Config::new(addresses.collect::<Vec<_>>()).with_profile(Profile::Wan);
    config.cluster = "test".into();
    let mut nodes = Vec::new();
    let mut disks = Vec::new();
    for (id, listener) in (1..).zip(listeners) {
        let path = dir.join(id.to_string());
        let (store, disk) = Disk::open_as(id, &path);
        let config = &config;
        let own = NodeConfig::new(id, path);
        nodes
            .push(async move { Node::run(config, &own, &Security::Plaintext, listener.into(), store).await });
        disks.push(disk);
    }
    // Start the nodes concurrently, because each node probes the others for their member lists.
    (try_join_all(nodes).await.unwrap(), disks)
}

/// Waits until a node serves as Raft leader, and returns its index in `nodes`.
async fn serving(nodes: &[Node], other_than: Option<usize>) -> usize {
    let serves = |place: &usize| Some(*place) != other_than && nodes[*place].service.is_serving();
    let found = async {
        loop {
            match (0..nodes.len()).find(serves) {
                Some(place) => return place,
                None => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        }
    };
    tokio::time::timeout(3 * TIMEOUT, found).await.expect("TIMING: no Raft leader")
}

/// A leader can reach a quorum without its own disk, so it has to step down actively.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_raft_leader_whose_disk_hangs_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let (nodes, disks) = three_nodes(dir.path()).await;
    let first = serving(&nodes, None).await;
    disks[first].stalls.store(true, Ordering::SeqCst);
    open(&nodes[first], 1, 60_000).await;
    let next = serving(&nodes, Some(first)).await;
    open(&nodes[next], 2, 60_000).await;
    disks[first].stalls.store(false, Ordering::SeqCst);
    for node in nodes {
        node.shutdown().await;
    }
}

/// The leader reads its snapshot whenever a follower needs it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_raft_leader_that_stops_applying_entries_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let (nodes, disks) = three_nodes(dir.path()).await;
    let first = serving(&nodes, None).await;
    let stall = disks[first].stall_reads();
    let raft = &nodes[first].ctx.raft;
    let next = tokio::select! {
        biased;
        read = raft.get_snapshot() => panic!("the read has not hung: {:?}", read.is_ok()),
        next = async { tokio::join!(raft.write(campaign(1, 0).into()).into_future(), serving(&nodes, Some(first))).1 } => next,
    };
    open(&nodes[next], 2, 60_000).await;
    drop(stall);
    for node in nodes {
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn while_all_disks_hang_sessions_are_renewed_but_the_group_is_not_healthy() {
    let dir = tempfile::tempdir().unwrap();
    let (nodes, disks) = three_nodes(dir.path()).await;
    let leader = &nodes[serving(&nodes, None).await];
    let session = open(leader, 1, 60_000).await;
    // A leader steps down if the followers have committed an entry that its own disk lacks.
    let last = leader.ctx.raft.write_blank().await.unwrap().log_id.index;
    eventually(|| async { super::leader::matched(&leader.ctx, leader.ctx.id) >= Some(last) }).await;
    disks.iter().for_each(|disk| disk.stalls.store(true, Ordering::SeqCst));
    let (written, ()) = tokio::join!(
        write(leader, 1, campaign(session, 0)),
        tokio::time::sleep(super::health::DISK_TIMEOUT + Duration::from_secs(1))
    );
    let renewed = ask(leader, Request::Renew { session, key: SessionKey::of(1) }).await;
    let ready = ask(leader, Request::Confirm).await;
    disks.iter().for_each(|disk| disk.stalls.store(false, Ordering::SeqCst));
    assert!(written.is_err(), "{written:?}");
    assert!(matches!(renewed, Ok(Response::Renewed(true))), "TIMING: {renewed:?}");
    assert!(
        matches!(&ready, Err(Failure::Unconfirmed { why }) if why.contains("has hung")),
        "TIMING: {ready:?}"
    );
    for node in nodes {
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_disk_hangs_does_not_count_when_another_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let (nodes, disks) = three_nodes(dir.path()).await;
    let leader = serving(&nodes, None).await;
    let (hung, healthy) = ((leader + 1) % 3, (leader + 2) % 3);
    let last = nodes[leader].ctx.raft.write_blank().await.unwrap().log_id.index;
    nodes[hung].ctx.raft.wait(Some(TIMEOUT)).applied_index_at_least(Some(last), "it follows").await.unwrap();
    disks[hung].stalls.store(true, Ordering::SeqCst);
    open(&nodes[leader], 1, 60_000).await;
    let remove = MembershipChange::Remove { node: nodes[healthy].ctx.id, force: false };
    let removed = tokio::time::timeout(TIMEOUT, ask(&nodes[leader], Request::ChangeMembership(remove))).await;
    disks[hung].stalls.store(false, Ordering::SeqCst);
    assert!(format!("{removed:?}").contains("which is not a majority"), "TIMING: {removed:?}");
    for node in nodes {
        node.shutdown().await;
    }
}

/// `127.1` resolves to 127.0.0.1 but looks like a name, as a host's own name in `/etc/hosts` does.
#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_that_resolves_to_loopback_fails_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let port = testkit::ports::Port::lease().unwrap().address().port();
    let mut config = Config::new([format!("127.1:{port}"), "h2.example.org:7001".into()]);
    config.cluster = "test".into();
    let own = NodeConfig::new(1, dir.path());
    let error = Node::start(config, own, Security::Plaintext).await.err().unwrap();
    assert!(error.to_string().contains(&format!("set `listen=0.0.0.0:{port}`")), "{error}");
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_start_that_is_dropped_leaves_nothing_running() {
    let dir = tempfile::tempdir().unwrap();
    // This peer accepts the bootstrap probe and never answers.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = testkit::ports::Port::lease().unwrap();
    let address = port.address().to_string();
    let mut config = Config::new([address.clone(), silent.local_addr().unwrap().to_string()]);
    config.cluster = "test".into();
    let own = NodeConfig::new(1, dir.path());
    let _asked = tokio::select! {
        started = Node::start(config, own, Security::Plaintext) => panic!("{:?}", started.err()),
        asked = silent.accept() => asked.unwrap(),
    };
    let free = async {
        reopen(dir.path()).await;
        while TcpListener::bind(&address).await.is_err() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, free).await.unwrap();
}

/// The process continues as a client and keeps polling this stream, which therefore must not end.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_stream_of_a_stopped_node_stays_pending() {
    let (_dir, node) = single_node().await;
    let mut leaders = node.service.leaders();
    node.shutdown().await;
    for _ in 0..3 {
        let heard = tokio::time::timeout(Duration::from_millis(20), leaders.next()).await;
        assert!(heard.is_err(), "{heard:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_that_is_not_renewed_expires_and_one_that_is_does_not() {
    let (_dir, node) = single_node().await;
    let lazy = open(&node, 1, 2000).await;
    let busy = open(&node, 2, 4000).await;
    write(&node, 1, campaign(lazy, 0)).await.unwrap();
    assert!(matches!(write(&node, 2, campaign(busy, 0)).await.unwrap(), Outcome::Queued { token: None, .. }));
    let Answer::Stream(mut events) =
        node.service.clone().call(Request::WatchSession { session: busy, key: SessionKey::of(2) }).await
    else {
        panic!("no stream");
    };
    assert!(matches!(events.next().await, Some(Item::Session(SessionEvent::State { .. }))));
    let granted = async {
        loop {
            tokio::select! {
                event = events.next() => return event,
                () = tokio::time::sleep(Duration::from_millis(50)) => {
                    let renewed = ask(&node, Request::Renew { session: busy, key: SessionKey::of(2) }).await.unwrap();
                    assert!(matches!(renewed, Response::Renewed(true)));
                }
            }
        }
    };
    let granted = tokio::time::timeout(TIMEOUT, granted).await.unwrap();
    assert!(matches!(granted, Some(Item::Session(SessionEvent::Granted { number: 0, .. }))), "{granted:?}");
    assert!(matches!(
        ask(&node, Request::Renew { session: lazy, key: SessionKey::of(1) }).await.unwrap(),
        Response::Renewed(false)
    ));
    // The second session is no longer renewed either, and its watch reports the expiry.
    let gone = tokio::time::timeout(TIMEOUT, events.next()).await.unwrap();
    assert_eq!(gone, Some(Item::Session(SessionEvent::Gone)));
    node.shutdown().await;
}

/// Otherwise, machines that had each run a single-member group would all keep leading, even after their URLs
/// were changed to list all of them.
#[tokio::test]
async fn the_directory_of_a_group_of_one_is_refused_with_a_longer_list() {
    let (dir, node) = single_node().await;
    node.shutdown().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut config = Config::new([listener.local_addr().unwrap().to_string(), "127.0.0.1:1".into()]);
    config.cluster = "test".into();
    let (own, store) = (NodeConfig::new(1, dir.path()), reopen(dir.path()).await);
    let started = Node::run(&config, &own, &Security::Plaintext, listener.into(), store).await;
    let error = started.err().expect("it would lead alone");
    assert!(error.is_permanent() && error.to_string().contains("single-member group"), "{error}");
    // With the original single-member list, the node still starts.
    start_serving(reopen(dir.path()).await, dir.path()).await.shutdown().await;
}

/// A restarted node has forgotten when it last heard from the leader, which may still rely on its
/// acknowledgement.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_does_not_vote_right_after_a_restart() {
    let (dir, node) = single_node().await;
    node.shutdown().await;
    // The WAN profile makes the period without votes long enough to test reliably.
    let node = start_on(reopen(dir.path()).await, dir.path(), Profile::Wan).await;
    let rpc = openraft::raft::VoteRequest::new(crate::types::Vote::new(9, 2), None);
    let origin = Principal::Certificate(Identity::Node(2));
    let caller = Arc::new(ConnectionInfo::new(
        Sender::Member { id: 2, boot: election_embedded::testing::boot(7) },
        origin,
    ));
    for request in [RaftRequest::Vote(rpc.clone()), RaftRequest::PreVote(rpc)] {
        let Answer::Once(answer) =
            node.service.handle(caller.clone(), Request::Peer(encode(&request).unwrap())).await
        else {
            panic!("a stream");
        };
        assert!(matches!(answer, Err(Failure::VotingSuspended)), "{answer:?}");
    }
    node.shutdown().await;
}
