//! Migrates a database at startup, one process at a time. See `docs/guide/migration-lock.md`.

use std::time::Duration;

use anyhow::Context;
use election::postgres::{Config, RecordFence};
use election::{Candidate, Coordinator, ElectorExt, LeadershipHandle};

const MIGRATIONS: [&str; 2] =
    ["CREATE TABLE customers (id bigint PRIMARY KEY)", "ALTER TABLE customers ADD COLUMN email text"];

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let url = std::env::args().nth(1).context("usage: migration URL")?;
    let mut config: Config = url.parse()?;
    config.create = true; // creates the schema `election` if it is missing

    let coordinator = Coordinator::connect(config).await?;
    let lock = coordinator.elector("migration")?;
    // The first `?` is for a lost lock, the second for a failed migration.
    lock.lead(Candidate::default(), |leadership| migrate(&url, leadership)).await??;
    if let Err(error) = coordinator.close().await {
        eprintln!("warning: {error}"); // harmless: the session expires by itself
    }

    println!("the schema is up to date"); // start your service here
    Ok(())
}

/// Applies the missing migrations. Every process runs this function in turn.
async fn migrate(url: &str, leadership: LeadershipHandle) -> anyhow::Result<()> {
    leadership.restart_watchdog(Duration::from_hours(1)); // the time limit for all migrations together
    let (mut database, connection) = tokio_postgres::connect(url, tokio_postgres::NoTls).await?;
    tokio::spawn(connection);

    let transaction = database.transaction().await?;
    RecordFence::new(&leadership)?.lock(&transaction).await?;
    transaction.batch_execute("CREATE TABLE IF NOT EXISTS migrations (version int PRIMARY KEY)").await?;
    let record = "INSERT INTO migrations VALUES ($1) ON CONFLICT DO NOTHING";
    for (version, statement) in (1i32..).zip(MIGRATIONS) {
        if transaction.execute(record, &[&version]).await? == 1 {
            println!("applying migration {version}");
            transaction.batch_execute(statement).await?;
        }
    }
    Ok(transaction.commit().await?)
}
