//! The laws on an embedded Raft group of three processes, with TLS between them and for their clients.
//!
//! `RAFT_MEMBERS=5 cargo test -p testkit --test conformance --test clusters raft` runs all of them on a larger one;
//! `clusters/raft_five.rs` runs those about faults.

use election_conformance::{Fixture, Needs, conformance_tests};
use testkit::conformance::raft;

async fn group(needs: Needs) -> Option<impl Fixture> {
    raft::clients(raft::members(), needs, env!("CARGO_BIN_EXE_testkit-raft-node")).await
}

conformance_tests!(group);
