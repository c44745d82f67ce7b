//! Tests the library in the child of a `fork`. This file has a single test, so that no other thread holds a
//! lock at the time of the fork.
#![cfg(unix)]
#![forbid(unsafe_code)]

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use election_conformance::assert_lost;
use election_core::memory::Service;
use election_core::{Candidate, Coordinator, ErrorKind, Leadership, Loss, Result};
use fork::{Fork, fork, waitpid};
use tokio::runtime::Builder;
use tokio::time::timeout;

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { timeout(Duration::from_secs(20), future).await.expect("it hangs") })
}

async fn win(coordinator: &Coordinator, election: &str) -> Result<Leadership> {
    coordinator.elector(election)?.campaign(Candidate::new("w-1")?).await
}

async fn in_child(inherited: &Coordinator, leadership: Leadership) {
    assert_lost(leadership.check(), Loss::Forked);
    assert_eq!(leadership.resign().await.unwrap_err().kind(), ErrorKind::NotLeader);
    let errors = [
        win(inherited, "other").await.unwrap_err(),
        inherited.elector("billing").unwrap().leader().await.unwrap_err(),
        inherited.candidates("billing").await.unwrap_err(),
        inherited.live_candidates("billing").await.unwrap_err(),
        inherited.close().await.unwrap_err(),
    ];
    for error in errors {
        assert_eq!((error.kind(), error.downcast_ref()), (ErrorKind::Closed, Some(&Loss::Forked)), "{error}");
    }
    let own = Coordinator::connect(Service::default()).await.unwrap();
    win(&own, "billing").await.unwrap().check().unwrap();
}

#[test]
fn a_child_does_not_inherit_the_leadership_and_can_connect_anew() {
    let service = Service::builder().ttl(Duration::from_secs(600)).build().unwrap();
    let coordinator = block_on(Coordinator::connect(service)).unwrap();
    let leadership = block_on(win(&coordinator, "billing")).unwrap();
    match fork().unwrap() {
        Fork::Child => {
            let passed = catch_unwind(AssertUnwindSafe(|| block_on(in_child(&coordinator, leadership))));
            std::process::exit(i32::from(passed.is_err()));
        }
        Fork::Parent(child) => {
            assert_eq!(
                waitpid(child).unwrap(),
                0,
                "SAFETY BROKEN: the child has failed: --nocapture shows why"
            );
            leadership.check().unwrap();
            block_on(leadership.resign()).unwrap();
        }
    }
}
