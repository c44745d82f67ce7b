//! Runs one export, while at most two other processes run theirs. See `docs/guide/at-most-three.md`.

use std::time::Duration;

use anyhow::Context;
use election::LeadershipHandle;
use election::shards::ShardGroup;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let url = std::env::args().nth(1).context("usage: at_most_three URL")?;

    let coordinator = election::connect(&url).await?;
    // Each of the three shards is a permit. A process takes at most one, as soon as one is free.
    let permits = ShardGroup::new(&coordinator, "exports", 3)?;
    let permits = permits.limit(1).settling_time(Duration::ZERO);

    let (is_done, mut done) = tokio::sync::watch::channel(false);
    let work = move |permit, leadership: LeadershipHandle| {
        let is_done = is_done.clone();
        async move {
            // Export only once: the process may get another permit while it is shutting down.
            if !*is_done.borrow() {
                export(permit, &leadership).await?;
                is_done.send(true)?; // stops the worker, which releases the permit
            }
            leadership.cancelled().await; // returning earlier would restart the work
            anyhow::Ok(())
        }
    };
    permits.stop_on(async move { done.changed().await }).spawn(work)?.join().await?;
    if let Err(error) = coordinator.close().await {
        eprintln!("warning: {error}"); // harmless: the session expires by itself
    }
    Ok(())
}

/// Runs the export. If the permit is lost, this future is dropped.
async fn export(permit: u32, leadership: &LeadershipHandle) -> anyhow::Result<()> {
    println!("permit {permit}: exporting");
    for _table in ["customers", "invoices"] {
        leadership.restart_watchdog(Duration::from_secs(30));
        tokio::time::sleep(Duration::from_secs(1)).await; // export the table here
    }
    println!("permit {permit}: done");
    Ok(())
}
