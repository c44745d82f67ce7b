//! The billing service. Only the leader among its processes charges invoices.

use std::time::Duration;

use election::{Candidate, LeadershipHandle};

use crate::bank::Client;

pub(crate) async fn run(
    name: &str,
    url: &str,
    bank: &str,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> anyhow::Result<()> {
    let coordinator = election::connect(url).await?;
    let work = |leadership| charge_invoices(leadership, name.to_owned(), bank);
    coordinator.worker("billing").candidate(Candidate::new(name)?).stop_on(shutdown).run(work).await?;
    // A failure to close is harmless, because the session expires after its TTL.
    coordinator.close().await.unwrap_or_else(|error| tracing::warn!("{error}"));
    Ok(())
}

async fn charge_invoices(leadership: LeadershipHandle, name: String, bank: &str) -> anyhow::Result<()> {
    let mut bank = Client::connect(name, bank).await?;
    // The checkpoint holds the next invoice. The previous leader may have charged that invoice without saving
    // its progress, so the loop asks the bank which invoice is unpaid.
    let checkpoint = leadership.load_checkpoint().await?;
    let mut next = str::from_utf8(&checkpoint.value)?.parse().unwrap_or(0);
    // The process can be paused right after a successful check, so the bank checks the token too.
    while let Ok(token) = leadership.check() {
        let Some(invoice) = bank.unpaid(token, next).await? else {
            leadership.sleep(Duration::from_millis(100)).await?;
            continue;
        };
        bank.charge(token, invoice).await?;
        next = invoice + 1;
        leadership.save_checkpoint(next.to_string()).await?;
    }
    Ok(())
}
