//! Faults that hit a coordinator on the application's own pool or client.
#![cfg(feature = "sqlx")]

use std::sync::Arc;

use anyhow::{Result, ensure};
use election_core::{Candidate, Coordinator, Loss, SessionOptions};
use election_postgres::{Config, PostgresCoordinator};
use sqlx::PgPool;
use sqlx::postgres::PgPoolOptions;
use testkit::postgres::PostgresOptions;
use testkit::proxy::Proxy;
use tokio::time::timeout;

use crate::support::{Campaign, HANG, LONG, client, connect, lead, renewed, shows, start, start_with, ttl};

/// A pool of two connections, and a coordinator on it. `parameters` override the defaults.
async fn pooled(server: &str, parameters: &str) -> Result<(PgPool, Arc<PostgresCoordinator>)> {
    let (url, ttl) = (format!("postgres://postgres@{server}/postgres"), ttl().as_millis());
    let pool = PgPoolOptions::new().max_connections(2).connect(&url).await?;
    let config =
        format!("{url}?create=yes&ttl={ttl}ms&max_ttl=60s&timeout={ttl}ms&{parameters}").parse::<Config>()?;
    Ok((pool.clone(), PostgresCoordinator::connect(config.with_client(pool)).await?))
}

#[tokio::test]
async fn leader_and_queue_on_pools_survive_a_crash_of_the_server() -> Result<()> {
    let Some(postgres) = start().await? else { return Ok(()) };
    let server = &postgres.endpoints()[0];
    let ((_, first), (_, second)) = (pooled(server, LONG).await?, pooled(server, LONG).await?);
    let leader = lead(&first, "e").await?;
    let mut waiting = Campaign::queued(&second, "e").await?;
    postgres.restart(0).await?;
    waiting.waits_behind(&leader, ttl() / 3).await?;
    let token = leader.check()?;
    leader.resign().await?;
    ensure!(waiting.wins().await?.token() > token, "SAFETY BROKEN: tokens out of order");
    Ok(())
}

#[tokio::test]
async fn a_leader_whose_pool_is_cut_off_stops_in_time_and_leads_again_later() -> Result<()> {
    let Some(postgres) = start().await? else { return Ok(()) };
    let server = &postgres.endpoints()[0];
    let link = Proxy::to(server).await?;
    let ((_, first), (_, second)) = (pooled(&link.endpoint(), "").await?, pooled(server, LONG).await?);
    let leader = lead(&first, "e").await?;
    let waiting = Campaign::queued(&second, "e").await?;
    link.sever();
    let successor = waiting.succeeds(&leader).await?;
    // The requests that timed out arrive now, and must not bring the old row back.
    link.heal().await?;
    let again = Campaign::queued(&first, "e").await?;
    second.close().await?;
    let _leader = again.succeeds(&successor).await?;
    shows(&postgres, "SELECT count(*) FROM election.candidates WHERE NOT ended", "1").await
}

/// The limit that `with_client` documents.
#[tokio::test]
async fn an_exhausted_pool_costs_the_leadership_and_nothing_more() -> Result<()> {
    let Some(postgres) = start().await? else { return Ok(()) };
    let (pool, first) = pooled(&postgres.endpoints()[0], "").await?;
    let leader = lead(&first, "e").await?;
    let waiting = Campaign::queued(&connect(&postgres.endpoints(), LONG).await?, "e").await?;
    let one = pool.acquire().await?;
    renewed(&leader).await?;
    let all = (one, pool.acquire().await?);
    let _successor = waiting.succeeds(&leader).await?;
    ensure!(leader.check() == Err(Loss::Unproven), "{leader:?}");
    drop(all);
    lead(&first, "other").await.map(drop)
}

#[tokio::test]
async fn a_leader_whose_pool_stays_on_the_old_primary_stops_before_its_successor_starts() -> Result<()> {
    let Some(postgres) = start_with(PostgresOptions::default().nodes(2)).await? else { return Ok(()) };
    let servers = postgres.endpoints();
    let (_, first) = pooled(&servers[0], &format!("ttl={0}ms&max_ttl={0}ms", ttl().as_millis() * 2)).await?;
    let leader = lead(&first, "e").await?;
    postgres.promote(1).await?;
    let (_, second) = pooled(&servers[1], "").await?;
    Campaign::start(&second, "e").succeeds(&leader).await.map(drop)
}

#[tokio::test]
async fn a_single_client_whose_connection_ends_loses_its_leadership_for_good() -> Result<()> {
    let Some(postgres) = start().await? else { return Ok(()) };
    let second = connect(&postgres.endpoints(), LONG).await?;
    let mut config = Config::default();
    config.session = SessionOptions::new(ttl(), ttl());
    let client = client(&postgres.url()).await?;
    let pid: i32 = client.query_one("SELECT pg_backend_pid()", &[]).await?.get(0);
    let first = PostgresCoordinator::connect(config.with_client(client)).await?;
    let leader = lead(&first, "e").await?;
    let waiting = Campaign::queued(&second, "e").await?;
    postgres.sql(0, &format!("SELECT pg_terminate_backend({pid})")).await?;
    let _successor = waiting.succeeds(&leader).await?;
    let error = timeout(HANG, first.elector("other")?.campaign(Candidate::new("a")?)).await?.unwrap_err();
    ensure!(error.to_string().contains("connection closed"), "{error}");
    Ok(())
}
