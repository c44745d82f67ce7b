//! Tests the Raft backend against real members, each in its own process. Tests that take measurements or
//! saturate the machine are separate binaries: `failover`, `flood`, `many_elections` and `many_sessions`.
#![cfg(target_os = "linux")]

mod bad_links;
mod bad_peers;
mod certificate_rotation;
mod checkpoints;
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

/// The entry point of [`common::worker::Worker`] processes.
#[tokio::test]
#[ignore = "the entry point of a child process"]
async fn a_worker() {
    common::worker::work().await;
}
