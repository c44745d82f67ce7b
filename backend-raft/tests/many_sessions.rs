//! Sessions of many processes on three members, over TLS: no session lapses.
//!
//! There are 200 of them; `ELECTION_SESSIONS=1000 cargo test --release -p election-raft --test many -- --nocapture` tries
//! more: built for debugging, two cores do not manage a thousand handshakes in the time that a session has. Each session
//! leads an election of its own, and is renewed five times while it lasts: so much of its time must be left at any moment
//! that the change of the Raft leader, which happens meanwhile, may delay two renewals, and no more. With
//! `ELECTION_PROFILE=default` they are as long as that profile has them, and are renewed as often.

mod common;

use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use common::{Cluster, soon};

use election_core::clock::Instant;
use election_core::{Candidate, Coordinator, Leadership};
use election_raft::{RaftAdmin, RaftConfig, RaftCoordinator};
use futures::{StreamExt, stream};

/// In a few processes, so that each holds a part of them.
const PROCESSES: usize = 4;
/// For how long they are held: many renewals of each.
const HELD: Duration = Duration::from_secs(30);
/// So many are opened at once.
const AT_ONCE: usize = 16;

fn number(name: &str) -> Option<usize> {
    std::env::var(name).ok().map(|value| value.parse().unwrap())
}

/// The usual sessions are long enough for a machine that runs other tests beside this one.
fn parameters() -> String {
    std::env::var("ELECTION_PROFILE")
        .map_or_else(|_| "profile=wan&ttl=10s".to_owned(), |name| format!("profile={name}"))
}

#[test]
fn no_session_of_many_clients_lapses() {
    let sessions = number("ELECTION_SESSIONS").unwrap_or(200);
    let mut cluster = Cluster::start_secure(&parameters());
    let url = format!(
        "rafts://{}?{}&{}",
        cluster.members.join(","),
        parameters(),
        cluster.authority().client("many", "election").query()
    );
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let own = std::env::current_exe().unwrap();
    let mut children: Vec<Child> = (0..PROCESSES)
        .map(|_| {
            let share = sessions.div_ceil(PROCESSES).to_string();
            Command::new(&own)
                .args(["--exact", "a_process_of_clients", "--nocapture", "--test-threads", "1"])
                .env("ELECTION_URL", &url)
                .env("ELECTION_SHARE", share)
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .unwrap()
        })
        .collect();
    let mut outputs: Vec<_> =
        children.iter_mut().map(|child| BufReader::new(child.stdout.take().unwrap())).collect();
    outputs.iter_mut().for_each(|output| drop(line(output, "held")));
    let all = sessions.div_ceil(PROCESSES) * PROCESSES;
    let status = runtime.block_on(RaftAdmin::new(&cluster.client_config()).unwrap().status());
    assert_eq!((status.sessions, status.elections), (all as u64, all as u64));

    // For a while in peace, and over a change of the Raft leader.
    std::thread::sleep(HELD / 2);
    let leader = cluster.raft_leader();
    assert!(cluster.terminate(leader).success());
    cluster.start_node(leader);
    std::thread::sleep(HELD / 2);
    for (child, output) in children.iter_mut().zip(&mut outputs) {
        child.stdin.take().unwrap().write_all(b"\n").unwrap();
        println!("{} of {all} sessions: {}", all / PROCESSES, line(output, "report"));
        let mut rest = String::new();
        output.read_to_string(&mut rest).unwrap();
        assert!(child.wait().unwrap().success(), "{rest}");
    }
}

/// The next line that begins so.
fn line(output: &mut impl BufRead, begin: &str) -> String {
    for line in output.lines() {
        let line = line.unwrap();
        if let Some((_, rest)) = line.split_once(begin) {
            return rest.trim().to_owned();
        }
    }
    panic!("a process of clients has ended");
}

/// Run by the test above, in processes of its own.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_of_clients() {
    let Some(share) = number("ELECTION_SHARE") else { return };
    let url = std::env::var("ELECTION_URL").unwrap();
    let begun = Instant::now();
    let open = |place: usize| {
        let url = &url;
        async move {
            let mut config = RaftConfig::from_url(url).unwrap();
            config.timeout = Duration::from_secs(30);
            let client = soon("a session", RaftCoordinator::connect(config)).await.unwrap();
            let name = format!("many-{}-{place}", std::process::id());
            let elector = client.elector(&name).unwrap();
            let leadership = soon("to lead", elector.campaign(Candidate::new(&name).unwrap())).await.unwrap();
            (client, leadership)
        }
    };
    let held: Vec<(RaftCoordinator, Leadership)> =
        stream::iter((0..share).map(open)).buffer_unordered(AT_ONCE).collect().await;
    let opened = Instant::now().saturating_duration_since(begun);
    println!("\nheld {share}");
    let (told, stop) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        std::io::stdin().read_line(&mut String::new()).unwrap();
        told.send(()).unwrap();
    });
    let ttl = RaftConfig::from_url(&url).unwrap().session.ttl;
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
