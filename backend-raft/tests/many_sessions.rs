//! Holds many sessions from several processes over TLS, and checks that no session expires, even when the
//! Raft leader changes.
//!
//! Each session leads its own election and must always have a quarter of its TTL left. The default is 200
//! sessions, because a debug build on two cores cannot do a thousand handshakes within one TTL. For more, run
//! `ELECTION_SESSIONS=1000 cargo test --release -p election-raft --test many_sessions -- --nocapture`.
//! `ELECTION_PROFILE=fast` uses that profile's timings.
#![cfg(target_os = "linux")]

mod common;

use std::process::Command;
use std::time::Duration;

use common::{Cluster, PATIENCE, elapsed, env_or, soon, win_at_once};

use election_core::clock::Instant;
use election_core::{Coordinator, Leadership};
use election_raft::Config;
use futures::{StreamExt, stream};
use testkit::process::LineProcess;

const PROCESSES: usize = 4;
/// How long the sessions are held: many renewal intervals.
const HELD: Duration = Duration::from_secs(30);
/// How many sessions a process opens concurrently.
const AT_ONCE: usize = 16;

/// Returns the URL parameters. The default TTL is long enough for a machine that is also running other tests.
fn parameters() -> String {
    std::env::var("ELECTION_PROFILE")
        .map_or_else(|_| "profile=wan&ttl=10s".to_owned(), |name| format!("profile={name}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_session_of_many_clients_lapses() {
    let share = env_or("ELECTION_SESSIONS", 200usize).div_ceil(PROCESSES);
    let mut cluster = Cluster::start_secure(&parameters());
    let url = format!(
        "rafts://{}?{}&{}",
        cluster.members.join(","),
        parameters(),
        cluster.authority().client("many", "election").query()
    );
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", "a_process_of_clients", "--ignored", "--nocapture", "--test-threads", "1"]);
    command.env("ELECTION_URL", &url).env("ELECTION_SHARE", share.to_string());
    let mut children: Vec<_> = (0..PROCESSES).map(|_| LineProcess::start(&command).unwrap()).collect();
    for child in &mut children {
        line(child, "held").await;
    }
    let all = (share * PROCESSES) as u64;
    let status = cluster.client_config().admin().await.unwrap().status().await;
    assert_eq!((status.sessions, status.elections), (all, all));

    // Hold the sessions without any fault at first, and then across a change of the Raft leader.
    tokio::time::sleep(HELD / 2).await;
    let leader = cluster.raft_leader();
    assert!(cluster.terminate(leader).success());
    cluster.start_node(leader);
    tokio::time::sleep(HELD / 2).await;
    for child in &mut children {
        child.write("stop").unwrap();
        println!("{share} of {all} sessions:{}", line(child, "report").await);
        child.ended(PATIENCE).await.unwrap();
    }
}

/// The rest of the next line that starts with `prefix`.
async fn line(child: &mut LineProcess, prefix: &str) -> String {
    child.find(5 * PATIENCE, |line| Ok(line.strip_prefix(prefix).map(str::to_owned))).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "the entry point of a child process"]
async fn a_process_of_clients() {
    let url = std::env::var("ELECTION_URL").unwrap();
    let share = env_or("ELECTION_SHARE", 0);
    let begun = Instant::now();
    let open = |i: usize| {
        let url = &url;
        async move {
            let mut config = url.parse::<Config>().unwrap();
            config.session.timeout = Duration::from_secs(30);
            let client = soon("a session", Coordinator::connect(config)).await.unwrap();
            let name = format!("many-{}-{i}", std::process::id());
            let leadership = win_at_once(&client, &name, &name).await;
            (client, leadership)
        }
    };
    let held: Vec<(Coordinator, Leadership)> =
        stream::iter((0..share).map(open)).buffer_unordered(AT_ONCE).collect().await;
    let opened = elapsed(begun);
    println!("\nheld {share}");
    let (told, stop) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        std::io::stdin().read_line(&mut String::new()).unwrap();
        told.send(()).unwrap();
    });
    let ttl = url.parse::<Config>().unwrap().session.ttl;
    let mut least = ttl;
    while stop.try_recv().is_err() {
        for (_, leadership) in &held {
            leadership.check().expect("a renewal was missed");
            let left = leadership.valid_until().unwrap().saturating_duration_since(Instant::now());
            least = least.min(left);
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(least > ttl / 4, "of {ttl:?} only {least:?} were left: renewals were missed");
    println!(
        "\nreport opened, {AT_ONCE} at once, in {opened:.1?}, least validity left {least:.2?} of {ttl:?}"
    );
}
