//! Deterministic simulation of the embedded Raft group: `cargo xtask sim`; never published.
//!
//! Members, clients and observers run their real code, each in a runtime of its own, on one thread; their machines, disks,
//! clocks and network are simulated. A run is a function of its seed. [`runner`] starts many of them.

pub mod args;
mod clock;
mod journal;
mod machine;
mod net;
mod outcome;
mod plan;
mod roles;
pub mod runner;
mod sink;
mod world;

pub use outcome::Outcome;
pub use world::steps;

/// The run of a seed, in this process; with `loud`, it is told as it happens.
#[must_use]
pub fn run(seed: u64, loud: bool) -> Outcome {
    world::World::new(seed, loud).run()
}
