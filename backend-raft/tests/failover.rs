//! Tests how a crash or clean shutdown of the Raft leader affects elections.
//!
//! By default the tests run only a few trials. To take measurements, run:
//!
//! ```text
//! PROFILE=fast TRIALS=100 cargo test --release -p election-raft --test failover \
//!     -- --nocapture raft_leader_ends
//! cargo test --release -p election-raft --test failover -- --ignored --nocapture idle
//! ```
#![cfg(target_os = "linux")]

mod common;

use std::cell::Cell;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use common::worker::{Worker, WorkerEvent};
use common::{Cluster, TTL, block_until, elapsed, env_or, is_raft_leader, win};
use election_conformance::assert_safe;

use election_core::clock::Instant;
use rustix::thread::{CpuSet, sched_setaffinity};

/// The entry point of [`common::worker::Worker`] processes.
#[tokio::test]
#[ignore = "the entry point of a child process"]
async fn a_worker() {
    common::worker::work().await;
}

/// A random delay, so that a crash falls anywhere between two renewals.
fn random_delay() -> Duration {
    Duration::from_millis(100 + u64::from(rand::random::<u8>()))
}

/// Three workers each embed a member and lead an election. The worker that hosts the Raft leader is killed,
/// so the new Raft leader must expire a session that it has never seen renewed.
async fn crash_with_the_raft_leader(profile: &str) {
    let cluster = Cluster::prepare(&format!("profile={profile}"));
    let start =
        |id: u64| Worker::start(&cluster.url(id, &cluster.data(id)), &format!("e{id}"), cluster.log_path(id));
    let mut workers = Vec::from([1, 2, 3].map(start));
    let tokens: Vec<u64> = workers.iter().map(Worker::wins).collect();
    let successor = cluster.client(TTL).await;
    let id =
        block_until(|| (1..=3).find(|id| is_raft_leader(&cluster.log_path(*id)))).expect("TIMING: no leader");
    std::thread::sleep(random_delay());
    workers.remove(id as usize - 1).kill();
    let next = win(&successor, &format!("e{id}")).await;
    let token = next.token().get();
    assert_safe!(token > tokens[id as usize - 1], "tokens out of order");
    // The killed worker restarts with its member's data, and wins the election again.
    let restarted = start(id);
    next.resign().await.ok();
    assert_safe!(restarted.wins() > token, "tokens out of order");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_crashes_with_the_raft_leader_is_replaced() {
    crash_with_the_raft_leader("fast").await;
    crash_with_the_raft_leader("lan").await;
}

/// Starts four client processes, and waits until each leads its own election.
fn leading_clients(cluster: &Cluster, parameters: &str) -> [Worker; 4] {
    let url = format!("raft://{}?{parameters}", cluster.members.join(","));
    let start =
        |election| Worker::start(&url, election, cluster.dir.path().join(format!("client-{election}.log")));
    let clients = ["a", "b", "c", "d"].map(start);
    for client in &clients {
        client.wins();
    }
    clients
}

/// Repeatedly stops the Raft leader by calling `end`, and returns how many leaderships the client processes
/// lost. A trial counts only if `end` returns true. Panics if no trial counts.
fn raft_leader_ends(parameters: &str, end: impl Fn(&mut Cluster, u64) -> bool) -> usize {
    let mut cluster = Cluster::start(parameters);
    let clients = leading_clients(&cluster, parameters);
    let wanted = env_or("TRIALS", 2);
    let (mut valid, mut lost) = (0, 0);
    for _ in 0..wanted * 5 {
        let leader = cluster.raft_leader();
        std::thread::sleep(random_delay());
        let begun = Instant::now();
        let counts = end(&mut cluster, leader);
        cluster.raft_leader();
        let took = elapsed(begun);
        cluster.restart(leader);
        let losses = clients.iter().filter_map(|client| {
            let loss = client
                .event(Duration::from_millis(250))
                .filter(|event| matches!(event, WorkerEvent::Lost { .. }));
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
    assert!(valid > 0, "not exercised: no trial was valid");
    lost
}

/// Returns the URL parameter and the timings of the profile named in `PROFILE`. The default is `wan`, which
/// works on a busy machine.
fn profile() -> (String, election_raft::RaftTiming) {
    let name = env_or("PROFILE", "wan".to_owned());
    let url = format!("raft://127.0.0.1:1?profile={name}");
    (format!("profile={name}"), url.parse::<election_raft::Config>().unwrap().raft)
}

/// A trial counts only if the failover was as fast as the profile promises. A slower one means that the
/// machine is overloaded.
#[test]
fn the_crash_of_the_raft_leader_ends_no_leadership_elsewhere() {
    let (parameters, timing) = profile();
    let crash = |cluster: &mut Cluster, leader| {
        let begun = Instant::now();
        cluster.kill(leader);
        cluster.raft_leader();
        elapsed(begun) <= timing.failover()
    };
    assert_eq!(raft_leader_ends(&parameters, crash), 0);
}

/// The sessions are too short to outlive a crash of the Raft leader, so they survive only if the transfer
/// works.
#[test]
fn a_clean_stop_transfers_the_raft_leadership_and_ends_no_leadership() {
    const HANDED_OVER: &str = "the Raft leadership was transferred";
    let (stops, handovers) = (Cell::new(0), Cell::new(0));
    let stop = |cluster: &mut Cluster, leader| {
        let (before, begun) = (cluster.count(HANDED_OVER), Instant::now());
        assert!(cluster.terminate(leader).success());
        cluster.raft_leader();
        let handed_over = cluster.count(HANDED_OVER) > before;
        stops.set(stops.get() + 1);
        handovers.set(handovers.get() + u32::from(handed_over));
        // An overloaded machine may not finish the transfer in time.
        handed_over && elapsed(begun) < Duration::from_secs(1)
    };
    assert_eq!(raft_leader_ends("profile=wan&ttl=3s", stop), 0);
    assert!(2 * handovers.get() >= stops.get(), "TIMING: {handovers:?} of {stops:?}");
}

/// Records stalls of the whole machine, using a real-time thread on each core. Such stalls occur on virtual
/// machines, and members cannot distinguish them from a crash.
#[derive(Default, Clone)]
struct Stalls(Arc<Mutex<Vec<(Instant, Duration)>>>);

impl Stalls {
    /// Half of the `lan` profile's leader lease.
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

    /// The longest stall just before `at`.
    fn before(&self, at: Instant) -> Option<Duration> {
        let seen = self.0.lock().unwrap();
        let near =
            seen.iter().filter(|(end, gap)| *end < at + *gap && at < *end + Duration::from_millis(250));
        near.map(|(_, gap)| *gap).max()
    }
}

/// Sets the scheduling policy and priority of this thread and of the processes that it starts later.
fn schedule(policy: &str, priority: &str) {
    let thread = rustix::thread::gettid().as_raw_nonzero().to_string();
    let changed = std::process::Command::new("chrt").args([policy, "--pid", priority, &thread]).status();
    assert!(changed.unwrap().success(), "real-time priority needs root");
}

/// An idle group on a machine with busy cores loses no leadership. All processes have the priority that
/// `deploy/raft-node.service` sets.
#[test]
#[ignore = "takes an hour and needs root; `cargo xtask test raft-idle` runs it for ten minutes"]
fn idle_on_busy_cores() {
    let seconds = env_or("IDLE_SECONDS", 3600);
    // Set the priority before starting any process. testkit starts all processes from one thread, which
    // inherits the priority only when it is created, for the first process.
    schedule("--rr", "1");
    let groups = ["profile=fast", "profile=lan"].map(|profile| {
        let cluster = Cluster::start(profile);
        (profile, leading_clients(&cluster, profile), cluster)
    });
    schedule("--other", "0");
    for _ in 0..2 {
        std::thread::spawn(|| {
            loop {
                std::hint::spin_loop();
            }
        });
    }
    let stalls = Stalls::watch();
    let mut explained = 0;
    for second in 1..=seconds {
        std::thread::sleep(Duration::from_secs(1));
        for (profile, client) in groups
            .iter()
            .flat_map(|(profile, clients, _)| clients.iter().map(move |client| (profile, client)))
        {
            let Some(event) = client.event(Duration::from_millis(1)) else { continue };
            let stall = if let WorkerEvent::Lost { at, .. } = event { stalls.before(at) } else { None };
            let stall = stall.unwrap_or_else(|| panic!("{profile}, after {second} s: {event:?}"));
            println!("{profile}, after {second} s, when the machine stalled for {stall:.0?}: {event:?}");
            explained += 1;
            client.wins();
        }
    }
    let stalls = stalls.0.lock().unwrap();
    let longest = stalls.iter().map(|(_, gap)| *gap).max().unwrap_or_default();
    println!("the machine stalled {} times, for {longest:.0?} at most: {explained} losses", stalls.len());
    for (profile, _, cluster) in &groups {
        let terms = common::workloads::raft_leader_terms(cluster);
        println!("{profile}: {seconds} s, 4 leaders: no other was lost, {terms} Raft leaders");
    }
}
