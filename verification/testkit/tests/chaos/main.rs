//! Short chaos runs that inject the hardest faults for each service once.
#![forbid(unsafe_code)]

mod history_mutations;
#[path = "../support/mod.rs"]
mod support;

use testkit::{
    Backend, WorkDir,
    cluster::Settings,
    need::{self, Tool},
    net::Family,
};
use tokio::process::Command;

#[tokio::test(flavor = "multi_thread")]
async fn etcd_breaks_no_law() -> anyhow::Result<()> {
    let faults = [
        "kill-leader",
        "restart-leader",
        "pause-leader",
        "cut-leader",
        "cut-leaders-server",
        "pause-server-leader",
        "kill-majority",
        "cut-one-way",
        "loss",
        "compact",
        "delete-leader",
        "clock-slow",
        "half-open",
        "lost-replies",
        "reorder",
        "end-waiter",
        "suspend",
        "kill-waiter",
        "pause-server",
    ];
    support::chaos(Backend::Etcd, &faults).await
}

/// ZooKeeper's faults are split over two tests, because its long sessions would make a single test take minutes longer
/// than the rest.
#[tokio::test(flavor = "multi_thread")]
async fn zookeeper_breaks_no_law() -> anyhow::Result<()> {
    let faults = [
        "kill-leader",
        "restart-leader",
        "cut-leader",
        "pause-server-leader",
        "bridge",
        "end-session",
        "clock-step",
        "half-open",
        "delete-leader",
        "suspend",
        "pause-waiter",
    ];
    support::chaos(Backend::Zk, &faults).await
}

#[tokio::test(flavor = "multi_thread")]
async fn zookeeper_breaks_no_law_part_two() -> anyhow::Result<()> {
    let faults = [
        "pause-leader",
        "cut-leaders-server",
        "kill-server-leader",
        "refuse",
        "clock-fast",
        "slow-link",
        "lost-replies",
        "end-waiter",
        "kill-server",
    ];
    support::chaos(Backend::Zk, &faults).await
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres_breaks_no_law() -> anyhow::Result<()> {
    let faults = [
        "failover",
        "kill-leader",
        "restart-leader",
        "cut-leader",
        "end-waiter",
        "suspend",
        "pause-leader",
        "kill-server",
        "pause-server",
        "cut-leaders-server",
        "lost-replies",
        "half-open",
        "reorder",
        "delete-leader",
    ];
    support::chaos(Backend::Postgres, &faults).await
}

/// Uses a single Redis server. A restart keeps the data and a flush loses it, but both begin a new generation.
#[tokio::test(flavor = "multi_thread")]
async fn redis_breaks_no_law() -> anyhow::Result<()> {
    let faults = [
        "flush",
        "kill-leader",
        "restart-leader",
        "kill-server",
        "pause-leader",
        "pause-server",
        "cut-leader",
        "lost-replies",
        "half-open",
        "delete-leader",
        "end-waiter",
    ];
    support::chaos(Backend::Redis, &faults).await
}

/// Server faults apply to the API servers. A partitioned API server cannot reach etcd, so its cache goes stale.
#[tokio::test(flavor = "multi_thread")]
async fn kubernetes_breaks_no_law() -> anyhow::Result<()> {
    let faults = [
        "kill-leader",
        "restart-leader",
        "kill-waiter",
        "pause-leader",
        "kill-server",
        "pause-server",
        "cut-leader",
        "cut-leaders-server",
        "lost-replies",
        "half-open",
        "reorder",
        "delete-leader",
        "end-waiter",
        "clock-step",
    ];
    support::chaos(Backend::Kubernetes, &faults).await
}

/// The members campaign too, so a fault of a server also hits a candidate.
#[tokio::test(flavor = "multi_thread")]
async fn raft_breaks_no_law() -> anyhow::Result<()> {
    let faults = [
        "kill-leader",
        "restart-leader",
        "pause-leader",
        "cut-leader",
        "cut-leaders-server",
        "cut-server-leader",
        "kill-majority",
        "bridge",
        "rolling-restart",
        "delete-leader",
        "clock-slow",
        "full-disk",
        "reorder",
        "half-open",
        "lost-replies",
        "end-waiter",
        "suspend",
        "pause-server-leader",
        "pause-majority",
        "delete-waiter",
        "restart-voter",
    ];
    support::run(Backend::Raft, &faults, 1, None, Settings::with_members).await.map(drop)
}

/// A group of five members must keep serving elections while two members are down.
#[tokio::test(flavor = "multi_thread")]
async fn raft_of_five_breaks_no_law() -> anyhow::Result<()> {
    let faults = ["kill-minority", "cut-leaders-server"];
    let five = |settings: Settings| Settings { servers: 5, ..settings.with_members() };
    support::run(Backend::Raft, &faults, 1, None, five).await.map(drop)
}

/// The members campaign too. Killing a majority makes the group lose all of its state and bootstrap again.
#[tokio::test(flavor = "multi_thread")]
async fn paxos_breaks_no_law() -> anyhow::Result<()> {
    let faults = [
        "kill-leader",
        "restart-leader",
        "kill-majority",
        "clock-founding",
        "rolling-restart",
        "bridge",
        "cut-server-leader",
        "pause-server-leader",
        "pause-majority",
        "half-open",
    ];
    support::run(Backend::Paxos, &faults, 1, None, Settings::with_members).await.map(drop)
}

/// Runs two jobs on five hosts, with a tick every second. One job runs each tick at most once, and the other at least
/// once. The hosts are also the members of a shard group.
async fn jobs_and_shards_run_once(backend: Backend) -> anyhow::Result<()> {
    let faults = [
        "kill-leader",
        "restart-leader",
        "pause-leader",
        "cut-leader",
        "clock-step",
        "transfer",
        "restart-worker",
    ];
    let adapt = |settings: Settings| settings.with_jobs().with_shards();
    let outcome = support::run(backend, &faults, 1, None, adapt).await?;
    let counts = &outcome.report.counts;
    assert!(
        counts.ticks > 20 && counts.shard_owners > 14 && counts.shard_units > 50,
        "not exercised: {counts:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_run_once_on_etcd() -> anyhow::Result<()> {
    jobs_and_shards_run_once(Backend::Etcd).await
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_run_once_on_zookeeper() -> anyhow::Result<()> {
    jobs_and_shards_run_once(Backend::Zk).await
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_run_once_on_postgres() -> anyhow::Result<()> {
    jobs_and_shards_run_once(Backend::Postgres).await
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_run_once_on_kubernetes() -> anyhow::Result<()> {
    jobs_and_shards_run_once(Backend::Kubernetes).await
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_run_once_on_redis() -> anyhow::Result<()> {
    jobs_and_shards_run_once(Backend::Redis).await
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_run_once_on_raft() -> anyhow::Result<()> {
    jobs_and_shards_run_once(Backend::Raft).await
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_run_once_on_paxos() -> anyhow::Result<()> {
    jobs_and_shards_run_once(Backend::Paxos).await
}

/// Pauses the leader, rejects its packets with a firewall and restarts a server, all at once and over IPv6. Then checks
/// that every mutation of that run's history is detected.
async fn three_faults_at_once(backend: Backend) -> anyhow::Result<()> {
    need::require(Tool::Ipv6)?;
    let faults = ["pause-leader", "prohibit", "kill-server"];
    let ipv6 = |settings| Settings { family: Family::V6, ..settings };
    let outcome = support::run(backend, &faults, 1, Some(3), ipv6).await?;
    history_mutations::all_are_found(&outcome.history, &outcome.metadata);
    history_mutations::a_short_pause_is_rejected(&outcome.history, &outcome.metadata);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_survives_three_faults_at_once() -> anyhow::Result<()> {
    three_faults_at_once(Backend::Etcd).await
}

#[tokio::test(flavor = "multi_thread")]
async fn zookeeper_survives_three_faults_at_once() -> anyhow::Result<()> {
    three_faults_at_once(Backend::Zk).await
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres_survives_three_faults_at_once() -> anyhow::Result<()> {
    three_faults_at_once(Backend::Postgres).await
}

#[tokio::test(flavor = "multi_thread")]
async fn raft_survives_three_faults_at_once() -> anyhow::Result<()> {
    three_faults_at_once(Backend::Raft).await
}

/// Returns a command for the binary that `cargo xtask chaos` runs.
fn runner(arguments: &[&str]) -> Command {
    let mut runner = Command::new(env!("CARGO_BIN_EXE_testkit-chaos"));
    runner.args(arguments).kill_on_drop(true);
    runner
}

#[tokio::test]
async fn the_runner_prints_its_seed_the_faults_and_the_worst_margin() -> anyhow::Result<()> {
    let _turn = support::turn().await?;
    let folder = WorkDir::new("chaos-")?;
    let arguments =
        ["--backend", "raft", "--minutes", "0", "--seed", "7", "--fault", "kill-leader", "--keep"];
    let output = runner(&arguments).arg(folder.path()).output().await?;
    let told = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(0), "{told}\n{}", String::from_utf8_lossy(&output.stderr));
    for words in [
        "raft with seed 7",
        "leaderships  ",
        " takeovers",
        " × kill-leader",
        "violations     0\n",
        "worst margin  ",
        "again:   cargo xtask chaos --backend raft --minutes 0 --seed 7 --fault kill-leader\n",
    ] {
        assert!(told.contains(words), "{words:?} is not in\n{told}");
    }
    Ok(())
}

#[tokio::test]
async fn the_runner_rejects_an_unknown_fault() -> anyhow::Result<()> {
    let output = runner(&["--backend", "raft", "--fault", "flood"]).output().await?;
    let error = String::from_utf8(output.stderr)?;
    assert_eq!(output.status.code(), Some(2), "{error}");
    assert!(error.starts_with("error: there is no fault \"flood\": give one of kill-leader, "), "{error}");
    Ok(())
}
