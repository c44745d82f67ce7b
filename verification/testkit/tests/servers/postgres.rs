//! Tests the SQL fence on a real PostgreSQL server, and on SQLite through `sqlx`.

use std::time::Duration;

use anyhow::{Result, ensure};
use election::fencing::{Fenced, SqlFence};
use election_conformance::assert_safe;
use election_core::{ElectionName, ErrorKind, FencingToken};
use sqlx::{AnyPool, PgPool, Row, SqlitePool};
use testkit::postgres::Postgres;
use tokio::time::{sleep, timeout};
use tokio_postgres::{Client, NoTls, error::SqlState};

async fn connect(postgres: &Postgres) -> Result<Client> {
    let (client, connection) = tokio_postgres::connect(&postgres.url(), NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

async fn with_table() -> Result<Postgres> {
    let postgres = Postgres::start().await?;
    postgres.sql(0, SqlFence::CREATE_TABLE).await?;
    Ok(postgres)
}

/// Checks a token, and returns the number of changed rows. Returns `None` on a serialization failure, which requires
/// a new transaction.
async fn admit(client: &Client, token: i64) -> Result<Option<u64>> {
    match client.execute(SqlFence::CHECK_TOKEN, &[&"billing", &token]).await {
        Ok(rows) => Ok(Some(rows)),
        Err(error) if error.code() == Some(&SqlState::T_R_SERIALIZATION_FAILURE) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_leader_writes_nothing_at_any_isolation_level() -> Result<()> {
    let postgres = Postgres::start().await?;
    let (old, new) = (connect(&postgres).await?, connect(&postgres).await?);
    old.batch_execute(SqlFence::CREATE_TABLE).await?;
    for level in ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"] {
        let begin = format!("BEGIN ISOLATION LEVEL {level}");
        old.batch_execute("DELETE FROM election_fence").await?;

        // The successor blocks on the old leader's open transaction.
        old.batch_execute(&begin).await?;
        ensure!(admit(&old, 7).await? == Some(1), "{level}");
        new.batch_execute(&begin).await?;
        let mut admitting = Box::pin(admit(&new, 8));
        ensure!(
            timeout(Duration::from_millis(300), &mut admitting).await.is_err(),
            "{level}: it did not wait"
        );
        old.batch_execute("COMMIT").await?;
        if admitting.await?.is_none() {
            ensure!(level != "READ COMMITTED");
            new.batch_execute(&format!("ROLLBACK; {begin}")).await?;
            ensure!(admit(&new, 8).await? == Some(1), "{level}");
        }

        // The old leader starts a transaction, and takes its snapshot, before the successor commits.
        old.batch_execute(&begin).await?;
        old.query("SELECT * FROM election_fence", &[]).await?;
        let (late, ()) = tokio::join!(admit(&old, 7), async {
            sleep(Duration::from_millis(100)).await;
            new.batch_execute("COMMIT").await.expect("committed");
        });
        ensure!(late?.is_none_or(|rows| rows == 0), "{level}: the old leader was admitted");
        old.batch_execute("ROLLBACK").await?;
        ensure!(admit(&old, 7).await? == Some(0), "{level}");
        // The successor's token is accepted a second time: an equal token is not fenced.
        ensure!(admit(&new, 8).await? == Some(1), "{level}");
    }
    Ok(())
}

/// A sequence of (election, token, whether the fence must accept it).
const OFFERS: [(&str, u64, bool); 6] = [
    ("billing", 7, true),
    ("billing", 7, true),
    ("billing", 6, false),
    ("billing", 40, true),
    ("billing", 7, false),
    ("billing-2", 3, true),
];

/// Asserts the expected result. A rejection must report the highest token.
fn judge(admitted: election_core::Result<()>, token: u64, highest: u64, expected: bool) -> Result<()> {
    match admitted {
        Ok(()) => assert_safe!(expected, "{token} was admitted after {highest}"),
        Err(error) => {
            let (token, highest) = (FencingToken::new(token), FencingToken::new(highest));
            ensure!(!expected && error.downcast_ref() == Some(&Fenced { token, highest }), "{error}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_fence_through_tokio_postgres() -> Result<()> {
    let postgres = Postgres::start().await?;
    let mut client = connect(&postgres).await?;
    let billing = ElectionName::new("billing")?;
    let tx = client.transaction().await?;
    let error = SqlFence::new(&tx).check_token(&billing, FencingToken::new(1)).await.unwrap_err();
    ensure!(error.kind() == ErrorKind::Unexpected && error.to_string().contains("table"), "{error}");
    drop(tx);

    client.batch_execute(SqlFence::CREATE_TABLE).await?;
    for (election, token, expected) in OFFERS {
        let tx = client.transaction().await?;
        let admitted =
            SqlFence::new(&tx).check_token(&ElectionName::new(election)?, FencingToken::new(token)).await;
        tx.commit().await?;
        let row =
            client.query_one("SELECT token FROM election_fence WHERE election = $1", &[&election]).await?;
        judge(admitted, token, row.get::<_, i64>(0).try_into()?, expected)?;
    }

    let tx = client.transaction().await?;
    tx.batch_execute("SET TRANSACTION READ ONLY").await?;
    let error = SqlFence::new(&tx).check_token(&billing, FencingToken::new(50)).await.unwrap_err();
    ensure!(error.kind() == ErrorKind::PermissionDenied, "{error}");
    drop(tx);

    // The successor's open transaction locks the fence's row, so the old leader's check runs into `lock_timeout`.
    let mut successor = connect(&postgres).await?;
    let newer = successor.transaction().await?;
    SqlFence::new(&newer).check_token(&billing, FencingToken::new(50)).await?;
    let tx = client.transaction().await?;
    tx.batch_execute("SET LOCAL lock_timeout = '50ms'").await?;
    let error = SqlFence::new(&tx)
        .check_token(&billing, FencingToken::new(40))
        .await
        .expect_err("SAFETY BROKEN: a former leader's write was accepted");
    ensure!(error.kind() == ErrorKind::Timeout && error.is_retryable(), "{error}");
    drop(tx);

    let tx = client.transaction().await?;
    drop(postgres);
    let error = SqlFence::new(&tx).check_token(&billing, FencingToken::new(40)).await.unwrap_err();
    ensure!(error.kind() == ErrorKind::Unavailable, "{error}");
    Ok(())
}

#[tokio::test]
async fn the_statement_for_any_client_aborts_the_transaction_of_a_former_leader() -> Result<()> {
    let postgres = with_table().await?;
    let mut client = connect(&postgres).await?;
    for (election, token, expected) in OFFERS {
        let sql = SqlFence::postgres_sql(&ElectionName::new(election)?, FencingToken::new(token))?;
        let tx = client.transaction().await?;
        // Run the SQL as a prepared statement, because some clients prepare every statement.
        let state = tx.execute(&sql, &[]).await.err().and_then(|error| error.code().cloned());
        ensure!(state == (!expected).then(|| SqlState::from_code("EL003")), "{token}: {state:?}");
        assert_safe!(tx.batch_execute("SELECT 1").await.is_ok() == expected, "{token}");
        tx.commit().await?;
    }
    Ok(())
}

/// Checks each token in [`OFFERS`] through an sqlx pool. This is a macro because each database has its own types.
macro_rules! offers_through_sqlx {
    ($pool:expr) => {
        sqlx::query(SqlFence::CREATE_TABLE).execute(&$pool).await?;
        for (election, token, expected) in OFFERS {
            let mut tx = $pool.begin().await?;
            let election = ElectionName::new(election)?;
            let admitted = SqlFence::new(&mut tx).check_token(&election, FencingToken::new(token)).await;
            tx.commit().await?;
            let select = sqlx::query("SELECT token FROM election_fence WHERE election = $1");
            let row = select.bind(election.as_str()).fetch_one(&$pool).await?;
            judge(admitted, token, row.get::<i64, _>(0).try_into()?, expected)?;
        }
    };
}

#[tokio::test(flavor = "multi_thread")]
async fn the_fence_through_sqlx() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let url = format!("sqlite://{}?mode=rwc", folder.path().join("db").display());
    let sqlite = SqlitePool::connect(&url).await?;
    offers_through_sqlx!(sqlite);
    sqlx::any::install_default_drivers();
    let any = AnyPool::connect(&url.replace("?mode", "2?mode")).await?;
    offers_through_sqlx!(any);
    // SQLite lets one transaction write at a time.
    let billing = ElectionName::new("billing")?;
    let mut first = sqlite.begin().await?;
    SqlFence::new(&mut first).check_token(&billing, FencingToken::new(50)).await?;
    let mut second = sqlite.begin().await?;
    sqlx::query("PRAGMA busy_timeout = 10").execute(&mut *second).await?;
    let error = SqlFence::new(&mut second).check_token(&billing, FencingToken::new(51)).await.unwrap_err();
    ensure!(error.kind() == ErrorKind::Timeout, "{error}");

    let postgres = Postgres::start().await?;
    let pool = PgPool::connect(&postgres.url()).await?;
    offers_through_sqlx!(pool);
    let mut tx = pool.begin().await?;
    sqlx::query("SET TRANSACTION READ ONLY").execute(&mut *tx).await?;
    let error = SqlFence::new(&mut tx).check_token(&billing, FencingToken::new(50)).await.unwrap_err();
    ensure!(error.kind() == ErrorKind::PermissionDenied, "{error}");
    Ok(())
}

/// `docs/fencing.md` must show the same SQL as the code.
#[test]
fn the_docs_show_this_fence() {
    let page = include_str!("../../../../docs/fencing.md").split_whitespace().collect::<Vec<_>>().join(" ");
    for statement in [SqlFence::CREATE_TABLE, SqlFence::CHECK_TOKEN] {
        let statement = statement.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(page.contains(&statement), "{statement}");
    }
}

#[tokio::test]
async fn a_successor_ends_the_slow_statement_of_an_earlier_leader_and_of_no_other() -> Result<()> {
    let postgres = with_table().await?;
    postgres.sql(0, "CREATE ROLE app LOGIN; GRANT ALL ON election_fence TO app").await?;
    let (billing, other) = (ElectionName::new("billing")?, ElectionName::new("other")?);
    // The newer token has the smaller low 32 bits, so a comparison of only those bits would get the order wrong.
    let [old_token, new_token] = [u64::from(u32::MAX), 1 << 44].map(FencingToken::new);
    let (mut old, mut bystander) = (connect(&postgres).await?, connect(&postgres).await?);
    let (old, bystander) = (old.transaction().await?, bystander.transaction().await?);
    SqlFence::new(&old).check_token(&billing, old_token).await?;
    SqlFence::new(&bystander).check_token(&other, old_token).await?;
    let successors = async {
        let mut new = PgPool::connect(&postgres.url().replace("postgres@", "app@")).await?.begin().await?;
        let refused = SqlFence::new(&mut new).check_token(&billing, new_token).await.unwrap_err();
        let cause = format!("{refused:?}");
        ensure!(refused.kind() == ErrorKind::Timeout && cause.contains("in server process"), "{cause}");
        new.rollback().await?;
        // sqlx's `Any` driver hides the kind of database, but the fence must still terminate the old statement.
        sqlx::any::install_default_drivers();
        let mut new = AnyPool::connect(&postgres.url()).await?.begin().await?;
        anyhow::Ok(SqlFence::new(&mut new).check_token(&billing, new_token).await?)
    };
    let (slow, succeeded) = tokio::join!(old.batch_execute("SELECT pg_sleep(60)"), successors);
    succeeded?;
    ensure!(slow.unwrap_err().code() == Some(&SqlState::ADMIN_SHUTDOWN));
    Ok(bystander.commit().await?)
}

#[tokio::test]
async fn a_rejected_leader_that_never_rolls_back_is_ended() -> Result<()> {
    let postgres = with_table().await?;
    let billing = ElectionName::new("billing")?;
    let (mut old, mut new) = (connect(&postgres).await?, connect(&postgres).await?);
    let mut write = async || {
        let tx = new.transaction().await?;
        tx.batch_execute("SET LOCAL lock_timeout = '30s'").await?;
        SqlFence::new(&tx).check_token(&billing, FencingToken::new(8)).await?;
        ensure!(tx.query_one("SHOW lock_timeout", &[]).await?.get::<_, &str>(0) == "30s");
        Ok(tx.commit().await?)
    };
    write().await?;
    // A rejected check also locks the fence's row, so the next write must terminate this transaction.
    let old = old.transaction().await?;
    SqlFence::new(&old).check_token(&billing, FencingToken::new(7)).await.expect_err("SAFETY BROKEN");
    write().await?;
    ensure!(old.commit().await.is_err());

    // A transaction opts out of termination by executing `CHECK_TOKEN` directly. The successor then times out,
    // with an error that names the blocking server process.
    let migration = connect(&postgres).await?;
    let pid: i32 = migration.query_one("SELECT pg_backend_pid()", &[]).await?.get(0);
    migration.batch_execute("BEGIN; SAVEPOINT nested").await?;
    admit(&migration, 8).await?;
    migration.batch_execute("RELEASE nested").await?;
    let tx = new.transaction().await?;
    tx.batch_execute("SET LOCAL lock_timeout = '100ms'").await?;
    let error = SqlFence::new(&tx).check_token(&billing, FencingToken::new(9)).await.unwrap_err();
    let cause = format!("{error:?}");
    ensure!(
        error.kind() == ErrorKind::Timeout && cause.contains(&format!("server process {pid}")),
        "{cause}"
    );
    Ok(migration.batch_execute("COMMIT").await?)
}
