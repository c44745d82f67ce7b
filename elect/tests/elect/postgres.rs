//! `elect` on a PostgreSQL schema that has a history, or a transaction that holds its fence.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use election::{
    Candidate,
    postgres::{
        RecordFence,
        tokio_postgres::{self, NoTls},
    },
};
use testkit::{
    need::{self, Tool},
    postgres::{Postgres, PostgresOptions},
    service::slowed,
    until,
};

use crate::support::{Ended, PATIENCE, elect, finish};

/// A server, and its URL for `elect`.
async fn start() -> Result<Option<(Postgres, String)>> {
    if !need::has(Tool::Postgres) {
        return Ok(None);
    }
    let postgres = Postgres::start().await?;
    let url = format!("{}?create=yes", postgres.url());
    Ok(Some((postgres, url)))
}

async fn run(url: &str, options: &[&str]) -> Result<Ended> {
    finish(elect(&["run", "--url", url]).args(options).args(["e", "--", "true"])).await
}

#[tokio::test]
async fn after_a_promotion_runs_that_give_up_early_add_up_to_max_ttl() -> Result<()> {
    if !need::has(Tool::Postgres) {
        return Ok(());
    }
    let postgres = Postgres::start_with(PostgresOptions::default().nodes(2)).await?;
    let ttl = slowed(Duration::from_secs(1)).as_millis();
    let url =
        |i| format!("{}?create=yes&ttl={ttl}ms&timeout={ttl}ms&max_ttl={}ms", postgres.url_of(i), ttl * 3);
    assert_eq!(run(&url(0), &[]).await?.code, Some(0));
    postgres.promote(1).await?;
    for _ in 0..4 {
        let ended = run(&url(1), &["--wait", &format!("{}ms", ttl / 2)]).await?;
        if ended.code == Some(0) {
            return Ok(());
        }
        assert_eq!(ended.code, Some(75), "{ended:?}");
    }
    bail!("no run has led")
}

#[tokio::test]
async fn a_grace_time_above_the_schemas_limit_is_told_how_to_raise_it() -> Result<()> {
    let Some((postgres, url)) = start().await? else { return Ok(()) };
    assert_eq!(run(&url, &[]).await?.code, Some(0));
    let refused = run(&url, &["--grace", "10s"]).await?;
    assert_eq!(refused.code, Some(125), "{refused:?}");
    postgres.sql(0, refused.stderr.split('`').nth(1).with_context(|| format!("{refused:?}"))?).await?;
    assert_eq!(run(&url, &["--grace", "10s"]).await?.code, Some(0));
    Ok(())
}

#[tokio::test]
async fn the_log_and_the_status_name_a_transaction_that_keeps_the_next_leader_waiting() -> Result<()> {
    let Some((postgres, url)) = start().await? else { return Ok(()) };
    let coordinator = election::connect(&url).await?;
    let leadership = coordinator.elector("e")?.campaign(Candidate::new("migration")?).await?;
    let (client, connection) = tokio_postgres::connect(&postgres.url(), NoTls).await?;
    tokio::spawn(connection);
    client.batch_execute(&format!("BEGIN; {}", RecordFence::new(&leadership)?.uninterrupted().sql())).await?;
    tokio::spawn(async move { client.batch_execute("SELECT pg_sleep(300)").await });
    drop(leadership);
    let remedy = async {
        let blocked = || async {
            let status = finish(&elect(&["status", "--url", &url, "e"])).await?;
            Ok(status.stdout.contains("blocked").then_some(status))
        };
        let status = until("a blocked election", PATIENCE, blocked).await?;
        assert_eq!(status.code, Some(1));
        // The waiting candidate's next poll sees the same.
        tokio::time::sleep(slowed(Duration::from_secs(1))).await;
        postgres.sql(0, status.stdout.split('`').nth(1).with_context(|| format!("{status:?}"))?).await
    };
    // On every backend, the library logs whom it waits for at the level INFO.
    let mut waiting = elect(&["run", "--url", &url, "e", "--", "true"]);
    let (ended, _) = tokio::try_join!(finish(waiting.env("RUST_LOG", "info")), remedy)?;
    let says = |text| ended.stderr.contains(text);
    assert!(ended.code == Some(0) && says("has asked not to be ended") && says("migration"), "{ended:?}");
    Ok(())
}
