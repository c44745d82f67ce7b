//! Times the failover of a process that leads many elections.

use std::time::Duration;

use anyhow::{Context, Result};
use election::{Candidate, Leadership};
use futures::{StreamExt, TryStreamExt, stream};
use tokio::task::JoinSet;

use super::delay_before_fault;
use crate::{
    clock,
    environment::{CONCURRENCY, Environment},
    handover::wait_for_queue,
    idle::{MANY, hold},
};

const ELECTION: &str = "many";

/// How long the waiting candidates get to set their watches, after their records have appeared.
const SETTLE: Duration = Duration::from_millis(300);

/// Kills a process that leads [`MANY`] elections, and returns the time until this process leads all of them.
pub(super) async fn failover(environment: &Environment, phase: f64) -> Result<Duration> {
    let leader = hold(environment, ELECTION, MANY, "off").await?;
    let successor = environment.remote().await?;
    let names: Vec<String> = (0..MANY).map(|i| format!("{ELECTION}-{i}")).collect();
    let mut campaigns = JoinSet::<Result<(Leadership, u64)>>::new();
    for name in &names {
        let elector = successor.elector(name)?;
        campaigns
            .spawn(async move { Ok((elector.campaign(Candidate::new("bench")?).await?, clock::now_ns())) });
    }
    let queues = stream::iter(&names).map(|name| wait_for_queue(&successor, name, 2));
    queues.buffer_unordered(CONCURRENCY).try_collect::<()>().await?;
    tokio::time::sleep(SETTLE + delay_before_fault(environment, phase)).await;

    let killed = clock::now_ns();
    leader.kill()?;
    let mut leaderships = Vec::new();
    let mut slowest = 0;
    for campaign in campaigns.join_all().await {
        let (leadership, led) = campaign?;
        let took = led.checked_sub(killed).context("TIMING: a leadership was lost before the fault")?;
        slowest = slowest.max(took);
        leaderships.push(leadership);
    }

    let resignations = stream::iter(leaderships).map(Leadership::resign);
    resignations.buffer_unordered(CONCURRENCY).try_collect::<()>().await?;
    successor.close().await?;
    Ok(Duration::from_nanos(slowest))
}
