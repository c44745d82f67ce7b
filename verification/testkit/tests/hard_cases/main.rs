//! The hard cases by name: a few faults, again and again, on three servers in namespaces of their own.
//!
//! Who trusts what a server says by itself fails here (`zk-pings-trusted` and `etcd-keep-alive-trusted` of
//! `cargo xtask zoo`): the histories are kept, and judged by `servers/kept.rs`.
//!
//! `HARD_TRIALS=50 cargo test -p testkit --test hard_cases -- --include-ignored` makes as many trials of each as you have
//! time for; without a number it is one. Those that are not ignored are in every run of `cargo xtask test --all`; of the
//! others the test `chaos` has a trial on one service at least. A trial that did not exercise its fault does not count, and is
//! made again; a test fails if more of them are missed than were asked for.
#![forbid(unsafe_code)]
#![cfg(all(feature = "etcd", feature = "zk", feature = "raft"))]

mod deposed_server;
#[path = "../support/mod.rs"]
mod support;

use std::env;

use anyhow::{Context, Result};
use testkit::{Backend, cluster::Settings};

/// How many trials there are, unless somebody has time for more.
const TRIALS: usize = 1;

fn trials() -> Result<usize> {
    env::var("HARD_TRIALS").map_or(Ok(TRIALS), |count| count.parse().context("HARD_TRIALS"))
}

/// A member that was restarted does not know how lately it heard the Raft leader.
#[tokio::test(flavor = "multi_thread")]
async fn a_raft_voter_restarted_within_the_vote_lease() -> Result<()> {
    hard(Backend::Raft, &["restart-voter"], steadfast).await
}

async fn hard(backend: Backend, faults: &[&str], adapt: fn(Settings) -> Settings) -> Result<()> {
    support::run(backend, faults, trials()?, None, adapt).await.map(drop)
}

/// Leaders that lead on until they lose it, so that no resignation forestalls the fault.
fn steadfast(settings: Settings) -> Settings {
    Settings { steadfast: true, ..settings }
}

/// Leaders that resign every few seconds, for faults of somebody who waits and is to lead with it.
fn in_turn(settings: Settings) -> Settings {
    settings
}

macro_rules! cases {
    ($($(#[doc = $about:expr])* $name:ident: $faults:expr, $leaders:ident $(, $long:meta)?;)*) => {$(
        $(#[doc = $about])*
        mod $name {
            use super::*;

            #[tokio::test(flavor = "multi_thread")]
            $(#[$long])?
            async fn etcd() -> Result<()> {
                hard(Backend::Etcd, &$faults, $leaders).await
            }

            #[tokio::test(flavor = "multi_thread")]
            $(#[$long])?
            async fn zookeeper() -> Result<()> {
                hard(Backend::Zk, &$faults, $leaders).await
            }

            #[tokio::test(flavor = "multi_thread")]
            $(#[$long])?
            async fn raft() -> Result<()> {
                hard(Backend::Raft, &$faults, $leaders).await
            }
        }
    )*};
}

cases! {
    /// The leader's link to its server is up, and that server is cut off from the others: it answers keep-alives and
    /// pings as if nothing had happened.
    server_cut_off: ["cut-leaders-server"], steadfast, ignore = "chaos has one";
    /// The server that leads the others is paused, deposed meanwhile, and goes on as if it still led.
    leading_server_paused: ["pause-server-leader"], steadfast, ignore = "chaos has one";
    /// SIGSTOP of the worker that leads, for longer than its session lasts.
    leader_paused: ["pause-leader"], steadfast, ignore = "chaos has one";
    /// Its machine sleeps: the deadline goes on, and its timers do not.
    leader_suspended: ["suspend"], in_turn, ignore = "chaos has one";
    /// Its clocks run too fast, or as slow as it allows for.
    clock_rates: ["clock-fast", "clock-slow"], in_turn, ignore = "chaos has one";
    /// Its wall clock is an hour off, and back again.
    wall_clock_steps: ["clock-step"], in_turn, ignore = "chaos has one";
    /// Two servers do not see each other, and both see the third.
    bridge: ["bridge"], steadfast, ignore = "chaos has one";
    /// The session of somebody who waits is ended: he must not lead when his turn comes.
    waiter_whose_session_ended: ["end-waiter"], in_turn, ignore = "chaos has one";
    /// An administrator deletes the leader's record.
    record_deleted: ["delete-leader"], steadfast, ignore = "chaos has one";
}
