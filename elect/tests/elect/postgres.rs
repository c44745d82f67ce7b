//! Tests of `elect` on PostgreSQL, with a schema that has been used before, or a transaction
//! that holds a fence.

use std::{env, time::Duration};

use anyhow::{Context, Result, bail};
use election::{
    Candidate, Coordinator,
    postgres::{
        Config, RecordFence,
        tokio_postgres::{self, NoTls},
    },
};
use rustix::process::Signal;
use testkit::{
    postgres::{Postgres, PostgresOptions},
    service::slowed,
    until,
};

use crate::{
    supervised::{child_of, send},
    support::{Ended, PATIENCE, Running, elect, finish, finish_until},
};

/// Starts a server, and returns it with a URL for `elect`.
async fn start() -> Result<(Postgres, String)> {
    let postgres = Postgres::start().await?;
    let url = format!("{}?create=yes", postgres.url());
    Ok((postgres, url))
}

async fn run(url: &str, options: &[&str]) -> Result<Ended> {
    finish(elect(&["run", "--url", url]).args(options).args(["e", "--", "true"])).await
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn after_a_promotion_runs_that_give_up_early_add_up_to_max_ttl() -> Result<()> {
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
        ended.assert_code(75);
    }
    bail!("no run has led")
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_grace_time_above_the_schemas_limit_is_told_how_to_raise_it() -> Result<()> {
    let (postgres, url) = start().await?;
    assert_eq!(run(&url, &[]).await?.code, Some(0));
    let refused = run(&url, &["--grace", "10s"]).await?;
    refused.assert_code(125);
    postgres.sql(0, refused.stderr.split('`').nth(1).with_context(|| format!("{refused:?}"))?).await?;
    assert_eq!(run(&url, &["--grace", "10s"]).await?.code, Some(0));
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn the_log_and_the_status_name_a_transaction_that_keeps_the_next_leader_waiting() -> Result<()> {
    let (postgres, url) = start().await?;
    let coordinator = election::connect(&url).await?;
    let leadership = coordinator.elector("e")?.campaign(Candidate::new("migration")?).await?;
    let (client, connection) = tokio_postgres::connect(&postgres.url(), NoTls).await?;
    tokio::spawn(connection);
    client.batch_execute(&format!("BEGIN; {}", RecordFence::new(&leadership)?.uninterrupted().sql())).await?;
    tokio::spawn(async move { client.batch_execute("SELECT pg_sleep(300)").await });
    drop(leadership);
    let remedy = async {
        let status = elect(&["status", "--url", &url, "e"]);
        let status = finish_until("a blocked election", &status, |it| it.stdout.contains("blocked")).await?;
        assert_eq!(status.code, Some(1));
        // Give the waiting candidate time to poll, so that it also sees the blocking transaction.
        tokio::time::sleep(slowed(Duration::from_secs(1))).await;
        postgres.sql(0, status.stdout.split('`').nth(1).with_context(|| format!("{status:?}"))?).await
    };
    // On every backend, the library logs at the INFO level which candidate it is waiting for.
    let mut waiting = elect(&["run", "--url", &url, "e", "--", "true"]);
    let (ended, _) = tokio::try_join!(finish(waiting.env("RUST_LOG", "info")), remedy)?;
    let says = |text| ended.stderr.contains(text);
    assert!(ended.code == Some(0) && says("has asked not to be ended") && says("migration"), "{ended:?}");
    Ok(())
}

/// A service that has its own PostgreSQL client and two
/// coordinators, and runs a long fenced statement.
#[tokio::test]
#[ignore = "the entry point of a child process"]
async fn own_client_process() -> Result<()> {
    let url = env::var("OWN_CLIENT_URL")?;
    let mut config = Config::default().with_client((url.parse::<tokio_postgres::Config>()?, NoTls));
    (config.create, config.session.ttl) = (true, Duration::from_hours(1));
    let lead = async |election| {
        Coordinator::connect(config.clone()).await?.elector(election)?.campaign(Candidate::default()).await
    };
    let (fenced, _other) = (lead("e").await?, lead("f").await?);
    let (client, connection) = tokio_postgres::connect(&url, NoTls).await?;
    tokio::spawn(connection);
    client.batch_execute(&format!("BEGIN; {}", RecordFence::new(&fenced)?.sql())).await?;
    println!("fenced");
    Ok(client.batch_execute("SELECT pg_sleep(300)").await?)
}

fn revoke_around_own_client(postgres: &Postgres, elect_url: &str) -> Result<Running> {
    let mut revoke = elect(&["revoke", "--"]);
    revoke.arg(env::current_exe()?).args([
        "--exact",
        "postgres::own_client_process",
        "--ignored",
        "--nocapture",
    ]);
    Running::start(revoke.env("OWN_CLIENT_URL", postgres.url()).env("ELECT_URL", elect_url))
}

/// With a TTL of one hour, neither session expiry nor the next poll happens before the test times out.
#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn revoke_ends_all_sessions_and_fences_of_a_service_with_its_own_client_without_a_new_login()
-> Result<()> {
    let (postgres, url) = start().await?;
    let url = url + "&ttl=1h";
    let revoke = revoke_around_own_client(&postgres, &url)?;
    revoke.prints("fenced").await?;
    revoke.logs("found the session").await?;
    let next = election::connect(&url).await?;
    let (e, f) = (next.elector("e")?, next.elector("f")?);
    let elected = async {
        anyhow::Ok(tokio::try_join!(e.campaign(Candidate::default()), f.campaign(Candidate::default()))?)
    };
    let crash = async {
        until("a second candidate", PATIENCE, || async { Ok(next.candidates("e").await?.get(1).map(drop)) })
            .await?;
        postgres.sql(0, "ALTER ROLE CURRENT_USER NOLOGIN").await?;
        send(child_of(revoke.id())?, Signal::KILL)?;
        revoke.ended().await
    };
    let both = tokio::time::timeout(PATIENCE, async { tokio::try_join!(elected, crash) }).await;
    let (_, ended) = both.with_context(|| revoke.stderr())??;
    assert_eq!((ended.code, ended.stderr.matches("ended the session").count()), (Some(137), 2), "{ended:?}");
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn revoke_warns_before_a_crash_if_elect_url_is_missing_or_another_database() -> Result<()> {
    let (postgres, url) = start().await?;
    for (url, says) in [
        ("", "has connected without a URL"),
        (&format!("{url}&dbname=template1"), "was not found at `ELECT_URL`"),
        ("redis://127.0.0.1:1", "does not belong to this backend"),
    ] {
        let revoke = revoke_around_own_client(&postgres, url)?;
        let warning = revoke.logs("a crash would wait for the TTL").await?;
        assert!(warning.contains(says), "{warning}");
        send(child_of(revoke.id())?, Signal::KILL)?;
        revoke.logs("the session is left to expire").await?;
        revoke.ended().await?;
    }
    Ok(())
}
