//! Tests processes on one host that use two separate clusters of the same backend, whose session ids may
//! collide.

use election_conformance::{Fixture, Needs, restart};
use testkit::conformance::{etcd, postgres, raft, zk};

async fn restart_beside<F: Fixture>(start: impl AsyncFn(Needs) -> F) {
    let (own, other) = tokio::join!(start(Needs::Own), start(Needs::Shared));
    restart::with_a_bystander_in(&own, &other).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_ends_no_session_in_another_service() {
    restart_beside(etcd::single).await;
    restart_beside(zk::oldest).await;
    restart_beside(postgres::direct).await;
    restart_beside(async |needs| raft::paxos_clients(needs, env!("CARGO_BIN_EXE_testkit-paxos-node")).await)
        .await;
}
