//! Support code for the benchmarks, and the `driver` binary, which lets other programs measure the backends.
//!
//! `bench/README.md` explains the commands and the method.
#![forbid(unsafe_code)]

pub mod baseline;
pub mod clock;
pub mod comparison;
pub mod driver;
pub mod driver_process;
pub mod environment;
pub mod failover;
#[cfg(feature = "footprint")]
pub mod footprint;
pub mod handover;
pub mod idle;
pub mod other_libraries;
pub mod scale;
#[cfg(feature = "footprint")]
pub mod soak;
pub mod throughput;

/// The reserved prefix of everything that the benchmarks create in a user's cluster.
const PREFIX: &str = "election-bench";

/// Returns whether criterion is measuring, as opposed to running each benchmark once as a test. Only
/// `cargo bench` passes `--bench`.
fn is_measuring() -> bool {
    std::env::args().any(|arg| arg == "--bench") && std::env::args().all(|arg| arg != "--test")
}

/// Runs a setup or a sample with a timeout, so that a benchmark cannot hang.
async fn bounded<T>(step: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    testkit::within("a step of the benchmark", std::time::Duration::from_secs(300), step).await?
}
