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
use testkit::{Backend, cluster::Settings, faults};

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
    if faults.iter().any(|name| faults::find(name).is_ok_and(|kind| !kind.applies_to(backend))) {
        println!("{faults:?} makes no sense on {backend}");
        return Ok(());
    }
    support::run(backend, faults, trials()?, None, adapt).await.map(drop)
}

/// PostgreSQL's standbys do not replace a paused primary. It goes on as if it still led after one of them is promoted.
fn on_postgres(fault: &str) -> &str {
    if fault == "pause-server-leader" { "failover" } else { fault }
}

/// Leaders never resign, so that the fault cannot miss them.
fn steadfast(settings: Settings) -> Settings {
    Settings { steadfast: true, ..settings }
}

/// Leaders only renew. A save that fails would move them to another server, and so hide a renewal that proves nothing.
fn quiet(settings: Settings) -> Settings {
    Settings { quiet: true, ..steadfast(settings) }
}

/// Leaders resign every few seconds, for faults that hit a waiting candidate and need it to become leader.
fn in_turn(settings: Settings) -> Settings {
    settings
}

macro_rules! cases {
    ($($(#[doc = $about:expr])* $name:ident: $faults:expr, $leaders:ident;)*) => {$(
        $(#[doc = $about])*
        mod $name {
            use super::*;

            #[tokio::test(flavor = "multi_thread")]
            async fn etcd() -> Result<()> {
                hard(Backend::Etcd, &$faults, $leaders).await
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn zookeeper() -> Result<()> {
                hard(Backend::Zk, &$faults, $leaders).await
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn raft() -> Result<()> {
                hard(Backend::Raft, &$faults, $leaders).await
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn postgres() -> Result<()> {
                hard(Backend::Postgres, &$faults.map(on_postgres), $leaders).await
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn kubernetes() -> Result<()> {
                hard(Backend::Kubernetes, &$faults, $leaders).await
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn redis() -> Result<()> {
                hard(Backend::Redis, &$faults, $leaders).await
            }
        }
    )*};
}

cases! {
    /// The leader's link to its server is up, and that server is cut off from the others: it answers keep-alives and
    /// pings as if nothing had happened.
    server_cut_off: ["cut-leaders-server"], quiet;
    /// The server that leads the others is paused, deposed meanwhile, and goes on as if it still led.
    leading_server_paused: ["pause-server-leader"], steadfast;
    /// SIGSTOP of the worker that leads, for longer than its session lasts.
    leader_paused: ["pause-leader"], steadfast;
    /// The leader's machine is suspended: its deadline approaches, but its timers stand still.
    leader_suspended: ["suspend"], in_turn;
    /// The leader's clocks run too fast, or as slowly as its drift bound allows.
    clock_rates: ["clock-fast", "clock-slow"], in_turn;
    /// The leader's wall clock is stepped an hour forward and back.
    wall_clock_steps: ["clock-step"], in_turn;
    /// Two servers do not see each other, and both see the third.
    bridge: ["bridge"], steadfast;
    /// A waiting candidate's session is ended: it must not lead when its turn comes.
    waiter_whose_session_ended: ["end-waiter"], in_turn;
    /// An administrator deletes the leader's record.
    record_deleted: ["delete-leader"], steadfast;
}
