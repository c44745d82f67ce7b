//! A server that restarts, pauses, loses its standby, has its clock stepped, or cannot vacuum.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use anyhow::{Context, Result, ensure};
use election_conformance::{assert_lost, assert_safe};
use election_core::Loss;
use testkit::WorkDir;
use testkit::need::{self, Tool};
use testkit::postgres::Postgres;
use testkit::postgres::PostgresOptions;
use testkit::proxy::Proxy;
use tokio::time::sleep;

use crate::support::{
    Campaign, END_OTHER_CONNECTIONS, HANG, LONG, client, connect, connect_to, connect_two, lead,
    lead_and_queue, renewed, rivals, shows, ttl,
};

#[tokio::test]
async fn leader_and_queue_survive_a_crash_shorter_than_the_ttl() -> Result<()> {
    // Unless the backend overrides these server defaults, a crash loses the last ten seconds of commits.
    let options =
        PostgresOptions::default().setting("synchronous_commit = off").setting("wal_writer_delay = 10s");
    let postgres = Postgres::start_with(options).await?;
    let (first, second) = connect_two(&postgres.endpoints(), LONG).await?;
    let (leader, waiting) = lead_and_queue(&first, &second).await?;
    postgres.restart(0).await?;
    let rows = postgres.sql(0, "SELECT count(*) FROM election.candidates").await?;
    assert_safe!(rows == "2", "acknowledged joins were lost");
    waiting.keeps_its_turn(leader).await
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_paused_server_ends_the_leadership_at_its_deadline() -> Result<()> {
    let postgres = Postgres::start().await?;
    let (first, second) = connect_two(&postgres.endpoints(), "").await?;
    let (leader, waiting) = lead_and_queue(&first, &second).await?;
    postgres.pause(0)?;
    sleep(ttl()).await;
    assert_safe!(leader.check().is_err(), "{leader:?}");
    assert_lost(leader.check(), Loss::Unproven);
    sleep(ttl()).await;
    postgres.resume(0)?;
    let _successor = waiting.succeeds(&leader).await?;
    // The requests that were sent during the pause leave nothing behind.
    let rows = "SELECT (SELECT count(*) FROM election.sessions), count(*) FROM election.candidates";
    shows(&postgres, rows, "2|1").await
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_silent_server_in_the_list_is_skipped() -> Result<()> {
    let postgres = Postgres::start().await?;
    let server = &postgres.endpoints()[0];
    let (first, second) = (Proxy::to(server).await?, Proxy::to(server).await?);
    let coordinator =
        connect(&[first.endpoint(), second.endpoint()], &format!("ttl={}ms", ttl().as_millis() * 2)).await?;
    let leader = lead(&coordinator, "e").await?;
    first.sever();
    renewed(&leader).await?;
    drop(leader);
    lead(&coordinator, "e").await.map(drop)
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_leadership_outlasts_a_reconnect_that_takes_longer_than_a_renewal_may() -> Result<()> {
    let options = PostgresOptions::default().setting("post_auth_delay = 1");
    let postgres = Postgres::start_with(options).await?;
    // A renewal times out after a quarter of the TTL, which here is just under the one-second login delay.
    let coordinator = connect(&postgres.endpoints(), "ttl=3900ms&timeout=20s").await?;
    let leader = lead(&coordinator, "e").await?;
    postgres.sql(0, END_OTHER_CONNECTIONS).await?;
    renewed(&leader).await?;
    renewed(&leader).await
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn without_its_synchronous_standby_no_process_leads_and_connections_do_not_pile_up() -> Result<()> {
    let postgres = Postgres::start_with(PostgresOptions::default().nodes(2)).await?;
    let coordinator = connect(&postgres.endpoints(), "timeout=200ms").await?;
    let leader = lead(&coordinator, "e").await?;
    postgres.kill(1)?;
    testkit::within("the loss", HANG, leader.ended()).await?;
    let mut waiting = Campaign::start(&coordinator, "e");
    waiting.keeps_waiting(ttl() * 4).await?;
    // At most two requests may wait for the standby: one renewal, and one attempt to open a session.
    let stuck = postgres.sql(0, "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'").await?;
    ensure!(stuck.parse::<u32>()? <= 2, "{stuck} connections wait for the standby");
    postgres.restart(1).await?;
    waiting.succeeds(&leader).await.map(drop)
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn steps_of_the_databases_clock_change_nothing() -> Result<()> {
    need::require(Tool::Faketime)?;
    let folder = WorkDir::new("clock-")?;
    let file = folder.path().join("offset");
    fs::set_permissions(folder.path(), Permissions::from_mode(0o755))?;
    let step = |seconds: i32| {
        fs::write(file.with_extension("new"), format!("{seconds:+}\n"))?;
        fs::rename(file.with_extension("new"), &file)
    };
    step(0)?;
    let options =
        PostgresOptions::default().env("LD_PRELOAD", need::faketime().context("libfaketime")?.display());
    let options = options.env("FAKETIME_TIMESTAMP_FILE", file.display()).env("FAKETIME_NO_CACHE", 1);
    let postgres = Postgres::start_with(options.env("FAKETIME_DONT_FAKE_MONOTONIC", 1)).await?;
    let clock = async || {
        anyhow::Ok(postgres.sql(0, "SELECT extract(epoch FROM now())::bigint").await?.parse::<i64>()?)
    };
    let (link, first, second) = rivals(&postgres).await?;
    let (leader, begun) = (lead(&first, "e").await?, clock().await?);
    let waiting = Campaign::queued(&second, "e").await?;
    for seconds in [86_400, -86_400] {
        step(seconds)?;
        ensure!((clock().await? - begun - i64::from(seconds)).abs() < 600, "the clock was not stepped");
        renewed(&leader).await?;
    }
    // Stepping the clock forward must not speed up the takeover, and stepping it back must not prevent it.
    link.sever();
    step(86_400)?;
    let step_back = async {
        sleep(ttl() / 2).await;
        Ok(step(-86_400)?)
    };
    let (_successor, ()) = tokio::try_join!(waiting.succeeds(&leader), step_back)?;
    // libfaketime removes its shared memory files only on a clean exit.
    let pid = postgres.node(0).id().context("the server is running")?;
    for name in ["faketime_shm", "sem.faketime_sem"] {
        let _ = fs::remove_file(format!("/dev/shm/{name}_{pid}"));
    }
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn elections_go_on_while_vacuum_is_blocked() -> Result<()> {
    let postgres = Postgres::start().await?;
    let link = Proxy::to(&postgres.endpoints()[0]).await?;
    let second = connect(&postgres.endpoints(), LONG).await?;
    let old_snapshot = client(&postgres.url()).await?;
    old_snapshot
        .batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM pg_class")
        .await?;
    let first = connect(&[link.endpoint()], "").await?;
    for _ in 0..1000 {
        lead(&second, "e").await?.resign().await?;
    }
    // Simulate an hour of renewals at the default TTL. Each renewal leaves a dead row version behind.
    let renewals =
        "FOR i IN 1..2160 LOOP UPDATE election.sessions SET renewals = renewals + 1; COMMIT; END LOOP";
    postgres.sql(0, &format!("DO $$ BEGIN {renewals}; END $$")).await?;
    postgres.sql(0, "VACUUM election.sessions, election.candidates").await?;
    let size = "SELECT pg_relation_size('election.sessions') + pg_relation_size('election.candidates')";
    let bloated: u64 = postgres.sql(0, size).await?.parse()?;
    println!("{bloated} bytes in 1,000 dead candidates and 4,320 dead versions of sessions");
    ensure!((300_000..1_500_000).contains(&bloated), "{bloated} bytes");

    let (leader, waiting) = lead_and_queue(&first, &second).await?;
    renewed(&leader).await?;
    link.sever();
    waiting.succeeds(&leader).await.map(drop)
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_process_that_can_only_renew_does_not_block_the_queue() -> Result<()> {
    let postgres = Postgres::start().await?;
    let second = connect(&postgres.endpoints(), LONG).await?;
    postgres.sql(0, "CREATE ROLE app LOGIN IN ROLE pg_read_all_data, pg_write_all_data").await?;
    let (server, millis) = (&postgres.endpoints()[0], ttl().as_millis());
    let url = format!("postgres://app@{server}/postgres?ttl={millis}ms&timeout={millis}ms");
    let first = connect_to(&url).await?;
    let (leader, waiting) = lead_and_queue(&first, &second).await?;
    renewed(&leader).await?;
    postgres.sql(0, "ALTER ROLE app CONNECTION LIMIT 1").await?;
    let requests = "pg_stat_activity WHERE usename = 'app' AND query !~ 'renew'";
    postgres.sql(0, &format!("SELECT pg_terminate_backend(pid, 10000) FROM {requests}")).await?;
    drop(leader);
    waiting.wins().await.map(drop)
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_running_process_does_not_move_to_an_unrelated_server() -> Result<()> {
    let ours = Postgres::start().await?;
    let unrelated = Postgres::start().await?;
    connect(&unrelated.endpoints(), LONG).await?.close().await?;
    let link = Proxy::to(&unrelated.endpoints()[0]).await?;
    link.sever();
    let coordinator = connect(&[ours.endpoints().remove(0), link.endpoint()], "").await?;
    let leader = lead(&coordinator, "e").await?;
    link.heal().await?;
    ours.kill(0)?;
    testkit::within("the loss", HANG, leader.ended()).await?;
    let mut waiting = Campaign::start(&coordinator, "e");
    waiting.keeps_waiting(ttl() * 2).await?;
    ours.restart(0).await?;
    waiting.succeeds(&leader).await.map(drop)
}
