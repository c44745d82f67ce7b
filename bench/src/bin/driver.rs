//! `driver BACKEND VERB …`: runs one process of a backend under the control of another program. See [`bench::driver`].
//! Logs go to standard error, filtered by `RUST_LOG` (errors only by default).

use std::io::{IsTerminal, stderr};
use std::process::ExitCode;

use bench::driver::{Args, run};
use clap::Parser;
use tracing_subscriber::EnvFilter;

#[tokio::main]
async fn main() -> ExitCode {
    bench::driver_process::bind_to_parent();
    let filter = EnvFilter::from_default_env();
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(stderr);
    log.with_ansi(stderr().is_terminal()).init();
    run(Args::parse()).await
}
