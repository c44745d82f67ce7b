//! A worker that owns its share of twelve shards. See `docs/guide/shards.md`.

use std::time::Duration;

use anyhow::Context;
use election::{LeadershipHandle, shards::ShardGroup};
use tracing_subscriber::{filter::Targets, prelude::*};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    // The Raft dependency is verbose, so log only errors from other crates.
    let filter: Targets = "error,election=warn".parse()?;
    tracing_subscriber::fmt().with_writer(std::io::stderr).finish().with(filter).init();
    let url = std::env::args().nth(1).context("usage: sharded_worker URL")?;

    let coordinator = election::connect(&url).await?;
    let group = ShardGroup::new(&coordinator, "billing", 12)?;
    let worker = group.spawn(work)?;
    worker.stopping_on_signal().await; // Ctrl-C, SIGTERM or a fatal error
    worker.shutdown().await?;
    if let Err(error) = coordinator.close().await {
        eprintln!("warning: {error}"); // harmless: the session expires by itself
    }
    Ok(())
}

/// Runs in a separate task for each shard that this process owns.
async fn work(shard: u32, leadership: LeadershipHandle) -> anyhow::Result<()> {
    leadership.restart_watchdog(Duration::from_secs(30));
    // Open the shard's resources here. If the shard is lost, this future is dropped.
    let outcome = run_batches(shard, &leadership).await;
    // Close the resources here, even after an error. The next owner waits until this function returns.
    println!("shard {shard}: cleaned up");
    outcome
}

async fn run_batches(shard: u32, leadership: &LeadershipHandle) -> anyhow::Result<()> {
    let saved = leadership.load_checkpoint().await?.value; // empty at first
    let mut batch: u64 = if saved.is_empty() { 0 } else { str::from_utf8(&saved)?.parse()? };
    println!("shard {shard}: starting at batch {batch}");
    while leadership.check().is_ok() {
        leadership.restart_watchdog(Duration::from_secs(30));
        // Process this batch here. The next owner repeats it if the save is missing, so send an idempotency key
        // that names the group, the shard and the batch.
        batch += 1;
        leadership.save_checkpoint(batch.to_string()).await?;
        leadership.sleep(Duration::from_secs(1)).await.ok(); // ends early if the shard has to move
    }
    println!("shard {shard}: stopping before batch {batch}");
    Ok(())
}
