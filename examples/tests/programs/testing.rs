//! How an application tests itself without a server. See `docs/guide/testing.md`.

use std::time::Duration;

use election::clock::TokioClock;
use election::memory::Service;
use election::{Coordinator, LeadershipHandle, Worker, memory};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

type Charges = UnboundedSender<(&'static str, u64)>;

/// Starts your worker. In production, its coordinator comes from `election::connect`.
fn start(coordinator: Coordinator, id: &'static str, charges: Charges) -> election::Result<Worker> {
    coordinator.spawn("billing", move |leadership| charge(leadership, id, charges.clone()))
}

/// Charges an invoice each hour.
async fn charge(leadership: LeadershipHandle, id: &'static str, charges: Charges) -> anyhow::Result<()> {
    let saved = leadership.load_checkpoint().await?.value;
    let mut invoice = if saved.is_empty() { 0 } else { str::from_utf8(&saved)?.parse()? };
    loop {
        leadership.check()?;
        invoice += 1;
        charges.send((id, invoice))?;
        leadership.save_checkpoint(invoice.to_string()).await?;
        leadership.sleep(Duration::from_secs(3600)).await?;
    }
}

#[tokio::test(start_paused = true)]
async fn the_standby_goes_on_where_a_leader_was_cut_off() -> anyhow::Result<()> {
    let service = Service::builder().clock(TokioClock::new()).ttl(Duration::from_secs(60)).build()?;
    let (charges, mut charged) = unbounded_channel();

    let first = service.connect(); // simulates one process
    let _leader = start(first.clone(), "first", charges.clone())?;
    assert_eq!(charged.recv().await, Some(("first", 1)));
    let _standby = start(service.connect(), "second", charges)?;
    assert_eq!(charged.recv().await, Some(("first", 2)));

    tokio::time::sleep(Duration::from_secs(600)).await;
    memory::sever(&first);
    assert_eq!(charged.recv().await, Some(("second", 3)));
    memory::heal(&first);
    assert_eq!(charged.recv().await, Some(("second", 4)));
    Ok(())
}
