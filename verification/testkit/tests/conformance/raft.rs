//! The conformance tests on an embedded Raft group of three processes, with TLS for members and clients.
//!
//! `RAFT_MEMBERS=5 cargo test -p testkit --test conformance --test clusters raft` runs all of these tests on
//! a group of five. Without that variable, only the fault tests in `clusters/raft_five.rs` use five members.

use election_conformance::{Fixture, Needs, conformance_tests};
use testkit::conformance::raft;

async fn group(needs: Needs) -> impl Fixture {
    raft::clients(raft::members(), needs, env!("CARGO_BIN_EXE_testkit-raft-node")).await
}

conformance_tests!(group);
