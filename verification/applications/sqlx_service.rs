//! A service on sqlx 0.8, whose leader writes under the fence. See `docs/guide/postgres-client.md`.

mod adapter;

use std::time::Duration;

use anyhow::Context;
use election::postgres::{Config, RecordFence};
use election::{Coordinator, LeadershipHandle};
use sqlx::{Executor, PgPool};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let pool = PgPool::connect(&std::env::args().nth(1).context("missing URL")?).await?;

    let mut config = Config::default().with_client(adapter::Sqlx(pool.clone()));
    config.create = true; // creates the schema `election` if it is missing
    let coordinator = Coordinator::connect(config).await?;
    let worker = coordinator.spawn("report", move |leadership| report(pool.clone(), leadership))?;
    worker.stopping_on_signal().await; // or pass it to your server's graceful shutdown
    worker.shutdown().await?;
    if let Err(error) = coordinator.close().await {
        eprintln!("warning: {error}"); // harmless: the session expires by itself
    }
    Ok(())
}

/// Runs each time this process is elected.
async fn report(pool: PgPool, leadership: LeadershipHandle) -> anyhow::Result<()> {
    let fence = RecordFence::new(&leadership)?;
    loop {
        leadership.restart_watchdog(Duration::from_secs(30)); // a leader that hangs for 30 s is replaced
        let mut transaction = pool.begin().await?;
        transaction.execute(fence.sql()).await?; // fails if this process no longer leads
        transaction.commit().await?; // put your writes before the commit
        println!("leading with token {}", leadership.token());
        leadership.sleep(Duration::from_secs(1)).await?; // fails when the work has to stop
    }
}
