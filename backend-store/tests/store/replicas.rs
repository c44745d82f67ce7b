//! A primary with a replica, behind an address that follows a failover (`replicas=yes`).

use std::time::Duration;

use anyhow::Result;
use election_conformance::{assert_not_expired, assert_safe};
use election_core::Candidate;
use election_core::backend::random;
use election_store::redis::Config;
use futures::{StreamExt, TryStreamExt, stream};
use testkit::proxy::Proxy;
use testkit::redis::{Redis, RedisOptions};
use testkit::store::Cells;
use testkit::{until, within};
use tokio::time::sleep;

use crate::support::{
    ELECTION, PATIENCE, ROOT, connect, lead, on_redis_and_valkey, renewed, short_ttl, start_redis,
    start_replica,
};

fn max_ttl() -> Duration {
    short_ttl() + Config::MIN_ADDRESS_LAG
}

fn url(address: &Proxy) -> String {
    let ttl = short_ttl().as_millis();
    let max_ttl = max_ttl().as_millis();
    format!(
        "redis://{}?replicas=yes&check_address=no&accept_data_loss=yes&ttl={ttl}ms&max_ttl={max_ttl}ms",
        address.endpoint()
    )
}

/// Returns a random duration below `limit`.
fn below(limit: Duration) -> Duration {
    limit * (random() % 1000) as u32 / 1000
}

/// What happens to the old primary, and to the address as the old leader sees it.
#[derive(Clone, Copy, Debug)]
enum Failover {
    /// The primary dies, and the replica lacks its last writes.
    Crash,
    /// The `FAILOVER` command turns the primary into a replica.
    Planned,
    /// The primary keeps serving its open connections, but the leader can open no new one.
    Partition,
    /// The primary keeps running, and the leader's address follows the failover late.
    Lag,
}

/// Fails over at a random moment between two renewals, and checks that the leaders do not overlap.
async fn fails_over(options: RedisOptions, failover: Failover) -> Result<()> {
    let primary = Redis::start(options.clone()).await?;
    let replication = Proxy::to(&primary.authority()).await?;
    let replica = start_replica(options, &primary, &replication.endpoint()).await?;
    // Open the root only now, because a primary gets a new `master_replid` when its first replica connects.
    primary.open(ROOT, max_ttl()).await?;
    let old_address = Proxy::to(&primary.authority()).await?;
    let process = connect(&url(&old_address)).await?;
    let old = lead(&process).await?;
    old.save_checkpoint("early").await?;
    let key = format!("election.{ELECTION}");
    let is_copied =
        || async { Ok((replica.get(ROOT, &key).await? == primary.get(ROOT, &key).await?).then_some(())) };
    until("the replica to catch up", PATIENCE, is_copied).await?;
    sleep(below(short_ttl() / 3)).await;

    assert_not_expired(&old);
    if let Failover::Planned = failover {
        primary.run("FAILOVER").await?;
    } else {
        replication.sever();
        old.save_checkpoint("late").await?;
        match failover {
            Failover::Crash => primary.kill(0)?,
            // Nothing listens on port 1.
            Failover::Partition => old_address.redirect("127.0.0.1:1").await?,
            _ => {}
        }
        replica.run("REPLICAOF NO ONE").await?;
    }
    until("the promotion", PATIENCE, || async {
        Ok((replica.info("role").await? == "master").then_some(()))
    })
    .await?;

    let new_address = Proxy::to(&replica.authority()).await?;
    let rival = connect(&url(&new_address)).await?;
    if let Failover::Lag = failover {
        // Leave a second for a slow host to move the address.
        sleep(below(Config::MIN_ADDRESS_LAG - Duration::from_secs(1))).await;
        old_address.redirect(&replica.authority()).await?;
    }
    let new = lead(&rival).await?;
    assert_safe!(old.check().is_err(), "two leaders");
    assert_safe!(new.token() > old.token(), "tokens out of order");
    let checkpoint = new.load_checkpoint().await?;
    assert_safe!(checkpoint.may_be_stale, "a lost save is not reported: {checkpoint:?}");
    assert_eq!(checkpoint.value, "early");

    // The old leader's process must find the new primary, and must not be elected by the old one before that.
    let elector = process.elector(ELECTION)?;
    if let Failover::Partition = failover {
        let campaign = elector.campaign(Candidate::default()).await;
        assert_safe!(campaign.is_err_and(|error| error.is_retryable()), "the old primary elects");
    }
    old_address.redirect(&replica.authority()).await?;
    new.save_checkpoint("new").await?;
    new.resign().await?;
    let again = until("another leadership", PATIENCE, || async {
        Ok(elector.campaign(Candidate::default()).await.ok())
    })
    .await?;
    assert_eq!(again.load_checkpoint().await?.value, "new", "SAFETY BROKEN: an acknowledged save was lost");
    Ok(())
}

/// Runs as many trials as `FAILOVER_TRIALS` says, or one.
async fn trials(options: RedisOptions, failover: Failover) -> Result<()> {
    let count = std::env::var("FAILOVER_TRIALS").map_or(Ok(1), |count| count.parse())?;
    stream::iter(0..count).map(Ok).try_for_each_concurrent(5, |_| fails_over(options.clone(), failover)).await
}

on_redis_and_valkey!(one_leads_through_a_failover_that_loses_writes);
async fn one_leads_through_a_failover_that_loses_writes(options: RedisOptions) -> Result<()> {
    trials(options, Failover::Crash).await
}

on_redis_and_valkey!(one_leads_through_a_planned_failover);
async fn one_leads_through_a_planned_failover(options: RedisOptions) -> Result<()> {
    trials(options, Failover::Planned).await
}

on_redis_and_valkey!(one_leads_if_the_leader_is_cut_off_with_the_old_primary, in_ci);
async fn one_leads_if_the_leader_is_cut_off_with_the_old_primary(options: RedisOptions) -> Result<()> {
    trials(options, Failover::Partition).await
}

on_redis_and_valkey!(one_leads_if_the_address_follows_a_failover_late);
async fn one_leads_if_the_address_follows_a_failover_late(options: RedisOptions) -> Result<()> {
    trials(options, Failover::Lag).await
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_stale_address_fails_renewals_but_ends_no_session() -> Result<()> {
    let options = RedisOptions::new();
    testkit::log::record();
    let (old, _) = start_redis(options.clone(), max_ttl()).await?;
    let (new, _) = start_redis(options, max_ttl()).await?;
    let address = Proxy::to(&new.authority()).await?;
    let leader = lead(&connect(&url(&address)).await?).await?;
    renewed(&leader).await?;
    address.redirect(&old.authority()).await?;
    testkit::log::line(&["leads to a previous primary"]).await?;
    address.redirect(&new.authority()).await?;
    renewed(&leader).await
}

on_redis_and_valkey!(a_refused_login_ends_the_leadership_and_leaves_no_sessions_behind);
async fn a_refused_login_ends_the_leadership_and_leaves_no_sessions_behind(
    options: RedisOptions,
) -> Result<()> {
    let (server, _) = start_redis(options, max_ttl()).await?;
    server.run("ACL SETUSER app on >secret ~* &* +@all").await?;
    let address = Proxy::to(&server.authority()).await?;
    let process = connect(&url(&address).replace("://", "://app:secret@")).await?;
    let leader = lead(&process).await?;
    // The open connection stays logged in, so only the witnesses fail.
    server.run("ACL SETUSER app <secret >rotated").await?;
    within("the loss", PATIENCE, leader.ended()).await?;
    let error = process.elector(ELECTION)?.campaign(Candidate::default()).await.unwrap_err();
    assert!(error.is_retryable(), "{error}");
    let keys: Vec<String> = server.ask(&format!("HKEYS {ROOT}")).await?;
    // One attempt may be in progress.
    assert!(keys.iter().filter(|key| key.starts_with("session.")).count() <= 1, "{keys:?}");
    server.run("ACL SETUSER app >secret").await?;
    lead(&process).await.map(drop)
}

on_redis_and_valkey!(an_address_that_moves_back_to_a_running_primary_ends_the_worker);
async fn an_address_that_moves_back_to_a_running_primary_ends_the_worker(
    options: RedisOptions,
) -> Result<()> {
    let (old, _) = start_redis(options.clone(), max_ttl()).await?;
    let (new, _) = start_redis(options, max_ttl()).await?;
    let address = Proxy::to(&old.authority()).await?;
    let process = connect(&url(&address)).await?;
    // A process settles on a server at its first renewal there.
    let before = lead(&process).await?;
    renewed(&before).await?;
    address.redirect(&new.authority()).await?;
    within("the loss", PATIENCE, before.ended()).await?;
    renewed(&lead(&process).await?).await?;
    let worker = process.worker(ELECTION).spawn_flag()?;
    address.redirect(&old.authority()).await?;
    let error = within("the worker's end", PATIENCE, worker.join()).await?.unwrap_err();
    assert!(error.to_string().contains("restart this process"), "{error}");
    Ok(())
}

on_redis_and_valkey!(a_process_that_starts_while_the_address_alternates_finds_the_new_primary);
async fn a_process_that_starts_while_the_address_alternates_finds_the_new_primary(
    options: RedisOptions,
) -> Result<()> {
    let (old, _) = start_redis(options.clone(), max_ttl()).await?;
    let new = Redis::start(options).await?;
    let address = Proxy::to(&new.authority()).await?;
    let process = connect(&url(&address)).await?;
    address.redirect(&old.authority()).await?;
    address.cut().await?;
    address.heal().await?;
    let is_on_old = || async {
        let keys: Vec<String> = old.ask(&format!("HKEYS {ROOT}")).await?;
        Ok(keys.into_iter().find(|key| key.starts_with("session.")))
    };
    until("a session on the old primary", PATIENCE, is_on_old).await?;
    address.redirect(&new.authority()).await?;
    let worker = process.worker(ELECTION).spawn_flag()?;
    let key = format!("election.{ELECTION}");
    until("a campaign on the new primary", PATIENCE, || async { new.get(ROOT, &key).await }).await?;
    Ok(worker.shutdown().await?)
}

on_redis_and_valkey!(a_replica_that_appears_later_is_a_warning_about_the_next_start);
async fn a_replica_that_appears_later_is_a_warning_about_the_next_start(options: RedisOptions) -> Result<()> {
    testkit::log::record();
    let (primary, url) = start_redis(options.clone(), short_ttl()).await?;
    let _process = connect(&url).await?;
    let _replica = start_replica(options, &primary, &primary.authority()).await?;
    testkit::log::line(&["replicas=yes", "the next start of this process will be refused"]).await.map(drop)
}
