//! `elect run` on a PostgreSQL schema that has a history.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use testkit::{
    need::{self, Tool},
    postgres::{Postgres, PostgresOptions},
    service::slowed,
};

use crate::support::{Ended, elect, finish};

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
    if !need::has(Tool::Postgres) {
        return Ok(());
    }
    let postgres = Postgres::start().await?;
    let url = format!("{}?create=yes", postgres.url());
    assert_eq!(run(&url, &[]).await?.code, Some(0));
    let refused = run(&url, &["--grace", "10s"]).await?;
    assert_eq!(refused.code, Some(125), "{refused:?}");
    postgres.sql(0, refused.stderr.split('`').nth(1).with_context(|| format!("{refused:?}"))?).await?;
    assert_eq!(run(&url, &["--grace", "10s"]).await?.code, Some(0));
    Ok(())
}
