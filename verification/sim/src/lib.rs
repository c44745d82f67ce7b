//! Deterministic simulation of the embedded Raft group: `cargo xtask sim`. Never published.
//!
//! Members, clients and observers run the production code, each in its own runtime, all on one thread. Their machines,
//! disks, clocks and network are simulated. A run is a function of its seed; [`runner`] starts many runs.

pub mod args;
mod clock;
mod journal;
mod machine;
mod net;
mod outcome;
mod roles;
pub mod runner;
mod scenario;
mod shared;
mod sink;
mod world;

pub use outcome::Outcome;
pub use world::steps;

/// Runs one seed in this process, which must have been started by [`runner`]. With `verbose`, prints the events.
#[must_use]
pub fn run(seed: u64, verbose: bool) -> Outcome {
    world::World::new(seed, verbose).run()
}
