//! Members' Prometheus metrics and logs, and what they show about batching.

use std::time::Duration;

use crate::common::admin::{admin, wait_until_idle};
use crate::common::worker::Worker;
use crate::common::{Cluster, Process, TTL, candidate, eventually, soon, win_at_once};

use election_core::{Candidate, Coordinator, LeaderEvent};
use election_embedded::elector::GroupConfig;
use futures::StreamExt;
use futures::future::{join_all, try_join_all};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Starts a group, and returns it with its metrics addresses and processes.
fn start(parameters: &str) -> (Cluster, Vec<String>, Vec<Process>) {
    let mut cluster = Cluster::prepare(parameters);
    let addresses = cluster.free_addresses(3);
    let run = |id: u64, metrics: &String| {
        let (url, log) = (cluster.url(id, &cluster.data(id)), cluster.dir.path().join(format!("{id}.log")));
        Process::node(&["run", "--metrics", metrics, &url], log)
    };
    let nodes: Vec<_> = (1..).zip(&addresses).map(|(id, metrics)| run(id, metrics)).collect();
    nodes.iter().for_each(|node| assert!(node.ready() > 0));
    (cluster, addresses, nodes)
}

/// Scrapes one metric. `None` if it is not exported yet.
async fn value(address: &str, metric: &str) -> Option<f64> {
    let mut stream = TcpStream::connect(address).await.ok()?;
    let request = format!("GET /metrics HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    let line = answer.lines().find_map(|line| line.strip_prefix(metric)?.strip_prefix(' '));
    line.map(|value| value.trim().parse().unwrap())
}

async fn values(addresses: &[String], metric: &str) -> Vec<Option<f64>> {
    join_all(addresses.iter().map(|address| value(address, metric))).await
}

/// The sum over all members.
async fn total(addresses: &[String], metric: &str) -> f64 {
    values(addresses, metric).await.into_iter().flatten().sum()
}

/// Waits until some member's value satisfies `wanted`.
async fn until(addresses: &[String], metric: &str, wanted: impl Fn(f64) -> bool) {
    let shown =
        async || values(addresses, metric).await.into_iter().find(|value| wanted(value.unwrap_or(0.0)));
    eventually(metric, shown).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_is_scraped_and_a_takeover_is_read_from_its_log() {
    let (cluster, addresses, nodes) = start("profile=wan&snapshot_every=50&keep_entries=10");
    until(&addresses, "election_raft_is_leader", |serves| serves == 1.0).await;
    until(&addresses, "election_raft_voters", |voters| voters == 3.0).await;
    // Wait until all members report the same serving Raft leader, and no member lags.
    eventually("every member to know the Raft leader", async || {
        let serves = values(&addresses, "election_raft_is_leader").await;
        let named = values(&addresses, "election_raft_leader_id").await;
        let lags = values(&addresses, "election_raft_apply_lag_entries").await;
        let serving = [1.0, 2.0, 3.0].into_iter().zip(&serves).find(|(_, serves)| **serves == Some(1.0));
        (serving.is_some_and(|(id, _)| named == [Some(id); 3]) && lags == [Some(0.0); 3]).then_some(())
    })
    .await;

    let url = format!("raft://{}?profile=fast&ttl=2s", cluster.members.join(","));
    let first = Worker::start(&url, "e", cluster.dir.path().join("first.log"));
    first.wins();
    let waiting = cluster.client(Duration::from_secs(60)).await;
    let waits = tokio::spawn({
        let elector = waiting.elector("e").unwrap();
        let candidate = Candidate::new("second").unwrap().with_value(b"secret-value".to_vec()).unwrap();
        async move { elector.campaign(candidate).await }
    });
    for (metric, wanted) in [("sessions", 2.0), ("elections", 1.0), ("candidacies", 2.0)] {
        until(&addresses, &format!("election_{metric}"), |found| found == wanted).await;
    }
    for metric in [
        "leaderships_total",
        "quorum_round_seconds_count",
        "raft_fsync_seconds_count",
        "raft_term",
        "raft_log_entries",
    ] {
        until(&addresses, &format!("election_{metric}"), |found| found >= 1.0).await;
    }
    until(&addresses, "election_client_connections", |found| found >= 2.0).await;
    until(&addresses, "election_raft_log_bytes", |found| found > 4096.0).await;

    first.kill();
    let next = soon("the other one", waits).await.unwrap().unwrap();
    let token = next.token();
    until(&addresses, "election_sessions_ended_total{why=\"expired\"}", |found| found >= 1.0).await;
    until(&addresses, "election_sessions", |found| found == 1.0).await;
    for _ in 0..60 {
        let won = win_at_once(&waiting, "cycle", "c").await;
        soon("resigned", won.resign()).await.unwrap();
    }
    until(&addresses, "election_raft_snapshot_index", |found| found >= 50.0).await;
    until(&addresses, "election_raft_snapshot_bytes", |found| found > 0.0).await;

    // The log shows the events in order.
    let log = nodes.iter().map(Process::log).find(|log| log.contains("a session has ended")).unwrap();
    let story = [
        "this node is the Raft leader".to_owned(),
        "why=\"expired\"".to_owned(),
        format!("leader=\"second\" token={token}"),
        "saved a snapshot to disk".to_owned(),
    ];
    let mut rest = log.as_str();
    for step in story {
        let at = rest.find(&step).unwrap_or_else(|| panic!("no {step:?} in what is left of the log:\n{log}"));
        rest = &rest[at..];
    }
    assert!(!log.contains("secret-value"), "a candidate's value is in the log");
}

/// One renewal covers all leaderships of a session, and writes nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_session_is_renewed_once_a_period_whatever_it_leads() {
    /// How many renewal intervals each measurement lasts.
    const PERIODS: u32 = 6;
    let (cluster, addresses, _nodes) = start("profile=wan");
    let (admin, config) = (admin(&cluster).await, cluster.client_config());
    let period = GroupConfig::group(&config).timing().renew_every;
    let client = soon("a client", Coordinator::connect(config)).await.unwrap();
    let mut held = Vec::new();
    for elections in [1, 1000] {
        let electors: Vec<_> =
            (held.len()..elections).map(|i| client.elector(&format!("idle-{i}")).unwrap()).collect();
        let campaigns = electors.iter().map(|elector| elector.campaign(candidate("idle")));
        held.extend(soon("won", try_join_all(campaigns)).await.unwrap());
        let written = wait_until_idle(&admin).await;
        let before = total(&addresses, "election_quorum_round_requests_sum").await;
        tokio::time::sleep(period * PERIODS).await;
        let renewals = total(&addresses, "election_quorum_round_requests_sum").await - before;
        println!("{renewals} renewals in {PERIODS} periods with {elections} elections");
        // On a busy machine some renewals are late, and slow ones are sent twice.
        let expected = f64::from(PERIODS) / 2.0..=f64::from(PERIODS) * 2.0;
        assert!(
            expected.contains(&renewals),
            "{renewals} renewals in {PERIODS} periods, {elections} elections"
        );
        // A Raft leader that briefly lost its quorum writes an entry, so allow a few.
        let written = admin.status().await.committed - written;
        assert!(written < u64::from(PERIODS) / 2, "TIMING: {written} entries for {elections} elections");
    }
    held.iter().try_for_each(|leadership| leadership.check().map(drop)).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended: measures batching under load"]
async fn concurrent_reads_share_a_quorum_round() {
    const OBSERVERS: u32 = 500;
    let (cluster, addresses, _nodes) = start("profile=wan");
    let client = cluster.client(TTL).await;
    let counted = async || {
        let rounds = total(&addresses, "election_quorum_round_requests_count").await;
        (rounds, total(&addresses, "election_quorum_round_requests_sum").await)
    };
    let before = counted().await;
    let mut observers: Vec<_> =
        (0..OBSERVERS).map(|i| client.elector(&format!("observed-{i}")).unwrap().observe()).collect();
    let seen = soon("the present states", join_all(observers.iter_mut().map(StreamExt::next))).await;
    assert!(seen.into_iter().all(|event| event.unwrap().unwrap() == LeaderEvent::Vacant));
    let after = counted().await;
    let (rounds, requests) = (after.0 - before.0, after.1 - before.1);
    println!("{requests} requests in {rounds} quorum rounds");
    assert!(requests >= f64::from(OBSERVERS), "{requests} requests for {OBSERVERS} observers");
    // The batch size depends on the machine, so the bound is loose.
    assert!(rounds * 4.0 <= requests, "TIMING: {rounds} quorum rounds for {requests} requests");
}

/// Group commit: concurrent campaigns and resignations share an fsync on each member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended: measures batching under load"]
async fn concurrent_writes_share_an_fsync() {
    /// Each client has its own session.
    const CLIENTS: usize = 4;
    const CANDIDATES: usize = 64;
    const TERMS: usize = 10;
    let (cluster, addresses, _nodes) = start("profile=wan");
    let admin = admin(&cluster).await;
    let clients = join_all((0..CLIENTS).map(|_| cluster.client(TTL))).await;
    let written = wait_until_idle(&admin).await;
    let before = total(&addresses, "election_raft_fsync_seconds_count").await;
    let terms = (0..CANDIDATES).map(|i| {
        let elector = clients[i % CLIENTS].elector(&format!("shared-{i}")).unwrap();
        tokio::spawn(async move {
            for _ in 0..TERMS {
                elector.campaign(candidate("shared")).await.unwrap().resign().await.unwrap();
            }
        })
    });
    soon("the terms to end", try_join_all(terms)).await.unwrap();
    let flushes = (total(&addresses, "election_raft_fsync_seconds_count").await - before) / 3.0;
    let entries = wait_until_idle(&admin).await - written;
    println!("{entries} entries, and {flushes:.0} flushes of each member");
    assert!(entries >= (2 * CANDIDATES * TERMS) as u64, "{entries} entries");
    // The batch size depends on the disk, so the bound is loose.
    assert!(flushes * 2.0 <= entries as f64, "TIMING: {flushes} flushes for {entries} entries");
}

/// Changes are pushed to observers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_costs_its_observers_no_request() {
    const OBSERVERS: usize = 100;
    const TERMS: u32 = 10;
    let (cluster, addresses, _nodes) = start("profile=wan");
    let client = cluster.client(TTL).await;
    let elector = client.elector("observed").unwrap();
    let mut observers: Vec<_> = (0..OBSERVERS).map(|_| elector.observe()).collect();
    let mut all_see = async |what: &str, expected: fn(&LeaderEvent) -> bool| {
        let seen = soon(what, join_all(observers.iter_mut().map(StreamExt::next))).await;
        assert!(seen.into_iter().all(|event| expected(&event.unwrap().unwrap())), "{what}");
    };
    all_see("nobody", |event| *event == LeaderEvent::Vacant).await;
    let before = total(&addresses, "election_quorum_round_requests_sum").await;
    for _ in 0..TERMS {
        let leadership = soon("won", elector.campaign(candidate("observed"))).await.unwrap();
        all_see("the leader", |event| matches!(event, LeaderEvent::Elected(_))).await;
        soon("resigned", leadership.resign()).await.unwrap();
        all_see("nobody again", |event| *event == LeaderEvent::Vacant).await;
    }
    let asked = total(&addresses, "election_quorum_round_requests_sum").await - before;
    println!("{asked} requests while {OBSERVERS} observers saw {} changes", 2 * TERMS);
    // The count includes the session's renewals.
    assert!(asked <= f64::from(2 * TERMS), "TIMING: {asked} requests for {} changes", 2 * TERMS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_connections_to_the_metrics_take_few_files_and_keep_no_scrape_out() {
    let (_cluster, addresses, nodes) = start("profile=wan");
    let files = || std::fs::read_dir(format!("/proc/{}/fd", nodes[0].pid())).unwrap().count();
    let before = files();
    let mut idle = Vec::new();
    for _ in 0..300 {
        idle.push(TcpStream::connect(&addresses[0]).await.unwrap());
    }
    // Connections are accepted in order, so once this scrape is answered, all the idle connections have been
    // accepted.
    until(&addresses[..1], "election_raft_voters", |voters| voters == 3.0).await;
    let during = files();
    assert!(during < before + 100, "{before} open files have become {during}");
}

#[tokio::test(flavor = "multi_thread")]
async fn on_loopback_a_web_page_cannot_read_the_metrics_under_its_own_host_name() {
    let (_cluster, addresses, _nodes) = start("");
    for (host, status) in [("localhost:9100", "200"), ("[::1]", "200"), ("page.example", "403")] {
        let mut stream = TcpStream::connect(&addresses[0]).await.unwrap();
        stream.write_all(format!("GET /metrics HTTP/1.1\r\nHost: {host}\r\n\r\n").as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        assert_eq!(answer.split(' ').nth(1), Some(status), "{host}");
    }
}
