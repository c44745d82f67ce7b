//! [`Args`]: the command-line arguments of `cargo xtask sim`.

use clap::Parser;

use crate::Backend;

/// Simulate a Raft or Paxos group with its clients, network, disks and clocks, inject faults, and check the
/// guarantees.
///
/// Runs are deterministic: the same seed produces the same output, byte for byte. Each run has four simulated
/// seconds of faults, followed by recovery.
///
/// Network faults are delays, packet loss (with retransmission, as in TCP), responses that arrive late and
/// then stop, and one-way or two-way partitions of a member from all machines or only from its peers. Machine
/// faults are power loss (also during a write), SIGKILL, SIGSTOP, suspend, graceful restarts, slow and full
/// disks, and clock drift up to the allowed bound. An administrator also adds, replaces and removes members,
/// ends the leader's session, and deletes its record. A removed member returns with its old id and an empty
/// disk, and must be refused.
///
/// Each run checks the safety laws S1 to S6 and the liveness laws L1 to L5 of docs/safety.md. Every member
/// must apply the same entry at each index and reach the same state, and no applied entry may be undone. A
/// member must not serve under another member's leadership, or vote right after a restart. Every member must
/// be able to restart from its disk, and may stop only if that disk fails or the member was removed. No
/// member id may be reused. The fence must reject lower tokens, and no others.
///
/// Paxos has no disks and no membership changes. Its additional faults are killed majorities, rolling
/// restarts, wall-clock steps, and partitions that outlast the wait before a bootstrap. Its members must
/// choose the same batch at each index. They must bootstrap a new group in time, but never with a majority
/// that can still vote in the old group.
#[derive(Clone, Debug, Parser)]
#[command(name = "cargo xtask sim", after_help = EXAMPLES, max_term_width = 100)]
pub struct Args {
    /// The consensus protocol to simulate
    #[arg(long, value_name = "NAME", default_value = "raft")]
    pub backend: Backend,
    /// The number of seeds to run
    #[arg(long, value_name = "N", default_value_t = 500, conflicts_with = "seed")]
    pub seeds: u64,
    /// The first seed
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    pub first: u64,
    /// The number of seeds to run in parallel [default: the number of CPUs]
    #[arg(long, value_name = "N")]
    pub jobs: Option<usize>,
    /// Run only this seed, and print its events
    #[arg(long, value_name = "SEED")]
    pub seed: Option<u64>,
    /// Continue after a violation, to count the failing seeds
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
  0  no violation was found
  1  a violation was found: its seed and the command that replays it are printed
  2  the command line is invalid
  3  no violation, but too many seeds tested nothing, or no seed exercised some fault or law
  4  a run crashed or could not be started";
