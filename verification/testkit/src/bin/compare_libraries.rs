//! Compares election libraries under the same faults: see [`testkit::comparison`].
#![forbid(unsafe_code)]

use std::process::ExitCode;

use clap::Parser;
use testkit::comparison;

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> ExitCode {
    match comparison::run(&comparison::Args::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
