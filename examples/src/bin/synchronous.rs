//! A leader whose work is ordinary blocking code. See `docs/guide/synchronous.md`.

use std::time::Duration;

use anyhow::Context;
use election::LeadershipHandle;
use tokio::runtime::{Handle, Runtime};
use tokio::task::spawn_blocking;

fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let url = std::env::args().nth(1).context("usage: synchronous URL")?;

    let runtime = Runtime::new()?;
    let on_a_thread = async |leadership| spawn_blocking(move || work(&leadership)).await?;
    let outcome = runtime.block_on(async {
        let coordinator = election::connect(&url).await?;
        let worker = coordinator.spawn("importer", on_a_thread)?;
        worker.stopping_on_signal().await; // Ctrl-C, SIGTERM or a fatal error
        worker.shutdown().await?;
        if let Err(error) = coordinator.close().await {
            eprintln!("warning: {error}"); // harmless: the session expires by itself
        }
        anyhow::Ok(())
    });
    runtime.shutdown_background(); // dropping the runtime would wait forever for hung work
    outcome
}

/// Runs each time this process is elected, and may block.
fn work(leadership: &LeadershipHandle) -> anyhow::Result<()> {
    while let Ok(token) = leadership.check() {
        leadership.restart_watchdog(Duration::from_secs(30));
        println!("importing a file with token {token}");
        std::thread::sleep(Duration::from_millis(500)); // import the file here, in one fenced transaction
        println!("imported");
        Handle::current().block_on(leadership.sleep(Duration::from_secs(1)))?;
    }
    Ok(())
}
