//! Faults in an ensemble: its leader crashes or pauses, or followers are partitioned from the leader or fall
//! behind.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use crate::common::{
    campaign, connect, elector, eventually, next_leader, open, start_with, successor, within,
};
use election_conformance::{assert_lost, assert_safe};
use election_core::{Elector, LeadershipHandle, Loss};
use testkit::need::{self, Tool};
use testkit::ports::Port;
use testkit::proxy::Proxy;
use testkit::zk::ZkOptions;
use testkit::{Launch, Node, READY_WITHIN, WorkDir, until};
use tokio::time::Instant;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_outlives_the_death_of_the_ensembles_leader_or_is_lost_in_time() {
    let zk = start_with(ZkOptions::new().fast().nodes(3)).await;
    let coordinator = connect(&zk.authority(), 2000).await;
    let leader = campaign(&elector(&coordinator, "death"), "a").await;
    let dead = zk.leader().await.unwrap();
    zk.kill(dead).unwrap();
    let other = connect(&zk.authority(), 2000).await;
    // Either the session survived (a new ensemble leader grants a full timeout), or it was lost before the
    // successor won.
    let waiting = successor(&elector(&other, "death"), "b");
    let handle = leader.handle();
    tokio::time::sleep(Duration::from_secs(3)).await;
    let is_replaced = waiting.is_finished();
    let kept = handle.check().is_ok();
    assert_safe!(!(kept && is_replaced), "two leaders");
    println!("kept its leadership: {kept}");
    drop(leader);
    drop(within("the successor", waiting).await.unwrap());
    zk.restart(dead).await.unwrap();
}

/// The ensemble's leader pauses for longer than the session timeout, so its clients' sessions expire when it
/// resumes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_ensemble_leader_never_makes_two_leaders() {
    let zk = start_with(ZkOptions::new().fast().nodes(3)).await;
    let coordinator = connect(&zk.authority(), 600).await;
    let other = connect(&zk.authority(), 600).await;
    let won = Arc::new(AtomicUsize::new(0));
    let electors = [elector(&coordinator, "paused"), elector(&other, "paused")];
    let watch = tokio::spawn(contend(electors, won.clone()));
    for _ in 0..3 {
        let paused = zk.leader().await.unwrap();
        tokio::time::sleep(Duration::from_millis(700)).await;
        zk.pause(paused).unwrap();
        tokio::time::sleep(Duration::from_millis(1500)).await;
        zk.resume(paused).unwrap();
        zk.wait_ready().await.unwrap();
    }
    watch.abort();
    if let Err(error) = watch.await {
        assert!(error.is_cancelled(), "{error}");
    }
    assert!(won.load(Relaxed) > 0, "no candidate has won");
}

/// Campaigns repeatedly on both electors, and continuously asserts that their leaderships are never valid at
/// the same time.
async fn contend(electors: [Arc<dyn Elector>; 2], won: Arc<AtomicUsize>) {
    let (sender, mut handles) = tokio::sync::mpsc::unbounded_channel::<(usize, LeadershipHandle)>();
    let mut tasks = tokio::task::JoinSet::new();
    for (i, elector) in electors.into_iter().enumerate() {
        let sender = sender.clone();
        tasks.spawn(async move {
            loop {
                if let Ok(leadership) = elector.campaign(crate::common::candidate("x")).await {
                    let _ = sender.send((i, leadership.handle()));
                    leadership.ended().await;
                }
            }
        });
    }
    let mut last: [Option<LeadershipHandle>; 2] = [None, None];
    loop {
        while let Ok((i, handle)) = handles.try_recv() {
            last[i] = Some(handle);
            won.fetch_add(1, Relaxed);
        }
        // Check `a` before and after `b`: if all three checks pass, both were valid at once.
        if let [Some(a), Some(b)] = &last {
            assert_safe!(
                a.check().is_err() || b.check().is_err() || a.check().is_err(),
                "two leaders: {a:?} {b:?}"
            );
        }
        tokio::time::sleep(Duration::from_micros(500)).await;
    }
}

/// An ensemble of three servers, in which the first server reaches the quorum ports of the other two only
/// through proxies.
struct ProxiedEnsemble {
    nodes: Vec<Node>,
    clients: Vec<Port>,
    _quorum: Vec<Port>,
    _election: Vec<Port>,
    proxies: Vec<Proxy>,
    _folder: WorkDir,
}

impl ProxiedEnsemble {
    async fn start(tick: Duration, sync_limit: u32) -> Self {
        let folder = WorkDir::new("zk-bridged-").unwrap();
        let lease = || (0..3).map(|_| Port::lease().unwrap()).collect::<Vec<_>>();
        let clients = lease();
        let quorum = lease();
        let election = lease();
        let mut proxies = Vec::new();
        for port in &quorum[1..] {
            proxies.push(Proxy::to(&port.address().to_string()).await.unwrap());
        }
        let mut nodes = Vec::new();
        // Start server 0 last, so that it joins an ensemble that already has a leader and becomes a follower.
        for i in [2, 1, 0] {
            let home = folder.path().join(format!("n{i}"));
            std::fs::create_dir_all(home.join("data")).unwrap();
            std::fs::write(home.join("data/myid"), (i + 1).to_string()).unwrap();
            let mut lines = vec![
                format!("tickTime={}", tick.as_millis()),
                "initLimit=100".into(),
                format!("syncLimit={sync_limit}"),
                format!("dataDir={}", home.join("data").display()),
                "clientPortAddress=127.0.0.1".into(),
                format!("clientPort={}", clients[i].number()),
                "4lw.commands.whitelist=*".into(),
                "admin.enableServer=false".into(),
            ];
            for j in 0..3 {
                let port = if i == 0 && j > 0 { proxies[j - 1].address().port() } else { quorum[j].number() };
                lines.push(format!("server.{}=127.0.0.1:{port}:{}", j + 1, election[j].number()));
            }
            std::fs::write(home.join("zoo.cfg"), lines.join("\n")).unwrap();
            let class_path = ZkOptions::new().class_path(&home);
            let args = ["-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp"].map(str::to_owned);
            let main = "org.apache.zookeeper.server.quorum.QuorumPeerMain".to_owned();
            let config = home.join("zoo.cfg").display().to_string();
            let launch = Launch {
                name: format!("zookeeper-{i}"),
                program: PathBuf::from("java"),
                args: args.into_iter().chain([class_path, main, config]).collect(),
                env: Vec::new(),
                log: folder.path().join(format!("n{i}.log")),
                host: testkit::net::Host::loopback(),
            };
            nodes.insert(0, Node::start(launch).unwrap());
            if i == 1 {
                mode(&clients[1], "follower").await;
            }
        }
        mode(&clients[0], "follower").await;
        Self { nodes, clients, _quorum: quorum, _election: election, proxies, _folder: folder }
    }
}

/// Waits until a server reports this mode.
async fn mode(port: &Port, mode: &str) {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    until(&format!("{} to be a {mode}", port.address()), READY_WITHIN, || async {
        let Ok(mut stream) = tokio::net::TcpStream::connect(port.address()).await else { return Ok(None) };
        let mut answer = String::new();
        if stream.write_all(b"srvr").await.is_err() || stream.read_to_string(&mut answer).await.is_err() {
            return Ok(None);
        }
        Ok(answer.contains(&format!("Mode: {mode}")).then_some(()))
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_server_is_cut_off_stops_before_its_successor_starts() {
    // The partitioned follower keeps answering pings for 20 s, ten times the session timeout.
    let zk = ProxiedEnsemble::start(Duration::from_millis(200), 100).await;
    for round in 0..5_u64 {
        let cut_off = connect(&zk.clients[0].address().to_string(), 2000).await;
        let other = connect(&zk.clients[1].address().to_string(), 2000).await;
        let leader = loop {
            let leader = campaign(&elector(&cut_off, "hard"), "a").await;
            // Vary the phase of the renewal cycle.
            tokio::time::sleep(Duration::from_millis(1200 + 180 * round)).await;
            // Retry if the session has expired meanwhile, as it may on a busy machine.
            if leader.check().is_ok() {
                break leader;
            }
        };
        let successor = tokio::spawn({
            let elector = elector(&other, "hard");
            async move {
                let leadership = campaign(&elector, "b").await;
                leadership.check().unwrap();
                (Instant::now(), leadership)
            }
        });
        tokio::time::sleep(Duration::from_millis(100)).await;
        zk.proxies.iter().for_each(Proxy::sever);
        let cut = Instant::now();
        let mut last_valid = None;
        loop {
            // Take the time before the check, because this process may stall in between.
            let asked = Instant::now();
            if leader.check().is_err() {
                break;
            }
            last_valid = Some(asked);
            tokio::time::sleep(Duration::from_micros(500)).await;
        }
        let (began, successor) = within("the successor", successor).await.unwrap();
        assert_lost(leader.check(), Loss::Unproven);
        println!(
            "round {round}: valid for {:?} after the cut, successor after {:?}",
            last_valid.map(|at| at - cut),
            began - cut
        );
        assert_safe!(last_valid < Some(began), "two leaders: {last_valid:?} and {began:?}");
        // The round is meaningful only if the client's server stayed reachable.
        zk.nodes[0].expect_running().unwrap();
        let status = tokio::net::TcpStream::connect(zk.clients[0].address()).await;
        assert!(status.is_ok());
        for proxy in &zk.proxies {
            proxy.heal().await.unwrap();
        }
        drop((leader, successor, cut_off, other));
        mode(&zk.clients[0], "follower").await;
    }
}

/// The follower receives nothing from the ensemble's leader, but would serve stale reads for two minutes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_and_observers_leave_a_server_that_lags() {
    let zk = ProxiedEnsemble::start(Duration::from_millis(400), 300).await;
    let [lagging, healthy] = [0, 1].map(|server| zk.clients[server].address().to_string());
    let direct = connect(&healthy, 4000).await;
    let leader = campaign(&elector(&direct, "lag"), "a").await;
    // The clients can reach only the first server while they connect.
    let link = Proxy::to(&healthy).await.unwrap();
    link.cut().await.unwrap();
    let url = format!("zk://{lagging},{}", link.endpoint());
    let (waiting, observing) = (open(&url).await, open(&format!("{url}?read_only=yes")).await);
    let waiter = successor(&elector(&waiting, "lag"), "b");
    eventually("the waiter's record", async || direct.candidates("lag").await.is_ok_and(|it| it.len() == 2))
        .await;
    let mut events = elector(&observing, "lag").observe();
    assert_eq!(next_leader(&mut events).await.token, leader.token());

    link.heal().await.unwrap();
    zk.proxies.iter().for_each(Proxy::sever);
    leader.resign().await.unwrap();
    let next = within("the successor", waiter).await.unwrap();
    while next_leader(&mut events).await.token < next.token() {}
}

/// This test fails on ZooKeeper 3.9.3 (ZOOKEEPER-4925), where a server that becomes the ensemble's leader
/// does not send its followers the transactions that it received while catching up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_save_reaches_a_server_through_another_that_had_missed_it_too() {
    need::require(Tool::CurrentZooKeeper).unwrap();
    let zk = start_with(ZkOptions::new().nodes(5)).await;
    let lead = async |server: usize, election| {
        let coordinator = connect(&zk.endpoints()[server], 40_000).await;
        campaign(&elector(&coordinator, election), "a").await
    };
    let save = async |server, election, value: &'static str| {
        let leader = lead(server, election).await;
        leader.save_checkpoint(value).await.unwrap();
        leader.resign().await.unwrap();
    };
    let leading = zk.leader().await.unwrap();
    // Among the up-to-date servers, the server with the highest id becomes the ensemble's next leader.
    let mut followers = (0..5).rev().filter(|server| *server != leading);
    let (next, last) = (followers.next().unwrap(), followers.next().unwrap());
    save(last, "e", "old").await;
    zk.kill(last).unwrap();
    save(next, "other", "").await;
    zk.kill(next).unwrap();
    save(leading, "e", "new").await;
    zk.restart(next).await.unwrap();
    let _other = lead(next, "other").await;
    zk.kill(leading).unwrap();
    assert_eq!(zk.leader().await.unwrap(), next, "TIMING: another server was elected");
    zk.restart(last).await.unwrap();

    let loaded = lead(last, "e").await.load_checkpoint().await.unwrap();
    assert_eq!(loaded.value, "new", "SAFETY BROKEN: an acknowledged save was lost");
}
