//! One host floods the group, in every way at once: the elections of the others go on.

mod common;

use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use common::raw_client::{self, Hello, Request, Sender, Up};
use common::workloads::MonitoredLeadership;
use common::{Cluster, proc_field, secured, soon};

use election_core::{Candidate, Coordinator, Elector};
use election_raft::RaftCoordinator;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;

const TTL: Duration = Duration::from_secs(8);
/// For how long.
const FLOOD: Duration = Duration::from_secs(12);
/// Another host, to the nodes: without TLS a client is known by its address.
const ELSEWHERE: [u8; 4] = [127, 0, 0, 2];

/// Opens connections and says nothing, or nonsense.
async fn connections(to: String, words: &'static [u8], refused: Arc<AtomicUsize>) {
    loop {
        let mut held = Vec::new();
        for _ in 0..300 {
            if let Ok(mut stream) = raw_client::connect_from(ELSEWHERE, &to).await {
                stream.write_all(words).await.ok();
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

/// Sends requests as fast as they are taken. Counts the answers, and those of them that tell of a limit.
async fn requests(to: String, target: u64, first: u64, answers: Arc<AtomicUsize>, limited: Arc<AtomicUsize>) {
    let mut stream = raw_client::connect_from(ELSEWHERE, &to).await.unwrap();
    raw_client::greet(&mut stream, &Hello::new(Sender::Client, target)).await.unwrap().unwrap();
    let (mut read, mut write) = stream.into_split();
    let sending = async {
        for id in first.. {
            let open = Request::Open { key: u128::from(id), ttl_ms: 600_000 };
            let look = Request::Read { election: "x".repeat(100) };
            let mut both = raw_client::frame(&Up::Call { id: 2 * id, request: open });
            both.extend(raw_client::frame(&Up::Call { id: 2 * id + 1, request: look }));
            if write.write_all(&both).await.is_err() {
                return;
            }
        }
    };
    let reading = async {
        while let Ok(length) = read.read_u32().await {
            let mut frame = vec![0; length as usize];
            if read.read_exact(&mut frame).await.is_err() {
                return;
            }
            answers.fetch_add(1, Ordering::Relaxed);
            // The end of: written, refused, too many sessions of one client.
            if frame.ends_with(&[7, 5]) {
                limited.fetch_add(1, Ordering::Relaxed);
            }
        }
    };
    tokio::join!(sending, reading);
}

/// Each of them takes all that the machine has: side by side they would starve each other's groups.
static ALONE: Mutex<()> = Mutex::const_new(());

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flood_from_one_host_leaves_the_elections_of_the_others_alone() {
    let _alone = ALONE.lock().await;
    let cluster = Cluster::start("profile=wan");
    let steady = MonitoredLeadership::lead(&cluster, cluster.client(TTL).await).await;
    let leader = cluster.raft_leader();
    let to = cluster.members[leader as usize - 1].clone();
    let neighbour = Neighbour::of(&cluster).await;

    let counts: [Arc<AtomicUsize>; 4] = Default::default();
    let [silent, garbled, answers, limited] = &counts;
    let mut flood = JoinSet::new();
    // First: of an address that has many silent connections no more are taken.
    for place in 0..3 {
        flood.spawn(requests(to.clone(), leader, place << 32, answers.clone(), limited.clone()));
    }
    for _ in 0..3 {
        flood.spawn(connections(to.clone(), b"", silent.clone()));
    }
    flood.spawn(connections(to.clone(), &[0xff; 16], garbled.clone()));
    // Meanwhile: others lead, resign, come and go.
    neighbour.gets_its_share(FLOOD).await;
    let late =
        soon("a newcomer", RaftCoordinator::connect(cluster.client_config().with_ttl(TTL))).await.unwrap();
    let won =
        soon("won", late.elector("late").unwrap().campaign(Candidate::new("late").unwrap())).await.unwrap();
    won.check().unwrap();
    soon("a session to be refused", async {
        while limited.load(Ordering::Relaxed) == 0 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
    flood.shutdown().await;

    let counts = counts.map(|count| count.load(Ordering::SeqCst));
    eprintln!("refused silent, refused garbled, answers, limited: {counts:?}");
    assert!(counts[1] > 0, "no garbage was refused");
    // Whether silent ones came faster than they are let in is the machine's affair: `network/door` tests that limit.
    steady.assert_held(&cluster).await;
}

/// The resident memory of a process, in bytes.
fn resident(pid: u32) -> u64 {
    proc_field(pid, "status", "VmRSS:") * 1024
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn observers_that_read_nothing_take_little_memory_and_are_told_everything_in_the_end() {
    const OBSERVERS: usize = 4000;
    /// A copy of the value for each of them is four times as much.
    const MOST: u64 = 64 * 1024 * 1024;
    let _alone = ALONE.lock().await;
    let mut cluster = Cluster::start("profile=wan");
    let (owner, neighbour) = (cluster.client(TTL).await, Neighbour::of(&cluster).await);
    let leader = cluster.raft_leader();
    let pid = cluster.node(leader).pid();
    let mut stream =
        raw_client::connect_from(ELSEWHERE, &cluster.members[leader as usize - 1]).await.unwrap();
    raw_client::greet(&mut stream, &Hello::new(Sender::Client, leader)).await.unwrap().unwrap();
    let (mut read, mut write) = stream.into_split();
    let asking = tokio::spawn(async move {
        for id in 0..OBSERVERS as u64 {
            let request = Request::Observe { election: "large".into() };
            write.write_all(&raw_client::frame(&Up::Call { id, request })).await.unwrap();
        }
        // It goes on to show that it lives.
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
    soon("the observers to be told that nobody leads", opened).await;

    let before = resident(pid);
    let large = Candidate::new("large").unwrap().with_value(vec![7; 64 * 1024]).unwrap();
    let observed = soon("won", owner.elector("large").unwrap().campaign(large)).await.unwrap();
    let mut most = 0;
    let watching = async {
        loop {
            tokio::time::sleep(Duration::from_millis(250)).await;
            most = most.max(resident(pid).saturating_sub(before));
        }
    };
    tokio::select! {
        () = watching => {}
        () = neighbour.gets_its_share(Duration::from_secs(3)) => {}
    }
    eprintln!("{} KiB more of memory", most / 1024);
    assert!(most < MOST, "{most} bytes are held for a caller that reads nothing");

    let told = async {
        let mut told = 0;
        while told < OBSERVERS {
            let frame = raw_client::read_frame(&mut read).await.unwrap();
            // A member that was out of touch for a moment ends its streams (2, `End`): who observes would ask again.
            told += usize::from(frame.len() > 64 * 1024 || frame[0] == 2);
        }
    };
    soon("every observer to be told", told).await;
    asking.abort();
    soon("resigned", observed.resign()).await.unwrap();
}

/// Begins to speak TLS, over and over, without a certificate.
async fn handshakes(to: String, ca: PathBuf, name: String, begun: Arc<AtomicUsize>) {
    loop {
        let Ok(stream) = raw_client::connect_from(ELSEWHERE, &to).await else { continue };
        if let Ok(mut stream) = raw_client::tls(stream, &ca, None, &name).await {
            raw_client::read_frame(&mut stream).await.unwrap_err();
            begun.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flood_of_handshakes_leaves_the_elections_of_the_others_alone() {
    let _alone = ALONE.lock().await;
    let cluster = Cluster::start_secure("profile=wan");
    let steady = MonitoredLeadership::lead(&cluster, cluster.client(TTL).await).await;
    let neighbour = Neighbour::of(&cluster).await;
    let (leader, begun) = (cluster.raft_leader(), Arc::new(AtomicUsize::new(0)));
    let to = cluster.members[leader as usize - 1].clone();
    let mut flood = JoinSet::new();
    for _ in 0..8 {
        let (ca, name) = (cluster.authority().ca.clone(), format!("node-{leader}.election"));
        flood.spawn(handshakes(to.clone(), ca, name, begun.clone()));
    }
    neighbour.gets_its_share(FLOOD).await;
    flood.shutdown().await;
    eprintln!("{} handshakes begun", begun.load(Ordering::SeqCst));
    assert!(begun.load(Ordering::SeqCst) > 0);
    steady.assert_held(&cluster).await;
}

/// It asks for nothing that is forbidden, only for more than its share.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_campaigns_without_end_leaves_the_elections_of_the_others_alone() {
    const CAMPAIGNS: usize = 256;
    let _alone = ALONE.lock().await;
    let cluster = Cluster::start_secure("profile=wan");
    let steady = MonitoredLeadership::lead(&cluster, cluster.client(TTL).await).await;
    let neighbour = Neighbour::of(&cluster).await;
    // To the members it is another client.
    let files = cluster.authority().client("greedy", "election");
    let greedy = secured(cluster.client_config(), &files).with_ttl(TTL);
    let greedy = soon("a client", RaftCoordinator::connect(greedy)).await.unwrap();

    let (mut flood, terms) = (JoinSet::new(), Arc::new(AtomicUsize::new(0)));
    for place in 0..CAMPAIGNS {
        // Also in the election that the neighbour wants to win.
        let election = if place % 8 == 0 { "wanted".to_owned() } else { format!("greedy-{place}") };
        let (elector, terms) = (greedy.elector(&election).unwrap(), terms.clone());
        flood.spawn(async move {
            loop {
                // It may be refused, or lose its session: it goes on.
                let Ok(leadership) = elector.campaign(Candidate::new("c").unwrap()).await else { continue };
                leadership.resign().await.ok();
                terms.fetch_add(1, Ordering::Relaxed);
            }
        });
    }
    neighbour.gets_its_share(TTL).await;
    let wanted = neighbour.client.elector("wanted").unwrap();
    soon("its turn", wanted.campaign(Candidate::new("n").unwrap())).await.unwrap().check().unwrap();
    flood.shutdown().await;
    assert!(terms.load(Ordering::Relaxed) > CAMPAIGNS, "the flood was none");
    steady.assert_held(&cluster).await;
}

/// Leads and resigns, without an error.
async fn term(elector: &dyn Elector) {
    elector.campaign(Candidate::new("c").unwrap()).await.unwrap().resign().await.unwrap();
}

/// One who does nothing but lead and resign, and knows how often a second he can when nobody else is there.
struct Neighbour {
    client: RaftCoordinator,
    in_peace: f64,
}

impl Neighbour {
    /// The flood, the members and the neighbour share two processors, and the flood takes all that it can get.
    const SHARE: f64 = 0.01;

    async fn of(cluster: &Cluster) -> Self {
        let mut neighbour = Self { client: cluster.client(TTL).await, in_peace: 0.0 };
        neighbour.in_peace = neighbour.terms(TTL / 4).await;
        neighbour
    }

    /// How many terms a second he has, for so long.
    async fn terms(&self, lasts: Duration) -> f64 {
        let elector = self.client.elector("neighbour").unwrap();
        let (begun, mut terms) = (Instant::now(), 0.0);
        while begun.elapsed() < lasts {
            soon("a term", term(&*elector)).await;
            terms += 1.0;
        }
        terms / begun.elapsed().as_secs_f64()
    }

    async fn gets_its_share(&self, lasts: Duration) {
        let terms = self.terms(lasts).await;
        eprintln!("{terms:.1} terms a second, and {:.1} in peace", self.in_peace);
        assert!(
            terms >= self.in_peace * Self::SHARE,
            "{terms} terms a second, and {} in peace",
            self.in_peace
        );
    }
}
