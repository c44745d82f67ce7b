//! A job that charges every customer once per tick. See `docs/guide/scheduled-job.md`.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use election::fencing::SqlFence;
use election::schedule::{Job, Run};
use reqwest::StatusCode;
use reqwest::redirect::Policy;
use serde_json::json;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, NoTls, Row};

/// Fixes the period's customers and amounts at the tick's first attempt.
const CREATE: &str = "INSERT INTO fees (period, customer, cents) SELECT $1, id, cents FROM customers \
    WHERE NOT EXISTS (SELECT FROM fees WHERE period = $1)";
/// Skips a fee whose idempotency key may have expired, which takes 24 hours at this provider.
const NEXT: &str = "UPDATE fees SET first_attempt = coalesce(first_attempt, now()) \
    WHERE period = $1 AND customer = (SELECT min(customer) FROM fees WHERE period = $1 AND customer > $2 \
        AND status = 'open' AND coalesce(first_attempt, now()) > now() - interval '23 hours') \
    RETURNING customer, cents";
const RECORD: &str = "UPDATE fees SET status = $3 WHERE period = $1 AND customer = $2 AND status = 'open'";
const OPEN: &str = "SELECT count(*) FROM fees WHERE period = $1 AND status = 'open'";

#[tokio::main]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let setting = |name| std::env::var(name).with_context(|| format!("set {name}"));
    let database_url = setting("DATABASE_URL")?;
    let charges = format!("{}/charges", setting("PROVIDER_URL")?).parse()?;

    let coordinator = election::connect(&setting("ELECTION_URL")?).await?;
    let job = Job::new(&coordinator, "subscriptions", setting("SCHEDULE")?.parse()?)?;
    // Each tick is a billing period, so skip none. A hundred attempts outlast an outage of about an hour.
    let job = job.catch_up(u32::MAX).attempts(100);
    job.stop_on(election::shutdown_signal()).run(|run| bill(run, &database_url, &charges)).await?;
    if let Err(error) = coordinator.close().await {
        eprintln!("warning: {error}"); // harmless: the session expires by itself
    }
    Ok(())
}

/// Runs for each attempt at a tick.
async fn bill(run: Run, database_url: &str, charges: &reqwest::Url) -> Result<()> {
    run.restart_watchdog(Duration::from_secs(30));
    // A redirect could lead to a page that answers 200, although nothing was charged.
    let provider =
        reqwest::Client::builder().redirect(Policy::none()).timeout(Duration::from_secs(10)).build()?;
    let (mut database, connection) = tokio_postgres::connect(database_url, NoTls).await?;
    tokio::spawn(connection);
    database.batch_execute(SqlFence::CREATE_TABLE).await?;

    let period = run.key();
    fenced(&mut database, &run, CREATE, &[&period]).await?;

    // The cursor is empty in a new tick. After an interruption, it holds the last customer that was tried.
    let cursor = run.cursor();
    let mut customer = if cursor.is_empty() { i64::MIN } else { str::from_utf8(&cursor)?.parse()? };
    loop {
        run.check()?;
        run.restart_watchdog(Duration::from_secs(30));
        let Some(fee) = fenced(&mut database, &run, NEXT, &[&period, &customer]).await?.pop() else { break };
        customer = fee.get(0);

        // The key is the same in every attempt at this tick, and differs from tick to tick.
        let key = format!("fee-{period}-{customer}");
        let body = json!({ "reference": key, "cents": fee.get::<_, i64>(1) });
        let response = provider.post(charges.clone()).header("Idempotency-Key", key).json(&body).send().await;
        let status = match response.map(|response| response.status()) {
            Ok(status) if status.is_success() => "paid",
            Ok(StatusCode::PAYMENT_REQUIRED) => "declined",
            response => {
                tracing::warn!(
                    customer,
                    ?response,
                    "the next attempt will repeat the charge with the same key"
                );
                tokio::time::sleep(Duration::from_millis(200)).await; // the provider may be overloaded
                "open"
            }
        };
        fenced(&mut database, &run, RECORD, &[&period, &customer, &status]).await?;
        run.save_cursor(customer.to_string()).await?;
    }

    // If fees are still open, the next attempt starts again from the first of them.
    run.save_cursor("").await?;
    let open: i64 = fenced(&mut database, &run, OPEN, &[&period]).await?[0].get(0);
    ensure!(open == 0, "the period {period} has open fees: {open}");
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
