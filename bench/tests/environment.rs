//! Tests that the benchmarks' workloads do what their rows claim.

use bench::comparison::Kind;
use bench::environment::{Environment, Setting};
use bench::failover::{Failovers, Fault, Supervisor};
use bench::idle::{Idle, MANY};
use bench::throughput::Rounds;
use testkit::Backend;

async fn start(setting: Setting) -> Environment {
    Environment::start(setting, env!("CARGO_BIN_EXE_driver").as_ref()).await.unwrap()
}

/// Checks that `fault` causes a failover of the expected duration: more than half the TTL if a session has to
/// expire, and otherwise less. A stall of the machine can distort the measurement, so there are three attempts.
async fn ends_in_a_failover(environment: &Environment, fault: Fault) {
    let mut failovers = Failovers::start(environment, Kind::Ours, fault).await.unwrap();
    let mut times = Vec::new();
    while times.len() < 3 {
        let time = failovers.next(environment).await.unwrap();
        if (time > environment.ttl() / 2) == !matches!(fault, Fault::CrashUnder(_) | Fault::Restart) {
            return failovers.stop().await.unwrap();
        }
        times.push(time);
    }
    panic!("TIMING: {fault:?}: {times:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_fault_ends_in_a_failover() {
    let environment = start(Setting { tuning: None, ..Setting::new(Backend::Etcd, 3) }).await;
    let mut faults = vec![Fault::Crash, Fault::Restart, Fault::Pause, Fault::CrashOfMany];
    if cfg!(feature = "elect") {
        faults.extend(
            [Supervisor::Run, Supervisor::RunWithoutLinger, Supervisor::Revoke].map(Fault::CrashUnder),
        );
    }
    faults.push(Fault::CrashWithConsensusLeader);
    for fault in faults {
        ends_in_a_failover(&environment, fault).await;
    }
}

/// A campaign and a resignation each cross a client link and a link between servers, which makes four round
/// trips of at least 8 ms.
#[tokio::test]
async fn client_links_and_server_links_are_delayed() {
    for backend in [Backend::Etcd, Backend::Zk, Backend::Raft] {
        let setting = Setting { dedicated: true, delayed: true, tuning: None, ..Setting::new(backend, 3) };
        let environment = start(setting).await;
        let mut rounds = Rounds::start(&environment, Kind::Ours).await.unwrap();
        for _ in 0..30 {
            let time = rounds.run(1, 1).await.unwrap();
            assert!(time.as_millis() >= 32, "{backend}: {time:?}");
        }
    }
}

/// Each held election takes several hundred bytes in the client and in every server.
#[cfg(feature = "raft")]
#[tokio::test]
async fn the_idle_cost_grows_with_the_elections_held() {
    let mut costs = Vec::new();
    for elections in [1, MANY] {
        let environment =
            start(Setting { dedicated: true, tuning: None, ..Setting::new(Backend::Raft, 3) }).await;
        costs.push(Idle::start(&environment, elections).await.unwrap().measure().await.unwrap());
    }
    for (one, many) in [(costs[0].client, costs[1].client), (costs[0].servers, costs[1].servers)] {
        assert!(!one.cpu.is_zero(), "{costs:?}");
        assert!(many.memory > one.memory + 100 * MANY as u64, "{costs:?}");
    }
}

/// The upper bound allows for a few renewals and polls.
#[cfg(feature = "redis")]
#[tokio::test]
async fn a_campaign_on_redis_takes_two_requests() -> anyhow::Result<()> {
    use testkit::redis::{Redis, RedisOptions};
    let redis = Redis::start(RedisOptions::new()).await?;
    let config = election::redis::Config::default();
    redis.open(&config.root, config.max_ttl).await?;
    let coordinator = election::connect(&format!("redis://{}", redis.endpoints()[0])).await?;
    redis.ask::<()>("CONFIG RESETSTAT").await?;
    let mut held = Vec::new();
    for i in 0..100 {
        let elector = coordinator.elector(&format!("counted-{i}"))?;
        held.push(elector.campaign(election::Candidate::new("one")?).await?);
    }
    let statistics: String = redis.ask("INFO commandstats").await?;
    let scripts = statistics.lines().filter(|line| line.starts_with("cmdstat_eval"));
    let requests: u32 = scripts.filter_map(|line| line.split(['=', ',']).nth(1)?.parse::<u32>().ok()).sum();
    assert!((100..230).contains(&requests), "{requests} requests for {} campaigns", held.len());
    Ok(())
}
