//! Demonstrates the flaws of an election built on `pg_try_advisory_lock`. `docs/backends/postgres.md` refers to these
//! tests.

use anyhow::{Result, ensure};
use futures::FutureExt;
use testkit::postgres::Postgres;
use testkit::postgres::PostgresOptions;
use testkit::proxy::Proxy;
use tokio::time::sleep;
use tokio_postgres::Client;

use crate::support::{client, shows, start_with_pooler, ttl};

const LOCKS: &str = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'";

async fn try_lock(client: &Client) -> Result<bool> {
    Ok(client.query_typed_one("SELECT pg_try_advisory_lock(1)", &[]).await?.get(0))
}

#[tokio::test]
#[ignore = "extended: needs PgBouncer"]
async fn behind_a_transaction_pooler_two_clients_get_the_lock() -> Result<()> {
    let (_postgres, pooler) = start_with_pooler(1).await?;
    let url = format!("postgres://postgres@{}/postgres", pooler.endpoint());
    let (first, second) = (client(&url).await?, client(&url).await?);
    ensure!(try_lock(&first).await? && try_lock(&second).await?);
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_dropped_future_leaks_the_lock() -> Result<()> {
    let postgres = Postgres::start().await?;
    let (pooled, other) = (client(&postgres.url()).await?, client(&postgres.url()).await?);
    // Drop the future, as a timeout or `select!` would. The caller never learns that it holds the lock, and
    // the connection stays open.
    ensure!(try_lock(&pooled).now_or_never().is_none());
    shows(&postgres, LOCKS, "1").await?;
    ensure!(!try_lock(&other).await?);
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_partitioned_holder_keeps_the_lock_and_then_loses_it_unaware() -> Result<()> {
    let postgres = Postgres::start().await?;
    let link = Proxy::to(&postgres.endpoints()[0]).await?;
    let holder = client(&format!("postgres://postgres@{}/postgres", link.endpoint())).await?;
    let (its_pool, successor) = (client(&postgres.url()).await?, client(&postgres.url()).await?);
    ensure!(try_lock(&holder).await?);
    link.sever();
    // There is no TTL: the lock is held until the server closes the connection.
    sleep(ttl()).await;
    ensure!(!try_lock(&successor).await?);

    postgres.sql(0, "SELECT pg_terminate_backend(pid) FROM pg_locks WHERE locktype = 'advisory'").await?;
    shows(&postgres, LOCKS, "0").await?;
    ensure!(try_lock(&successor).await?);
    // The former holder has no deadline, and there is no token by which its writes could be rejected.
    ensure!(!holder.is_closed());
    Ok(its_pool.batch_execute("CREATE TABLE written_by_a_past_leader ()").await?)
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn after_a_failover_two_clients_hold_the_lock_even_with_synchronous_replication() -> Result<()> {
    let postgres = Postgres::start_with(PostgresOptions::default().nodes(2)).await?;
    let holder = client(&postgres.url()).await?;
    ensure!(try_lock(&holder).await?);
    postgres.promote(1).await?;
    ensure!(try_lock(&client(&postgres.url()).await?).await? && try_lock(&holder).await?);
    Ok(())
}
