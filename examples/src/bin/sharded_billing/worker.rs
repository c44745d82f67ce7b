//! The billing service. Each process charges the customers of the shards that it owns.

use std::time::Duration;

use election::shards::ShardGroup;
use election::{Candidate, Coordinator, LeadershipHandle};

use crate::bank::{Client, Invoice};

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
    bank: String,
    shutdown: impl Future + Send + 'static,
) -> anyhow::Result<()> {
    let coordinator = election::connect(url).await?;
    let group = group(&coordinator)?;
    let work = {
        let group = group.clone();
        move |shard, leadership| charge(invoices(&group, shard), leadership, bank.clone())
    };
    group.candidate(Candidate::new(name)?).stop_on(shutdown).spawn(work)?.join().await?;
    Ok(coordinator.close().await?)
}

/// Charges the invoices of one shard, resuming from its checkpoint.
async fn charge(
    invoices: impl Iterator<Item = Invoice>,
    leadership: LeadershipHandle,
    bank: String,
) -> anyhow::Result<()> {
    let mut bank = Client::connect(&bank).await?;
    let saved = count(&leadership.load_checkpoint().await?.value)?;
    for (number, invoice) in invoices.enumerate().skip(saved) {
        // The previous owner may have been killed between a charge and its checkpoint, so ask the bank
        // whether the first invoice is already paid.
        if number > saved || !bank.is_paid(leadership.check()?, &invoice).await? {
            // The request can be delayed after a successful check, so the bank checks the token too.
            bank.charge(leadership.check()?, &invoice).await?;
        }
        leadership.save_checkpoint((number + 1).to_string()).await?;
        leadership.sleep(Duration::from_millis(700)).await?;
    }
    Ok(())
}

/// Returns a shard's invoices in the order in which they are charged: one per customer, month by month.
pub(crate) fn invoices(group: &ShardGroup, shard: u32) -> impl Iterator<Item = Invoice> + use<> {
    let all = (0..CUSTOMERS).map(|number| format!("customer-{number}"));
    let customers: Vec<_> = all.filter(|customer| group.shard_of(customer) == shard).collect();
    (0..)
        .flat_map(move |month| customers.clone().into_iter().map(move |customer| Invoice { customer, month }))
}

/// Parses a shard's checkpoint, which is the number of its invoices that have been charged.
pub(crate) fn count(checkpoint: &[u8]) -> anyhow::Result<usize> {
    Ok(if checkpoint.is_empty() { 0 } else { str::from_utf8(checkpoint)?.parse()? })
}
