//! A leader that also holds a key of `SET NX PX`. See `docs/guide/from-a-lock.md`.

use std::time::Duration;

use anyhow::{Context, ensure};
use election::LeadershipHandle;
use redis::aio::MultiplexedConnection;
use redis::{Client, cmd};
use tokio::time::{Instant, sleep_until, timeout_at};

const KEY: &str = "report"; // the key that you set today
const TTL_MS: u64 = 10_000;

#[tokio::main]
pub(crate) async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let url = std::env::var("REDIS_URL").context("set REDIS_URL")?;
    let client = Client::open(url.as_str())?;
    let coordinator = election::connect(&url).await?;
    let worker = coordinator.spawn("report", move |leadership| hold_both(client.clone(), leadership))?;
    worker.stopping_on_signal().await; // Ctrl-C, SIGTERM or a fatal error
    worker.shutdown().await?;
    if let Err(error) = coordinator.close().await {
        eprintln!("warning: {error}"); // harmless: the session expires by itself
    }
    Ok(())
}

/// Takes the old key too, and works until the key or the leadership is lost.
async fn hold_both(client: Client, leadership: LeadershipHandle) -> anyhow::Result<()> {
    let mut redis = client.get_multiplexed_async_connection().await?;
    let owner = format!("{}-{}", leadership.candidate().id().as_str(), leadership.token());
    let sent = loop {
        leadership.restart_watchdog(Duration::from_secs(30));
        let sent = Instant::now();
        if cmd("SET").arg((KEY, &owner, "NX", "PX", TTL_MS)).query_async::<bool>(&mut redis).await? {
            break sent;
        }
        leadership.sleep(Duration::from_millis(100)).await?;
    };
    let done = tokio::select! {
        biased;
        lost = renew(&mut redis, &owner, sent) => lost.context("lost the old key"),
        done = report(leadership) => done,
    };
    expire_in(&mut redis, &owner, 0).await.ok(); // deletes the key
    done
}

/// Renews the key until a renewal fails, or only a third of the TTL is left.
async fn renew(redis: &mut MultiplexedConnection, owner: &str, mut sent: Instant) -> anyhow::Result<()> {
    let third = Duration::from_millis(TTL_MS / 3);
    loop {
        let deadline = sent + third * 2;
        sleep_until(sent + third).await;
        sent = Instant::now();
        timeout_at(deadline, expire_in(redis, owner, TTL_MS)).await??;
    }
}

async fn expire_in(redis: &mut MultiplexedConnection, owner: &str, ms: u64) -> anyhow::Result<()> {
    let script = "return redis.call('GET', KEYS[1]) == ARGV[1] and redis.call('PEXPIRE', KEYS[1], ARGV[2])";
    let is_ours: bool = cmd("EVAL").arg((script, 1, KEY, owner, ms)).query_async(redis).await?;
    ensure!(is_ours, "the key is gone, or has another owner");
    Ok(())
}

/// The leader's work.
async fn report(leadership: LeadershipHandle) -> anyhow::Result<()> {
    loop {
        leadership.restart_watchdog(Duration::from_secs(30));
        println!("reporting with token {}", leadership.check()?);
        leadership.sleep(Duration::from_millis(100)).await?; // fails when the work has to stop
    }
}
