//! Runs the driver's subcommands on the backends, and checks the emitted events and their order.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use bench::driver_process::Driver;
use bench::environment::{Environment, Setting};
use election_conformance::assert_safe;
use serde_json::Value;
use testkit::Backend;

/// The TTL of every session.
const TTL: Duration = Duration::from_secs(4);

/// Starts the backend's servers.
async fn environment(backend: Backend, servers: usize) -> Environment {
    let setting = Setting::new(backend, servers);
    Environment::start(setting, env!("CARGO_BIN_EXE_driver").as_ref()).await.unwrap()
}

fn start(environment: &Environment, verb: &str, i: usize, more: &[&str]) -> Result<Driver> {
    Driver::start(environment.driver(), &arguments(environment, verb, i, more)?)
}

fn arguments(environment: &Environment, verb: &str, i: usize, more: &[&str]) -> Result<Vec<String>> {
    let mut args = environment.driver_args(verb, i, "e");
    // A longer TTL than the minimum, so that a busy machine does not lose a leadership.
    let ttl = args.iter().position(|arg| arg == "--ttl-ms").context("no TTL")?;
    args[ttl + 1] = TTL.as_millis().to_string();
    args.extend(more.iter().map(|&arg| arg.to_owned()));
    Ok(args)
}

fn number(event: &Value, field: &str) -> u64 {
    event[field].as_u64().unwrap_or_else(|| panic!("no {field} in {event}"))
}

fn numbers(event: &Value, field: &str) -> usize {
    event[field].as_array().unwrap_or_else(|| panic!("no {field} in {event}")).len()
}

/// Checks the result of `cycle`, which is both a subcommand and a command on standard input.
fn check_cycles(result: &Value, candidates: u64) {
    assert_eq!(number(result, "candidates"), candidates);
    assert_eq!(number(result, "elapsed_ns"), 3_000_000_000);
    let cycles = number(result, "cycles");
    assert!(cycles > 0, "TIMING: {result}");
    for field in ["campaign_ns", "resign_ns"] {
        assert_eq!(numbers(result, field) as u64, cycles);
    }
}

async fn cycle(environment: &Environment) -> Result<()> {
    let mut worker =
        start(environment, "cycle", 0, &["--candidates", "4", "--seconds", "3", "--warmup", "0.5"])?;
    check_cycles(&worker.event("result").await?, 4);
    worker.end().await
}

async fn candidate(environment: &Environment) -> Result<()> {
    let mut worker = start(environment, "candidate", 0, &[])?;
    // Commands are accepted before `ready`.
    worker.send("campaign a value")?;
    assert_eq!(worker.event("ready").await?["id"], "0");
    let leader = worker.event("leader").await?;
    assert_eq!((&leader["id"], &leader["val"]), (&"0".into(), &"a value".into()));
    worker.send("check")?;
    let check = worker.event("check").await?;
    assert_eq!((&check["ok"], &check["token"]), (&true.into(), &leader["token"]));
    let valid_for = number(&check, "valid_for_ns");
    assert!(valid_for > 0 && Duration::from_nanos(valid_for) <= TTL, "{check}");
    worker.send("sample 5")?;
    let (first, second) = (worker.event("check").await?, worker.event("check").await?);
    assert!(number(&second, "t") > number(&first, "t"));
    worker.send("sample 0")?;
    worker.send("resign")?;
    let resigned = worker.event("resigned").await?;
    assert!(number(&resigned, "t") > number(&resigned, "t0"));
    worker.send("check")?;
    loop {
        let check = worker.event("check").await?;
        // Skip samples taken before the resignation.
        if number(&check, "t") > number(&resigned, "t") {
            assert_eq!((&check["ok"], number(&check, "valid_for_ns")), (&false.into(), 0));
            break;
        }
    }
    worker.send("nonsense")?;
    let refusal = worker.event("error").await?;
    assert!(refusal["err"].as_str().is_some_and(|text| text.contains("nonsense")), "{refusal}");
    worker.send("campaign again")?;
    let again = worker.event("leader").await?;
    assert_safe!(number(&again, "token") > number(&leader, "token"));
    worker.end().await
}

async fn observer(environment: &Environment) -> Result<()> {
    let mut observer = start(environment, "observer", 0, &["--observers", "10"])?;
    observer.event("ready").await?;
    let mut leader = start(environment, "candidate", 0, &[])?;
    for value in ["first", "second"] {
        leader.send(&format!("campaign {value}"))?;
        leader.leads().await?;
        let notice = observer.event("notice").await?;
        assert_eq!((notice["val"].as_str(), numbers(&notice, "t")), (Some(value), 10));
        leader.send("resign")?;
        leader.event("resigned").await?;
    }
    leader.quit().await?;
    observer.end().await
}

async fn herd(environment: &Environment) -> Result<()> {
    let mut worker = start(environment, "herd", 0, &["--candidates", "10"])?;
    worker.event("ready").await?;
    worker.send("go")?;
    let result = worker.event("result").await?;
    assert_eq!(numbers(&result, "handover_ns"), 9);
    assert!(number(&result, "total_ns") > 0);
    worker.end().await
}

async fn idle(environment: &Environment) -> Result<()> {
    let mut worker = start(environment, "idle", 0, &["--elections", "100"])?;
    let held = worker.event("held").await?;
    assert_eq!(number(&held, "elections"), 100);
    assert!(number(&held, "acquire_ns") > 0);
    worker.end().await
}

/// Waits for the next `count` events of this kind, and indexes them by shard. No shard may appear twice.
async fn by_shard(worker: &mut Driver, kind: &str, count: usize) -> Result<BTreeMap<u64, Value>> {
    let mut events = BTreeMap::new();
    for _ in 0..count {
        let event = worker.event(kind).await?;
        let earlier = events.insert(number(&event, "shard"), event);
        assert!(earlier.is_none(), "TIMING: a shard has changed hands twice: {earlier:?}");
    }
    Ok(events)
}

async fn shards(environment: &Environment) -> Result<()> {
    let mut worker = start(environment, "shards", 0, &["--elections", "4"])?;
    assert_eq!(worker.event("ready").await?["id"], "0");
    let owned = by_shard(&mut worker, "leader", 4).await?;
    assert!(owned.keys().copied().eq(0..4), "{owned:?}");
    worker.send("resign")?;
    worker.event("error").await?;
    worker.send("quit")?;
    for (shard, lost) in by_shard(&mut worker, "lost", 4).await? {
        assert_eq!((&lost["id"], &lost["token"]), (&"0".into(), &owned[&shard]["token"]));
    }
    worker.end().await
}

macro_rules! verbs {
    ($module:ident, $backend:ident: $($verb:ident)*) => {
        mod $module {
            $(#[tokio::test(flavor = "multi_thread")]
            async fn $verb() {
                let environment = super::environment(super::Backend::$backend, 1).await;
                super::$verb(&environment).await.unwrap();
            })*
        }
    };
}

// The `observer` subcommand needs a second process, which cannot share the in-memory backend.
verbs! { memory, Memory: cycle candidate herd idle shards }
#[cfg(feature = "etcd")]
verbs! { etcd, Etcd: cycle candidate observer herd idle shards }
#[cfg(feature = "zk")]
verbs! { zk, Zk: cycle candidate observer herd idle shards }
#[cfg(feature = "kubernetes")]
verbs! { kubernetes, Kubernetes: candidate observer shards }
#[cfg(feature = "postgres")]
verbs! { postgres, Postgres: shards }
#[cfg(feature = "redis")]
verbs! { redis, Redis: candidate observer shards }
#[cfg(feature = "s3")]
verbs! { s3, S3: candidate }
#[cfg(feature = "raft")]
verbs! { raft, Raft: candidate }
#[cfg(feature = "paxos")]
verbs! { paxos, Paxos: candidate shards }

/// Runs three Raft members as separate processes, and tests observer notices, `cycle` on one member, a crash
/// and a restart.
#[cfg(feature = "raft")]
#[tokio::test(flavor = "multi_thread")]
async fn a_group_of_drivers() -> Result<()> {
    let environment = environment(Backend::Raft, 3).await;
    let mut members = (0..3)
        .map(|i| start(&environment, "candidate", i, &["--observers", "2"]))
        .collect::<Result<Vec<_>>>()?;
    for member in &mut members {
        member.event("ready").await?;
    }
    members[0].send("campaign a")?;
    let first = members[0].event("leader").await?;
    // Skip the leader, whose notice may have come before the `leader` event and been consumed.
    for member in &mut members[1..] {
        assert_eq!(member.event("notice").await?["val"], "a");
    }
    members[1].send("cycle 4 3 0.5")?;
    check_cycles(&members[1].event("result").await?, 4);
    members[1].send("flushes")?;
    assert!(number(&members[1].event("flushes").await?, "count") > 0);
    members[1].send("campaign b")?;
    tokio::time::sleep(Duration::from_millis(200)).await;
    members[0].kill()?;
    let second = members[1].event("leader").await?;
    assert_safe!(number(&second, "token") > number(&first, "token"));
    // Restart the same member on the same data directory.
    members[0] = start(&environment, "candidate", 0, &["--observers", "2"])?;
    assert_eq!(members[0].event("notice").await?["val"], "b");
    Ok(())
}

#[cfg(feature = "raft")]
#[tokio::test(flavor = "multi_thread")]
async fn shards_are_lost_before_they_are_taken_after_a_join_and_at_quit() -> Result<()> {
    let environment = environment(Backend::Raft, 1).await;
    let mut stays = start(&environment, "shards", 0, &["--elections", "4"])?;
    by_shard(&mut stays, "leader", 4).await?;
    // Without a data directory, the second driver is a client of the Raft group instead of a member.
    let mut client = arguments(&environment, "shards", 1, &["--elections", "4"])?;
    let data = client.iter().position(|arg| arg == "--data-dir").context("no data directory")?;
    client.drain(data..data + 2);
    let mut visits = Driver::start(environment.driver(), &client)?;
    let hands_over = async |from: &mut Driver, to: &mut Driver| {
        let (lost, taken) = (by_shard(from, "lost", 2).await?, by_shard(to, "leader", 2).await?);
        for (shard, lost) in &lost {
            assert!(lost["reason"] == "Closed", "TIMING: {lost}");
            let taken =
                taken.get(shard).with_context(|| format!("TIMING: other shards have moved: {taken:?}"))?;
            for field in ["t", "token"] {
                assert!(number(lost, field) < number(taken, field), "{lost} {taken}");
            }
        }
        anyhow::Ok(())
    };
    hands_over(&mut stays, &mut visits).await?;
    visits.send("quit")?;
    hands_over(&mut visits, &mut stays).await?;
    visits.end().await?;
    stays.quit().await
}

#[tokio::test]
async fn an_invalid_command_line_yields_an_error_event() -> Result<()> {
    let driver = env!("CARGO_BIN_EXE_driver").as_ref();
    let args = "raft cycle --endpoints 127.0.0.1:1 --election e --data-dir d".split(' ').map(str::to_owned);
    let mut worker = Driver::start(driver, &args.collect::<Vec<_>>())?;
    let refusal = worker.event("error").await?;
    assert!(refusal["err"].as_str().is_some_and(|text| text.contains("`candidate` only")), "{refusal}");
    Ok(())
}
