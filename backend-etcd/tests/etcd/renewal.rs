//! Renewing and closing sessions, and cleaning up their leases.

use std::time::Duration;

use anyhow::{Context, Result};
use election_conformance::assert_safe;
use election_core::clock::{BootClock, Clock};
use election_core::{LeaderEvent, Loss};
use election_etcd::etcd_client::Client;
use testkit::etcd::{Etcd, EtcdOptions};

use crate::support::{
    connect, cycle, event_where, eventually, loss, one_waits, proxied, records, renewed, single,
    spawn_campaign, start_with, started, three, two_leases, win, win_many, within,
};

/// Returns the lease of the first record in the election `billing`.
async fn lease(etcd: &Etcd) -> Result<i64> {
    Ok(etcd.admin().await?.records("/election/billing/").await?[0].session)
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_candidates_write_no_revision() -> Result<()> {
    idle_candidates_write_no_revision_on(single().await?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_candidates_write_no_revision_on_the_oldest_etcd() -> Result<()> {
    idle_candidates_write_no_revision_on(start_with(EtcdOptions::new().oldest()).await?).await
}

async fn idle_candidates_write_no_revision_on(etcd: Etcd) -> Result<()> {
    let coordinator = connect(&etcd, "ttl=4s").await?;
    let leadership = win(&coordinator, "billing", "w-1").await?;
    let _waiter = spawn_campaign(&coordinator.elector("billing")?, "w-2");
    one_waits(&coordinator).await?;
    // The first renewal replaces the lease, because the term of its grant is unknown.
    renewed(&leadership).await?;
    let (admin, streams) = (etcd.admin().await?, started(&etcd, "Watch").await?);
    let revision = admin.revision().await?;
    for _ in 0..2 {
        renewed(&leadership).await?;
    }
    assert_eq!(admin.revision().await?, revision, "TIMING, or a renewal has written a revision");
    assert_eq!(started(&etcd, "Watch").await?, streams, "TIMING, or the watch stream needs revisions");
    // etcd's standard alerts count the keep-alive streams that end with an error.
    let metrics = etcd.metrics(0).await?;
    let is_ended =
        |line: &&str| line.starts_with("grpc_server_handled_total") && line.contains("LeaseKeepAlive");
    let ended: Vec<_> = metrics.lines().filter(is_ended).filter(|line| !line.ends_with(" 0")).collect();
    assert!(matches!(ended[..], [line] if line.contains("\"OK\"")), "{ended:?}");
    Ok(())
}

/// A deposed etcd leader can revoke any lease that it knows, even while its successor receives the keep-alives.
#[tokio::test(flavor = "multi_thread")]
async fn a_lease_is_replaced_when_etcd_has_a_new_leader() -> Result<()> {
    let etcd = three().await?;
    let coordinator = connect(&etcd, "ttl=6s").await?;
    let leadership = win(&coordinator, "billing", "w-1").await?;
    renewed(&leadership).await?;
    let (before, leader) = (lease(&etcd).await?, etcd.leader().await?);
    // Unlike a crash, a transfer makes no request fail, so only the term reveals it.
    let client = |server: usize| Client::connect([format!("http://{}", etcd.endpoints()[server])], None);
    let follower = client((leader + 1) % 3).await?.status().await?;
    client(leader).await?.move_leader(follower.header().context("no header")?.member_id()).await?;
    renewed(&leadership).await?;
    assert_ne!(
        lease(&etcd).await?,
        before,
        "SAFETY BROKEN: the deadline relies on a lease that a deposed leader knows"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leadership_survives_a_full_database() -> Result<()> {
    let etcd = start_with(EtcdOptions::new().flag("--quota-backend-bytes=1000000")).await?;
    let coordinator = connect(&etcd, "ttl=4s").await?;
    let leadership = win(&coordinator, "billing", "w-1").await?;
    renewed(&leadership).await?;
    let admin = etcd.admin().await?;
    eventually("a full database", async || Ok(admin.put("filler", &[0; 200_000]).await.is_err())).await?;
    win(&coordinator, "other", "w-1").await.expect_err("the database is full");
    for _ in 0..2 {
        renewed(&leadership).await?;
    }
    Ok(())
}

/// Holds several leaderships for longer than the TTL, while repeatedly winning and resigning another
/// election.
#[tokio::test(flavor = "multi_thread")]
async fn a_session_outlives_its_ttl() -> Result<()> {
    let etcd = single().await?;
    let coordinator = connect(&etcd, "ttl=5s").await?;
    let mut held = win_many(&coordinator, 5).await?;
    let elector = coordinator.elector("e-0")?;
    let waiter = spawn_campaign(&elector, "waiter");
    let tokens: Vec<_> = held.iter().map(|leadership| leadership.token()).collect();
    let end = tokio::time::Instant::now() + Duration::from_millis(6500);
    let mut cycles = 0;
    while tokio::time::Instant::now() < end {
        win(&coordinator, "busy", "w-1").await?.resign().await?;
        cycles += 1;
        for (leadership, token) in held.iter().zip(&tokens) {
            assert_eq!(leadership.check()?, *token, "after {cycles} cycles");
        }
        tokio::time::sleep(Duration::from_millis(7)).await;
    }
    two_leases(&etcd).await?;
    held.remove(0).resign().await?;
    within(waiter).await???.resign().await?;
    for leadership in held {
        leadership.resign().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_record_does_not_affect_other_elections() -> Result<()> {
    let etcd = single().await?;
    let coordinator = connect(&etcd, "ttl=5s").await?;
    let held = win_many(&coordinator, 3).await?;
    let key = records(&etcd, "/election/e-1/", 1).await?.remove(0).key;
    etcd.admin().await?.delete(&key).await?;
    assert_eq!(loss(&held[1]).await?, Loss::Deposed);
    renewed(&held[0]).await?;
    held[0].check().and(held[2].check())?;
    coordinator.close().await.map_err(Into::into)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ttl_raised_by_the_server_is_not_relied_on() -> Result<()> {
    let etcd = single().await?;
    let coordinator = connect(&etcd, "ttl=1s").await?;
    assert!(etcd.options().minimum_ttl() > Duration::from_secs(1));
    // The deadline must be based on the requested TTL: a server with a lower minimum TTL may become the etcd
    // leader, and expire the lease after the requested TTL.
    let leadership = win(&coordinator, "billing", "w-1").await?;
    for _ in 0..10 {
        // A session with a TTL of one second may expire on a busy machine.
        let Ok(until) = leadership.valid_until() else { break };
        let left = until.saturating_duration_since(BootClock.now());
        assert_safe!(left < Duration::from_secs(1), "valid for {left:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_session_ends_and_the_next_campaign_opens_another() -> Result<()> {
    let etcd = single().await?;
    let coordinator = connect(&etcd, "ttl=10s").await?;
    let admin = etcd.admin().await?;
    testkit::until("no lease", Duration::from_millis(9500), || async {
        Ok(admin.leases().await?.is_empty().then_some(()))
    })
    .await?;
    let leadership = win(&coordinator, "billing", "w-1").await?;
    assert_eq!(admin.leases().await?.len(), 1);
    leadership.resign().await?;
    Ok(())
}

/// While a renewal is late, each read is delayed by up to a third of the timeout. The delay must stop when
/// the session ends, even if no new session is opened.
#[tokio::test(flavor = "multi_thread")]
async fn an_idle_session_that_ends_after_a_failed_renewal_does_not_delay_observers() -> Result<()> {
    let etcd = single().await?;
    let coordinator = connect(&etcd, "ttl=6s&timeout=60s").await?;
    // The first renewal is due after 2 s and times out. The unused session is then closed.
    etcd.pause(0)?;
    tokio::time::sleep(Duration::from_secs(5)).await;
    etcd.resume(0)?;
    let mut events = coordinator.elector("billing")?.observe();
    let vacant = event_where(&mut events, |event| *event == LeaderEvent::Vacant);
    tokio::time::timeout(Duration::from_secs(15), vacant).await??;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn close_fails_unless_a_server_confirms_it() -> Result<()> {
    let etcd = single().await?;
    let coordinator = connect(&etcd, "ttl=60s&timeout=1s").await?;
    let _leadership = win(&coordinator, "billing", "w-1").await?;
    etcd.pause(0)?;
    for _ in 0..2 {
        let error = within(coordinator.close()).await?.unwrap_err();
        assert!(error.is_retryable(), "{error}");
    }
    etcd.resume(0)
}

/// Simulates an application whose threads are all busy with computation or disk I/O.
#[test]
fn work_that_blocks_every_thread_costs_no_leadership() -> Result<()> {
    let [servers, work] =
        [(); 2].map(|()| tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build());
    let servers = servers?;
    let work = work?;
    let etcd = servers.block_on(single())?;
    work.block_on(async {
        let coordinator = connect(&etcd, "ttl=3s").await?;
        let leadership = win(&coordinator, "billing", "w-1").await?;
        let blocked = tokio::spawn(async { std::thread::sleep(Duration::from_secs(7)) });
        std::thread::sleep(Duration::from_secs(7));
        leadership.check()?;
        blocked.await?;
        anyhow::Ok(())
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn resignations_during_lease_replacement_are_confirmed() -> Result<()> {
    // Because its keys keep changing, the lease is replaced three times per second. A renewal leaves a record that is being deleted on the
    // old lease and then revokes that lease, so the revocation races with the resignation.
    let etcd = start_with(EtcdOptions::new().fast()).await?;
    let coordinator = connect(&etcd, "ttl=1s&timeout=5s").await?;
    let keep = win(&coordinator, "held", "w-1").await?;
    let end = tokio::time::Instant::now() + Duration::from_secs(4);
    let cycles = (0..16).map(|i| {
        let elector = coordinator.elector(&format!("e-{i}"));
        async move {
            let elector = elector?;
            let mut confirmed = 0;
            while tokio::time::Instant::now() < end {
                confirmed += usize::from(cycle(&elector).await?);
            }
            election_core::Result::<usize>::Ok(confirmed)
        }
    });
    let confirmed = futures::future::try_join_all(cycles).await?;
    assert!(confirmed.iter().sum::<usize>() > 0, "not exercised: no resignation was confirmed");
    drop(keep);
    records(&etcd, "/election/", 0).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resignation_when_the_session_turns_idle_is_confirmed() -> Result<()> {
    // Delay the requests, so that renewals fall due while the only record is being deleted.
    let etcd = start_with(EtcdOptions::new().fast()).await?;
    let (proxy, coordinator) = proxied(&etcd, "ttl=1s").await?;
    proxy.delay(testkit::proxy::Direction::ToServer, Duration::from_millis(60));
    let elector = coordinator.elector("billing")?;
    let mut confirmed = 0;
    for _ in 0..30 {
        confirmed += usize::from(within(cycle(&elector)).await??);
    }
    assert!(confirmed > 0);
    Ok(())
}
