//! A job that charges every customer once per tick. See `docs/guide/scheduled-job.md`.

use std::time::Duration;

use anyhow::{Context, Result};
use election::fencing::SqlFence;
use election::schedule::{Job, Run};
use reqwest::StatusCode;
use serde_json::json;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, NoTls, Row};

const NEXT: &str = "SELECT id, cents FROM customers WHERE id > $1 \
    AND NOT EXISTS (SELECT FROM fees WHERE period = $2 AND customer = id) ORDER BY id LIMIT 1";
const RECORD: &str = "INSERT INTO fees (period, customer, is_paid) VALUES ($1, $2, $3)";

#[tokio::main]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let setting = |name| std::env::var(name).with_context(|| format!("set {name}"));
    let database_url = setting("DATABASE_URL")?;
    let charges = format!("{}/charges", setting("PROVIDER_URL")?).parse()?;

    let coordinator = election::connect(&setting("ELECTION_URL")?).await?;
    let job = Job::new(&coordinator, "subscriptions", setting("SCHEDULE")?.parse()?)?;
    // Each tick is a billing period, so skip none, and outlast an outage of the provider or the database.
    let job = job.with_catch_up(u32::MAX).with_attempts(100);
    job.stop_on(election::shutdown_signal()).run(|run| bill(run, &database_url, &charges)).await?;
    if let Err(error) = coordinator.close().await {
        eprintln!("warning: {error}"); // harmless: the session expires by itself
    }
    Ok(())
}

/// Runs for each attempt at a tick.
async fn bill(run: Run, database_url: &str, charges: &reqwest::Url) -> Result<()> {
    run.restart_watchdog(Duration::from_secs(30));
    let provider = reqwest::Client::builder().timeout(Duration::from_secs(10)).build()?;
    let (mut database, connection) = tokio_postgres::connect(database_url, NoTls).await?;
    tokio::spawn(connection);
    database.batch_execute(SqlFence::CREATE_TABLE).await?;

    // The cursor is empty in a new tick. After an interruption, it holds the last customer that is done.
    let cursor = run.cursor();
    let mut customer = if cursor.is_empty() { i64::MIN } else { str::from_utf8(&cursor)?.parse()? };
    while let Some(row) = fenced(&mut database, &run, NEXT, &[&customer, &run.key()]).await?.pop() {
        run.check()?;
        run.restart_watchdog(Duration::from_secs(30));
        customer = row.get(0);

        // The key is the same in every attempt at this tick, and differs from tick to tick.
        let key = format!("fee-{}-{customer}", run.key());
        let body = json!({ "reference": key, "cents": row.get::<_, i64>(1) });
        let response =
            provider.post(charges.clone()).header("Idempotency-Key", key).json(&body).send().await?;
        let is_paid = response.status() != StatusCode::PAYMENT_REQUIRED;
        if is_paid {
            // After an error the outcome is unknown, so the next attempt repeats the request.
            response.error_for_status()?;
        }

        fenced(&mut database, &run, RECORD, &[&run.key(), &customer, &is_paid]).await?;
        run.save_cursor(customer.to_string()).await?;
    }
    Ok(())
}

/// Runs one statement in a fenced transaction.
async fn fenced(
    database: &mut Client,
    run: &Run,
    statement: &str,
    parameters: &[&(dyn ToSql + Sync)],
) -> Result<Vec<Row>> {
    let leadership = run.leadership();
    let transaction = database.transaction().await?;
    SqlFence::new(&transaction).check_token(leadership.election(), leadership.token()).await?;
    let rows = transaction.query(statement, parameters).await?;
    transaction.commit().await?;
    Ok(rows)
}
