//! Checks that the adapters fulfil the contract of `Store`, and can run a scheduled job.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use election_conformance::large;
use election_recipes::schedule::{Job, Run, Schedule};
use election_store::{Config, Objects, check};
use testkit::minio::Minio;
use testkit::redis::RedisOptions;
use testkit::within;
use tokio::sync::mpsc;

use crate::support::{LONG_TTL, PATIENCE, connect, on_redis_and_valkey, short_ttl, start_redis, url_of};

on_redis_and_valkey!(the_check_passes);
async fn the_check_passes(options: RedisOptions) -> Result<()> {
    let (_server, url) = start_redis(options, LONG_TTL).await?;
    Ok(check(url.parse::<election_store::redis::Config>()?).await?)
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn the_check_passes_on_minio() -> Result<()> {
    let server = Minio::start().await?;
    Ok(check(url_of(&server, LONG_TTL).parse::<election_store::s3::Config>()?).await?)
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn the_check_passes_on_an_object_store_of_the_application() -> Result<()> {
    let client = Arc::new(object_store::memory::InMemory::new());
    Ok(check(Config::new(move || large(std::future::ready(Ok(Objects::new(client.clone(), "app")))))).await?)
}

/// Runs a job in two processes, shuts down the leader's worker, and checks that no tick runs twice.
async fn run_job(url: &str) -> Result<()> {
    let (report, mut runs) = mpsc::unbounded_channel::<(usize, i64)>();
    let processes = [connect(url).await?, connect(url).await?];
    let mut workers = Vec::new();
    for (i, process) in processes.iter().enumerate() {
        let report = report.clone();
        let job = Job::new(process, "job", Schedule::every(Duration::from_secs(1))?)?;
        workers.push(
            job.spawn(move |run: Run| std::future::ready(report.send((i, run.tick().unix_seconds()))))?,
        );
    }
    let (first, mut last) = within("a tick", PATIENCE, runs.recv()).await?.context("no job")?;
    workers.remove(first).shutdown().await?;
    let mut by_successor = 0;
    while by_successor < 3 {
        let (process, tick) = within("a tick", PATIENCE, runs.recv()).await?.context("no job")?;
        assert!(tick > last, "tick {tick} ran after {last}");
        last = tick;
        by_successor += usize::from(process != first);
    }
    Ok(workers.remove(0).shutdown().await?)
}

on_redis_and_valkey!(a_job_repeats_no_tick_in_a_handover);
async fn a_job_repeats_no_tick_in_a_handover(options: RedisOptions) -> Result<()> {
    let (_server, url) = start_redis(options, LONG_TTL).await?;
    run_job(&url).await
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_job_repeats_no_tick_in_a_handover_on_minio() -> Result<()> {
    let server = Minio::start().await?;
    run_job(&url_of(&server, short_ttl())).await
}
