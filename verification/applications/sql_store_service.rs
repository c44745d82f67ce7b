//! A service that elects its leader in a SQL table. See `docs/guide/own-store.md`.

mod adapter;

use std::time::Duration;

use anyhow::Context;
use election::store::check;
use election::{Coordinator, LeadershipHandle};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    sqlx::any::install_default_drivers();
    let url = std::env::args().nth(1).context("missing URL")?;
    if std::env::args().any(|argument| argument == "setup") {
        adapter::create_table(&url).await?;
        return Ok(check(adapter::config(&url)).await?); // tests the adapter
    }

    let coordinator = Coordinator::connect(adapter::config(&url)).await?;
    let worker = coordinator.spawn("report", report)?;
    worker.stopping_on_signal().await; // or pass it to your server's graceful shutdown
    worker.shutdown().await?;
    if let Err(error) = coordinator.close().await {
        eprintln!("warning: {error}"); // harmless: the session expires by itself
    }
    Ok(())
}

/// Runs each time this process is elected.
async fn report(leadership: LeadershipHandle) -> anyhow::Result<()> {
    loop {
        leadership.restart_watchdog(Duration::from_secs(30));
        println!("leading with token {}", leadership.check()?);
        leadership.sleep(Duration::from_secs(1)).await?;
    }
}
