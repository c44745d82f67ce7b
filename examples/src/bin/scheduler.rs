//! A distributed scheduler: the leader runs a job once per period, however many machines run this program.
//!
//!     cargo run -p examples --features postgres,etcd --bin scheduler -- etcd://127.0.0.1:2379 postgres://user@host/database 60
//!
//! The database stores the last period, so no period runs twice, even if a machine crashes or is paused. An interrupted
//! job is not repeated. If yours must be, write its results in the transaction that claims the period.

use std::io::Write;
use std::time::Duration;

use anyhow::Context;
use election::fencing::SqlFence;
use election::{Candidate, ElectorExt, LeadershipHandle, shutdown_signal};
use tokio_postgres::{Client, NoTls};

/// Without the timeout, a leader that is partitioned inside a transaction would block its successor for hours.
const SET_UP: &str =
    "CREATE TABLE IF NOT EXISTS schedule (job VARCHAR(128) PRIMARY KEY, period BIGINT NOT NULL);
    SET idle_in_transaction_session_timeout = '10s'";

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [url, database, seconds] = &args[..] else { anyhow::bail!("usage: scheduler URL DATABASE SECONDS") };
    let seconds: u32 = seconds.parse().context("SECONDS is the length of a period: a whole number")?;
    anyhow::ensure!(seconds > 0, "SECONDS must be at least 1");

    let coordinator = election::connect(url).await?;
    let elector = coordinator.elector("scheduler")?;
    let me = Candidate::new(format!("scheduler-{}", std::process::id()))?;
    elector.lead_until(shutdown_signal(), me, |leadership| schedule(leadership, database, seconds)).await?;
    // An unconfirmed close is harmless: the session expires with its TTL.
    coordinator.close().await.unwrap_or_else(|error| tracing::warn!("{error}"));
    Ok(())
}

/// The leader's work: runs the job in each period.
async fn schedule(leadership: LeadershipHandle, database: &str, seconds: u32) -> anyhow::Result<()> {
    let (mut database, connection) = tokio_postgres::connect(database, NoTls).await?;
    tokio::spawn(connection);
    database.batch_execute(SqlFence::CREATE_TABLE).await?;
    database.batch_execute(SET_UP).await?;
    while leadership.check().is_ok() {
        // The database's clock, which all machines share.
        let now = "SELECT extract(epoch FROM clock_timestamp())::float8";
        let now: f64 = database.query_one(now, &[]).await?.get(0);
        let period = (now / f64::from(seconds)).floor();
        if claim(&mut database, &leadership, period as i64).await? {
            run(period as i64).await?;
            continue;
        }
        let next = (period + 1.0) * f64::from(seconds);
        leadership.sleep(Duration::from_secs_f64(next - now)).await?;
    }
    Ok(())
}

/// Claims a period. Returns `false` if it was already claimed.
async fn claim(database: &mut Client, leadership: &LeadershipHandle, period: i64) -> anyhow::Result<bool> {
    let tx = database.transaction().await?;
    SqlFence::new(&tx).check_token(leadership.election(), leadership.check()?).await?;
    let claim = "INSERT INTO schedule (job, period) VALUES ('report', $1)
        ON CONFLICT (job) DO UPDATE SET period = excluded.period WHERE excluded.period > schedule.period";
    let claimed = tx.execute(claim, &[&period]).await? == 1;
    tx.commit().await?;
    Ok(claimed)
}

/// The job. The period can serve as an idempotency key for requests to other services.
async fn run(period: i64) -> anyhow::Result<()> {
    writeln!(std::io::stdout(), "the report of period {period}")?;
    Ok(())
}
