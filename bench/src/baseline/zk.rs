//! The ZooKeeper baseline: creates and deletes the same znodes as a candidate, without an election.

use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use tokio::time::sleep;
use zookeeper_client::{Acls, Client, CreateMode, CreateOptions};

use super::Raw;
use crate::{clock, throughput::time_tasks};

/// The ZooKeeper baseline: a client that writes, and a client that watches.
pub(crate) struct RawZk {
    writer: Client,
    watcher: Client,
}

impl RawZk {
    pub(crate) async fn connect(server: &str) -> Result<Self> {
        let raw = Self { writer: Client::connect(server).await?, watcher: Client::connect(server).await? };
        raw.writer.mkdir("/raw", &CreateMode::Persistent.with_acls(Acls::anyone_all())).await?;
        raw.watcher.sync("/raw").await?;
        Ok(raw)
    }
}

#[async_trait]
impl Raw for RawZk {
    async fn rounds(&mut self, candidates: usize, iters: u64) -> Result<Duration> {
        let tasks = (0..candidates).map(|_| {
            let client = self.writer.clone();
            async move {
                for _ in 0..iters {
                    let path = create(&client).await?;
                    client.delete(&path, None).await?;
                }
                Ok(())
            }
        });
        time_tasks(tasks).await
    }

    async fn pushes(&mut self, iters: u64, rest: Duration) -> Result<Duration> {
        let mut sum = Duration::ZERO;
        for _ in 0..iters {
            let path = create(&self.writer).await?;
            self.watcher.sync(&path).await?;
            let (_, gone) = self.watcher.check_and_watch_stat(&path).await?;
            let client = self.writer.clone();
            // The wait and the delete run in spawned tasks, like the campaign and the resignation of a
            // handover.
            let arrival = tokio::spawn(async move {
                gone.changed().await;
                clock::now_ns()
            });
            sleep(rest).await;
            let delete = tokio::spawn(async move {
                let start = clock::now_ns();
                client.delete(&path, None).await.map(|()| start)
            });
            sum += Duration::from_nanos(arrival.await?.saturating_sub(delete.await??));
        }
        Ok(sum)
    }
}

const CREATE: CreateOptions<'static> = CreateMode::EphemeralSequential.with_acls(Acls::anyone_all());

async fn create(client: &Client) -> Result<String> {
    let (_, sequence) = client.create("/raw/n-", b"", &CREATE).await?;
    Ok(format!("/raw/n-{sequence}"))
}
