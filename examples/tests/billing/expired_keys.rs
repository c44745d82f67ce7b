//! The provider executes a charge, but answers with a server error, which it repeats until the key expires.
//!
//! Each program must continue with its other work, and must report the charge instead of repeating it a day later.

use std::time::Duration;

use anyhow::{Context, Result};
use election::shards::ShardGroup;
use election::{Candidate, ElectorExt, LeadershipHandle};
use election_conformance::assert_safe;
use examples::process::{Fault, Process};
use examples::provider::Outcome;
use serde_json::Value;
use testkit::{READY_WITHIN, until};
use tokio::process::Command;

use crate::fixture::{Fixture, REPLICA, next_request};

const DAY: Duration = Duration::from_hours(24);

/// Starts `command`, fails its first charge, and waits until it has repeated that request. Returns the process and
/// the charge's reference.
async fn fail_first_charge(fixture: &Fixture, command: Command) -> Result<(Process, String)> {
    let mut requests = fixture.provider.intercept();
    let process = Process::start("0", command, fixture.directory.path())?;
    let (_, charge) = next_request(&mut requests, |_| true).await?;
    let reference = charge.reference.clone();
    charge.fail();
    loop {
        let (_, request) = next_request(&mut requests, |_| true).await?;
        if request.reference == reference && request.outcome == Outcome::Replayed {
            return Ok((process, reference));
        }
    }
}

/// Waits until `process` has logged `report`, and checks that the provider has not repeated any charge.
async fn is_reported_and_not_repeated(fixture: &Fixture, process: &Process, report: &str) -> Result<()> {
    let is_repeated = || fixture.provider.counts().values().any(|count| *count > 1);
    until(report, READY_WITHIN, || async {
        Ok((is_repeated() || process.log()?.contains(report)).then_some(()))
    })
    .await?;
    assert_safe!(!is_repeated(), "charged twice: {:?}", fixture.provider.counts());
    Ok(())
}

#[tokio::test]
async fn the_replica_stops_retrying_before_the_key_expires() -> Result<()> {
    let fixture = Fixture::start(Duration::ZERO).await?;
    let (_group, url) = fixture.raft_group().await?;
    fixture.add_work(3).await?;
    let (mut process, _) = fail_first_charge(&fixture, fixture.command(REPLICA, "0", &url)).await?;
    fixture.until("string_agg(status, ' ' ORDER BY id) = 'open paid paid' FROM invoices").await?;

    process.inject(Fault::Shutdown).await?;
    process.exited().await?;
    fixture.provider.age_keys(DAY);
    fixture.sql("UPDATE invoices SET first_attempt = first_attempt - interval '24 hours'").await?;
    process.recover(Fault::Shutdown).await?;
    is_reported_and_not_repeated(&fixture, &process, "may or may not have been charged").await?;
    fixture.until("status = 'unknown' FROM invoices WHERE id = 1").await
}

#[cfg(feature = "schedule")]
#[tokio::test]
async fn the_job_stops_retrying_before_the_key_expires() -> Result<()> {
    let fixture = Fixture::start(Duration::ZERO).await?;
    let (_group, url) = fixture.raft_group().await?;
    fixture.sql("INSERT INTO customers SELECT generate_series(1, 3), 1000").await?;
    let command = || fixture.command(env!("CARGO_BIN_EXE_subscriptions"), "0", &url);
    let (mut process, _) = fail_first_charge(&fixture, command()).await?;
    fixture.until("string_agg(status, ' ' ORDER BY customer) = 'open paid paid' FROM fees").await?;

    process.inject(Fault::Shutdown).await?;
    process.exited().await?;
    fixture.provider.age_keys(DAY);
    fixture.sql("UPDATE fees SET first_attempt = first_attempt - interval '24 hours'").await?;
    // The earlier attempts have logged the same error, so this process gets a log of its own.
    let process = Process::start("later", command(), fixture.directory.path())?;
    is_reported_and_not_repeated(&fixture, &process, "open fees: 1").await
}

#[tokio::test]
async fn a_shard_stops_retrying_before_the_key_expires() -> Result<()> {
    let fixture = Fixture::start(Duration::ZERO).await?;
    let (coordinator, url) = fixture.raft_group().await?;
    let mut command = Command::new(env!("CARGO_BIN_EXE_sharded_billing"));
    command.args(["worker", "0", &url, &fixture.provider.url("0")]);
    let (mut process, invoice) = fail_first_charge(&fixture, command).await?;

    process.inject(Fault::Shutdown).await?;
    process.exited().await?;
    fixture.provider.age_keys(DAY);
    let group = ShardGroup::new(&coordinator, "billing", 64)?;
    for shard in 0..group.shards() {
        group.elector(shard)?.lead(Candidate::new("test")?, age_checkpoint).await??;
    }
    let mut requests = fixture.provider.intercept();
    process.recover(Fault::Shutdown).await?;
    let shard_of = |invoice: &str| invoice.split_once('/').map(|(customer, _)| group.shard_of(customer));
    while shard_of(&next_request(&mut requests, |_| true).await?.1.reference) != shard_of(&invoice) {}
    drop(requests);
    is_reported_and_not_repeated(&fixture, &process, &format!("provider invoice={invoice:?}")).await
}

/// Moves the time of the first attempt in a shard's checkpoint back by a day.
async fn age_checkpoint(leadership: LeadershipHandle) -> Result<()> {
    let saved = leadership.load_checkpoint().await?.value;
    let mut progress: Value = serde_json::from_slice(&saved).unwrap_or_default();
    if let Some(time) = progress.pointer_mut("/first_attempt/secs_since_epoch") {
        *time = (time.as_u64().context("the time is not a number")? - DAY.as_secs()).into();
        leadership.save_checkpoint(progress.to_string()).await?;
    }
    Ok(())
}
