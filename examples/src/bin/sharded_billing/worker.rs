//! The billing service. Each process charges the customers of the shards that it owns.

use std::time::Duration;

use election::shards::ShardGroup;
use election::{Candidate, Coordinator, LeadershipHandle};
use serde_json::json;

pub(crate) const CUSTOMERS: u32 = 1000;

/// How long a new worker waits for its share. The default of 10 s would make the demo slow.
pub(crate) const SETTLING_TIME: Duration = Duration::from_secs(2);

pub(crate) fn group(coordinator: &Coordinator) -> election::Result<ShardGroup> {
    Ok(ShardGroup::new(coordinator, "billing", 64)?.with_settling_time(SETTLING_TIME))
}

/// Runs the worker until `shutdown` completes.
///
/// A real service would pass [`election::shutdown_signal`] as `shutdown`.
pub(crate) async fn run(
    name: &str,
    url: &str,
    provider: &str,
    shutdown: impl Future + Send + 'static,
) -> anyhow::Result<()> {
    let client = reqwest::Client::builder().timeout(Duration::from_secs(10)).build()?;
    let charges = format!("{provider}/charges");
    let coordinator = election::connect(url).await?;
    let group = group(&coordinator)?;
    let work = {
        let group = group.clone();
        move |shard, leadership| charge(invoices(&group, shard), leadership, client.clone(), charges.clone())
    };
    group.candidate(Candidate::new(name)?).stop_on(shutdown).spawn(work)?.join().await?;
    if let Err(error) = coordinator.close().await {
        tracing::warn!(%error, "the session will expire by itself");
    }
    Ok(())
}

/// Charges the invoices of one shard, resuming from its checkpoint.
async fn charge(
    invoices: impl Iterator<Item = String>,
    leadership: LeadershipHandle,
    client: reqwest::Client,
    charges: String,
) -> anyhow::Result<()> {
    let saved = count(&leadership.load_checkpoint().await?.value)?;
    for (number, invoice) in invoices.enumerate().skip(saved) {
        leadership.check()?;
        leadership.restart_watchdog(Duration::from_secs(30));
        // The previous owner may have died between this charge and its checkpoint. It sent the same key, so
        // the provider does not charge again.
        let request = client.post(&charges).header("Idempotency-Key", &invoice);
        let response = request.json(&json!({ "reference": invoice, "cents": 1000 })).send().await?;
        if response.status() == reqwest::StatusCode::PAYMENT_REQUIRED {
            tracing::warn!(invoice, "the card was declined");
        } else {
            response.error_for_status()?;
        }
        leadership.save_checkpoint((number + 1).to_string()).await?;
        leadership.sleep(Duration::from_millis(700)).await?;
    }
    Ok(())
}

/// Returns a shard's invoices in the order in which they are charged: one per customer, month by month. Each has
/// the form `CUSTOMER/MONTH`.
pub(crate) fn invoices(group: &ShardGroup, shard: u32) -> impl Iterator<Item = String> + use<> {
    let all = (0..CUSTOMERS).map(|number| format!("customer-{number}"));
    let customers: Vec<_> = all.filter(|customer| group.shard_of(customer) == shard).collect();
    (0..).flat_map(move |month| {
        customers.clone().into_iter().map(move |customer| format!("{customer}/{month}"))
    })
}

/// Parses a shard's checkpoint, which is the number of its invoices that have been charged.
pub(crate) fn count(checkpoint: &[u8]) -> anyhow::Result<usize> {
    Ok(if checkpoint.is_empty() { 0 } else { str::from_utf8(checkpoint)?.parse()? })
}
