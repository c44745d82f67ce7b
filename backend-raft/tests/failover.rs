//! What a crash costs: the leader's own election, for a moment, and nobody else's.
//!
//! The tests below run a few trials. Many, with figures, are one command:
//!
//! ```text
//! PROFILE=default TRIALS=100 cargo test --release -p election-raft --test failover -- --nocapture raft_leader
//! TRIALS=100 cargo test --release -p election-raft --test failover -- --nocapture takeover
//! cargo test --release -p election-raft --test failover -- --ignored --nocapture idle
//! ```

mod common;

use std::cell::Cell;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use common::Cluster;
use common::worker::{Worker, WorkerEvent};

use election_core::clock::Instant;
use rustix::thread::{CpuSet, sched_setaffinity};

/// The job of the processes that the tests start.
#[test]
fn a_worker() {
    common::worker::work();
}

/// A number from the environment.
fn number(name: &str, usual: u64) -> u64 {
    std::env::var(name).ok().map_or(usual, |text| text.parse().unwrap())
}

/// A pause that ends at any moment between two renewals.
fn at_any_moment() -> Duration {
    Duration::from_millis(100 + u64::from(rand::random::<u8>()))
}

/// A group of three processes that each embed a member and wait for the same election.
struct Scene {
    // Before the cluster: they log into its directory.
    workers: Vec<Option<Worker>>,
    cluster: Cluster,
    /// The place of the worker that leads.
    leader: usize,
}

impl Scene {
    fn start(parameters: &str) -> Self {
        let cluster = Cluster::prepare(parameters);
        let mut scene = Self { workers: vec![None, None, None], cluster, leader: 0 };
        (0..3).for_each(|place| scene.start_worker(place));
        scene.leader = scene.won().0;
        scene
    }

    fn log(&self, place: usize) -> std::path::PathBuf {
        self.cluster.dir.path().join(format!("node-{}.log", place + 1))
    }

    fn start_worker(&mut self, place: usize) {
        let id = place as u64 + 1;
        let url = self.cluster.url(id, &self.cluster.data(id));
        self.workers[place] = Some(Worker::start(&url, &["crash"], &self.log(place)));
    }

    fn worker(&mut self, place: usize) -> &mut Worker {
        self.workers[place].as_mut().unwrap()
    }

    /// Waits until some worker has won.
    fn won(&self) -> (usize, WorkerEvent) {
        let started = Instant::now();
        while Instant::now().saturating_duration_since(started) < common::PATIENCE {
            for (place, worker) in self.workers.iter().enumerate() {
                let news = worker.as_ref().and_then(|worker| worker.news(Duration::from_millis(1)));
                if let Some(news) = news.filter(|news| news.what == "won") {
                    return (place, news);
                }
            }
        }
        panic!("nobody has won");
    }

    /// The place of the Raft leader.
    fn raft_leader(&self) -> usize {
        let started = Instant::now();
        while Instant::now().saturating_duration_since(started) < common::PATIENCE {
            if let Some(place) = (0..3)
                .find(|place| self.workers[*place].is_some() && common::is_raft_leader(&self.log(*place)))
            {
                return place;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        panic!("there is no Raft leader");
    }

    /// Waits until all three stand in the queue.
    fn queued(&self) {
        let config = self.cluster.client_config();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(common::soon("a full queue", async {
            let admin = election_raft::RaftAdmin::new(&config).unwrap();
            let election = election_core::ElectionName::new("crash").unwrap();
            while admin.queue(&election).await.map_or(0, |queue| queue.len()) < 3 {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }));
    }

    /// Kills the leader, which is (or is not) the Raft leader as well, and says how long the seat was empty.
    fn crash(&mut self, with_raft_leader: bool) -> Option<Duration> {
        loop {
            self.queued();
            if (self.raft_leader() == self.leader) == with_raft_leader {
                break;
            }
            let leader = self.leader;
            self.worker(leader).resign();
            self.leader = self.won().0;
        }
        let victim = self.leader;
        std::thread::sleep(at_any_moment());
        let killed = self.workers[victim].take().unwrap().kill();
        let (next, news) = self.won();
        self.leader = next;
        self.start_worker(victim);
        // On a machine that is too busy the leader may have been lost before it was killed: that was no crash.
        (news.at > killed).then(|| news.at.saturating_duration_since(killed))
    }
}

/// Prints the middle and the end of what was measured.
fn show(what: &str, mut times: Vec<Duration>) {
    times.sort();
    if times.is_empty() {
        println!("{what}: no crash of a leader that was one");
        return;
    }
    let at = |part: f64| times[((times.len() as f64 * part).ceil() as usize).saturating_sub(1)];
    let count = times.len();
    println!("{what}: {count} crashes, p50 {:.0?}, p99 {:.0?}, max {:.0?}", at(0.5), at(0.99), at(1.0));
}

fn crashes(profile: &str, extra: &str) {
    let trials = number("TRIALS", 1);
    let mut scene = Scene::start(&format!("profile={profile}{extra}"));
    for with_raft_leader in [false, true] {
        let times: Vec<_> = (0..trials).filter_map(|_| scene.crash(with_raft_leader)).collect();
        let whose = if with_raft_leader { "the Raft leader's process" } else { "another process" };
        show(&format!("{profile}{extra}, {whose}"), times);
    }
}

#[test]
fn the_crash_of_a_leader_is_followed_by_a_takeover_default() {
    crashes("default", &std::env::var("EXTRA").unwrap_or_default());
}

#[test]
fn the_crash_of_a_leader_is_followed_by_a_takeover_lan() {
    crashes("lan", &std::env::var("EXTRA").unwrap_or_default());
}

/// Ends the Raft leader of a group again and again, and says how many leaderships in other processes that cost, in
/// those trials that `end` lets count. One such trial there must be.
fn raft_leader_ends(parameters: &str, end: impl Fn(&mut Cluster, u64) -> bool) -> usize {
    let mut cluster = Cluster::start(parameters);
    let url = format!("raft://{}?{parameters}", cluster.members.join(","));
    let log = |i: usize| cluster.dir.path().join(format!("client-{i}.log"));
    let names = ["a", "b", "c", "d"];
    let clients: Vec<_> = (0..4).map(|i| Worker::start(&url, &names[i..=i], &log(i))).collect();
    clients.iter().for_each(|client| drop(client.wins()));
    let wanted = number("TRIALS", 2);
    let (mut valid, mut lost) = (0, 0);
    for _ in 0..wanted * 5 {
        let leader = cluster.raft_leader();
        std::thread::sleep(at_any_moment());
        let begun = Instant::now();
        let counts = end(&mut cluster, leader);
        cluster.raft_leader();
        let took = Instant::now().saturating_duration_since(begun);
        cluster.start_node(leader);
        cluster.node(leader).ready();
        let losses = clients.iter().filter_map(|client| {
            let loss = client.news(Duration::from_millis(250)).filter(|news| news.what == "lost");
            loss.map(|loss| (loss, client.wins()))
        });
        let losses: Vec<_> = losses.collect();
        println!("{parameters}: another Raft leader after {took:.0?}, counts: {counts}, lost: {losses:?}");
        if counts {
            valid += 1;
            lost += losses.len();
        }
        if valid == wanted {
            break;
        }
    }
    assert!(valid > 0, "not one trial was what it is about");
    lost
}

/// The timings to try: those that do not depend on how busy this machine is, or, for figures, those of `PROFILE`.
fn profile() -> (String, election_raft::RaftTiming) {
    let name = std::env::var("PROFILE").unwrap_or_else(|_| "wan".into());
    let url = format!("raft://127.0.0.1:1?profile={name}");
    (format!("profile={name}"), election_raft::RaftConfig::from_url(&url).unwrap().raft)
}

/// It counts if the group had another Raft leader in time: on a machine that is too busy for that, the sessions are not to
/// blame.
#[test]
fn the_crash_of_the_raft_leader_ends_no_leadership_elsewhere() {
    let (parameters, timing) = profile();
    let crash = |cluster: &mut Cluster, leader| {
        let begun = Instant::now();
        cluster.kill(leader);
        cluster.raft_leader();
        Instant::now().saturating_duration_since(begun) <= timing.failover()
    };
    assert_eq!(raft_leader_ends(&parameters, crash), 0);
}

/// The sessions are too short to outlive a crash of the Raft leader.
#[test]
fn a_raft_leader_that_is_told_to_stop_hands_over_and_nobody_loses_anything() {
    const HANDED_OVER: &str = "the Raft leadership was transferred";
    let (stops, handovers) = (Cell::new(0), Cell::new(0));
    let stop = |cluster: &mut Cluster, leader| {
        let (before, begun) = (cluster.count(HANDED_OVER), Instant::now());
        assert!(cluster.terminate(leader).success());
        cluster.raft_leader();
        let handed_over = cluster.count(HANDED_OVER) > before;
        stops.set(stops.get() + 1);
        handovers.set(handovers.get() + u32::from(handed_over));
        // On a machine that is too busy nobody took over, or served, in time.
        handed_over && Instant::now().saturating_duration_since(begun) < Duration::from_secs(1)
    };
    assert_eq!(raft_leader_ends("profile=wan&ttl=3s", stop), 0);
    assert!(2 * handovers.get() >= stops.get(), "{handovers:?} of {stops:?}");
}

/// A group in which nothing happens, and four clients that each lead an election.
struct Idle {
    profile: &'static str,
    // Before the cluster: they log into its directory.
    clients: Vec<Worker>,
    cluster: Cluster,
}

impl Idle {
    fn start(profile: &'static str) -> Self {
        let cluster = Cluster::start(&format!("profile={profile}"));
        let url = format!("raft://{}?profile={profile}", cluster.members.join(","));
        let log = |i: usize| cluster.dir.path().join(format!("client-{i}"));
        let client = |(i, election)| Worker::start(&url, &[election], &log(i));
        let clients: Vec<_> = ["a", "b", "c", "d"].into_iter().enumerate().map(client).collect();
        clients.iter().for_each(|client| drop(client.wins()));
        Self { profile, clients, cluster }
    }
}

/// The moments in which this machine stood still: a thread on each processor that comes before everything else sees them. A virtual
/// machine has them, and nobody can tell them from a crash.
#[derive(Default, Clone)]
struct Stalls(Arc<Mutex<Vec<(Instant, Duration)>>>);

impl Stalls {
    /// Half of what a member with `lan` waits for a heartbeat.
    const LONG: Duration = Duration::from_millis(20);

    fn watch() -> Self {
        let stalls = Self::default();
        for core in 0..std::thread::available_parallelism().unwrap().get() {
            let seen = stalls.clone();
            std::thread::spawn(move || {
                schedule("--rr", "2");
                let mut cores = CpuSet::new();
                cores.set(core);
                sched_setaffinity(None, &cores).unwrap();
                let mut last = Instant::now();
                loop {
                    std::thread::sleep(Duration::from_millis(1));
                    let now = Instant::now();
                    let gap = now.saturating_duration_since(last);
                    if gap > Self::LONG {
                        seen.0.lock().unwrap().push((now, gap));
                    }
                    last = now;
                }
            });
        }
        stalls
    }

    /// The longest right before that moment.
    fn before(&self, at: Instant) -> Option<Duration> {
        let seen = self.0.lock().unwrap();
        let near =
            seen.iter().filter(|(end, gap)| *end < at + *gap && at < *end + Duration::from_millis(250));
        near.map(|(_, gap)| *gap).max()
    }
}

/// Gives this thread, and the processes that it starts from now on, that scheduling policy and priority.
fn schedule(policy: &str, priority: &str) {
    let thread = rustix::thread::gettid().as_raw_nonzero().to_string();
    let changed = std::process::Command::new("chrt").args([policy, "--pid", priority, &thread]).status();
    assert!(changed.unwrap().success(), "real-time priority takes root's rights");
}

/// Nothing happens, on a machine whose cores are all busy: no leadership is lost. Everybody has the priority that
/// `deploy/raft-node.service` gives.
#[test]
#[ignore = "it takes an hour, and root's rights"]
fn idle_on_busy_cores() {
    let seconds = number("IDLE_SECONDS", 3600);
    // Before the first member: they are all started by one thread, which inherits it then.
    schedule("--rr", "1");
    let groups = ["default", "lan"].map(Idle::start);
    schedule("--other", "0");
    let dir = tempfile::tempdir().unwrap();
    let _burners = [0, 1].map(|i| Worker::burn(&dir.path().join(i.to_string())));
    let stalls = Stalls::watch();
    let mut explained = 0;
    for second in 1..=seconds {
        std::thread::sleep(Duration::from_secs(1));
        for (Idle { profile, .. }, client) in
            groups.iter().flat_map(|group| group.clients.iter().map(move |client| (group, client)))
        {
            let Some(news) = client.news(Duration::from_millis(1)) else { continue };
            let stall = stalls.before(news.at);
            let stall = stall.unwrap_or_else(|| panic!("{profile}, after {second} s: {news:?}"));
            println!("{profile}, after {second} s, when the machine stood still for {stall:.0?}: {news:?}");
            explained += 1;
            client.wins();
        }
    }
    let stalls = stalls.0.lock().unwrap();
    let longest = stalls.iter().map(|(_, gap)| *gap).max().unwrap_or_default();
    println!("the machine stood still {} times, for {longest:.0?} at most: {explained} losses", stalls.len());
    for Idle { profile, cluster, .. } in &groups {
        let offices = common::workloads::raft_leader_terms(cluster);
        println!("{profile}: {seconds} s, 4 leaders: no other was lost, {offices} Raft leaders");
    }
}
