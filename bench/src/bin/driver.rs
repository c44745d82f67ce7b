//! `driver BACKEND VERB …`: one process of a backend, for any outside program. See [`bench::driver`]. What the backend logs
//! goes to standard error: errors, or what `RUST_LOG` says.

use std::io::{IsTerminal, stderr};
use std::process::ExitCode;

use bench::driver::{Args, run};
use clap::Parser;
use tracing_subscriber::EnvFilter;

#[tokio::main]
async fn main() -> ExitCode {
    bench::process::bind_to_parent();
    let filter = EnvFilter::from_default_env();
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(stderr);
    log.with_ansi(stderr().is_terminal()).init();
    run(Args::parse()).await
}
