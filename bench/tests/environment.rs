//! Tests of the bench environment: every fault leads to a failover, and an embedded group's work is counted.

use bench::environment::{Counters, Environment, Setting, is_available};
use bench::failover::{Candidates, Fault};
use bench::throughput::campaign_and_resign;
use election::Candidate;
use testkit::Backend;

async fn start(setting: Setting) -> Environment {
    Environment::start(setting, env!("CARGO_BIN_EXE_driver").as_ref()).await.unwrap()
}

/// Checks that `fault` causes a failover of the expected duration: more than half the TTL if a session has to
/// expire, and less after a clean exit or a restart. A stall of the machine can distort the measurement, so
/// there are three attempts.
async fn ends_in_a_failover(environment: &Environment, fault: Fault) {
    let mut candidates = Candidates::start(environment, fault).await.unwrap();
    let mut times = Vec::new();
    while times.len() < 3 {
        let time = candidates.failover(environment).await.unwrap();
        if (time > environment.ttl() / 2) == !matches!(fault, Fault::Exit | Fault::Restart) {
            return;
        }
        times.push(time);
    }
    panic!("TIMING: {fault}: {times:?}");
}

/// Runs on etcd, whose minimum TTL is the shortest that a busy machine can keep alive.
#[tokio::test]
async fn every_fault_ends_in_a_failover() {
    if !is_available(Backend::Etcd) {
        return;
    }
    let environment = start(Setting::new(Backend::Etcd, 3)).await;
    for fault in Fault::ALL {
        ends_in_a_failover(&environment, fault).await;
    }
}

#[tokio::test]
async fn a_member_that_is_cut_off_is_taken_over() {
    let setting = Setting::new(Backend::Raft, 3);
    if let Some(isolated) = setting.in_namespaces().filter(|_| is_available(Backend::Raft)) {
        ends_in_a_failover(&start(isolated).await, Fault::Cut).await;
    }
}

/// A campaign and a resignation each cross a client link and a link between servers, which makes four round
/// trips of at least 8 ms.
#[tokio::test]
async fn client_links_and_server_links_are_delayed() {
    for backend in [Backend::Etcd, Backend::Zk, Backend::Raft].into_iter().filter(|it| is_available(*it)) {
        let setting = Setting { dedicated: true, delayed: true, tuning: None, ..Setting::new(backend, 3) };
        let environment = start(setting).await;
        for _ in 0..30 {
            let time = campaign_and_resign(&environment.local().await.unwrap(), 1, 1).await.unwrap();
            assert!(time.as_millis() >= 32, "{backend}: {time:?}");
        }
    }
}

/// Returns how much the servers' counters grow during ten campaigns and resignations.
async fn cost_of_ten_cycles(setting: Setting) -> Counters {
    let environment = start(setting.with_long_ttl()).await;
    let coordinator = environment.local().await.unwrap();
    let before = environment.counters().await.unwrap();
    campaign_and_resign(&coordinator, 1, 10).await.unwrap();
    environment.counters().await.unwrap() - before
}

/// A request consists of three SQL statements, but must be counted once. The upper bound allows for a few
/// renewals and polls.
#[tokio::test]
async fn requests_to_postgres_are_counted() {
    if is_available(Backend::Postgres) {
        let done = cost_of_ten_cycles(Setting::new(Backend::Postgres, 1)).await;
        assert!(done.requests.unwrap() >= 20.0, "{done:?}");
        assert!(done.requests.unwrap() < 40.0, "TIMING: {done:?}");
    }
}

/// The upper bound allows for a few renewals and polls.
#[tokio::test]
async fn a_campaign_on_redis_takes_two_requests() {
    if !is_available(Backend::Redis) {
        return;
    }
    let environment = start(Setting::new(Backend::Redis, 1).with_long_ttl()).await;
    let coordinator = environment.local().await.unwrap();
    let (before, mut held) = (environment.counters().await.unwrap(), Vec::new());
    for i in 0..100 {
        let elector = coordinator.elector(&format!("counted-{i}")).unwrap();
        held.push(elector.campaign(Candidate::new("one").unwrap()).await.unwrap());
    }
    let requests = (environment.counters().await.unwrap() - before).requests.unwrap();
    assert!((100.0..230.0).contains(&requests), "{requests} requests for {} campaigns", held.len());
}

/// Two of three members must flush each entry before it commits; the third may lag or batch.
#[tokio::test]
async fn entries_and_flushes_of_an_embedded_group_are_counted() {
    if !is_available(Backend::Raft) {
        return;
    }
    let done = cost_of_ten_cycles(Setting::new(Backend::Raft, 3)).await;
    assert!(done.requests.unwrap() >= 20.0, "{done:?}");
    assert!(done.fsyncs.unwrap() >= 40.0, "{done:?}");
}
