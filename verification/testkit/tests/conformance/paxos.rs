//! The conformance tests on an embedded Paxos group of three processes, with TLS for members and clients.

use election_conformance::{Fixture, Needs, conformance_tests};
use testkit::conformance::raft;

async fn group(needs: Needs) -> impl Fixture {
    raft::paxos_clients(needs, env!("CARGO_BIN_EXE_testkit-paxos-node")).await
}

conformance_tests!(group);
