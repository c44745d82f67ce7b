//! The row-lock fence, which makes a leader's transaction and a takeover mutually exclusive.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use election_conformance::assert_safe;
use election_core::{Coordinator, ErrorKind, LeadershipHandle};
use election_postgres::RecordFence;
use futures::future::try_join_all;
use testkit::postgres::{Postgres, PostgresOptions};
use testkit::{until, within};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::sleep;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, IsolationLevel};

use crate::schema::grant_as_documented;
use crate::support::{
    Campaign, HANG, LONG, client, connect, connect_to, connect_two, lead, lead_and_queue, rivals, shows, ttl,
};

const MOMENT: Duration = Duration::from_millis(400);

async fn with_table() -> Result<Postgres> {
    let postgres = Postgres::start().await?;
    postgres.sql(0, "CREATE TABLE writes (n bigserial, token bigint)").await?;
    Ok(postgres)
}

fn write(leader: &LeadershipHandle) -> String {
    format!("INSERT INTO writes (token) VALUES ({})", leader.token())
}

async fn writes_of(postgres: &Postgres, leader: &LeadershipHandle) -> Result<u32> {
    let count = format!("SELECT count(*) FROM writes WHERE token = {}", leader.token());
    Ok(postgres.sql(0, &count).await?.parse()?)
}

#[tokio::test]
async fn a_successor_waits_for_an_open_transaction_and_a_past_leader_commits_nothing() -> Result<()> {
    let postgres = with_table().await?;
    let (first, second) = connect_two(&postgres.endpoints(), LONG).await?;
    let (mut open, mut late) = (client(&postgres.url()).await?, client(&postgres.url()).await?);
    let elsewhere = lead(&first, "other").await?;
    for level in [IsolationLevel::ReadCommitted, IsolationLevel::RepeatableRead, IsolationLevel::Serializable]
    {
        let leader = lead(&first, "e").await?;
        let (handle, mut waiting) = (leader.handle(), Campaign::queued(&second, "e").await?);
        let fence = RecordFence::new(&leader)?;
        let transaction = open.build_transaction().isolation_level(level).start().await?;
        fence.lock(&transaction).await?;
        // The fence's lock does not block the leader's own requests.
        leader.set_value("new").await?;
        // This snapshot still shows the leader's row after it has been deleted.
        let stale = late.build_transaction().isolation_level(level).start().await?;
        stale.batch_execute(&write(&handle)).await?;

        let resigned = tokio::spawn(leader.resign());
        shows(&postgres, "SELECT count(*) FROM election.candidates WHERE ended", "1").await?;
        waiting.keeps_waiting(MOMENT).await?;
        let refused = postgres.sql(0, &format!("{}; {}", fence.sql(), write(&handle))).await;
        ensure!(refused.expect_err("SAFETY BROKEN").to_string().contains("does not lead"), "{level:?}");
        transaction.batch_execute(&write(&handle)).await?;
        transaction.commit().await?;
        resigned.await??;
        let successor = waiting.wins().await?;

        // The failure aborts the transaction, so it writes nothing even if the caller ignores the error.
        let error = fence.lock(&stale).await.expect_err("SAFETY BROKEN");
        let kind = if matches!(level, IsolationLevel::ReadCommitted) {
            ErrorKind::NotLeader
        } else {
            ErrorKind::Timeout
        };
        ensure!(error.kind() == kind, "{level:?}: {error}");
        stale.commit().await?;
        ensure!(writes_of(&postgres, &handle).await? == 1, "SAFETY BROKEN at {level:?}");
        ensure!(
            RecordFence::new(&handle).expect_err("SAFETY BROKEN: a former leader got a fence").kind()
                == ErrorKind::NotLeader
        );
        successor.resign().await?;
    }
    // The waiting candidate deleted an ended row of the first process. That must not have ended the process's
    // session, which still leads the other election.
    postgres.sql(0, &format!("{}; {}", RecordFence::new(&elsewhere)?.sql(), write(&elsewhere))).await?;
    elsewhere.check()?;
    ensure!(writes_of(&postgres, &elsewhere).await? == 1);
    Ok(())
}

#[tokio::test]
async fn the_fence_works_in_a_transaction_of_sqlx() -> Result<()> {
    let postgres = with_table().await?;
    let (coordinator, pool) =
        (connect(&postgres.endpoints(), LONG).await?, sqlx::PgPool::connect(&postgres.url()).await?);
    let leader = lead(&coordinator, "e").await?;
    let (handle, mut waiting) = (leader.handle(), Campaign::queued(&coordinator, "e").await?);
    let fence = RecordFence::new(&leader)?;
    let mut transaction = pool.begin().await?;
    fence.lock(&mut transaction).await?;
    drop(leader);
    waiting.keeps_waiting(MOMENT).await?;
    sqlx::raw_sql(sqlx::AssertSqlSafe(write(&handle))).execute(&mut *transaction).await?;
    transaction.commit().await?;
    let _successor = waiting.wins().await?;
    let error = fence.lock(&mut pool.begin().await?).await.expect_err("SAFETY BROKEN");
    ensure!(error.kind() == ErrorKind::NotLeader, "{error}");
    assert_safe!(writes_of(&postgres, &handle).await? == 1);
    Ok(())
}

#[tokio::test]
async fn a_leader_that_is_idle_in_its_transaction_is_replaced_and_commits_nothing() -> Result<()> {
    let postgres = with_table().await?;
    let (link, first, second) = rivals(&postgres).await?;
    let (leader, waiting) = lead_and_queue(&first, &second).await?;
    let fence = RecordFence::new(&leader)?;
    let mut connection = client(&postgres.url()).await?;
    // The fence's idle timeout must not outlast the transaction, and its planner settings must not outlast
    // the call.
    let settings =
        "SELECT current_setting('idle_in_transaction_session_timeout') || current_setting('enable_seqscan')";
    connection.batch_execute(&format!("BEGIN; {}; COMMIT", fence.sql())).await?;
    ensure!(connection.query_one(settings, &[]).await?.get::<_, &str>(0) == "0on");

    let transaction = connection.transaction().await?;
    fence.lock(&transaction).await?;
    ensure!(transaction.query_one(settings, &[]).await?.get::<_, &str>(0).ends_with("son"));
    transaction.batch_execute(&write(&leader)).await?;
    link.sever();
    let _successor = waiting.succeeds(&leader).await?;
    assert_safe!(transaction.commit().await.is_err() && writes_of(&postgres, &leader).await? == 0);
    Ok(())
}

#[tokio::test]
async fn the_log_names_the_fence_that_ends_an_idle_transaction() -> Result<()> {
    testkit::log::record();
    let postgres = Postgres::start().await?;
    let coordinator = connect(&postgres.endpoints(), "").await?;
    let (idle, busy) = (lead(&coordinator, "idle-fence").await?, lead(&coordinator, "busy-fence").await?);
    let _statement = slow_statement(&postgres, &postgres.url(), RecordFence::new(&busy)?.sql()).await?;
    let warning = ["idle-fence", "fenced transaction", &format!("{:?}", ttl()), "raise `ttl`"];
    // Retry with new transactions, because on a slow machine the check can miss an idle transaction.
    let warned = || async {
        let connection = client(&postgres.url()).await?;
        connection.batch_execute(&format!("BEGIN; {}", RecordFence::new(&idle)?.sql())).await?;
        sleep(ttl()).await;
        Ok(testkit::log::lines(&warning).pop())
    };
    until("the warning", HANG, warned).await?;
    ensure!(testkit::log::lines(&["busy-fence", "fenced transaction"]).is_empty());
    Ok(())
}

/// Begins a fenced transaction with a statement that would outlast the test. The returned task yields the
/// SQLSTATE with which the statement fails.
pub(crate) async fn slow_statement(
    postgres: &Postgres,
    url: &str,
    fence: &str,
) -> Result<JoinHandle<Option<SqlState>>> {
    let connection = client(url).await?;
    connection.batch_execute(&format!("BEGIN; {fence}")).await?;
    let sleep = async move { connection.batch_execute("SELECT pg_sleep(300)").await.err()?.code().cloned() };
    let sleep = tokio::spawn(sleep);
    shows(postgres, "SELECT count(*) > 0 FROM pg_stat_activity WHERE wait_event = 'PgSleep'", "t").await?;
    Ok(sleep)
}

#[tokio::test]
async fn a_slow_statement_ends_with_its_leadership_and_no_other_does() -> Result<()> {
    let postgres = Postgres::start().await?;
    let (link, first, second) = rivals(&postgres).await?;
    // This leadership has the same election name and the same token, but in another schema.
    let elsewhere =
        lead(&connect(&postgres.endpoints(), &format!("{LONG}&schema=other")).await?, "e").await?;
    let mut bystander = client(&postgres.url()).await?;
    let bystander = bystander.transaction().await?;
    RecordFence::new(&elsewhere)?.lock(&bystander).await?;

    // The leadership ends but its session stays alive, as when the watchdog fires. No candidate is waiting,
    // so the leader's own process must terminate the statement.
    let leader = lead(&first, "e").await?;
    ensure!(leader.token() == elsewhere.token());
    let statement = slow_statement(&postgres, &postgres.url(), RecordFence::new(&leader)?.sql()).await?;
    drop(leader);
    ensure!(within("the statement's end", HANG, statement).await?? == Some(SqlState::ADMIN_SHUTDOWN));

    // The session expires, as after SIGKILL.
    let (leader, waiting) = lead_and_queue(&first, &second).await?;
    let statement = slow_statement(&postgres, &postgres.url(), RecordFence::new(&leader)?.sql()).await?;
    link.sever();
    let _successor = waiting.succeeds(&leader).await?;
    ensure!(statement.await? == Some(SqlState::ADMIN_SHUTDOWN));
    Ok(bystander.commit().await?)
}

/// Waits until the first candidate of the election "e" is reported as blocked, and returns the reported
/// cause.
async fn blocked_by(coordinator: &Coordinator) -> Result<String> {
    let blocked_by = || async { Ok(coordinator.candidates("e").await?.remove(0).blocked_by) };
    until("what blocks the election", HANG, blocked_by).await
}

#[tokio::test]
async fn a_transaction_that_is_not_ended_is_named_with_a_remedy() -> Result<()> {
    let postgres = Postgres::start().await?;
    connect(&postgres.endpoints(), "").await?.close().await?;
    postgres.sql(0, "CREATE ROLE app LOGIN").await?;
    grant_as_documented(&postgres).await?;
    let url = postgres.url().replace("postgres@", "app@");
    let first = connect_to(&format!("{url}?ttl={}ms", ttl().as_millis())).await?;
    let second = connect_to(&format!("{url}?{LONG}")).await?;
    for why in ["has asked not to be ended", "the role app may not end it"] {
        let (leader, mut waiting) = lead_and_queue(&first, &second).await?;
        let fence = RecordFence::new(&leader)?;
        let fence = if why.contains("asked") { fence.uninterrupted() } else { fence };
        // Saving a checkpoint also takes the ordinary, interruptible fence.
        let sql = format!("{}; {}", fence.sql(), fence.save_checkpoint_sql(b"7")?);
        let statement = slow_statement(&postgres, &postgres.url(), &sql).await?;
        drop(leader);
        let said = blocked_by(&second).await?;
        ensure!(said.contains(why), "{said}");
        waiting.keeps_waiting(MOMENT).await?;
        postgres.sql(0, said.split('`').nth(1).context("no remedy")?).await?;
        ensure!(statement.await? == Some(SqlState::ADMIN_SHUTDOWN));
        waiting.wins().await?.resign().await?;
    }

    // Another program locks the leader's row. The report must not blame the fence of another election.
    let (_leader, elsewhere) = (lead(&first, "e").await?, lead(&second, "other").await?);
    let waiting = Campaign::queued(&second, "e").await?;
    let mut bystander = client(&postgres.url()).await?;
    let bystander = bystander.transaction().await?;
    RecordFence::new(&elsewhere)?.lock(&bystander).await?;
    let lock = "SELECT FROM election.candidates WHERE election = 'e' ORDER BY token LIMIT 1 FOR SHARE";
    let statement = slow_statement(&postgres, &postgres.url(), lock).await?;
    first.close().await.ok();
    let said = blocked_by(&second).await?;
    ensure!(said.contains("another program") && said.matches("server process").count() == 1, "{said}");
    let shown = said.split('`').nth(1).context("no remedy")?;
    postgres.sql(0, &format!("SELECT pg_terminate_backend(pid) FROM ({shown}) s")).await?;
    ensure!(statement.await? == Some(SqlState::ADMIN_SHUTDOWN));
    waiting.wins().await?.resign().await?;
    Ok(bystander.commit().await?)
}

#[tokio::test]
async fn a_prepared_transaction_is_named() -> Result<()> {
    let options = PostgresOptions::default().setting("max_prepared_transactions = 1");
    let postgres = Postgres::start_with(options).await?;
    let coordinator = connect(&postgres.endpoints(), "").await?;
    let (leader, waiting) = lead_and_queue(&coordinator, &coordinator).await?;
    postgres.sql(0, &format!("BEGIN; {}; PREPARE TRANSACTION 't'", RecordFence::new(&leader)?.sql())).await?;
    drop(leader);
    let said = blocked_by(&coordinator).await?;
    ensure!(said.contains("pg_prepared_xacts"), "{said}");
    postgres.sql(0, "ROLLBACK PREPARED 't'").await?;
    waiting.wins().await.map(drop)
}

/// Writes as `leader`, without calling `check`, until the fence rejects a transaction. Each transaction lasts
/// for `busy` and uses the uninterrupted fence.
async fn write_until_fenced(connection: &Client, leader: &LeadershipHandle, busy: Duration) -> Result<()> {
    let fence = format!("SELECT election.fence('{}', {}, false)", leader.election(), leader.token());
    let seconds = busy.as_secs_f64();
    loop {
        match connection
            .batch_execute(&format!("{fence}; SELECT pg_sleep({seconds}); {}", write(leader)))
            .await
        {
            Ok(()) => {}
            Err(error) if error.code().is_some_and(|code| code.code() == "EL003") => return Ok(()),
            Err(error) => return Err(error.into()),
        }
    }
}

const OUT_OF_ORDER: &str =
    "SELECT count(*) FROM (SELECT token < lag(token) OVER (ORDER BY n) AS late FROM writes) w WHERE late";

#[tokio::test]
async fn overlapping_transactions_of_an_expired_leader_do_not_starve_its_successor() -> Result<()> {
    let postgres = with_table().await?;
    let (link, first, second) = rivals(&postgres).await?;
    let (leader, waiting) = lead_and_queue(&first, &second).await?;
    link.sever();
    let writers = try_join_all([2, 3, 5].map(async |tenths| {
        write_until_fenced(&client(&postgres.url()).await?, &leader, ttl() / 10 * tenths).await
    }));
    let takeover = async {
        let successor = waiting.succeeds(&leader).await?;
        postgres.sql(0, &write(&successor)).await
    };
    tokio::try_join!(writers, takeover)?;
    assert_safe!(postgres.sql(0, OUT_OF_ORDER).await? == "0", "a write after the successor's");
    ensure!(writes_of(&postgres, &leader).await? >= 3, "not exercised: hardly a fenced write");
    Ok(())
}

/// Fences race with resignations: the lock is taken just before, during and after the deletion of the row.
#[tokio::test(flavor = "multi_thread")]
async fn under_constant_handovers_no_write_follows_one_of_a_later_leader() -> Result<()> {
    let postgres = with_table().await?;
    let (coordinator, own) = (connect(&postgres.endpoints(), LONG).await?, client(&postgres.url()).await?);
    let mut leader = lead(&coordinator, "e").await?;
    let (current, mut writers) = (watch::Sender::new(leader.handle()), JoinSet::new());
    for busy in [0, 0, 1, 3].map(Duration::from_millis) {
        let (connection, mut leaders) = (client(&postgres.url()).await?, current.subscribe());
        writers.spawn(async move {
            let mut turn = 0;
            while leaders.changed().await.is_ok() {
                let leader = leaders.borrow_and_update().clone();
                // Lengthen every tenth turn, so that some transactions outlast a handover even on a slow
                // machine.
                turn += 1;
                let busy = if turn % 10 == 0 { busy * 50 } else { busy };
                write_until_fenced(&connection, &leader, busy).await?;
            }
            anyhow::Ok(())
        });
    }
    for round in 0..100 {
        let waiting = Campaign::start(&coordinator, "e");
        current.send_replace(leader.handle());
        sleep(Duration::from_millis(round % 7)).await;
        if round % 2 == 0 {
            leader.set_value("a new version of the row").await?;
        }
        drop(leader);
        leader = waiting.wins().await?;
        own.batch_execute(&write(&leader)).await?;
    }
    drop((current, leader));
    writers.join_all().await.into_iter().collect::<Result<()>>()?;
    assert_safe!(postgres.sql(0, OUT_OF_ORDER).await? == "0", "a write after the successor's");
    ensure!(
        postgres.sql(0, "SELECT count(*) > 150 FROM writes").await? == "t",
        "not exercised: hardly a fenced write"
    );
    Ok(())
}
