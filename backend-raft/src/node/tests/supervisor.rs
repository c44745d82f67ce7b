//! Restarts of a node by its supervisor.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use election_embedded::network::{Answer, Failure, LocalNode, Request, Response, Security, SessionKey};
use election_embedded::state_machine::{CandidacyId, Outcome};
use futures::{FutureExt, StreamExt};
use testkit::ports::Port;

use super::{TIMEOUT, campaign, reopen, start_on, start_serving};
use crate::config::{Config, Join, NodeConfig, Profile};
use crate::node::Node;
use crate::node::supervisor::{RESTART_DELAY, Supervisor};
use crate::store::tests::faulty_disk::Disk;

async fn call(member: &Arc<dyn LocalNode>, request: Request) -> Result<Response, Failure> {
    match member.clone().call(request).await {
        Answer::Once(answer) => answer,
        Answer::Stream(_) => panic!("a stream"),
    }
}

/// Awaits something that needs a restart of the node.
async fn after_restart<T>(what: impl Future<Output = T>) -> T {
    tokio::time::timeout(RESTART_DELAY * 2 + TIMEOUT, what).await.expect("not in time")
}

/// Waits until the node is running, or until it is down.
async fn wait_running(supervisor: &Supervisor, wanted: bool) {
    let mut service = supervisor.service.clone();
    after_restart(service.wait_for(|service| service.is_some() == wanted)).await.unwrap();
}

async fn stop_raft(supervisor: &Supervisor) {
    let service = supervisor.service.borrow().clone().unwrap();
    service.ctx.raft.shutdown().await.unwrap();
    drop(service);
    wait_running(supervisor, false).await;
}

fn config<const MEMBERS: usize>(ports: [&Port; MEMBERS], cluster: &str) -> Config {
    let mut config = Config::new(ports.map(|port| port.address().to_string()));
    config.cluster = cluster.into();
    config
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for file in std::fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        std::fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_requires_the_same_up_to_date_data_directory() {
    let dir = tempfile::tempdir().unwrap();
    let port = Port::lease().unwrap();
    let [data, away, older] = ["data", "away", "older"].map(|name| dir.path().join(name));
    let own = NodeConfig::new(1, &data);
    let supervisor = Supervisor::start(config([&port], "test"), own, Security::Plaintext).await.unwrap();
    let member = supervisor.local();
    let votes = async || {
        while !member.is_serving() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    after_restart(votes()).await;
    stop_raft(&supervisor).await;
    // While the volume is missing, the node must not create a new data directory.
    std::fs::rename(&data, &away).unwrap();
    copy(&away, &older);
    tokio::time::sleep(RESTART_DELAY * 3 / 2).await;
    assert!(!data.exists() && supervisor.service.borrow().is_none());
    std::fs::rename(&away, &data).unwrap();
    wait_running(&supervisor, true).await;
    // The node votes again, which makes the copy stale.
    after_restart(votes()).await;
    stop_raft(&supervisor).await;
    std::fs::rename(&data, &away).unwrap();
    std::fs::rename(&older, &data).unwrap();
    let mut failure = supervisor.failure();
    let error = after_restart(failure.wait_for(Option::is_some)).await.unwrap().clone().unwrap();
    assert!(error.to_string().contains("an older copy"), "{error}");
    supervisor.shutdown().await;
}

/// A rejection is not always permanent: while a group is formed or upgraded, the other member may be the
/// misconfigured one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_node_is_restarted() {
    let dir = tempfile::tempdir().unwrap();
    let ports = [Port::lease().unwrap(), Port::lease().unwrap()];
    let start = |cluster: &str, id: u64, join, data: &str| {
        let own = NodeConfig { join, ..NodeConfig::new(id, dir.path().join(data)) };
        (config([&ports[0], &ports[1]], cluster), own, Security::Plaintext)
    };
    let (group, own, security) = start("test", 1, Join::Bootstrap, "1");
    let supervisor = Supervisor::start(group, own, security).await.unwrap();
    let (group, own, security) = start("tset", 2, Join::Wait, "wrong");
    let wrong = Node::start(group, own, security).await.unwrap();
    wait_running(&supervisor, false).await;
    wrong.shutdown().await;
    let (group, own, security) = start("test", 2, Join::Bootstrap, "2");
    let right = Node::start(group, own, security).await.unwrap();
    wait_running(&supervisor, true).await;
    after_restart(right.ready()).await;
    assert!(supervisor.failure().borrow().is_none());
    supervisor.shutdown().await;
    right.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_is_restarted_after_a_full_disk() {
    let dir = tempfile::tempdir().unwrap();
    let path: PathBuf = dir.path().into();
    let (store, disk) = Disk::open(&path);
    let first = Mutex::new(Some(store));
    let start = move |_| {
        let first = first.lock().unwrap().take();
        let path = path.clone();
        async move {
            match first {
                Some(store) => Ok(start_serving(store, &path).await),
                None => Ok(start_on(reopen(&path).await, &path, Profile::Fast).await),
            }
        }
        .boxed()
    };
    let supervisor = Supervisor::start_with(TIMEOUT, Box::new(start)).await.unwrap();
    let member = supervisor.local();
    let mut leaders = member.leaders();
    let mut polled_late = member.leaders();
    let key = SessionKey::of(1);
    let opened = call(&member, Request::Open { key, ttl_ms: 60_000 }).await.unwrap();
    let Response::Written { outcome: Outcome::Opened { session }, .. } = opened else { panic!("{opened:?}") };
    let write = |number| Request::Write { key, command: campaign(session, number) };
    call(&member, write(0)).await.unwrap();

    disk.full.store(true, Ordering::SeqCst);
    assert!(call(&member, write(1)).await.is_err(), "not on disk, not acknowledged");
    // The restarted node leads again, and the existing stream reports that.
    let heard = tokio::time::timeout(RESTART_DELAY + TIMEOUT, leaders.next()).await;
    assert_eq!(heard.unwrap(), Some(1));
    let queue = async {
        loop {
            match call(&member, Request::Queue { election: "e".into(), after: 0 }).await {
                Ok(Response::Queue(places)) => break places,
                Ok(other) => panic!("{other:?}"),
                Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
    };
    let places = tokio::time::timeout(TIMEOUT, queue).await.unwrap();
    assert_eq!(places[0].0.candidacy, CandidacyId { session, number: 0 });
    // A stream also reports the election if it was not polled until the election was over.
    assert_eq!(tokio::time::timeout(TIMEOUT, polled_late.next()).await, Ok(Some(1)));
    assert!(supervisor.failure().borrow().is_none());
    supervisor.shutdown().await;
    assert!(!member.is_serving());
}
