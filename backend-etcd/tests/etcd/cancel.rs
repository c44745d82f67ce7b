//! A campaign that is dropped leaves nothing behind, wherever it is dropped.

use anyhow::Result;
use election_core::Coordinator;
use testkit::proxy::{Direction, Proxy};

use crate::support::{PATIENT, connect, enter, log, records, renewed, single, win, within};

#[tokio::test(flavor = "multi_thread")]
async fn a_campaign_dropped_with_its_request_in_flight_leaves_no_record() -> Result<()> {
    let Some(etcd) = single().await? else { return Ok(()) };
    log();
    let proxy = Proxy::to(&etcd.endpoints()[0]).await?;
    // So long that no renewal sweeps up what was forgotten.
    let url = format!("etcd://{}?ttl=300s&timeout=30s", proxy.endpoint());
    let coordinator = election_etcd::connect(&url).await?;
    let elector = coordinator.elector("billing")?;
    // The record is created, but the answer is held back: the campaign is dropped in between.
    proxy.sever_one_way(Direction::ToClient);
    let campaign = enter(&elector, "w-1");
    records(&etcd, "/election/billing/", 1).await?;
    campaign.abort();
    assert!(campaign.await.unwrap_err().is_cancelled());
    proxy.heal().await?;
    records(&etcd, "/election/billing/", 0).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_campaign_whose_response_is_lost_is_withdrawn() -> Result<()> {
    let Some(etcd) = single().await? else { return Ok(()) };
    log();
    let proxy = Proxy::to(&etcd.endpoints()[0]).await?;
    let url = format!("etcd://{}?ttl=10s&timeout=2s", proxy.endpoint());
    let coordinator = election_etcd::connect(&url).await?;
    // A session that carries nothing when a renewal is due is closed, and none is opened without an answer.
    let _busy = win(&coordinator, "other", "w-1").await?;
    let elector = coordinator.elector("billing")?;
    for _ in 0..3 {
        proxy.sever_one_way(Direction::ToClient);
        let campaign = enter(&elector, "w-1");
        records(&etcd, "/election/billing/", 1).await?;
        assert!(within(campaign).await??.unwrap_err().is_retryable());
        proxy.heal().await?;
        records(&etcd, "/election/billing/", 0).await?;
    }
    // And the next campaign is not disturbed by it, nor by the renewals, which sweep up what was forgotten.
    let leadership = win(&coordinator, "billing", "w-1").await?;
    renewed(&leadership).await?;
    assert!(leadership.check().is_ok());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resignation_succeeds_when_its_first_response_is_lost() -> Result<()> {
    let Some(etcd) = single().await? else { return Ok(()) };
    let proxy = Proxy::to(&etcd.endpoints()[0]).await?;
    let url = format!("etcd://{}?ttl=60s&timeout=30s", proxy.endpoint());
    let coordinator = election_etcd::connect(&url).await?;
    let leadership = win(&coordinator, "billing", "w-1").await?;
    proxy.sever_one_way(Direction::ToClient);
    let resigning = tokio::spawn(leadership.resign());
    records(&etcd, "/election/billing/", 0).await?;
    proxy.cut().await?;
    proxy.heal().await?;
    // It is sent again, and finds nothing.
    within(resigning).await???;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_coordinator_leaves_no_lease() -> Result<()> {
    let Some(etcd) = single().await? else { return Ok(()) };
    let coordinator = connect(&etcd, PATIENT).await?;
    let leadership = win(&coordinator, "billing", "w-1").await?;
    drop(coordinator);
    assert!(leadership.check().is_ok(), "a leadership holds the session");
    drop(leadership);
    let admin = etcd.admin().await?;
    testkit::until("no lease", crate::support::BOUND, || async {
        Ok(admin.leases().await?.is_empty().then_some(()))
    })
    .await?;
    records(&etcd, "/election/billing/", 0).await?;
    Ok(())
}
