//! The memory and disk used by sessions and elections. The figures in the README come from
//!
//! ```text
//! SESSIONS=200 ELECTIONS=2000 cargo test -p election-raft --test raft sizing -- --nocapture
//! ```

use std::time::Duration;

use crate::common::{Cluster, WithTtl, config_of, elapsed, env_or, proc_field, soon, win};
use election_core::Coordinator;
use election_core::clock::Instant;
use election_raft::Config;
use futures::StreamExt;

/// A process's resident memory in KiB, CPU time in ticks of 10 ms, and bytes written.
fn usage(pid: u32) -> (u64, u64, u64) {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    let stat: Vec<&str> = stat.rsplit_once(')').unwrap().1.split_whitespace().collect();
    let ticks = |field: usize| stat[field].parse::<u64>().unwrap();
    let field = |file, name| proc_field(pid, file, name);
    (field("status", "VmRSS:"), ticks(11) + ticks(12), field("io", "write_bytes:"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended: measures memory and disk use under load"]
async fn sessions_and_elections_take_little() {
    let (sessions, elections) = (env_or("SESSIONS", 20usize), env_or("ELECTIONS", 200usize));
    let mut cluster =
        Cluster::start(&format!("profile={}&snapshot_every=1000", env_or("PROFILE", "wan".to_owned())));
    let leader = cluster.raft_leader();
    let pid = cluster.node(leader).pid();
    let start = usage(pid);
    let config = config_of(cluster.members.clone()).with_ttl(Duration::from_secs(60));
    let clients = futures::stream::iter(0..sessions)
        .map(|_| Coordinator::connect(Config::clone(&config)))
        .buffer_unordered(50);
    let clients: Vec<_> = soon("sessions", clients.collect::<Vec<_>>()).await;
    let clients: Vec<Coordinator> = clients.into_iter().map(Result::unwrap).collect();
    let opened = usage(pid);
    println!(
        "{sessions} sessions: {} KiB each at the Raft leader",
        (opened.0 - start.0.min(opened.0)) / sessions as u64
    );

    let begun = Instant::now();
    let held = futures::stream::iter(0..elections);
    let held = held.map(|i| (&clients[i % sessions], format!("election-{i}")));
    let held = held.map(|(client, election)| async move { win(client, &election).await });
    let held: Vec<_> = soon("leaderships", held.buffer_unordered(64).collect::<Vec<_>>()).await;
    let took = elapsed(begun);
    let led = usage(pid);
    let memory = (led.0 - opened.0.min(led.0)) * 1024 / elections as u64;
    println!(
        "{elections} elections in {took:.1?}: {memory} B of memory each, {} B written each",
        (led.2 - opened.2) / elections as u64
    );

    // Keep writing until a snapshot contains all the elections.
    let snapshot = cluster.data(leader).join("snapshot");
    let size = loop {
        for _ in 0..100 {
            win(&clients[0], "cycle").await.resign().await.ok();
        }
        let found = std::fs::metadata(&snapshot).map_or(0, |found| found.len());
        if found > 40 * elections as u64 {
            break found;
        }
    };
    let log = std::fs::metadata(cluster.data(leader).join("log")).unwrap().len();
    println!("snapshot {size} B, {} B per election; log and vote {log} B", size / elections as u64);
    let idle = usage(pid);
    tokio::time::sleep(Duration::from_secs(env_or("IDLE_SECONDS", 1))).await;
    let then = usage(pid);
    println!("idle: {} ms of processor and {} B written", (then.1 - idle.1) * 10, then.2 - idle.2);
    // A snapshot holds an election's name and queue, and nothing that grows with its history.
    assert!(size / (elections as u64) < 250, "{size} B");
    assert_eq!(held.len(), elections);
}
