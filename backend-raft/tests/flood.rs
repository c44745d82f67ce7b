//! Tests that one client flooding the group does not disrupt the elections of other clients.
#![cfg(target_os = "linux")]

mod common;

use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use common::raw_client::{self, Hello, Request, Sender, Up};
use common::workloads::MonitoredLeadership;
use common::{Cluster, WithTtl, eventually, proc_field, secured, soon, win_at_once};

use election_core::{Candidate, Coordinator, Elector};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;

const TTL: Duration = Duration::from_secs(8);
/// How long a flood lasts.
const FLOOD: Duration = Duration::from_secs(12);
/// The flood's source address. Without TLS, clients are told apart by address.
const FLOOD_ADDRESS: [u8; 4] = [127, 0, 0, 2];

/// Opens connections in a loop and sends only `bytes` on each. Counts the connections that the node closes.
async fn connections(to: String, bytes: &'static [u8], refused: Arc<AtomicUsize>) {
    loop {
        let mut held = Vec::new();
        for _ in 0..300 {
            if let Ok(mut stream) = raw_client::connect_from(FLOOD_ADDRESS, &to).await {
                stream.write_all(bytes).await.ok();
                held.push(stream);
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
        let closed = held.iter().filter(|stream| match stream.try_read(&mut [0; 8]) {
            Ok(read) => read == 0,
            Err(error) => error.kind() != ErrorKind::WouldBlock,
        });
        refused.fetch_add(closed.count(), Ordering::Relaxed);
    }
}

/// Sends requests as fast as the node reads them. Counts all responses in `answers`, and the responses that
/// report the session limit in `limited`.
async fn requests(to: String, target: u64, first: u64, answers: Arc<AtomicUsize>, limited: Arc<AtomicUsize>) {
    let mut stream = raw_client::connect_from(FLOOD_ADDRESS, &to).await.unwrap();
    raw_client::greet(&mut stream, &Hello::new(Sender::Client, target)).await.unwrap().unwrap();
    let (mut read, mut write) = stream.into_split();
    let sending = async {
        for id in first.. {
            let open = Request::Open { key: u128::from(id), ttl_ms: 600_000 };
            let read = Request::Read { election: "x".repeat(100) };
            let mut both = raw_client::frame(&Up::Call { id: 2 * id, request: open });
            both.extend(raw_client::frame(&Up::Call { id: 2 * id + 1, request: read }));
            if write.write_all(&both).await.is_err() {
                return;
            }
        }
    };
    let reading = async {
        while let Ok(frame) = raw_client::read_frame(&mut read).await {
            answers.fetch_add(1, Ordering::Relaxed);
            // The encoding of `Outcome::Refused(Refusal::ClientSessions)`.
            if frame.ends_with(&[7, 5]) {
                limited.fetch_add(1, Ordering::Relaxed);
            }
        }
    };
    tokio::join!(sending, reading);
}

/// Each test saturates the machine, so they run one at a time.
static SERIAL: Mutex<()> = Mutex::const_new(());

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flood_from_one_host_leaves_the_elections_of_the_others_alone() {
    let _serial = SERIAL.lock().await;
    let cluster = Cluster::start("profile=wan");
    let steady = MonitoredLeadership::lead(&cluster, cluster.client(TTL).await).await;
    let leader = cluster.raft_leader();
    let to = cluster.members[leader as usize - 1].clone();
    let neighbour = Neighbour::of(&cluster).await;

    let counts: [Arc<AtomicUsize>; 4] = Default::default();
    let [silent, garbled, answers, limited] = &counts;
    let mut flood = JoinSet::new();
    // Start the request floods first, before the silent connections use up the address's handshake slots.
    for index in 0..3 {
        flood.spawn(requests(to.clone(), leader, index << 32, answers.clone(), limited.clone()));
    }
    for _ in 0..3 {
        flood.spawn(connections(to.clone(), b"", silent.clone()));
    }
    flood.spawn(connections(to.clone(), &[0xff; 16], garbled.clone()));
    // During the flood, another client keeps winning and resigning, and a new client connects.
    neighbour.assert_progress(FLOOD).await;
    let late = soon("a newcomer", Coordinator::connect(cluster.client_config().with_ttl(TTL))).await.unwrap();
    let won = win_at_once(&late, "late", "late").await;
    won.check().unwrap();
    eventually("a session to be refused", async || (limited.load(Ordering::Relaxed) > 0).then_some(())).await;
    flood.shutdown().await;

    let counts = counts.map(|count| count.load(Ordering::SeqCst));
    eprintln!("refused silent, refused garbled, answers, limited: {counts:?}");
    assert!(counts[1] > 0, "no garbage was refused");
    // Whether the silent connections reach their limit depends on the machine's speed. The unit tests of
    // `connection_limits` cover it.
    steady.assert_held(&cluster).await;
}

/// The resident memory of a process, in bytes.
fn resident(pid: u32) -> u64 {
    proc_field(pid, "status", "VmRSS:") * 1024
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_observers_take_little_memory_and_get_their_updates_later() {
    const OBSERVERS: usize = 4000;
    /// A quarter of what one copy of the value per observer would take.
    const MAX_GROWTH: u64 = 64 * 1024 * 1024;
    let _serial = SERIAL.lock().await;
    let mut cluster = Cluster::start("profile=wan");
    let (owner, neighbour) = (cluster.client(TTL).await, Neighbour::of(&cluster).await);
    let leader = cluster.raft_leader();
    let pid = cluster.node(leader).pid();
    let mut stream =
        raw_client::connect_from(FLOOD_ADDRESS, &cluster.members[leader as usize - 1]).await.unwrap();
    raw_client::greet(&mut stream, &Hello::new(Sender::Client, leader)).await.unwrap().unwrap();
    let (mut read, mut write) = stream.into_split();
    let asking = tokio::spawn(async move {
        for id in 0..OBSERVERS as u64 {
            let request = Request::Observe { election: "large".into() };
            write.write_all(&raw_client::frame(&Up::Call { id, request })).await.unwrap();
        }
        // Keep the connection alive.
        while write.write_all(&raw_client::frame(&Up::Ping)).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
    });
    let opened = async {
        let mut items = 0;
        while items < OBSERVERS {
            items +=
                usize::from(matches!(raw_client::read(&mut read).await.unwrap(), raw_client::Down::Item));
        }
    };
    soon("the observers' first items", opened).await;

    let before = resident(pid);
    let large = Candidate::new("large").unwrap().with_value(vec![7; 64 * 1024]).unwrap();
    let observed = soon("won", owner.elector("large").unwrap().campaign(large)).await.unwrap();
    let mut growth = 0;
    let watching = async {
        loop {
            tokio::time::sleep(Duration::from_millis(250)).await;
            growth = growth.max(resident(pid).saturating_sub(before));
        }
    };
    tokio::select! {
        () = watching => {}
        () = neighbour.assert_progress(Duration::from_secs(3)) => {}
    }
    eprintln!("{} KiB more of memory", growth / 1024);
    assert!(growth < MAX_GROWTH, "{growth} bytes are held for a caller that reads nothing");

    let updated = async {
        let mut updated = 0;
        while updated < OBSERVERS {
            let frame = raw_client::read_frame(&mut read).await.unwrap();
            // A Raft leader that briefly loses its quorum ends its streams (variant 2, `End`). A real
            // observer would reopen its stream.
            updated += usize::from(frame.len() > 64 * 1024 || frame[0] == 2);
        }
    };
    soon("every observer's update", updated).await;
    asking.abort();
    soon("resigned", observed.resign()).await.unwrap();
}

/// Starts TLS handshakes in a loop, without a client certificate.
async fn handshakes(to: String, ca: PathBuf, name: String, started: Arc<AtomicUsize>) {
    loop {
        let Ok(stream) = raw_client::connect_from(FLOOD_ADDRESS, &to).await else { continue };
        if let Ok(mut stream) = raw_client::tls(stream, &ca, None, &name).await {
            raw_client::read_frame(&mut stream).await.unwrap_err();
            started.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flood_of_handshakes_leaves_the_elections_of_the_others_alone() {
    let _serial = SERIAL.lock().await;
    let cluster = Cluster::start_secure("profile=wan");
    let steady = MonitoredLeadership::lead(&cluster, cluster.client(TTL).await).await;
    let neighbour = Neighbour::of(&cluster).await;
    let (leader, started) = (cluster.raft_leader(), Arc::new(AtomicUsize::new(0)));
    let to = cluster.members[leader as usize - 1].clone();
    let mut flood = JoinSet::new();
    for _ in 0..8 {
        let (ca, name) = (cluster.authority().ca.clone(), format!("node-{leader}.election"));
        flood.spawn(handshakes(to.clone(), ca, name, started.clone()));
    }
    neighbour.assert_progress(FLOOD).await;
    flood.shutdown().await;
    eprintln!("{} handshakes begun", started.load(Ordering::SeqCst));
    assert!(started.load(Ordering::SeqCst) > 0);
    steady.assert_held(&cluster).await;
}

/// Replays a recorded `ClientHello` on 100 connections at a time, up to a thousand connections per second. A
/// replay costs the sender no computation. Counts the replays that the node answers.
async fn replays(to: String, answered: Arc<AtomicUsize>) {
    let hello = raw_client::client_hello();
    let mut bursts = tokio::time::interval(Duration::from_millis(100));
    loop {
        bursts.tick().await;
        let replay = async || {
            let mut stream = raw_client::connect_from(FLOOD_ADDRESS, &to).await?;
            stream.write_all(&hello).await?;
            stream.read_u8().await
        };
        let answers = futures::future::join_all((0..100).map(|_| replay())).await;
        answered.fetch_add(answers.iter().flatten().count(), Ordering::Relaxed);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replayed_tls_hellos_take_no_threads_and_end_no_leadership() {
    let _serial = SERIAL.lock().await;
    let mut cluster = Cluster::start_secure("profile=default");
    let steady = MonitoredLeadership::lead(&cluster, cluster.client(TTL).await).await;
    let leader = cluster.raft_leader();
    let pid = cluster.node(leader).pid();
    let threads = || proc_field(pid, "status", "Threads:");
    let before = threads();
    let answered = Arc::new(AtomicUsize::new(0));
    let flood = tokio::spawn(replays(cluster.members[leader as usize - 1].clone(), answered.clone()));
    // A new client can connect and make progress during the flood.
    Neighbour::of(&cluster).await.assert_progress(TTL / 2).await;
    let during = threads();
    flood.abort();
    eprintln!("{answered:?} hellos were answered; {before} threads before, {during} during the flood");
    assert!(answered.load(Ordering::Relaxed) >= 100, "not exercised");
    // Reading the certificate files may start another thread.
    assert!(during <= before + 2, "{before} threads have become {during}");
    steady.assert_held(&cluster).await;
}

/// The flood consists of valid requests from an authorised client.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flood_of_campaigns_leaves_the_elections_of_the_others_alone() {
    const CAMPAIGNS: usize = 256;
    let _serial = SERIAL.lock().await;
    let cluster = Cluster::start_secure("profile=wan");
    let steady = MonitoredLeadership::lead(&cluster, cluster.client(TTL).await).await;
    let neighbour = Neighbour::of(&cluster).await;
    // With its own certificate, the flooding client counts as a separate client.
    let files = cluster.authority().client("greedy", "election");
    let greedy = secured(cluster.client_config(), &files).with_ttl(TTL);
    let greedy = soon("a client", Coordinator::connect(greedy)).await.unwrap();

    let (mut flood, terms) = (JoinSet::new(), Arc::new(AtomicUsize::new(0)));
    for index in 0..CAMPAIGNS {
        // Some of the campaigns compete in the election that the neighbour wants to win.
        let election = if index % 8 == 0 { "wanted".to_owned() } else { format!("greedy-{index}") };
        let (elector, terms) = (greedy.elector(&election).unwrap(), terms.clone());
        flood.spawn(async move {
            loop {
                // Keep going after a refusal or a lost session.
                let Ok(leadership) = elector.campaign(Candidate::new("c").unwrap()).await else { continue };
                leadership.resign().await.ok();
                terms.fetch_add(1, Ordering::Relaxed);
            }
        });
    }
    neighbour.assert_progress(TTL).await;
    win_at_once(&neighbour.client, "wanted", "n").await.check().unwrap();
    flood.shutdown().await;
    assert!(terms.load(Ordering::Relaxed) > CAMPAIGNS, "not exercised: the flood was too weak");
    steady.assert_held(&cluster).await;
}

/// Wins an election and resigns.
async fn term(elector: &dyn Elector) {
    elector.campaign(Candidate::new("c").unwrap()).await.unwrap().resign().await.unwrap();
}

/// A well-behaved client that wins and resigns in a loop. `baseline` is its rate without a flood.
struct Neighbour {
    client: Coordinator,
    baseline: f64,
}

impl Neighbour {
    /// The fraction of the baseline rate that the client must sustain during a flood. The fraction is low
    /// because the flood saturates the two cores that all processes share.
    const SHARE: f64 = 0.01;

    async fn of(cluster: &Cluster) -> Self {
        let mut neighbour = Self { client: cluster.client(TTL).await, baseline: 0.0 };
        neighbour.baseline = neighbour.terms(TTL / 4).await;
        neighbour
    }

    /// Runs for `duration`, and returns the leaderships per second.
    async fn terms(&self, duration: Duration) -> f64 {
        let elector = self.client.elector("neighbour").unwrap();
        let (started, mut terms) = (Instant::now(), 0.0);
        while started.elapsed() < duration {
            soon("a term", term(&*elector)).await;
            terms += 1.0;
        }
        terms / started.elapsed().as_secs_f64()
    }

    async fn assert_progress(&self, duration: Duration) {
        let terms = self.terms(duration).await;
        eprintln!("{terms:.1} terms a second, and {:.1} without the flood", self.baseline);
        assert!(
            terms >= self.baseline * Self::SHARE,
            "TIMING: {terms} terms a second, and {} without the flood",
            self.baseline
        );
    }
}
