//! A former leader's `COMMIT` is delayed in the network, and arrives when its successor is at work.

use std::time::Duration;

use anyhow::Result;
use election::fencing::SqlFence;
use election_conformance::assert_safe;
use examples::process::Process;
use testkit::proxy::{Direction, Proxy};
use tokio_postgres::NoTls;

use crate::fixture::{Fixture, NO_INVOICE_IS_OPEN, REPLICA};

/// Makes the last statement of the replica's transaction wait while the test holds the advisory lock 1.
const HOLD_PAYMENTS: &str = "
    CREATE FUNCTION hold() RETURNS trigger LANGUAGE plpgsql AS
        'BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN NEW; END';
    CREATE TRIGGER hold BEFORE INSERT ON payments FOR EACH ROW EXECUTE FUNCTION hold()";

/// Disables the fence without changing the replica: each check gets a row of its own, so every token is accepted.
const DISABLE_FENCE: &str = "
    CREATE FUNCTION scatter() RETURNS trigger LANGUAGE plpgsql AS
        'BEGIN NEW.election = gen_random_uuid(); RETURN NEW; END';
    CREATE TRIGGER scatter BEFORE INSERT ON election_fence FOR EACH ROW EXECUTE FUNCTION scatter()";

/// The successor waits for a row that the former leader has locked, or has already finished.
const SUCCESSOR_HAS_BEGUN: &str = "EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'transactionid') \
    OR NOT EXISTS (SELECT FROM invoices WHERE status = 'open')";

/// Delays the leader's commit of the first invoice until the SQL condition `arrives_when` holds. Returns how
/// many payments that invoice has in the end.
async fn payments_after_a_late_commit(fixture: &Fixture, arrives_when: &str) -> Result<String> {
    fixture.add_work(2).await?;
    fixture.sql(HOLD_PAYMENTS).await?;
    let (holder, connection) = tokio_postgres::connect(&fixture.postgres.url(), NoTls).await?;
    tokio::spawn(connection);
    holder.batch_execute("SELECT pg_advisory_lock(1)").await?;

    // All of the first leader's packets pass through the proxy, including its session renewals.
    let proxy = Proxy::to(&fixture.postgres.endpoints()[0]).await?;
    let slow_url = format!("postgres://postgres@{}/postgres", proxy.address());
    let mut command = fixture.command(REPLICA, "former", &format!("{slow_url}?create=yes&ttl=2s"));
    command.env("DATABASE_URL", format!("{slow_url}?application_name=former"));
    let _former = Process::start("former", command, fixture.directory.path())?;
    fixture.until(
        "EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'advisory' AND application_name = 'former')",
    )
    .await?;
    proxy.sever_one_way(Direction::ToServer);
    holder.batch_execute("SELECT pg_advisory_unlock(1)").await?;

    let _successor = fixture.start_all(REPLICA, &[format!("{}?ttl=2s", fixture.postgres.url())])?;
    fixture.until(arrives_when).await?;
    proxy.heal().await?;
    fixture.until(NO_INVOICE_IS_OPEN).await?;
    fixture.until("NOT EXISTS (SELECT FROM pg_stat_activity WHERE application_name = 'former')").await?;
    let counts = fixture.provider.counts();
    assert_safe!(counts.values().eq(&[1, 1]), "{counts:?}");
    fixture.sql("SELECT count(*) FROM payments WHERE invoice = 1").await
}

#[tokio::test]
async fn without_the_fence_a_late_commit_records_a_payment_twice() -> Result<()> {
    let fixture = Fixture::start(Duration::ZERO).await?;
    fixture.sql(&format!("{}; {DISABLE_FENCE}", SqlFence::CREATE_TABLE)).await?;
    assert_eq!(payments_after_a_late_commit(&fixture, SUCCESSOR_HAS_BEGUN).await?, "2");
    Ok(())
}

/// The successor waits for the commit if it arrives soon, and otherwise terminates the transaction.
#[tokio::test]
async fn with_the_fence_a_late_commit_does_no_harm() -> Result<()> {
    for arrives_when in [SUCCESSOR_HAS_BEGUN, NO_INVOICE_IS_OPEN] {
        let fixture = Fixture::start(Duration::ZERO).await?;
        assert_eq!(payments_after_a_late_commit(&fixture, arrives_when).await?, "1", "SAFETY BROKEN");
    }
    Ok(())
}
