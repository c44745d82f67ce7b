//! The backend on real members, each a process of its own. What loads the whole machine is a program by itself, beside
//! this one: `burst`, `failover`, `flood` and `many`.

mod bad_peers;
mod certificate_rotation;
mod cli;
mod clients;
#[path = "../common/mod.rs"]
mod common;
mod deploy;
mod member_identity;
mod membership;
#[cfg(feature = "prometheus")]
mod metrics;
mod readme;
mod recovery;
mod sizing;
mod startup;
mod tls;

/// The job of the processes that the tests start.
#[test]
fn a_worker() {
    common::worker::work();
}
