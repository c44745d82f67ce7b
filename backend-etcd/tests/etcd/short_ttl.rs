//! When a TTL below the server's minimum cannot be used. The conformance tests cover the evictions.

use std::time::Duration;

use anyhow::{Context, Result};
use election_conformance::assert_safe;
use election_core::Loss;
use election_etcd::etcd_client::{Client, ConnectOptions, Permission, RoleRevokePermissionOptions};
use testkit::etcd::EtcdOptions;
use testkit::need::{self, Tool};

use crate::support::{
    connect, connect_to, eventually, one_waits, single, spawn_campaign, start_with, win, within,
};

const SHORT: Duration = Duration::from_millis(1500);
const LEASE: Duration = Duration::from_secs(2);
const BUSY: &str = "TIMING: on a busy machine, so short a session can end during the campaign";

#[tokio::test(flavor = "multi_thread")]
async fn a_user_without_the_permission_for_heartbeats_relies_on_leases() -> Result<()> {
    let etcd = single().await?;
    let admin = etcd.admin().await?;
    admin.add_user("narrow", "secret", "/election/billing/").await?;
    admin.add_user("wide", "secret", "/election/").await?;
    admin.enable_auth("root").await?;
    let link = testkit::proxy::Proxy::to(&etcd.endpoints()[0]).await?;
    let wide = connect_to(&format!("etcd://wide:secret@{}?ttl=1500ms&timeout=15s", link.endpoint())).await?;
    let narrow =
        connect_to(&format!("etcd://narrow:secret@{}?ttl=1500ms&timeout=15s", etcd.authority())).await?;
    let old = win(&wide, "billing", "wide").await.context(BUSY)?;
    let campaign = spawn_campaign(&narrow.elector("billing")?, "narrow");
    one_waits(&narrow).await?;
    link.sever();
    let new = within(campaign).await??.context(BUSY)?;
    assert_safe!(old.check().is_err(), "two candidates lead");
    assert_eq!((old.timing().ttl, new.timing().ttl), (SHORT, LEASE));
    Ok(())
}

/// A waiting candidate would evict the leader, although its lease is still renewed.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_can_no_longer_write_its_heartbeat_stops() -> Result<()> {
    let etcd = single().await?;
    let admin = etcd.admin().await?;
    admin.add_user("worker", "secret", "/election/billing/").await?;
    admin.enable_auth("root").await?;
    let login = ConnectOptions::new().with_user("root", "root");
    let mut root = Client::connect([format!("http://{}", etcd.authority())], Some(login)).await?;
    let heartbeats = "/election/.sessions/";
    root.role_grant_permission("worker", Permission::read_write(heartbeats).with_prefix()).await?;
    let url = format!("etcd://worker:secret@{}?ttl=1500ms&timeout=15s", etcd.authority());
    let coordinator = connect_to(&url).await?;
    let leadership = win(&coordinator, "billing", "w-1").await.context(BUSY)?;
    assert_eq!(leadership.timing().ttl, SHORT);
    let options = RoleRevokePermissionOptions::new().with_prefix();
    root.role_revoke_permission("worker", heartbeats, Some(options)).await?;
    tokio::time::sleep(SHORT).await;
    assert_safe!(leadership.check() == Err(Loss::Unproven), "{:?}", leadership.check());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn heartbeats_stop_with_their_session_long_before_the_database_is_full() -> Result<()> {
    let with_quota = |options: EtcdOptions, mib: usize| {
        stop_when_half_full(options.flag(format!("--quota-backend-bytes={}", mib << 20)), mib)
    };
    // The oldest etcd does not reveal its quota.
    need::require(Tool::OldestEtcd)?;
    tokio::try_join!(with_quota(EtcdOptions::new(), 16), with_quota(EtcdOptions::new().oldest(), 256))
        .map(drop)
}

async fn stop_when_half_full(options: EtcdOptions, quota_mib: usize) -> Result<()> {
    let etcd = start_with(options).await?;
    let (admin, coordinator) = (etcd.admin().await?, connect(&etcd, "ttl=1500ms&timeout=15s").await?);
    let short = win(&coordinator, "billing", "w-1").await.context(BUSY)?;
    assert_eq!(short.timing().ttl, SHORT);
    for _ in 0..quota_mib + 2 {
        admin.put("/other", &[0; 512 * 1024]).await?;
    }
    // On a busy machine, the session can end early, and the next one can begin before the size is known.
    let long = testkit::within("a session without heartbeats", SHORT * 60, async {
        let mut leadership = short;
        while leadership.timing().ttl == SHORT {
            leadership.ended().await;
            leadership = win(&coordinator, "billing", "w-1").await.context(BUSY)?;
        }
        anyhow::Ok(leadership)
    });
    let long = long.await??;
    assert_eq!(long.timing().ttl, LEASE);
    eventually("an idle cluster", async || {
        let before = admin.revision().await?;
        tokio::time::sleep(LEASE).await;
        Ok(admin.revision().await? == before)
    })
    .await
}
