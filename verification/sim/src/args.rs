//! [`Args`]: the command line.

use clap::Parser;

use crate::Backend;

/// Simulate a Raft or Paxos group by seed: members, clients, network, disks, clocks and faults, and check every law.
///
/// A run is a function of its seed: the same seed gives the same bytes. Each run is four simulated seconds of faults,
/// followed by recovery. The faults: delay; packet loss (the segment is retransmitted, as by TCP); one-way and two-way
/// partitions of a member from everyone or from its peers only; power loss, also in the middle of a write; SIGKILL,
/// SIGSTOP, suspend and graceful restarts; slow and full disks; clock drift up to the bound; responses that are late
/// and then stop; an administrator that adds, replaces and removes members and deletes the leader's record. A removed
/// member returns under its old id with an empty disk and must be refused.
///
/// The checks: S1 to S6 and L1 to L5 of docs/safety.md; every member applies the same entry at each index and has the
/// same state after it; no applied entry is ever undone; no member serves under another's leadership or votes right
/// after a restart; every member restarts from its disk, and stops only if that disk fails or the member was removed;
/// no id is reused; the fence refuses lower tokens and no others.
///
/// Paxos has no disks and no membership changes. Instead it gets killed majorities, rolling restarts, partitions that
/// outlast the silence before a founding, and steps of the wall clock. Its members must choose the same batch at each
/// index, and found a new group in time, but never with a majority that still has its seats.
#[derive(Clone, Debug, Parser)]
#[command(name = "cargo xtask sim", after_help = EXAMPLES, max_term_width = 100)]
pub struct Args {
    /// The engine to simulate
    #[arg(long, value_name = "NAME", default_value = "raft")]
    pub backend: Backend,
    /// The number of seeds to run
    #[arg(long, value_name = "N", default_value_t = 500, conflicts_with = "seed")]
    pub seeds: u64,
    /// The first seed
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    pub first: u64,
    /// How many seeds to run at a time [default: the number of processors]
    #[arg(long, value_name = "N")]
    pub jobs: Option<usize>,
    /// Run only this seed, and print its events
    #[arg(long, value_name = "SEED")]
    pub seed: Option<u64>,
    /// Continue after a violation, to count the seeds that have one
    #[arg(long)]
    pub keep_going: bool,
    /// Internal: run this seed in this process and print its outcome
    #[arg(long, hide = true, value_name = "SEED")]
    pub child: Option<u64>,
    /// Internal: also print the events
    #[arg(long, hide = true, requires = "child")]
    pub verbose: bool,
}

const EXAMPLES: &str = "\
Examples:
  cargo xtask sim                       500 seeds
  cargo xtask sim --seeds 10000         10000 seeds
  cargo xtask sim --backend paxos       500 seeds of Paxos
  cargo xtask sim --seed 42             replay one seed, event by event
  RUST_LOG=election_raft=debug,election_embedded=debug cargo xtask sim --seed 42
                                        the same, with the members' logs
Exit codes:
  0  no law was broken
  1  a law was broken: the seed, and the command that replays it, are printed
  2  the command line is invalid
  3  no law was broken, and too many seeds exercised nothing, or all seeds lacked a fault or a law
  4  a run crashed or could not be started";
