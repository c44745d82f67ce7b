//! Dropped futures and lost responses leave no record or lease behind.

use anyhow::Result;
use testkit::proxy::Direction;

use crate::support::{
    LONG_TIMEOUTS, connect, eventually, proxied, records, renewed, single, spawn_campaign, win, within,
};

#[tokio::test(flavor = "multi_thread")]
async fn a_campaign_dropped_with_its_request_in_flight_leaves_no_record() -> Result<()> {
    let etcd = single().await?;
    // The TTL is so long that no renewal can clean up a leaked record.
    let (proxy, coordinator) = proxied(&etcd, "ttl=300s&timeout=30s").await?;
    let elector = coordinator.elector("billing")?;
    // Drop the campaign after the record is created and before the response arrives.
    proxy.sever_one_way(Direction::ToClient);
    let campaign = spawn_campaign(&elector, "w-1");
    records(&etcd, "/election/billing/", 1).await?;
    campaign.abort();
    assert!(campaign.await.unwrap_err().is_cancelled());
    proxy.heal().await?;
    records(&etcd, "/election/billing/", 0).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_campaign_whose_response_is_lost_is_withdrawn() -> Result<()> {
    let etcd = single().await?;
    let (proxy, coordinator) = proxied(&etcd, "ttl=10s&timeout=2s").await?;
    // Keep the session in use. An unused session is closed, and a new session cannot be opened while
    // responses are blocked.
    let _busy = win(&coordinator, "other", "w-1").await?;
    let elector = coordinator.elector("billing")?;
    for _ in 0..3 {
        proxy.sever_one_way(Direction::ToClient);
        let campaign = spawn_campaign(&elector, "w-1");
        records(&etcd, "/election/billing/", 1).await?;
        assert!(within(campaign).await??.unwrap_err().is_retryable());
        proxy.heal().await?;
        records(&etcd, "/election/billing/", 0).await?;
    }
    // The next campaign is affected neither by those attempts nor by the renewals that clean up after them.
    let leadership = win(&coordinator, "billing", "w-1").await?;
    renewed(&leadership).await?;
    leadership.check().unwrap();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resignation_succeeds_when_its_first_response_is_lost() -> Result<()> {
    let etcd = single().await?;
    let (proxy, coordinator) = proxied(&etcd, "ttl=60s&timeout=30s").await?;
    let leadership = win(&coordinator, "billing", "w-1").await?;
    proxy.sever_one_way(Direction::ToClient);
    let resigning = tokio::spawn(leadership.resign());
    records(&etcd, "/election/billing/", 0).await?;
    proxy.cut().await?;
    proxy.heal().await?;
    // The delete is retried and finds no key.
    within(resigning).await???;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_coordinator_leaves_no_lease() -> Result<()> {
    let etcd = single().await?;
    let coordinator = connect(&etcd, LONG_TIMEOUTS).await?;
    let leadership = win(&coordinator, "billing", "w-1").await?;
    drop(coordinator);
    leadership.check().expect("a leadership holds the session");
    drop(leadership);
    let admin = etcd.admin().await?;
    eventually("no lease", async || Ok(admin.leases().await?.is_empty())).await?;
    records(&etcd, "/election/billing/", 0).await?;
    Ok(())
}
