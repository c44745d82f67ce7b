//! An example of testing a service in paused time. See `docs/guide/testing.md`.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use election::LeadershipHandle;
use election::clock::TokioClock;
use election::memory::{self, Service};
use tokio::time::sleep;

/// A fake payment provider. Like a real one, it charges first and responds later.
#[derive(Default)]
struct Provider {
    keys: Mutex<HashSet<String>>,
    charges: Mutex<Vec<u64>>,
}

impl Provider {
    async fn charge(&self, invoice: u64, idempotency_key: Option<String>) {
        if idempotency_key.is_none_or(|key| self.keys.lock().unwrap().insert(key)) {
            self.charges.lock().unwrap().push(invoice);
        }
        sleep(Duration::from_secs(1)).await;
    }
}

/// The leader's work: charges three invoices, and records its progress in the checkpoint.
async fn work(leadership: LeadershipHandle, provider: Arc<Provider>) -> anyhow::Result<()> {
    let saved = leadership.load_checkpoint().await?.value;
    let done = if saved.is_empty() { 0 } else { str::from_utf8(&saved)?.parse()? };
    for invoice in done + 1..=3 {
        leadership.check()?;
        provider.charge(invoice, Some(format!("invoice-{invoice}"))).await;
        leadership.save_checkpoint(invoice.to_string()).await?;
    }
    Err(leadership.cancelled().await.into())
}

#[tokio::test(start_paused = true)]
async fn a_crash_between_a_charge_and_its_record_charges_nobody_twice() -> anyhow::Result<()> {
    let service = Service::builder().clock(TokioClock::new()).ttl(Duration::from_secs(60)).build()?;
    let provider = Arc::new(Provider::default());
    let start_replica = || {
        let coordinator = service.connect(); // in production: `election::connect`
        let provider = provider.clone();
        let worker = coordinator.spawn("billing", move |leadership| work(leadership, provider.clone()))?;
        anyhow::Ok((coordinator, worker))
    };

    let (leader, _worker) = start_replica()?;
    sleep(Duration::from_millis(1500)).await; // the second invoice is charged, but not recorded
    memory::crash(&leader);

    let _successor = start_replica()?;
    sleep(Duration::from_hours(1)).await;
    assert_eq!(*provider.charges.lock().unwrap(), [1, 2, 3]);
    Ok(())
}
