//! Redis loses the record of a leader that is still valid. The leader is partitioned from Redis, so it cannot
//! notice the loss.

use anyhow::Result;
use election_conformance::{assert_not_expired, assert_safe};
use testkit::proxy::Proxy;
use testkit::redis::{Redis, RedisOptions};
use testkit::store::Cells;
use testkit::{until, within};

use crate::support::{
    ELECTION, PATIENCE, ROOT, connect, hands_over, lead, on_redis_and_valkey, renewed, short_ttl,
    start_redis, url_of,
};

/// Saves the checkpoint "early" and resigns, which leaves the election without candidates.
async fn save_early(url: &str) -> Result<()> {
    let process = connect(url).await?;
    let leader = lead(&process).await?;
    leader.save_checkpoint("early").await?;
    leader.resign().await?;
    Ok(process.close().await?)
}

/// Partitions a leader from the server `before` just after a renewal, and runs `fault`. A new process, which
/// has never seen a token, then campaigns on the server `after`, and must load the checkpoint `left`.
async fn survives(
    before: &Redis,
    fault: impl Future<Output = Result<()>>,
    after: &Redis,
    left: &str,
) -> Result<()> {
    let link = Proxy::to(&before.authority()).await?;
    let process = connect(&before.url(&link.endpoint(), ROOT, short_ttl())).await?;
    let old = lead(&process).await?;
    old.save_checkpoint("late").await?;
    renewed(&old).await?;
    link.sever();
    fault.await?;

    let rival = connect(&url_of(after, short_ttl())).await?;
    assert_not_expired(&old);
    old.check()?;
    let new = lead(&rival).await?;
    assert_safe!(old.check().is_err(), "two leaders");
    assert_safe!(new.token() > old.token(), "tokens out of order");
    let checkpoint = new.load_checkpoint().await?;
    assert_safe!(checkpoint.may_be_stale, "a lost save is not reported: {checkpoint:?}");
    assert_eq!(checkpoint.value, left);
    new.save_checkpoint("new").await?;
    assert!(!new.load_checkpoint().await?.may_be_stale);
    Ok(())
}

on_redis_and_valkey!(one_leads_through_a_restart_without_persistence);
async fn one_leads_through_a_restart_without_persistence(options: RedisOptions) -> Result<()> {
    let (server, _) = start_redis(options, short_ttl()).await?;
    survives(&server, server.restart(0), &server, "").await
}

on_redis_and_valkey!(one_leads_through_a_restart_from_an_old_snapshot);
async fn one_leads_through_a_restart_from_an_old_snapshot(options: RedisOptions) -> Result<()> {
    let (server, url) = start_redis(options, short_ttl()).await?;
    save_early(&url).await?;
    server.run("SAVE").await?;
    survives(&server, server.restart(0), &server, "early").await
}

on_redis_and_valkey!(a_stale_dns_answer_does_not_depose_a_leader_that_never_saw_the_old_server);
async fn a_stale_dns_answer_does_not_depose_a_leader_that_never_saw_the_old_server(
    options: RedisOptions,
) -> Result<()> {
    testkit::log::record();
    let (old, _) = start_redis(options.clone(), short_ttl()).await?;
    let (new, _) = start_redis(options, short_ttl()).await?;
    let address = Proxy::to(&new.authority()).await?;
    let leader = lead(&connect(&new.url(&address.endpoint(), ROOT, short_ttl())).await?).await?;
    address.redirect(&old.authority()).await?;
    testkit::log::line(&["also leads to a previous server"]).await?;
    renewed(&leader).await
}

on_redis_and_valkey!(one_leads_through_a_flush);
async fn one_leads_through_a_flush(options: RedisOptions) -> Result<()> {
    let (server, _) = start_redis(options, short_ttl()).await?;
    survives(&server, server.run("FLUSHALL"), &server, "").await
}

on_redis_and_valkey!(one_leads_through_an_eviction);
async fn one_leads_through_an_eviction(options: RedisOptions) -> Result<()> {
    let (server, _) = start_redis(options.flags(&["--maxmemory-policy", "allkeys-lru"]), short_ttl()).await?;
    let evict = async {
        server.run("CONFIG SET maxmemory 1").await?;
        until("an eviction", PATIENCE, || async {
            Ok((server.info("evicted_keys").await? != "0").then_some(()))
        })
        .await?;
        server.run("CONFIG SET maxmemory 0").await
    };
    survives(&server, evict, &server, "").await
}

on_redis_and_valkey!(another_max_ttl_ends_even_a_worker_that_has_led);
/// If the worker kept trying, it would be accepted after the next loss of data, and would not wait long enough.
async fn another_max_ttl_ends_even_a_worker_that_has_led(options: RedisOptions) -> Result<()> {
    let (server, _) = start_redis(options, short_ttl()).await?;
    let link = Proxy::to(&server.authority()).await?;
    let worker =
        connect(&server.url(&link.endpoint(), ROOT, short_ttl())).await?.worker(ELECTION).spawn_flag()?;
    within("a leadership", PATIENCE, worker.status().changed()).await?;
    link.cut().await?;
    server.run("FLUSHALL").await?;
    server.open(ROOT, short_ttl() * 2).await?;
    link.heal().await?;
    let error = within("the worker's end", PATIENCE, worker.join()).await?.unwrap_err();
    assert!(!error.is_retryable() && error.to_string().contains("must set the same value"), "{error}");
    Ok(())
}

on_redis_and_valkey!(a_copy_of_the_hash_is_another_generation);
async fn a_copy_of_the_hash_is_another_generation(options: RedisOptions) -> Result<()> {
    let (server, url) = start_redis(options, short_ttl()).await?;
    save_early(&url).await?;
    server.run("COPY election election DB 1").await?;
    server.run("COPY election copy").await?;
    for (place, is_copy) in [("db=0", false), ("db=1", true), ("root=copy", true)] {
        let checkpoint = connect(&format!("{url}&{place}")).await?.checkpoint(ELECTION).await?;
        assert!(checkpoint.value == "early" && checkpoint.may_be_stale == is_copy, "{place}: {checkpoint:?}");
    }
    Ok(())
}

on_redis_and_valkey!(a_full_memory_stops_no_leader_and_no_handover);
async fn a_full_memory_stops_no_leader_and_no_handover(options: RedisOptions) -> Result<()> {
    let (server, url) = start_redis(options, short_ttl()).await?;
    let process = connect(&url).await?;
    let leader = lead(&process).await?;
    server.run("CONFIG SET maxmemory 1").await?;
    let error = server.run("SET key value").await.unwrap_err();
    assert!(error.to_string().contains("maxmemory"), "{error}");
    for _ in 0..4 {
        renewed(&leader).await?;
    }
    leader.save_checkpoint("full").await?;
    leader.resign().await?;
    assert!(hands_over(&url, PATIENCE).await?);
    Ok(())
}
