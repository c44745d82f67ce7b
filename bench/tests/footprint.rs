//! Checks the memory used per held election, and that repeated rounds of elections leak nothing. These tests
//! do not measure time.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bench::environment::{CONCURRENCY, Environment, Setting};
use bench::footprint::{Footprint, Load, Rounds, Sessions};
use election::{Candidate, Coordinator, Leadership};
use futures::{StreamExt, TryStreamExt, stream};
use peak_alloc::PeakAlloc;
use testkit::Backend;
use tokio::runtime::Runtime;

#[global_allocator]
static HEAP: PeakAlloc = bench::footprint::HEAP;

/// The heap counter is global, so the tests run one at a time.
static ALONE: Mutex<()> = Mutex::new(());

fn check(backend: Backend) {
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    Runtime::new().unwrap().block_on(async {
        let setting = Setting::new(backend, 1).with_long_ttl();
        let environment = Environment::start(setting, env!("CARGO_BIN_EXE_driver").as_ref()).await.unwrap();
        let load = Load { elections: 400, waiters: 40, observers: 40, concurrency: CONCURRENCY };
        let sessions = Sessions::new(&environment, load).await.unwrap();
        let mut rounds = Rounds::default();
        while rounds.is_too_short() {
            rounds.add(sessions.round(&environment, load).await.unwrap());
        }
        println!("{}:\n{}", backend, rounds.summary());
        rounds.verdict(backend).unwrap();
    });
}

#[test]
fn etcd_holds_elections_in_two_kibibytes_each_and_leaks_nothing() {
    check(Backend::Etcd);
}

#[test]
fn zk_holds_elections_in_two_kibibytes_each_and_leaks_nothing() {
    check(Backend::Zk);
}

#[test]
fn postgres_holds_elections_in_two_kibibytes_each_and_leaks_nothing() {
    check(Backend::Postgres);
}

#[test]
fn raft_holds_elections_in_two_kibibytes_each_and_leaks_nothing() {
    check(Backend::Raft);
}

/// Wins the elections, and then resigns them. Concurrency is low, because connections keep the buffers that
/// they allocated for their peak load.
async fn hold(coordinator: &Coordinator, elections: usize) {
    let win = async |i| {
        coordinator.elector(&format!("held-{i}"))?.campaign(Candidate::new("leader").unwrap()).await
    };
    let held: Vec<_> = stream::iter(0..elections).map(win).buffer_unordered(16).try_collect().await.unwrap();
    // Wait until every record has its watch.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let given_back = stream::iter(held).map(Leadership::resign).buffer_unordered(16);
    given_back.try_collect::<()>().await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
}

/// Does not apply to ZooKeeper, whose client keeps its watch tables at their peak size.
fn check_after_a_peak(backend: Backend) {
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    Runtime::new().unwrap().block_on(async {
        let setting = Setting::new(backend, 1).with_long_ttl();
        let environment = Environment::start(setting, env!("CARGO_BIN_EXE_driver").as_ref()).await.unwrap();
        let coordinator = environment.local().await.unwrap();
        hold(&coordinator, 500).await;
        let before = Footprint::now().unwrap().heap;
        hold(&coordinator, 5000).await;
        let kept = (Footprint::now().unwrap().heap - before) / 5000;
        // Keeping the watches in a hash map, which never shrinks, would alone cost 170 bytes per election.
        assert!(kept < 100, "{kept} B for each election that was held");
    });
}

#[test]
fn etcd_frees_the_memory_of_resigned_elections() {
    check_after_a_peak(Backend::Etcd);
}

#[test]
fn postgres_frees_the_memory_of_resigned_elections() {
    check_after_a_peak(Backend::Postgres);
}

#[test]
fn a_check_allocates_nothing() {
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    // A single-threaded runtime, so that no renewal runs during the measurement.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let leadership = runtime.block_on(async {
        let environment =
            Environment::start(Setting::new(Backend::Memory, 1), env!("CARGO_BIN_EXE_driver").as_ref()).await;
        let elector = environment.unwrap().local().await.unwrap().elector("check").unwrap();
        elector.campaign(Candidate::new("leader").unwrap()).await.unwrap()
    });
    // Retry, because the test harness's thread allocates occasionally.
    let is_free = (0..100).any(|_| {
        HEAP.reset_peak_usage();
        let before = HEAP.current_usage();
        assert!((0..100).all(|_| leadership.check().is_ok()));
        HEAP.peak_usage() == before
    });
    assert!(is_free, "every attempt allocated");
}
