//! The etcd baseline: creates and deletes the same keys as a candidate, without an election.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use etcd_client::{Client, Compare, CompareOp, EventType, PutOptions, Txn, TxnOp, WatchOptions, WatchStream};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::sleep;

use super::Raw;
use crate::{clock, throughput::time_tasks};

/// A lease TTL that outlasts any benchmark. The lease exists only to make the keys resemble those of
/// candidates.
const LEASE_SECONDS: i64 = 24 * 60 * 60;

/// The etcd baseline: a client that writes, a client that watches, and a lease for the keys.
pub(crate) struct RawEtcd {
    writer: Client,
    lease: i64,
    /// Watch events with their arrival times. A separate task receives the events, as in a waiting campaign.
    events: UnboundedReceiver<(EventType, u64)>,
    /// Keeps the watch open.
    _watching: Client,
}

impl RawEtcd {
    pub(crate) async fn connect(server: &str) -> Result<Self> {
        let writer = Client::connect([server], None).await?;
        let lease = writer.lease_client().grant(LEASE_SECONDS, None).await?.id();
        let watching = Client::connect([server], None).await?;
        let events =
            watching.watch_client().watch("raw/push/", Some(WatchOptions::new().with_prefix())).await?;
        let (sender, received) = unbounded_channel();
        tokio::spawn(forward(events, sender));
        Ok(Self { writer, lease, events: received, _watching: watching })
    }

    /// Waits for an event of this type and returns its arrival time.
    async fn arrival(&mut self, expected: EventType) -> Result<u64> {
        loop {
            let (event, arrived) = self.events.recv().await.context("the watch ended")?;
            if event == expected {
                return Ok(arrived);
            }
        }
    }
}

#[async_trait]
impl Raw for RawEtcd {
    async fn rounds(&mut self, candidates: usize, iters: u64) -> Result<Duration> {
        let tasks = (0..candidates).map(|i| {
            let (client, lease) = (self.writer.clone(), self.lease);
            async move {
                let key = format!("raw/pair/{i}/");
                for _ in 0..iters {
                    create(&client, &key, lease).await?;
                    client.kv_client().delete(&*key, None).await?;
                }
                Ok(())
            }
        });
        time_tasks(tasks).await
    }

    async fn pushes(&mut self, iters: u64, rest: Duration) -> Result<Duration> {
        let mut sum = Duration::ZERO;
        for _ in 0..iters {
            create(&self.writer, "raw/push/x", self.lease).await?;
            self.arrival(EventType::Put).await?;
            sleep(rest).await;
            let client = self.writer.clone();
            let delete = tokio::spawn(async move {
                let start = clock::now_ns();
                client.kv_client().delete("raw/push/x", None).await.map(|_| start)
            });
            let arrival = self.arrival(EventType::Delete).await?;
            sum += Duration::from_nanos(arrival.saturating_sub(delete.await??));
        }
        Ok(sum)
    }
}

/// Creates the key if it is absent.
async fn create(client: &Client, key: &str, lease: i64) -> Result<()> {
    let absent = Compare::create_revision(key, CompareOp::Equal, 0);
    let put = TxnOp::put(key, "", Some(PutOptions::new().with_lease(lease)));
    let answer = client.kv_client().txn(Txn::new().when([absent]).and_then([put])).await?;
    ensure!(answer.succeeded(), "cannot create `{key}`: the key already exists");
    Ok(())
}

async fn forward(mut events: WatchStream, to: UnboundedSender<(EventType, u64)>) {
    while let Ok(Some(message)) = events.message().await {
        let arrived = clock::now_ns();
        for event in message.events() {
            if to.send((event.event_type(), arrived)).is_err() {
                return;
            }
        }
    }
}
