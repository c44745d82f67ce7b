//! Deterministic simulation of embedded Raft and Paxos groups, run by `cargo xtask sim`. This crate is not
//! published.
//!
//! Members, clients and observers run the production code. Each has its own runtime, and all runtimes share
//! one thread. Their machines, disks, clocks and network are simulated. A run depends only on its seed, and
//! [`runner`] starts many runs.
//!
//! The production code is compiled exactly as it ships. The simulation hooks into it in three places:
//!
//! | file | purpose |
//! | --- | --- |
//! | `host.rs` | replaces threads, the network and data directories, through [`election_embedded::host::Host`] |
//! | `preload.c` | overrides libc's suspend-aware clock, wall clock and randomness |
//! | `subscriber.rs` | reads the members' `tracing` events whose names begin with `raft.` or `paxos.` |

pub mod args;
mod clock;
mod group;
mod host;
mod journal;
mod machine;
mod net;
mod outcome;
mod paxos_checker;
mod raft_checker;
mod roles;
pub mod runner;
mod scenario;
mod shared;
mod sink;
mod subscriber;
mod world;

pub use outcome::Outcome;
pub use scenario::Backend;
pub use world::steps;

/// Runs one seed. With `verbose`, prints the events.
///
/// # Panics
/// If this process was not started by [`runner`], or has run a seed before.
pub fn run(backend: Backend, seed: u64, verbose: bool) -> Outcome {
    election_embedded::host::set_host(&host::SimulatedHost);
    subscriber::install(verbose);
    world::World::new(backend, seed, verbose).run()
}
