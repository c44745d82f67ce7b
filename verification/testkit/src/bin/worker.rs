//! The worker process of a test cluster: see [`testkit::worker`].
#![forbid(unsafe_code)]

use std::{
    io::{IsTerminal, stderr},
    process::ExitCode,
};

use clap::Parser;
use testkit::worker;

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> ExitCode {
    let filter = tracing_subscriber::EnvFilter::try_from_default_env().unwrap_or_else(|_| "warn".into());
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(stderr);
    log.with_ansi(stderr().is_terminal()).init();
    match worker::run(worker::Args::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("testkit-worker: {error:#}");
            ExitCode::FAILURE
        }
    }
}
