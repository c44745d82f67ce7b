//! A leader that also holds an advisory lock. See `docs/guide/from-a-lock.md`.

use std::time::Duration;

use anyhow::Context;
use election::postgres::Config;
use election::{Coordinator, LeadershipHandle};
use sqlx::postgres::PgAdvisoryLock;
use sqlx::{Connection, PgConnection, PgPool};
use tokio::time::{sleep, timeout};

#[tokio::main]
pub(crate) async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let pool = PgPool::connect(&std::env::var("DATABASE_URL").context("set DATABASE_URL")?).await?;
    let mut config = Config::default().with_client(pool.clone());
    config.create = true; // creates the schema `election` if it is missing
    let coordinator = Coordinator::connect(config).await?;
    let worker = coordinator.spawn("report", move |leadership| hold_both(pool.clone(), leadership))?;
    worker.stopping_on_signal().await; // Ctrl-C, SIGTERM or a fatal error
    worker.shutdown().await?;
    if let Err(error) = coordinator.close().await {
        eprintln!("warning: {error}"); // harmless: the session expires by itself
    }
    Ok(())
}

/// Takes the old lock too, and works until the lock or the leadership is lost.
async fn hold_both(pool: PgPool, leadership: LeadershipHandle) -> anyhow::Result<()> {
    let key = PgAdvisoryLock::new("report").key().as_bigint(); // the key that you lock today
    // Detach the connection from the pool, so that dropping it releases the lock.
    let mut connection = pool.acquire().await?.detach();
    loop {
        leadership.restart_watchdog(Duration::from_secs(30));
        let lock = sqlx::query_scalar("SELECT pg_try_advisory_lock($1)").bind(key);
        let is_locked: bool = lock.fetch_one(&mut connection).await?;
        if is_locked {
            break;
        }
        leadership.sleep(Duration::from_millis(100)).await?;
    }
    tokio::select! {
        biased;
        lost = watch(&mut connection) => lost.context("lost the advisory lock"),
        done = report(leadership) => done,
    }
}

/// Returns an error when the connection fails.
async fn watch(connection: &mut PgConnection) -> anyhow::Result<()> {
    loop {
        sleep(Duration::from_secs(1)).await;
        timeout(Duration::from_secs(2), connection.ping()).await??;
    }
}

/// The leader's work.
async fn report(leadership: LeadershipHandle) -> anyhow::Result<()> {
    loop {
        leadership.restart_watchdog(Duration::from_secs(30));
        println!("reporting with token {}", leadership.check()?);
        leadership.sleep(Duration::from_millis(100)).await?; // fails when the work has to stop
    }
}
