//! The Redis baseline: a script that compares, swaps and publishes. Like the backend, it pipelines all requests on one
//! connection.

use std::{sync::LazyLock, time::Duration};

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use redis::{
    AsyncConnectionConfig, Client, IntoConnectionInfo, PushInfo, PushKind, Script,
    aio::MultiplexedConnection, cmd, io::tcp::TcpSettings,
};
use tokio::{sync::mpsc, time::sleep};

use super::{CURSOR, Create, Raw};
use crate::{clock, throughput::time_tasks};

/// A compare-and-swap that publishes the new value on a channel named after the key. An absent key counts as
/// empty.
static SWAP: LazyLock<Script> = LazyLock::new(|| {
    Script::new(
        "if (redis.call('GET', KEYS[1]) or '') ~= ARGV[1] then return 0 end
        redis.call('SET', KEYS[1], ARGV[2])
        redis.call('PUBLISH', KEYS[1], ARGV[2])
        return 1",
    )
});

/// The key that `pushes` writes. No other key's channel has a subscriber.
const PUSHED: &str = "raw-pushed";

/// The Redis baseline: a client that writes, and a client that subscribes.
pub(crate) struct RawRedis {
    writer: MultiplexedConnection,
    _subscriber: MultiplexedConnection,
    /// The arrival time of each message.
    arrivals: mpsc::UnboundedReceiver<u64>,
}

impl RawRedis {
    pub(crate) async fn connect(server: &str) -> Result<Self> {
        let server = format!("redis://{server}?protocol=resp3").into_connection_info()?;
        let client = Client::open(server.set_tcp_settings(TcpSettings::default().set_nodelay(true)))?;
        let options = AsyncConnectionConfig::new().set_response_timeout(None);
        let writer = client.get_multiplexed_async_connection_with_config(&options).await?;
        let (arrived, arrivals) = mpsc::unbounded_channel();
        let options = options.set_push_sender(move |push: PushInfo| match push.kind {
            PushKind::Message => arrived.send(clock::now_ns()),
            _ => Ok(()),
        });
        let mut subscriber = client.get_multiplexed_async_connection_with_config(&options).await?;
        subscriber.subscribe(PUSHED).await?;
        Ok(Self { writer, _subscriber: subscriber, arrivals })
    }
}

async fn swap(writer: &mut MultiplexedConnection, key: &str, expected: &str, value: &str) -> Result<()> {
    let is_swapped: bool = SWAP.key(key).arg(expected).arg(value).invoke_async(writer).await?;
    ensure!(is_swapped, "compare-and-swap failed: another client modified `{key}`");
    Ok(())
}

#[async_trait]
impl Raw for RawRedis {
    /// Ignores `_create`, because a successful swap already proves that no other record existed.
    async fn rounds(&mut self, _create: Create, candidates: usize, iters: u64) -> Result<Duration> {
        let tasks = (0..candidates).map(|i| {
            let (mut writer, key) = (self.writer.clone(), format!("raw-{i}"));
            async move {
                for _ in 0..iters {
                    swap(&mut writer, &key, "", "bench").await?;
                    swap(&mut writer, &key, "bench", "").await?;
                }
                Ok(())
            }
        });
        time_tasks(tasks).await
    }

    async fn conditional_writes(&mut self, iters: u64) -> Result<Duration> {
        cmd("SET").arg("raw-cursor").arg(CURSOR).exec_async(&mut self.writer).await?;
        let start = clock::now_ns();
        for _ in 0..iters {
            swap(&mut self.writer, "raw-cursor", CURSOR, CURSOR).await?;
        }
        Ok(clock::since(start))
    }

    async fn pushes(&mut self, iters: u64, rest: Duration) -> Result<Duration> {
        let mut sum = Duration::ZERO;
        for _ in 0..iters {
            cmd("SET").arg(PUSHED).arg("bench").exec_async(&mut self.writer).await?;
            sleep(rest).await;
            let start = clock::now_ns();
            swap(&mut self.writer, PUSHED, "bench", "").await?;
            let arrival = self.arrivals.recv().await.context("the subscriber's connection has ended")?;
            sum += Duration::from_nanos(arrival.saturating_sub(start));
        }
        Ok(sum)
    }
}
