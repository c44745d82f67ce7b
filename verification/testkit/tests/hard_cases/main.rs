//! Named fault scenarios that election libraries often get wrong, each repeated on three servers in network namespaces.
//!
//! A client that trusts a single server's response fails these tests, as the mutants `zk-pings-trusted` and
//! `etcd-keep-alive-trusted` do. `servers/recorded_histories.rs` checks histories that were recorded with
//! those mutants.
//!
//! `HARD_TRIALS=50 cargo xtask test hard-cases` runs 50 trials of each scenario, instead of one. A trial
//! whose fault did not take effect is repeated. A test fails if the number of such trials exceeds the number
//! of requested trials.
#![forbid(unsafe_code)]

mod deposed_server;
#[path = "../support/mod.rs"]
mod support;

use std::env;

use anyhow::{Context, Result};
use testkit::{Backend, cluster::Settings};

/// The default number of trials.
const TRIALS: usize = 1;

fn trials() -> Result<usize> {
    env::var("HARD_TRIALS").map_or(Ok(TRIALS), |count| count.parse().context("HARD_TRIALS"))
}

/// A restarted member does not know when it last heard from the Raft leader, so it might vote for another too soon.
#[tokio::test(flavor = "multi_thread")]
async fn a_raft_voter_restarted_within_the_vote_lease() -> Result<()> {
    hard(Backend::Raft, &["restart-voter"], steadfast).await
}

async fn hard(backend: Backend, faults: &[&str], adapt: fn(Settings) -> Settings) -> Result<()> {
    support::run(backend, faults, trials()?, None, adapt).await.map(drop)
}

/// Leaders never resign, so that the fault cannot miss them.
fn steadfast(settings: Settings) -> Settings {
    Settings { steadfast: true, ..settings }
}

/// Leaders send only renewals. A failed checkpoint save would make a leader switch to another server, so the
/// test would not notice a leader that trusts renewals from a partitioned server.
fn quiet(settings: Settings) -> Settings {
    Settings { quiet: true, ..steadfast(settings) }
}

/// Leaders resign every few seconds, for faults that hit a waiting candidate and need it to become leader.
fn in_turn(settings: Settings) -> Settings {
    settings
}

/// Generates a module for each scenario, with one test for each backend to which the scenario applies.
macro_rules! cases {
    ($($(#[doc = $about:expr])* $name:ident: $faults:expr, $leaders:ident $(, on $backends:tt)?;)*) => {$(
        $(#[doc = $about])*
        mod $name {
            use super::*;

            cases!(@tests $faults, $leaders, $($backends)?);
        }
    )*};
    (@tests $faults:expr, $leaders:ident,) => {
        cases!(@tests $faults, $leaders, [
            etcd = Etcd, zookeeper = Zk, raft = Raft, postgres = Postgres, kubernetes = Kubernetes, redis = Redis
        ]);
    };
    (@tests $faults:expr, $leaders:ident, [$($test:ident = $backend:ident),*]) => {$(
        #[tokio::test(flavor = "multi_thread")]
        async fn $test() -> Result<()> {
            hard(Backend::$backend, &$faults, $leaders).await
        }
    )*};
}

cases! {
    /// The leader's server is partitioned from the other servers, but still responds to the leader's keep-alives
    /// and pings.
    server_cut_off: ["cut-leaders-server"], quiet,
        on [etcd = Etcd, zookeeper = Zk, raft = Raft, postgres = Postgres, kubernetes = Kubernetes];
    /// The servers' consensus leader is paused and replaced. It then resumes, and still believes that it leads.
    leading_server_paused: ["pause-server-leader"], steadfast, on [etcd = Etcd, zookeeper = Zk, raft = Raft];
    /// A standby is promoted, while the old primary keeps running.
    standby_promoted: ["failover"], steadfast, on [postgres = Postgres];
    /// The leader's process is paused with SIGSTOP for longer than its session's TTL.
    leader_paused: ["pause-leader"], steadfast;
    /// The leader's machine is suspended: its deadline approaches, but its timers stand still.
    leader_suspended: ["suspend"], in_turn;
    /// The leader's clocks run too fast, or as slowly as its drift bound allows.
    clock_rates: ["clock-fast", "clock-slow"], in_turn;
    /// The leader's wall clock is stepped an hour forward and back.
    wall_clock_steps: ["clock-step"], in_turn;
    /// Two servers are partitioned from each other, but both can reach the third.
    bridge: ["bridge"], steadfast,
        on [etcd = Etcd, zookeeper = Zk, raft = Raft, postgres = Postgres, kubernetes = Kubernetes];
    /// A waiting candidate's session is ended: it must not lead when its turn comes.
    waiter_whose_session_ended: ["end-waiter"], in_turn;
    /// An administrator deletes the leader's record.
    record_deleted: ["delete-leader"], steadfast;
}
