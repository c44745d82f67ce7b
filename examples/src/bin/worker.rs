//! A worker that does its work only while its process is the leader. See `docs/guide/backends.md`.

use std::time::Duration;

use election::LeadershipHandle;
use tracing_subscriber::{filter::Targets, prelude::*};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    // Log the progress of the election, but only errors from other crates.
    let filter: Targets = "error,election=info".parse()?;
    tracing_subscriber::fmt().with_writer(std::io::stderr).finish().with(filter).init();

    // Without a URL, embed a single-member Raft group. The port and the directory are fixed, so
    // that a second process on this machine joins the same election instead of leading its own.
    let url = std::env::args().nth(1).unwrap_or_else(|| {
        let data = std::env::temp_dir().join("election-example-worker");
        format!("raft://127.0.0.1:7100?node=1&data={}", data.display())
    });

    let coordinator = election::connect(&url).await?;
    let worker = coordinator.spawn("example-worker", work)?;
    worker.stopping_on_signal().await; // Ctrl-C, SIGTERM or a fatal error
    worker.shutdown().await?; // waits for `work` to return, then resigns
    if let Err(error) = coordinator.close().await {
        eprintln!("warning: {error}"); // harmless: the session expires by itself
    }
    Ok(())
}

/// Runs each time this process is elected.
async fn work(leadership: LeadershipHandle) -> anyhow::Result<()> {
    while let Ok(token) = leadership.check() {
        // If this iteration hangs for 30 seconds, another process becomes the leader.
        leadership.restart_watchdog(Duration::from_secs(30));
        // Do one unit of work here. The next leader may repeat it, so give it an idempotency key.
        println!("process {} is working with token {token}", std::process::id());
        leadership.sleep(Duration::from_secs(1)).await?; // fails when the work has to stop
    }
    Ok(())
}
