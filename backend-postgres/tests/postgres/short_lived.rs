//! Short-lived processes, each of which exits before a dead leader has expired or a new epoch has opened.

use anyhow::{Result, bail, ensure};
use election_conformance::assert_safe;
use election_core::clock::Instant;
use election_core::{Candidate, Leadership, Loss};
use testkit::postgres::{Postgres, PostgresOptions};
use testkit::proxy::Proxy;
use tokio::time::timeout;

use crate::support::{Campaign, HANG, connect, first_process, lead, renewed, shows, ttl};

/// Starts processes one after another until one of them succeeds `former`. Each process campaigns for a fifth
/// of `former`'s TTL. It is then cut off if `is_killed` is true, and closed otherwise.
async fn relay(server: &str, former: &Leadership, is_killed: bool) -> Result<()> {
    let life = former.timing().ttl / 5;
    // A process that will be closed gets a long poll interval, so that it never polls a second time.
    let parameters = if is_killed { "" } else { "poll=1s" };
    let gives_up_at = Instant::now() + HANG;
    while Instant::now() < gives_up_at {
        let link = Proxy::to(server).await?;
        let process = connect(&[link.endpoint()], parameters).await?;
        if let Ok(won) = timeout(life, Campaign::start(&process, "e").succeeds(former)).await {
            return won.map(drop);
        }
        if is_killed {
            link.cut().await?;
        } else {
            process.close().await?;
        }
    }
    bail!("no process has led")
}

/// Returns a leader that was cut off just after a renewal, and so never renews again.
async fn cut_off_leader(postgres: &Postgres) -> Result<Leadership> {
    let link = Proxy::to(&postgres.endpoints()[0]).await?;
    let leader = lead(&first_process(&[link.endpoint()]).await?, "e").await?;
    renewed(&leader).await?;
    link.cut().await?;
    Ok(leader)
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn short_campaigns_together_outlast_a_dead_leader() -> Result<()> {
    let postgres = Postgres::start().await?;
    relay(&postgres.endpoints()[0], &cut_off_leader(&postgres).await?, false).await
}

/// The test makes the database's clock report every session as overdue, so only the stored expiry timers
/// protect the leader.
#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn short_campaigns_never_outlast_a_leader_that_renews() -> Result<()> {
    let postgres = Postgres::start().await?;
    let leader = lead(&first_process(&postgres.endpoints()).await?, "e").await?;
    let always = "RETURNS boolean LANGUAGE sql AS 'SELECT true'";
    postgres
        .sql(0, &format!("CREATE OR REPLACE FUNCTION election.is_overdue(_renewed timestamptz, _ttl_ms bigint) {always}"))
        .await?;
    let ended = timeout(leader.timing().ttl * 3 / 2, relay(&postgres.endpoints()[0], &leader, false)).await;
    let is_replaced = ended.ok().transpose()?.is_some();
    let claim = leader.check();
    // `Unproven` means a late renewal. Any other loss means that the leader's session was ended before its deadline.
    ensure!(claim != Err(Loss::Unproven), "TIMING: the leader did not renew in time");
    assert_safe!(!is_replaced && claim.is_ok(), "{leader:?} was outlasted");
    shows(&postgres, "SELECT count(*) > 0 FROM election.sessions WHERE left_ms < ttl_ms", "t").await
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn short_campaigns_together_open_the_epoch_of_a_promotion() -> Result<()> {
    let postgres = Postgres::start_with(PostgresOptions::default().nodes(2)).await?;
    let servers = postgres.endpoints();
    let leader = lead(&first_process(&servers[..1]).await?, "e").await?;
    postgres.promote(1).await?;
    relay(&servers[1], &leader, false).await
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn processes_that_are_killed_leave_their_timers_behind() -> Result<()> {
    let postgres = Postgres::start().await?;
    let leader = cut_off_leader(&postgres).await?;
    let server = &postgres.endpoints()[0];
    // The killed processes leave their own rows in the queue, so possibly none of them wins. Only the removal
    // of the leader's row is certain.
    let is_left = format!("SELECT count(*) FROM election.candidates WHERE token = {}", leader.token());
    tokio::select! {
        won = relay(server, &leader, true) => won,
        gone = shows(&postgres, &is_left, "0") => gone,
    }?;
    assert_safe!(leader.check().is_err(), "{leader:?}");
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn the_only_try_of_a_process_wins_behind_a_leader_that_is_long_dead() -> Result<()> {
    let postgres = Postgres::start().await?;
    let leader = cut_off_leader(&postgres).await?;
    // Make the leader look long dead. A step of the database's clock has the same effect, so the leader is in
    // fact still valid.
    postgres.sql(0, "UPDATE election.sessions SET renewed = now() - interval '1 day'").await?;
    let elector = connect(&postgres.endpoints(), "").await?.elector("e")?;
    let won = timeout(HANG, elector.try_campaign(Candidate::new("b")?)).await??;
    ensure!(won.is_some(), "the dead leader was taken for a living one");
    assert_safe!(leader.check().is_err(), "{leader:?}");
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn single_tries_together_open_an_epoch() -> Result<()> {
    let postgres = Postgres::start().await?;
    first_process(&postgres.endpoints()).await?.close().await?;
    postgres.sql(0, "UPDATE election.cluster SET epoch_offset = 100").await?;
    let begun = Instant::now();
    let wait = ttl() * 2;
    // Each attempt waits for its timeout, which is half of `max_ttl`.
    for _ in 0..4 {
        let process = connect(&postgres.endpoints(), "").await?;
        if let Ok(Some(_)) = process.elector("e")?.try_campaign(Candidate::new("a")?).await {
            assert_safe!(Instant::now() >= begun + wait, "the epoch was opened early");
            return Ok(());
        }
        process.close().await?;
    }
    bail!("no process has led")
}
