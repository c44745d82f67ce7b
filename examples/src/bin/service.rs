//! An axum service with a sqlx pool, in which only the leader runs a task. See `docs/guide/service.md`.

use std::time::Duration;

use axum::{Router, routing::get};
use election::{Coordinator, LeadershipHandle, postgres::Config};
use sqlx::PgPool;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [url, address] = &args[..] else { anyhow::bail!("usage: service URL ADDRESS") };
    let pool = PgPool::connect(url).await?;
    let listener = tokio::net::TcpListener::bind(address).await?;
    let app = Router::new().route("/", get("hello\n"));

    let mut config = Config::default().with_client(pool.clone());
    config.create = true; // creates the schema `election` if it is missing
    let coordinator = Coordinator::connect(config).await?;
    let worker = coordinator.spawn("report", move |leadership| report(pool.clone(), leadership))?;
    axum::serve(listener, app).with_graceful_shutdown(worker.stopping_on_signal()).await?;
    worker.shutdown().await?;
    if let Err(error) = coordinator.close().await {
        eprintln!("warning: {error}"); // harmless: the session expires by itself
    }
    Ok(())
}

/// Runs each time this process is elected.
async fn report(pool: PgPool, leadership: LeadershipHandle) -> anyhow::Result<()> {
    loop {
        leadership.restart_watchdog(Duration::from_secs(30)); // a leader that hangs for 30 s is replaced
        let tables: i64 = sqlx::query_scalar("SELECT count(*) FROM pg_tables").fetch_one(&pool).await?;
        println!("the database has {tables} tables");
        leadership.sleep(Duration::from_secs(1)).await?; // fails when the work has to stop
    }
}
