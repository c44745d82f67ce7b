//! What a held election costs in memory, and that rounds of elections leave nothing behind: a bound, no timing.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bench::environment::{AT_A_TIME, Environment, Setting, is_here};
use bench::footprint::{Footprint, Load, Rounds, Sessions};
use election::{Candidate, Coordinator, Leadership};
use futures::{StreamExt, TryStreamExt, stream};
use peak_alloc::PeakAlloc;
use testkit::Backend;
use tokio::runtime::Runtime;

#[global_allocator]
static HEAP: PeakAlloc = bench::footprint::HEAP;

/// The heap is the process's: one test at a time.
static ALONE: Mutex<()> = Mutex::new(());

fn check(backend: Backend) {
    if !is_here(backend) {
        return;
    }
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    Runtime::new().unwrap().block_on(async {
        let environment =
            Environment::start(Setting::new(backend, 1), env!("CARGO_BIN_EXE_driver").as_ref()).await;
        let environment = environment.unwrap().patient();
        let load = Load { elections: 400, waiters: 40, observers: 40, at_a_time: AT_A_TIME };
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
fn raft_holds_elections_in_two_kibibytes_each_and_leaks_nothing() {
    check(Backend::Raft);
}

/// Holds so many at once, and gives them back: few at a time, as connections keep room for the most requests at once.
async fn hold(coordinator: &dyn Coordinator, elections: usize) {
    let win = async |i| {
        coordinator.elector(&format!("held-{i}"))?.campaign(Candidate::new("leader").unwrap()).await
    };
    let held: Vec<_> = stream::iter(0..elections).map(win).buffer_unordered(16).try_collect().await.unwrap();
    // Each of them is watched by then.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let given_back = stream::iter(held).map(Leadership::resign).buffer_unordered(16);
    given_back.try_collect::<()>().await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
}

#[test]
fn etcd_keeps_no_room_for_elections_that_were_held() {
    if !is_here(Backend::Etcd) {
        return;
    }
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    Runtime::new().unwrap().block_on(async {
        let environment =
            Environment::start(Setting::new(Backend::Etcd, 1), env!("CARGO_BIN_EXE_driver").as_ref()).await;
        let environment = environment.unwrap().patient();
        let coordinator = environment.home().await.unwrap();
        hold(&*coordinator, 500).await;
        let before = Footprint::now().unwrap().heap;
        hold(&*coordinator, 5000).await;
        let kept = (Footprint::now().unwrap().heap - before) / 5000;
        // A hash map of the watches alone would keep 170.
        assert!(kept < 100, "{kept} B for each election that was held");
    });
}

#[test]
fn a_check_allocates_nothing() {
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    // On one thread: nobody renews anything meanwhile.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let leadership = runtime.block_on(async {
        let environment =
            Environment::start(Setting::new(Backend::Memory, 1), env!("CARGO_BIN_EXE_driver").as_ref()).await;
        let elector = environment.unwrap().home().await.unwrap().elector("check").unwrap();
        elector.campaign(Candidate::new("leader").unwrap()).await.unwrap()
    });
    // The thread that runs the tests may need something now and then.
    let is_free = (0..100).any(|_| {
        HEAP.reset_peak_usage();
        let before = HEAP.current_usage();
        assert!((0..100).all(|_| leadership.check().is_ok()));
        HEAP.peak_usage() == before
    });
    assert!(is_free, "each time something was allocated");
}
