//! The billing service. Each process charges the customers of the shards that it owns.
//!
//! A shard's checkpoint is a position in a fixed list of invoices, so a charge that keeps failing blocks its shard.
//! If your invoices can change, keep the status of each in a database instead, as `../replica` does.

use std::time::{Duration, SystemTime};

use election::shards::ShardGroup;
use election::{Candidate, Coordinator, LeadershipHandle};
use reqwest::StatusCode;
use reqwest::redirect::Policy;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::clock;

pub(crate) const CUSTOMERS: u32 = 1000;

/// How long a new worker waits for its share. The default of 10 s would make the demo slow.
pub(crate) const SETTLING_TIME: Duration = Duration::from_secs(2);

/// How long a charge with an unknown outcome is retried. The provider forgets a key after 24 hours, and would then
/// charge again. The margin must exceed the difference between the hosts' clocks.
const RETRY_TIME: Duration = Duration::from_hours(23);

/// A shard's checkpoint.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// How many of the shard's invoices are done.
    pub(crate) done: usize,
    /// When the next invoice may have been sent first.
    first_attempt: Option<SystemTime>,
}

impl Progress {
    pub(crate) fn parse(checkpoint: &[u8]) -> anyhow::Result<Self> {
        Ok(if checkpoint.is_empty() { Self::default() } else { serde_json::from_slice(checkpoint)? })
    }
}

pub(crate) fn group(coordinator: &Coordinator) -> election::Result<ShardGroup> {
    Ok(ShardGroup::new(coordinator, "billing", 64)?.settling_time(SETTLING_TIME))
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
    // A redirect could lead to a page that answers 200, although nothing was charged.
    let client =
        reqwest::Client::builder().redirect(Policy::none()).timeout(Duration::from_secs(10)).build()?;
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
    let mut progress = Progress::parse(&leadership.load_checkpoint().await?.value)?;
    for invoice in invoices.skip(progress.done) {
        leadership.check()?;
        leadership.restart_watchdog(Duration::from_secs(30));
        let first_attempt = *progress.first_attempt.get_or_insert_with(clock::now);
        leadership.save_checkpoint(serde_json::to_vec(&progress)?).await?;
        if clock::now().duration_since(first_attempt).unwrap_or_default() > RETRY_TIME {
            tracing::error!(
                invoice,
                "the invoice may or may not have been charged: look it up at the provider"
            );
        } else {
            // The previous owner may have died between this charge and its checkpoint. It sent the same key,
            // so the provider does not charge again. The prefix keeps the key apart from the customer's other charges.
            let request = client.post(&charges).header("Idempotency-Key", format!("monthly-fee/{invoice}"));
            let response = request.json(&json!({ "reference": invoice, "cents": 1000 })).send().await?;
            match response.status() {
                StatusCode::PAYMENT_REQUIRED => tracing::warn!(invoice, "the card was declined"),
                status => {
                    anyhow::ensure!(status.is_success(), "the provider answered {status} for {invoice}")
                }
            }
        }
        progress = Progress { done: progress.done + 1, first_attempt: None };
        leadership.save_checkpoint(serde_json::to_vec(&progress)?).await?;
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
