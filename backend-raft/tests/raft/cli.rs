//! The commands of `raft-node`, their output and their exit codes.

use std::fs::File;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use crate::common::admin::wait_until_serving;
use crate::common::{Cluster, WithTtl, eventually, raw_client, soon, win_at_once};
use election_core::{Candidate, Coordinator};
use election_raft::Config;

use futures::future::try_join_all;
use testkit::need::{self, Tool};
use testkit::net::{Net, NetworkFault, Packets, Rule};
use testkit::ports::Port;
use testkit::process::Process;
use testkit::raft::{RaftCluster, RaftOptions};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

fn run(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_raft-node")).args(arguments).output().unwrap()
}

/// Runs a command that must exit with `code`, and returns its output.
pub(crate) fn says(code: i32, arguments: &[&str]) -> String {
    let output = run(arguments);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let all = text(&output.stdout) + &text(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {all}");
    all
}

fn json(arguments: &[&str]) -> serde_json::Value {
    serde_json::from_str(&says(0, arguments)).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_administrator_sees_and_changes_a_group() {
    let mut cluster = Cluster::start("profile=wan");
    let client = cluster.client(Duration::from_secs(8)).await;
    let leadership = win_at_once(&client, "billing", "worker-1").await;
    let url = &format!("raft://{}", cluster.members.join(","));
    let leader = cluster.raft_leader();

    let table = says(0, &["status", url]);
    let row = |id: u64, role: &str| {
        let mut rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
        assert!(rows.any(|row| row[0] == id.to_string() && row[2] == role), "{table}");
    };
    (1..=3).for_each(|id| row(id, if id == leader { "leader" } else { "voter" }));
    assert!(table.contains(&format!("Raft leader {leader}, 1 sessions, 1 elections\n")), "{table}");
    let status = json(&["status", url, "--json"]);
    assert_eq!(status["healthy"], true);
    assert_eq!(status["leader"], leader);
    assert_eq!(status["members"].as_array().unwrap().len(), 3);

    let elections = json(&["elections", url, "--json"]);
    let token = leadership.token().get();
    let expected =
        serde_json::json!([{"election": "billing", "leader": "worker-1", "token": token, "waiting": 0}]);
    assert_eq!(elections, expected);
    assert!(says(0, &["elections", url]).contains("worker-1"));
    let queue = json(&["queue", url, "billing", "--json"]);
    assert_eq!(queue[0]["candidate"], "worker-1");
    let session = queue[0]["session"].to_string();

    // Adding and removing are idempotent.
    let address = cluster.join(4, "join=wait");
    let member = format!("4@{address}");
    let added = eventually("added", async || {
        let output = run(&["add", url, &member]);
        // Retry on exit code 3, because the node may not be listening yet.
        (output.status.code() != Some(3)).then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    })
    .await;
    assert!(added.starts_with("members: 1@") && added.trim_end().ends_with(&member), "{added}");
    assert_eq!(says(0, &["add", url, &member]), added);
    says(0, &["status", url, "--member", "4"]);
    let address = cluster.join(5, "join=wait");
    wait_until_serving(&address).await;
    let member = format!("5@{address}");
    let replaced = says(0, &["replace", url, "4", &member]);
    assert!(replaced.trim_end().ends_with(&member), "{replaced}");
    cluster.ended(4);
    says(3, &["status", url, "--member", "4"]);
    assert_eq!(says(0, &["remove", url, "5"]), says(0, &["remove", url, "5"]));
    cluster.ended(5);

    // Permanent failures and usage errors.
    assert!(says(1, &["add", url, &member]).contains("ids cannot be reused"));
    assert!(says(1, &["status", "raft://"]).contains("no server is specified"));
    assert!(says(1, &["status", &cluster.url(1, &cluster.data(1))]).contains("are only for"));
    assert!(says(2, &["add", url, "h4:7001"]).contains("expected `id@host:port`"));
    assert!(says(2, &["change", url]).contains("unrecognized subcommand"));
    assert!(says(0, &["--help"]).contains("Exit codes: 0 success"));
    assert!(says(0, &["run", "--help"]).contains("together they form the group"));
    assert!(says(2, &["remove", url, "three"]).contains("invalid value 'three'"));
    // A long timeout, so that the request is not retried.
    assert_eq!(says(0, &["end-session", &format!("{url}?timeout=60s"), &session]), "ended\n");
    assert_eq!(says(0, &["end-session", url, &session]), "there is no such session\n");
    soon("to be lost", leadership.ended()).await;

    let other = (1..=3).find(|id| *id != leader).unwrap();
    cluster.kill(leader);
    cluster.kill(other);
    assert!(says(3, &["status", &format!("{url}?timeout=1s")]).contains("the group is unhealthy"));

    // Without any response, neither the membership nor the number of sessions is known.
    cluster.kill((1..=3).find(|id| ![leader, other].contains(id)).unwrap());
    let said = says(3, &["status", &format!("{url}?timeout=1s")]);
    assert!(said.matches("unknown").count() == 3 && !said.contains("sessions"), "{said}");
    assert!(says(3, &["status", "--json", &format!("{url}?timeout=1s")]).contains(r#""sessions": null"#));
}

/// A partitioned member still responds, and has applied every entry that it knows to be committed. Its own
/// status therefore does not prove that it is healthy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_is_cut_off_and_a_group_without_a_quorum_are_not_healthy() {
    need::require(Tool::Namespaces).unwrap();
    let net = Net::new().unwrap();
    let hosts = net.hosts("member", 3).unwrap();
    let options = RaftOptions::new(env!("CARGO_BIN_EXE_raft-node")).profile("wan").on(hosts.clone());
    let group = RaftCluster::start(options).await.unwrap();
    let url = &format!("raft://{}?timeout=2s&plaintext=yes", group.authority());
    let wait_until_ready = async |id: &str| {
        eventually("a ready member", async || {
            run(&["status", url, "--member", id]).status.success().then_some(())
        })
        .await;
    };
    wait_until_ready("1").await;

    // Partition member 1 from the other members. The test can still reach all three.
    let cut = NetworkFault::begin(Rule::around(&hosts[0], &hosts, Packets::Dropped)).unwrap();
    let said = says(3, &["status", url, "--member", "1"]);
    assert!(said.contains("could not confirm within 2s that the group has a leader"), "{said}");
    wait_until_ready("2").await;

    // Two of the three members still respond, but they cannot reach each other.
    group.pause(2).unwrap();
    let said = says(3, &["status", url]);
    assert!(said.contains("the group is unhealthy: no quorum confirms a Raft leader"), "{said}");
    group.resume(2).unwrap();
    assert!(cut.end().unwrap() > 0);
    wait_until_ready("1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stranger_cannot_write_into_the_log() {
    let cluster = Cluster::prepare_secure("profile=wan");
    cluster.authority().node(1, "election");
    let mut command = Command::new(env!("CARGO_BIN_EXE_raft-node"));
    command.arg(cluster.url(1, &cluster.data(1))).env_remove("RUST_LOG");
    let log = File::create(cluster.log_path(1)).unwrap();
    let _member = Process::start(&command, |command| {
        command.stderr(log);
    })
    .unwrap();
    wait_until_serving(&cluster.members[0]).await;
    // Put an invalid host name in the `ClientHello`.
    let mut hello = raw_client::client_hello();
    let name = hello.windows(8).position(|bytes| bytes == b"stranger").unwrap();
    hello[name..name + 8].copy_from_slice(b"graffit!");
    let mut stream = TcpStream::connect(&cluster.members[0]).await.unwrap();
    stream.write_all(&hello).await.unwrap();
    soon("the refusal", stream.read_to_end(&mut Vec::new())).await.ok();
    let log = std::fs::read_to_string(cluster.log_path(1)).unwrap();
    assert!(!log.contains("graffit"), "{log}");
}

/// The member's standard error is `/dev/full`, as if it were a file on a full disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_serves_when_stderr_cannot_be_written() {
    const TTL: Duration = Duration::from_secs(5);
    let (data, port) = (tempfile::tempdir().unwrap(), Port::lease().unwrap());
    let members = format!("raft://{}", port.address());
    let mut command = Command::new(env!("CARGO_BIN_EXE_raft-node"));
    command.arg(format!("{members}?node=1&data={}", data.path().display()));
    let member = Process::start(&command, |command| {
        let full = File::options().write(true).open("/dev/full").unwrap();
        command.stdout(Stdio::null()).stderr(full);
    });
    let _member = member.unwrap();
    let client = format!("{members}?timeout=60s").parse::<Config>().unwrap().with_ttl(TTL);
    let client = Coordinator::connect(client).await.unwrap();
    let leadership = win_at_once(&client, "billing", "worker-1").await;
    // By now the Raft leader has tried to log, and must still renew the session.
    tokio::time::sleep(2 * TTL).await;
    leadership.check().unwrap();
}

/// One response holds at most a thousand elections, so this listing needs a second page.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_election_is_listed_however_many_there_are() {
    const MANY: usize = 1001;
    let cluster = Cluster::start("profile=wan");
    let client = cluster.client(Duration::from_secs(8)).await;
    let electors: Vec<_> = (0..MANY).map(|i| client.elector(&format!("e-{i:04}")).unwrap()).collect();
    let candidate = || Candidate::new("c").unwrap();
    let held = soon("won", try_join_all(electors.iter().map(|elector| elector.campaign(candidate()))));
    let _held = held.await.unwrap();
    let last = electors.last().unwrap().clone();
    let waiting = tokio::spawn(async move { last.campaign(candidate()).await });

    let url = &format!("raft://{}", cluster.members.join(","));
    let listed = eventually("the waiting candidate", async || {
        let listed = json(&["elections", url, "--json"]);
        listed.as_array().unwrap().iter().any(|election| election["waiting"] == 1).then_some(listed)
    })
    .await;
    let names = listed.as_array().unwrap().iter().map(|election| election["election"].as_str().unwrap());
    assert!(names.eq((0..MANY).map(|i| format!("e-{i:04}"))), "{listed:#}");
    assert_eq!(listed[MANY - 1]["waiting"], 1);
    waiting.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forced_removal_blocks_the_group_until_it_has_a_quorum() {
    let mut cluster = Cluster::start("profile=wan");
    let url = &format!("raft://{}", cluster.members.join(","));
    let before = cluster.raft_leader();
    let down = if before == 1 { 2 } else { 1 };
    cluster.kill(down);
    // Force a new Raft election. The new Raft leader has never heard from the dead member, so it immediately
    // counts that member as down.
    cluster.kill(before);
    cluster.restart(before);
    let leader = cluster.raft_leader();
    let gone = 6 - leader - down;
    let which = &gone.to_string();

    let refused = says(3, &["remove", url, which]);
    assert!(
        refused.contains("would be up, which is not a majority") && refused.contains("only 1 of"),
        "{refused}"
    );
    assert!(refused.contains(&format!("start node {down}")) && refused.contains("forcing"), "{refused}");
    let serves = |patience: &str| run(&["queue", &format!("{url}?timeout={patience}"), "e"]).status.success();
    assert!(serves("60s"), "what was refused has changed nothing");

    let mut removal = Command::new(env!("CARGO_BIN_EXE_raft-node"))
        .args(["remove", url, which, "--force"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    soon("the group to stand still", async { while serves("1s") {} }).await;
    assert!(removal.try_wait().unwrap().is_none(), "it is not done");
    cluster.start_node(down);
    let removed = removal.wait_with_output().unwrap();
    let printed = String::from_utf8_lossy(&removed.stdout);
    assert!(removed.status.success(), "{printed}");
    assert!(printed.contains(&format!("{leader}@")) && printed.contains(&format!("{down}@")), "{printed}");
    assert!(!printed.contains(&format!("{gone}@")), "{printed}");
    cluster.exits_with(gone, "this node was removed from the group");
    assert!(serves("60s"));
}
