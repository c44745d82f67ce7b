//! The leader's work.

use std::time::Duration;

use anyhow::Result;
use election::LeadershipHandle;

use super::database::Database;
use super::provider::{Provider, RETRY_SECONDS};

/// A leader that hangs for this long is replaced. It must exceed the provider's timeout.
const WATCHDOG: Duration = Duration::from_secs(30);

/// Runs each time this replica is elected.
pub(crate) async fn charge_invoices<D: Database>(
    leadership: LeadershipHandle,
    database_url: &str,
    provider: &Provider,
) -> Result<()> {
    leadership.restart_watchdog(WATCHDOG); // connecting can hang too
    let mut database = D::connect(database_url, leadership.clone()).await?;
    let mut published = String::new();

    // This is the only check. A unit of work that has begun is finished and recorded, even during a shutdown.
    while leadership.check().is_ok() {
        leadership.restart_watchdog(WATCHDOG);
        let next = database.next_due_invoice().await?;

        // Tell the election's observers how far the work has come.
        let progress =
            next.as_ref().map_or("idle".to_owned(), |invoice| format!("at invoice {}", invoice.id));
        if progress != published {
            leadership.set_value(progress.clone()).await?;
            published = progress;
        }

        let Some(invoice) = next else {
            leadership.sleep(Duration::from_secs(1)).await?; // fails when the work has to stop
            continue;
        };
        if invoice.seconds_since_first_attempt > RETRY_SECONDS {
            tracing::error!(
                invoice.id,
                "the invoice may or may not have been charged: look it up at the provider"
            );
            database.record(invoice.id, "unknown", None).await?;
            continue;
        }
        match provider.charge(&invoice).await {
            // If the process dies here, the invoice stays open. The next leader repeats the request with the
            // same key, and gets the same charge.
            Ok(Some(charge)) => database.record(invoice.id, "paid", Some(&charge.id)).await?,
            Ok(None) => database.record(invoice.id, "declined", None).await?,
            Err(error) => {
                tracing::warn!(invoice.id, "the charge will be retried with the same key: {error:#}");
                database.postpone(invoice.id).await?;
                leadership.sleep(Duration::from_millis(200)).await?; // the provider may be overloaded
            }
        }
    }
    Ok(())
}
