//! The soak test's binary, which `cargo xtask soak` builds and runs. See [`bench::soak`].

use std::process::ExitCode;

use bench::soak::{Args, run};
use clap::Parser;
use peak_alloc::PeakAlloc;

#[global_allocator]
static HEAP: PeakAlloc = bench::footprint::HEAP;

#[tokio::main]
async fn main() -> ExitCode {
    let args = Args::parse();
    // Cargo builds `driver` into the same directory as this program.
    let driver = std::env::current_exe().map(|program| program.with_file_name("driver")).unwrap_or_default();
    match run(&args, &driver).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("verdict: {error:#}");
            ExitCode::FAILURE
        }
    }
}
