//! Promotions of a standby, and restores from a backup.

use std::time::Duration;

use anyhow::{Result, ensure};
use election_conformance::assert_safe;
use election_core::{Coordinator, FencingToken, LeaderEvent, Loss, clock::Instant};
use election_postgres::{Config, RecordFence};
use futures::{StreamExt, TryStreamExt, future::ready};
use testkit::postgres::Postgres;
use testkit::postgres::PostgresOptions;
use tokio::time::{sleep, timeout};

use crate::support::{
    Campaign, HANG, adapter, asynchronous_pair, client, connect, first_process, lead, lead_and_queue,
    make_fail, renewed, shows, ttl,
};

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn with_a_synchronous_standby_the_old_leader_stops_before_the_new_one_starts() -> Result<()> {
    let postgres = Postgres::start_with(PostgresOptions::default().nodes(2)).await?;
    let servers = postgres.endpoints();
    // This process never learns of the new primary.
    let first = first_process(&servers[..1]).await?;
    let (second, watching) = (connect(&servers, "").await?, connect(&servers, "").await?);
    let (leader, waiting) = lead_and_queue(&first, &second).await?;
    let mut events = watching.elector("e")?.observe();
    events.next().await;
    postgres.promote(1).await?;
    let successor = waiting.succeeds(&leader).await?;

    // The old primary still answers reads, but observers have stopped using it.
    let token = Some(successor.token());
    let mut seen = events.try_filter(|event| ready(event.leader().map(|leader| leader.token) == token));
    ensure!(timeout(HANG, seen.try_next()).await??.is_some());
    assert_safe!(first.candidates("e").await.is_err(), "a list from the old primary");

    // The epoch is stored as open, so a later process does not wait again.
    let (later, begun) = (connect(&servers[1..], "").await?, Instant::now());
    let _other = lead(&later, "other").await?;
    ensure!(Instant::now() < begun + ttl(), "TIMING");
    Ok(())
}

#[tokio::test]
async fn a_new_epoch_waits_for_a_leader_that_has_just_renewed() -> Result<()> {
    let postgres = Postgres::start_with(PostgresOptions::default().nodes(2)).await?;
    let servers = postgres.endpoints();
    let first = connect(&servers[..1], &format!("ttl={0}ms&max_ttl={0}ms", ttl().as_millis() * 4)).await?;
    let leader = lead(&first, "e").await?;
    postgres.promote(1).await?;
    // The second process has a much shorter TTL than the leader, and ends the leader's session as soon as it
    // connects.
    let second = connect(&servers[1..], "").await?;
    let event = second.elector("e")?.observe().try_next().await?;
    let is_unknown = matches!(event, Some(LeaderEvent::Disconnected { .. }));
    assert_safe!(is_unknown || leader.check().is_err(), "{event:?} while the old leader is valid");
    Campaign::start(&second, "e").succeeds(&leader).await.map(drop)
}

#[tokio::test]
async fn a_commit_whose_wait_for_the_standby_was_cancelled_proves_nothing() -> Result<()> {
    // The backend must override these server defaults. The first would hide the warning about a cancelled
    // wait, and the second would skip the wait for the standby.
    let options = PostgresOptions::default()
        .setting("client_min_messages = error")
        .setting("synchronous_commit = local");
    let postgres = Postgres::start_with(options.nodes(2)).await?;
    let servers = postgres.endpoints();
    let leader = lead(&first_process(&servers[..1]).await?, "e").await?;
    let (administrator, mut cancelled) = (client(&postgres.url()).await?, 0);
    let cancel = async {
        loop {
            let waiting = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
            cancelled += administrator.execute(waiting, &[]).await?;
            sleep(Duration::from_millis(10)).await;
        }
    };
    let takeover = async {
        postgres.promote(1).await?;
        Campaign::start(&connect(&servers[1..], "").await?, "e").succeeds(&leader).await.map(drop)
    };
    tokio::select! {
        failed = cancel => failed,
        outcome = takeover => outcome,
    }?;
    ensure!(cancelled > 0, "not exercised: no renewal was cancelled");
    Ok(())
}

/// If the commit ran inside the statement, `statement_timeout` would cancel the wait for the standby with
/// only a warning, and sqlx hides that warning.
#[tokio::test]
async fn a_statement_timeout_does_not_cancel_the_wait_for_the_standby() -> Result<()> {
    let postgres = Postgres::start_with(PostgresOptions::default().nodes(2)).await?;
    let (servers, ttl) = (postgres.endpoints(), ttl().as_millis() * 2);
    first_process(&servers[..1]).await?.close().await?;
    let pool =
        sqlx::PgPool::connect_lazy(&format!("{}?options[statement_timeout]={}", postgres.url(), ttl / 10))?;
    let config: Config = format!("{}?ttl={ttl}ms", postgres.url()).parse()?;
    let leader = lead(&Coordinator::connect(config.with_client(pool)).await?, "e").await?;
    postgres.promote(1).await?;
    let config: Config = format!("{}?ttl={ttl}ms", postgres.url()).parse()?;
    let second = Coordinator::connect(config.with_client(adapter(&postgres.url_of(1))?)).await?;
    Campaign::start(&second, "e").succeeds(&leader).await.map(drop)
}

#[tokio::test]
async fn no_token_repeats_when_an_asynchronous_standby_has_lost_commits() -> Result<()> {
    let postgres = asynchronous_pair().await?;
    let servers = postgres.endpoints();
    let first = first_process(&servers[..1]).await?;
    let resigned = lead(&first, "e").await?;
    let replayed = "SELECT replay_lsn = pg_current_wal_lsn() FROM pg_stat_replication";
    shows(&postgres, replayed, "t").await?;
    postgres.kill(1)?;
    // The standby misses this resignation, and more tokens than a sequence skips after a crash.
    let past = resigned.handle();
    let fence = RecordFence::new(&past)?;
    resigned.resign().await?;
    for _ in 0..40 {
        lead(&first, "e").await?.resign().await?;
    }
    let last = lead(&first, "e").await?;
    postgres.kill(0)?;
    postgres.restart(1).await?;
    postgres.promote(1).await?;
    let rows = postgres.sql(1, "SELECT token FROM election.candidates").await?;
    ensure!(rows == past.token().to_string(), "not exercised: no commit was lost: {rows}");
    assert_safe!(postgres.sql(1, fence.sql()).await.is_err(), "a past leader passed the fence");
    Campaign::start(&connect(&servers, "").await?, "e").succeeds(&last).await.map(drop)
}

/// Demonstrates a documented limitation of asynchronous replication.
#[tokio::test]
async fn an_asynchronous_primary_that_keeps_running_keeps_its_own_leader() -> Result<()> {
    let postgres = asynchronous_pair().await?;
    let servers = postgres.endpoints();
    let old = lead(&first_process(&servers[..1]).await?, "e").await?;
    shows(&postgres, "SELECT replay_lsn = pg_current_wal_lsn() FROM pg_stat_replication", "t").await?;
    postgres.promote(1).await?;
    let new = lead(&connect(&servers[1..], "").await?, "e").await?;
    assert_safe!(new.check()? > old.check()?, "tokens out of order");
    Ok(())
}

#[tokio::test]
async fn a_raised_offset_and_a_restore_into_a_new_cluster_each_begin_an_epoch() -> Result<()> {
    let old = Postgres::start().await?;
    let new = Postgres::start().await?;
    let epoch = |token: FencingToken| token.get() >> 44;
    let first = first_process(&old.endpoints()).await?;
    let leader = lead(&first, "e").await?;
    old.sql(0, "UPDATE election.cluster SET epoch_offset = 100").await?;
    assert_eq!(testkit::within("the loss", HANG, leader.ended()).await?, Loss::Replaced);
    let raised = Campaign::start(&first, "e").succeeds(&leader).await?;
    ensure!((epoch(leader.token()), epoch(raised.token())) == (1, 101));

    // As after pg_upgrade, the new cluster has a different system identifier and its timeline is 1 again.
    new.sql(0, &old.dump("election").await?).await?;
    renewed(&raised).await?;
    old.kill(0)?;
    let restored = Campaign::start(&connect(&new.endpoints(), "").await?, "e").succeeds(&raised).await?;
    ensure!(epoch(restored.token()) == 102);
    Ok(())
}

#[tokio::test]
async fn a_process_whose_two_connections_reach_different_primaries_recovers() -> Result<()> {
    let postgres = asynchronous_pair().await?;
    let coordinator = first_process(&postgres.endpoints()).await?;
    shows(&postgres, "SELECT replay_lsn = pg_current_wal_lsn() FROM pg_stat_replication", "t").await?;
    let gate = client(&postgres.url()).await?;
    postgres.promote(1).await?;
    // This lock makes a join time out. The join's connection then moves to the new primary, while the
    // connection for renewals stays on the old primary.
    gate.batch_execute("BEGIN; ALTER SEQUENCE election.numbers CACHE 1").await?;
    ensure!(coordinator.elector("e")?.campaign(election_core::Candidate::new("a")?).await.is_err());
    drop(gate);
    lead(&coordinator, "other").await.map(drop)
}

#[tokio::test]
async fn a_lagging_standby_that_is_started_as_a_primary_begins_an_epoch() -> Result<()> {
    let postgres = asynchronous_pair().await?;
    let servers = postgres.endpoints();
    let first = first_process(&servers[..1]).await?;
    shows(&postgres, "SELECT replay_lsn = pg_current_wal_lsn() FROM pg_stat_replication", "t").await?;
    let data = postgres.sql(1, "SHOW data_directory").await?;
    postgres.kill(1)?;
    std::fs::remove_file(data + "/standby.signal")?;
    postgres.restart(1).await?;
    // The former standby misses these tokens and the leader's row.
    for _ in 0..40 {
        lead(&first, "e").await?.resign().await?;
    }
    let last = lead(&first, "e").await?;
    renewed(&last).await?;
    postgres.kill(0)?;
    Campaign::start(&connect(&servers[1..], "").await?, "e").succeeds(&last).await.map(drop)
}

#[tokio::test]
async fn a_promotion_overtakes_the_epochs_that_the_standby_has_missed() -> Result<()> {
    let postgres = asynchronous_pair().await?;
    let servers = postgres.endpoints();
    let first = first_process(&servers).await?;
    shows(&postgres, "SELECT replay_lsn = pg_current_wal_lsn() FROM pg_stat_replication", "t").await?;
    postgres.kill(1)?;
    postgres.sql(0, "UPDATE election.cluster SET epoch_offset = epoch_offset + 3").await?;
    let last = lead(&first, "e").await?;
    postgres.kill(0)?;
    postgres.restart(1).await?;
    postgres.promote(1).await?;
    Campaign::start(&first, "e").succeeds(&last).await.map(drop)
}

/// `pg_current_wal_lsn()` reportedly fails on Amazon Aurora: see `jobinau/pg_gather#9` and
/// `mackerelio/mackerel-agent-plugins#804`.
#[tokio::test]
async fn without_a_timeline_every_start_of_a_server_begins_an_epoch() -> Result<()> {
    let postgres = Postgres::start_with(PostgresOptions::default().nodes(2)).await?;
    make_fail(&postgres, "pg_current_wal_lsn() RETURNS pg_lsn", "55000", "wal_level must be set to logical")
        .await?;
    let servers = postgres.endpoints();
    let leader = lead(&first_process(&servers[..1]).await?, "e").await?;
    renewed(&leader).await?;
    postgres.promote(1).await?;
    let second = connect(&servers[1..], "").await?;
    let promoted = Campaign::start(&second, "e").succeeds(&leader).await?;
    postgres.restart(1).await?;
    let restarted = Campaign::start(&second, "e").succeeds(&promoted).await?;
    let epochs = [&leader, &promoted, &restarted].map(|leader| leader.token().get() >> 44);
    ensure!(epochs == [1, 2, 3], "{epochs:?}");
    Ok(())
}
