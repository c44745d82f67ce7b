//! Deterministic simulation of embedded Raft and Paxos groups: `cargo xtask sim`. Never published.
//!
//! Members, clients and observers run the production code, each in its own runtime, all on one thread. Their machines,
//! disks, clocks and network are simulated. A run is a function of its seed; [`runner`] starts many runs.
//!
//! The production code is built as it ships. The simulation reaches it in three ways:
//!
//! | file | replaces or reads |
//! | --- | --- |
//! | `host.rs` | threads, network and data directories, through [`election_embedded::host::Host`] |
//! | `preload.c` | the suspend-aware clock, the wall clock and the system's randomness, in front of libc |
//! | `subscriber.rs` | the members' `tracing` events whose names begin with `raft.` or `paxos.` |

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
#[must_use]
pub fn run(backend: Backend, seed: u64, verbose: bool) -> Outcome {
    election_embedded::host::set_host(&host::SimulatedHost);
    subscriber::install(verbose);
    world::World::new(backend, seed, verbose).run()
}
