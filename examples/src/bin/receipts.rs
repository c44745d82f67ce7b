//! Sends each receipt at most once, through a mail server without idempotency keys. See `docs/guide/payments.md`.

use std::time::Duration;

use anyhow::{Context, Result};
use election::LeadershipHandle;
use election::fencing::SqlFence;
use reqwest::StatusCode;
use reqwest::redirect::Policy;
use serde_json::json;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, NoTls, Row};

const WATCHDOG: Duration = Duration::from_secs(30);

const UNKNOWN: &str = "SELECT id FROM receipts WHERE status = 'sending'";
const INTENT: &str = "UPDATE receipts SET status = 'sending' WHERE id = \
    (SELECT id FROM receipts WHERE status = 'pending' AND due <= now() ORDER BY due, id LIMIT 1) \
    RETURNING id, recipient";
const RESULT: &str = "UPDATE receipts SET status = $1, due = now() + interval '5 s' WHERE id = $2";

#[tokio::main]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let setting = |name| std::env::var(name).with_context(|| format!("set {name}"));
    let database_url = setting("DATABASE_URL")?;
    let messages = format!("{}/messages", setting("PROVIDER_URL")?).parse()?;

    let coordinator = election::connect(&setting("ELECTION_URL")?).await?;
    let work = |leadership| send_receipts(leadership, &database_url, &messages);
    coordinator.worker("receipts").stop_on(election::shutdown_signal()).run(work).await?;
    if let Err(error) = coordinator.close().await {
        tracing::warn!(%error, "the session will expire by itself");
    }
    Ok(())
}

async fn send_receipts(
    leadership: LeadershipHandle,
    database_url: &str,
    messages: &reqwest::Url,
) -> Result<()> {
    leadership.restart_watchdog(WATCHDOG);
    let mail = reqwest::Client::builder().redirect(Policy::none()).connect_timeout(Duration::from_secs(5));
    let mail = mail.timeout(Duration::from_secs(10)).build()?;
    let (mut database, connection) = tokio_postgres::connect(database_url, NoTls).await?;
    tokio::spawn(connection);
    database.batch_execute(SqlFence::CREATE_TABLE).await?;

    // An earlier leader recorded the intent for these receipts, but no result. Report them, never repeat them.
    for row in fenced(&mut database, &leadership, UNKNOWN, &[]).await? {
        tracing::error!(receipt = row.get::<_, i64>(0), "the receipt may or may not have been sent");
    }

    let mut backoff = Duration::from_secs(1);
    while leadership.check().is_ok() {
        leadership.restart_watchdog(WATCHDOG);
        // 1. Record the intent. From now on, no leader picks this receipt again.
        let Some(row) = fenced(&mut database, &leadership, INTENT, &[]).await?.pop() else {
            leadership.sleep(Duration::from_secs(1)).await?;
            continue;
        };
        let receipt: i64 = row.get(0);

        // 2. Act, once.
        let body = json!({ "reference": format!("receipt-{receipt}"), "to": row.get::<_, &str>(1) });
        let response = mail.post(messages.clone()).json(&body).send().await;
        let response = response.map(|response| response.status());

        // 3. Record the result, if it is known.
        let status = match &response {
            Ok(status) if status.is_success() => "sent",
            Ok(StatusCode::BAD_REQUEST | StatusCode::UNPROCESSABLE_ENTITY) => {
                tracing::error!(receipt, ?response, "the receipt was rejected, and will not be retried");
                "rejected"
            }
            Ok(status) if status.is_client_error() => "pending", // refused, so it is safe to try again
            Err(error) if error.is_connect() => "pending",
            _ => {
                tracing::error!(receipt, ?response, "the receipt may or may not have been sent");
                // Each attempt during an outage leaves another receipt in doubt, so slow down.
                leadership.sleep(backoff).await?;
                backoff = (backoff * 2).min(Duration::from_secs(600));
                continue;
            }
        };
        fenced(&mut database, &leadership, RESULT, &[&status, &receipt]).await?;
        backoff = Duration::from_secs(1);
        if status == "pending" {
            tracing::warn!(receipt, ?response, "the receipt was not sent, and will be retried");
            leadership.sleep(Duration::from_secs(1)).await?;
        }
    }
    Ok(())
}

/// Runs one statement in a fenced transaction.
async fn fenced(
    database: &mut Client,
    leadership: &LeadershipHandle,
    statement: &str,
    parameters: &[&(dyn ToSql + Sync)],
) -> Result<Vec<Row>> {
    let transaction = database.transaction().await?;
    SqlFence::new(&transaction).check_token(leadership.election(), leadership.token()).await?;
    let rows = transaction.query(statement, parameters).await?;
    transaction.commit().await?;
    Ok(rows)
}
