//! What the benches run on: every fault ends in a takeover, and what an embedded group does is counted.

use bench::environment::{Environment, Setting, is_here};
use bench::takeover::{Candidates, Fault};
use election::Candidate;
use testkit::Backend;

async fn start(setting: Setting) -> Environment {
    Environment::start(setting, env!("CARGO_BIN_EXE_driver").as_ref()).await.unwrap()
}

/// What waits for a session to expire takes half its TTL at least; what does not, less than that. A machine that stands still
/// for a moment makes one look like the other, but not three times.
async fn ends_in_a_takeover(environment: &Environment, fault: Fault) {
    let mut candidates = Candidates::start(environment, fault).await.unwrap();
    let mut times = Vec::new();
    while times.len() < 3 {
        let time = candidates.takeover(environment).await.unwrap();
        if (time > environment.ttl() / 2) == (fault != Fault::Exit) {
            return;
        }
        times.push(time);
    }
    panic!("{fault}: {times:?}");
}

/// On etcd, whose sessions are the shortest that a busy machine keeps alive.
#[tokio::test]
async fn every_fault_ends_in_a_takeover() {
    if !is_here(Backend::Etcd) {
        return;
    }
    let environment = start(Setting::new(Backend::Etcd, 1)).await;
    for fault in Fault::ALL {
        ends_in_a_takeover(&environment, fault).await;
    }
}

#[tokio::test]
async fn a_member_that_is_cut_off_is_taken_over() {
    let setting = Setting::new(Backend::Raft, 3);
    if let Some(apart) = setting.apart().filter(|_| is_here(Backend::Raft)) {
        ends_in_a_takeover(&start(apart).await, Fault::Cut).await;
    }
}

/// Of three members two have to flush an entry before it counts; the third may do so later, or several at once.
#[tokio::test]
async fn entries_and_flushes_of_an_embedded_group_are_counted() {
    if !is_here(Backend::Raft) {
        return;
    }
    let environment = start(Setting::new(Backend::Raft, 3)).await.patient();
    let elector = environment.home().await.unwrap().elector("counted").unwrap();
    let before = environment.counters().await.unwrap();
    for _ in 0..10 {
        let leadership = elector.campaign(Candidate::new("one").unwrap()).await.unwrap();
        leadership.resign().await.unwrap();
    }
    let done = environment.counters().await.unwrap() - before;
    assert!(done.requests.unwrap() >= 20.0, "{done:?}");
    assert!(done.fsyncs.unwrap() >= 40.0, "{done:?}");
}
