//! Checkpoints in the application's transactions, behind row locks, and across epochs.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Result, ensure};
use election_conformance::assert_safe;
use election_core::{Candidate, Checkpoint, Coordinator, ErrorKind};
use election_postgres::{Config, RecordFence};
use testkit::postgres::Postgres;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::support::{
    Campaign, LONG, Plain, asynchronous_pair, client, connect, connect_to, first_process, lead, loads,
    renewed, shows, ttl,
};

/// Returns a coordinator, and the list in which its client records the SQL of each checkpoint request.
async fn recording(url: &str) -> Result<(Coordinator, Arc<Mutex<Vec<String>>>)> {
    let sent = Arc::<Mutex<Vec<String>>>::default();
    let kept = sent.clone();
    let pool = Plain::inspecting(url, move |sql| {
        if sql.contains("checkpoint(") && !sql.contains("CREATE") {
            kept.lock().unwrap().push(sql.to_owned());
        }
        Ok(())
    });
    let config: Config = format!("{url}?create=yes&{LONG}").parse()?;
    Ok((Coordinator::connect(config.with_client(pool)).await?, sent))
}

#[tokio::test]
async fn a_save_is_one_request_whose_late_copy_changes_nothing() -> Result<()> {
    let postgres = Postgres::start().await?;
    let (coordinator, sent) = recording(&postgres.url()).await?;
    let leader = lead(&coordinator, "e").await?;
    leader.load_checkpoint().await?;
    sent.lock().unwrap().clear();
    leader.save_checkpoint("first").await?;
    leader.save_checkpoint("second").await?;
    let saves = sent.lock().unwrap().clone();
    ensure!(saves.len() == 2, "{saves:?}");

    // A retry of the last save succeeds.
    ensure!(postgres.sql(0, &saves[1]).await?.ends_with("(t)"));
    postgres.sql(0, &saves[0]).await?;
    assert_safe!(leader.load_checkpoint().await?.value == "second", "an earlier save took effect");

    // The retry also succeeds after a newer save in a transaction, and does not overwrite the newer value.
    postgres.sql(0, &RecordFence::new(&leader)?.save_checkpoint_sql(b"overtaking")?).await?;
    ensure!(postgres.sql(0, &saves[1]).await?.ends_with("(t)"));
    loads(&leader, "overtaking").await?;

    leader.resign().await?;
    let successor = lead(&coordinator, "e").await?;
    successor.save_checkpoint("third").await?;
    assert_safe!(postgres.sql(0, &saves[1]).await.is_err(), "a past leader's save was accepted");
    loads(&successor, "third").await?;

    successor.resign().await?;
    coordinator.remove_checkpoint("e").await?;
    shows(&postgres, "SELECT count(*) FROM election.checkpoints", "0").await
}

#[tokio::test]
async fn a_late_removal_spares_a_newer_save() -> Result<()> {
    let postgres = Postgres::start().await?;
    let (coordinator, sent) = recording(&postgres.url()).await?;
    // Record four removal requests. The first expects no checkpoint. The others expect a save that differs
    // from the final save in its token, its sequence number, or both.
    for _ in 0..2 {
        coordinator.remove_checkpoint("e").await?;
        let leader = lead(&coordinator, "e").await?;
        leader.save_checkpoint("older").await?;
        ensure!(coordinator.remove_checkpoint("e").await.unwrap_err().kind() == ErrorKind::Refused);
        leader.save_checkpoint("newer").await?;
        leader.resign().await?;
    }
    let mut removals = sent.lock().unwrap().clone();
    removals.retain(|sql| sql.contains("remove_checkpoint("));
    ensure!(removals.len() == 4, "{removals:?}");
    for removal in removals {
        assert_safe!(postgres.sql(0, &removal).await?.ends_with("(f)"), "{removal} removed a newer save");
    }
    assert_safe!(coordinator.checkpoint("e").await?.value == "newer", "an acknowledged save was lost");
    Ok(())
}

#[tokio::test]
async fn cursor_and_data_commit_together_and_before_the_successor_loads() -> Result<()> {
    let postgres = Postgres::start().await?;
    postgres.sql(0, "CREATE TABLE writes (n int)").await?;
    let coordinator = connect(&postgres.endpoints(), LONG).await?;
    let (leader, mut connection) = (lead(&coordinator, "e").await?, client(&postgres.url()).await?);
    let fence = RecordFence::new(&leader)?;
    ensure!(fence.save_checkpoint_sql(&[0; 4097]).unwrap_err().kind() == ErrorKind::InvalidConfig);

    for (given, used) in [("off", "on"), ("remote_apply", "remote_apply")] {
        let transaction = connection.transaction().await?;
        transaction.batch_execute(&format!("SET LOCAL synchronous_commit = {given}")).await?;
        fence.save_checkpoint(&transaction, b"rolled back").await?;
        let setting = transaction.query_one("SHOW synchronous_commit", &[]).await?;
        ensure!(setting.get::<_, &str>(0) == used, "the save would commit with the wrong durability");
        transaction.rollback().await?;
    }
    ensure!(leader.load_checkpoint().await?.token.is_none());

    // A superseded save aborts its transaction. Repeating a save that has already committed does too.
    let (earlier, later) = (fence.save_checkpoint_sql(b"earlier")?, fence.save_checkpoint_sql(b"later")?);
    postgres.sql(0, &later).await?;
    for save in [earlier, later] {
        let error = connection
            .batch_execute(&format!("INSERT INTO writes VALUES (0); {save}"))
            .await
            .expect_err("SAFETY BROKEN: a superseded save was accepted");
        ensure!(error.code().is_some_and(|code| code.code() == "EL008"), "{error:?}");
    }
    loads(&leader, "later").await?;

    let mut waiting = Campaign::queued(&coordinator, "e").await?;
    let transaction = connection.transaction().await?;
    fence.save_checkpoint(&transaction, b"1").await?;
    let idle = transaction.query_one("SHOW idle_in_transaction_session_timeout", &[]).await?;
    ensure!(idle.get::<_, &str>(0) == "1min", "a hung leader would block its successor for ever");
    let late = fence.save_checkpoint_sql(b"late")?;
    drop(leader);
    shows(&postgres, "SELECT count(*) FROM election.candidates WHERE ended", "1").await?;
    waiting.keeps_waiting(ttl() / 6).await?;
    transaction.batch_execute("INSERT INTO writes VALUES (1)").await?;
    transaction.commit().await?;
    let successor = waiting.wins().await?;
    assert_safe!(postgres.sql(0, &late).await.is_err(), "a past leader has saved");
    loads(&successor, "1").await?;
    shows(&postgres, "SELECT n FROM writes", "1").await
}

#[tokio::test]
async fn a_leader_that_is_shutting_down_saves_in_its_transaction() -> Result<()> {
    let postgres = Postgres::start().await?;
    let (coordinator, shutdown) = (connect(&postgres.endpoints(), LONG).await?, Arc::new(Notify::new()));
    let (url, stop) = (&postgres.url(), &shutdown);
    let worker = coordinator
        .worker("e")
        .candidate(Candidate::new("a")?)
        .stop_on(shutdown.clone().notified_owned())
        .run(|leader| async move {
            stop.notify_one();
            leader.cancelled().await;
            let fence = RecordFence::new(&leader)?;
            let mut transaction = sqlx::PgPool::connect(url).await?.begin().await?;
            fence.save_checkpoint(&mut transaction, b"last").await?;
            transaction.commit().await?;
            anyhow::Ok(())
        });
    worker.await?;
    assert_safe!(coordinator.checkpoint("e").await?.value == "last", "an acknowledged save was lost");
    Ok(())
}

/// Polls share a connection with saves, and a session stops renewing while its polls fail. A save that
/// blocked the connection would therefore end the leadership.
#[tokio::test]
async fn a_save_that_waits_for_a_transaction_holds_up_no_renewal() -> Result<()> {
    let postgres = Postgres::start().await?;
    let url = format!("{}?create=yes&ttl={}ms&timeout=30s", postgres.url(), ttl().as_millis());
    let config = url.parse::<Config>()?.with_client(Plain::new(&postgres.url()));
    let coordinator = Coordinator::connect(config).await?;
    let leader = lead(&coordinator, "e").await?;
    let mut connection = client(&postgres.url()).await?;
    let transaction = connection.transaction().await?;
    RecordFence::new(&leader)?.save_checkpoint(&transaction, b"first").await?;
    transaction.batch_execute("SET LOCAL idle_in_transaction_session_timeout = 0").await?;
    let mut save = std::pin::pin!(leader.save_checkpoint("second"));
    tokio::select! {
        saved = &mut save => {
            saved?;
            anyhow::bail!("the save did not wait");
        }
        renewed = renewed(&leader) => renewed?,
    }
    transaction.commit().await?;
    save.await?;
    loads(&leader, "second").await
}

#[tokio::test]
async fn after_a_failover_a_checkpoint_may_be_stale_until_it_is_saved() -> Result<()> {
    let postgres = asynchronous_pair().await?;
    let servers = postgres.endpoints();
    let first = first_process(&servers[..1]).await?;
    let (leader, other) = (lead(&first, "e").await?, lead(&first, "other").await?);
    ensure!(!leader.load_checkpoint().await?.may_be_stale);
    leader.save_checkpoint("replicated").await?;
    ensure!(!leader.load_checkpoint().await?.may_be_stale);
    shows(&postgres, "SELECT replay_lsn = pg_current_wal_lsn() FROM pg_stat_replication", "t").await?;
    postgres.kill(1)?;
    leader.save_checkpoint("lost").await?;
    other.save_checkpoint("lost").await?;
    postgres.kill(0)?;
    postgres.restart(1).await?;
    postgres.promote(1).await?;

    // Pretend that the old epoch also began with a failover, a day ago.
    postgres.sql(1, "UPDATE election.cluster SET opened = now() - interval '1 day'").await?;
    // The new epoch opens no sooner than `max_ttl` from now.
    let opens = Instant::now() + ttl() * 2;
    let second = first_process(&servers[1..]).await?;
    let early = second.checkpoint("e").await?;
    ensure!(early.may_be_stale && early.epoch_age <= opens.elapsed(), "{early:?}");
    let successor = lead(&second, "e").await?;
    sleep(Duration::from_millis(5)).await;
    let loaded = successor.load_checkpoint().await?;
    ensure!(loaded.value == "replicated" && loaded.may_be_stale, "{loaded:?}");
    ensure!(!loaded.epoch_age.is_zero() && loaded.epoch_age <= opens.elapsed(), "{loaded:?}");
    successor.save_checkpoint("new").await?;
    assert_safe!(
        successor.load_checkpoint().await? == Checkpoint::new("new", successor.token()),
        "an acknowledged save was lost"
    );
    let absent = second.checkpoint("other").await?;
    ensure!(absent.token.is_none() && absent.may_be_stale, "{absent:?}");
    Ok(())
}

#[tokio::test]
async fn no_save_replaces_the_record_of_a_job() -> Result<()> {
    let postgres = Postgres::start().await?;
    let coordinator = connect_to(&format!("{}?create=yes&{LONG}", postgres.url())).await?;
    let job = lead(&coordinator, "e").await?;
    let record = format!("{}schedule/1 {{}}", election_core::recipe::MANAGED_CHECKPOINT);
    job.save_checkpoint(record.clone()).await?;
    job.resign().await?;
    let leader = lead(&coordinator, "e").await?;
    let by_sql = postgres.sql(0, &RecordFence::new(&leader)?.save_checkpoint_sql(b"7")?).await;
    for error in [by_sql.unwrap_err(), leader.save_checkpoint("7").await.unwrap_err().into()] {
        ensure!(format!("{error:#}").contains("is managed by"), "{error:#}");
    }
    ensure!(leader.load_checkpoint().await?.value == record);
    Ok(())
}
