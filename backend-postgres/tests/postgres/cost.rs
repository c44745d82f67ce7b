//! The load that elections put on the server, measured from its log and its statistics.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use election_core::Candidate;
use election_core::clock::Instant;
use futures::future::try_join_all;
use testkit::postgres::{Postgres, PostgresOptions};
use testkit::proxy::Proxy;
use testkit::service::slowed;
use testkit::until;
use tokio::time::sleep;

use crate::support::{Campaign, HANG, LONG, UNPOLLED, connect, connect_two, lead, renewed, shows, ttl};

/// Starts a server that logs every request with its duration.
async fn logging() -> Result<Postgres> {
    Postgres::start_with(
        PostgresOptions::default().setting("log_min_duration_statement = 0").setting("autovacuum = off"),
    )
    .await
}

const WAL: &str = "SELECT pg_current_wal_insert_lsn() - '0/0'";
const SIZE: &str = "SELECT pg_total_relation_size('election.candidates')";

async fn number(postgres: &Postgres, query: &str) -> Result<u64> {
    Ok(postgres.sql(0, query).await?.parse()?)
}

/// Returns the name of the SQL function and the duration in milliseconds of each request logged so far.
fn requests(postgres: &Postgres) -> Result<Vec<(String, f64)>> {
    let request = |line: &str| {
        let (function, _) = line.split_once("FROM \"election\".")?.1.split_once('(')?;
        Some((function.to_owned(), line.split_once("duration: ")?.1.split_once(" ms")?.0.parse().ok()?))
    };
    Ok(fs::read_to_string(postgres.node(0).log())?.lines().filter_map(request).collect())
}

/// Waits for a third of the TTL, then returns the sorted names of the SQL functions that were called after the first
/// `skip` requests.
async fn calls(postgres: &Postgres, skip: usize) -> Result<Vec<String>> {
    sleep(ttl() / 3).await;
    let mut functions: Vec<_> =
        requests(postgres)?.into_iter().skip(skip).map(|(function, _)| function).collect();
    functions.sort();
    Ok(functions)
}

#[tokio::test]
#[ignore = "extended: measures resource use"]
async fn a_campaign_and_a_resignation_take_one_request_each_and_wake_only_the_successor() -> Result<()> {
    let postgres = logging().await?;
    let mut processes = Vec::new();
    for _ in 0..4 {
        // No renewal or periodic poll happens during the test, so the handover depends on a notification.
        processes.push(connect(&postgres.endpoints(), UNPOLLED).await?);
    }
    let before = calls(&postgres, 0).await?.len();
    lead(&processes[0], "e").await?.resign().await?;
    let made = calls(&postgres, before).await?;
    ensure!(made == ["join_queue", "withdraw"], "{made:?}");

    let (leader, mut queue) = (lead(&processes[0], "e").await?, Vec::new());
    for process in &processes[1..] {
        queue.push(Campaign::queued(process, "e").await?);
    }
    let before = calls(&postgres, 0).await?.len();
    leader.resign().await?;
    let _successor = queue.remove(0).wins().await?;
    let made = calls(&postgres, before).await?;
    ensure!(made == ["poll", "withdraw"], "{made:?}");
    Ok(())
}

#[tokio::test]
#[ignore = "extended: measures resource use"]
async fn a_join_that_was_never_sent_is_not_withdrawn() -> Result<()> {
    let postgres = logging().await?;
    let link = Proxy::to(&postgres.endpoints()[0]).await?;
    let coordinator = connect(&[link.endpoint()], LONG).await?;
    link.cut().await?;
    until("the loss of the connection to be noticed", HANG, || async {
        Ok(coordinator.candidates("e").await.err().filter(|error| error.to_string().contains("refused")))
    })
    .await?;
    ensure!(coordinator.elector("e")?.campaign(Candidate::new("a")?).await.is_err());
    link.heal().await?;
    let _leader = lead(&coordinator, "e").await?;
    let made = calls(&postgres, 0).await?;
    ensure!(!made.iter().any(|function| function == "withdraw"), "{made:?}");
    Ok(())
}

/// `docs/backends/postgres.md` quotes the measurements that this test prints.
#[tokio::test]
#[ignore = "extended: measures resource use"]
async fn holding_a_thousand_elections_takes_as_many_requests_and_writes_as_holding_one() -> Result<()> {
    let postgres = logging().await?;
    let coordinator = connect(&postgres.endpoints(), "ttl=5s&timeout=20s").await?;
    let names: Vec<String> = (0..1000).map(|i| format!("election-{i}")).collect();
    let led = try_join_all(names.iter().map(|name| lead(&coordinator, name))).await?;
    shows(&postgres, "SELECT count(*) FROM election.candidates", "1000").await?;
    let (bytes, written, before) =
        (number(&postgres, SIZE).await?, number(&postgres, WAL).await?, requests(&postgres)?.len());
    sleep(Duration::from_secs(5)).await;
    let (made, written) = (requests(&postgres)?.split_off(before), number(&postgres, WAL).await? - written);
    let busy: f64 = made.iter().map(|(_, milliseconds)| milliseconds).sum();
    println!(
        "in 5 s: {} requests, {busy:.0} ms in the server, {written} bytes of WAL; {bytes} bytes of rows",
        made.len()
    );
    // One TTL should take three renewals and ten polls.
    ensure!(
        made.len() <= 16 && written < 20_000 && number(&postgres, SIZE).await? == bytes,
        "TIMING: {made:?}"
    );
    led.iter().try_for_each(|leader| leader.check().map(drop))?;
    Ok(())
}

/// `docs/backends/postgres.md` quotes the measurements that this test prints.
#[tokio::test]
#[ignore = "extended: measures resource use"]
async fn waiting_in_a_thousand_elections_takes_as_many_requests_and_writes_as_waiting_in_one() -> Result<()> {
    let postgres = logging().await?;
    let ttl = slowed(Duration::from_secs(5));
    let parameters = format!("ttl={}ms&timeout=20s", ttl.as_millis());
    let (first, second) = connect_two(&postgres.endpoints(), &parameters).await?;
    let names: Vec<String> = (0..1000).map(|i| format!("election-{i}")).collect();
    let empty = number(&postgres, WAL).await?;
    let led = try_join_all(names.iter().map(|name| lead(&first, name))).await?;
    let waiting: Vec<_> = names.iter().map(|name| Campaign::start(&second, name)).collect();
    shows(&postgres, "SELECT count(*) FROM election.candidates", "2000").await?;
    // After this wait, every new candidate has had its first poll.
    renewed(&led[0]).await?;
    let (bytes, joined) = (number(&postgres, SIZE).await?, number(&postgres, WAL).await?);
    println!("2,000 campaigns: {} bytes of WAL, {bytes} bytes of rows and indexes", joined - empty);

    let (begun, before) = (Instant::now(), requests(&postgres)?.len());
    sleep(ttl).await;
    let (made, idled) = (requests(&postgres)?.split_off(before), number(&postgres, WAL).await?);
    let ttls = Instant::now().saturating_duration_since(begun).div_duration_f64(ttl);
    let busy: f64 = made.iter().map(|(_, milliseconds)| milliseconds).sum();
    println!(
        "in one TTL: {} requests, {busy:.0} ms in the server, {} bytes of WAL",
        made.len(),
        idled - joined
    );
    // Each process sends three renewals and ten polls per TTL. Allow one more of each at both ends of the
    // measurement.
    ensure!(f64::from(u32::try_from(made.len())?) <= 2.0 * (13.0 * ttls + 4.0), "TIMING: {made:?}");
    ensure!(idled - joined < 20_000 && number(&postgres, SIZE).await? == bytes, "TIMING");

    let before = requests(&postgres)?.len();
    first.close().await?;
    let mut successors = Vec::new();
    for (waiting, leader) in waiting.into_iter().zip(&led) {
        successors.push(waiting.succeeds(leader).await?);
    }
    let (made, written) = (requests(&postgres)?.split_off(before), number(&postgres, WAL).await? - idled);
    println!("1,000 handovers at once: {} requests, {written} bytes of WAL", made.len());
    ensure!(made.len() < 100, "TIMING: {made:?}");
    Ok(())
}
