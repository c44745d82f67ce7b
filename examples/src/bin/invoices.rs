//! A leader on PostgreSQL that numbers invoices, in transactions that no other leader can overlap. See `docs/guide/postgres.md`.

use std::time::Duration;

use anyhow::Context;
use election::postgres::{Config, RecordFence};
use election::{Coordinator, LeadershipHandle};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let url = std::env::args().nth(1).context("usage: invoices URL")?;
    let database: tokio_postgres::Config = url.parse()?;
    let mut config: Config = url.parse()?;
    config.create = true; // creates the schema `election` if it is missing

    let coordinator = Coordinator::connect(config).await?;
    let worker = coordinator.spawn("invoices", move |leadership| work(database.clone(), leadership))?;
    worker.stopping_on_signal().await; // Ctrl-C, SIGTERM or a fatal error
    worker.shutdown().await?;
    if let Err(error) = coordinator.close().await {
        eprintln!("warning: {error}"); // harmless: the session expires by itself
    }
    Ok(())
}

const CREATE: &str = "CREATE TABLE IF NOT EXISTS invoices (number bigint PRIMARY KEY)";
const INSERT: &str =
    "INSERT INTO invoices SELECT coalesce(max(number), 0) + 1 FROM invoices RETURNING number";

/// Runs each time this process is elected.
async fn work(database: tokio_postgres::Config, leadership: LeadershipHandle) -> anyhow::Result<()> {
    leadership.restart_watchdog(Duration::from_secs(30)); // connecting can hang too
    let (mut database, connection) = database.connect(tokio_postgres::NoTls).await?;
    tokio::spawn(connection);
    database.batch_execute(CREATE).await?;

    let fence = RecordFence::new(&leadership)?;
    while leadership.check().is_ok() {
        leadership.restart_watchdog(Duration::from_secs(30));
        let transaction = database.transaction().await?;
        fence.lock(&transaction).await?; // fails if this process no longer leads
        let number: i64 = transaction.query_one(INSERT, &[]).await?.get(0);
        transaction.commit().await?;
        println!("wrote invoice {number}");
        leadership.sleep(Duration::from_secs(1)).await?;
    }
    Ok(())
}
