//! Thousands of elections on one session. These tests are a separate binary, so that they do not compete with
//! other tests for CPU time.
#![cfg(target_os = "linux")]

#[allow(dead_code)] // The other tests use the rest.
#[path = "etcd/support.rs"]
mod support;

use std::time::Duration;

use anyhow::{Context, Result};
use election_conformance::assert_safe;
use election_core::{ElectorExt, LeadershipHandle};
use election_etcd::etcd_client::{Client, ConnectOptions};
use futures::StreamExt;
use futures::future::try_join_all;
use futures::stream;
use testkit::etcd::{Etcd, EtcdOptions};
use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::support::{candidate, connect, event_where, records, renewed, requests, single, three, win};

/// Held by the tests that keep all cores busy. Side by side, they would miss their deadlines.
static CORES: Mutex<()> = Mutex::const_new(());

#[tokio::test(flavor = "multi_thread")]
async fn a_thousand_elections_on_one_session() -> Result<()> {
    /// A keep-alive and a list of keys for each of about eight leases, and one barrier.
    const REQUESTS_PER_RENEWAL: f64 = 2.0 * 8.0 + 1.0;
    let etcd = single().await?;
    let coordinator = connect(&etcd, "ttl=20s&timeout=15s").await?;
    let start = Instant::now();
    let campaigns = (0..1000).map(|election| {
        let elector = coordinator.elector(&format!("e-{election}"));
        async move { elector?.campaign(candidate("w-1")).await }
    });
    let held: Vec<_> = stream::iter(campaigns).buffer_unordered(64).collect().await;
    let held = held.into_iter().collect::<election_core::Result<Vec<_>>>()?;
    println!("1000 elections won in {:?}", start.elapsed());
    tokio::time::sleep(Duration::from_secs(1)).await;
    let before = requests(&etcd).await?;
    let until = Instant::now() + Duration::from_secs(13);
    while Instant::now() < until {
        held.iter().try_for_each(|leadership| leadership.check().map(drop)).unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    // The session renews every 6.7 s, so allow for two complete renewals and parts of two more. Holding the
    // leaderships must not cost a request per election.
    let used = requests(&etcd).await? - before;
    println!("{used} requests in 13 s");
    assert!(used > 0.0 && used <= 5.0 * REQUESTS_PER_RENEWAL, "TIMING: {used} requests in 13 s");
    let leases = etcd.admin().await?.leases().await?.len();
    assert!(leases <= 10, "{leases} leases");
    let start = Instant::now();
    coordinator.close().await?;
    println!("closed in {:?}", start.elapsed());
    assert_safe!(
        held.iter().all(|leadership| leadership.check().is_err()),
        "the check of an ended leadership succeeds"
    );
    records(&etcd, "/election/", 0).await?;
    Ok(())
}

/// For a user other than root, etcd checks each put against all keys of its lease.
#[tokio::test(flavor = "multi_thread")]
async fn an_ordinary_user_keeps_ten_thousand_elections_through_a_change_of_etcds_leader() -> Result<()> {
    let _cores = CORES.lock().await;
    let etcd = three().await?;
    let admin = etcd.admin().await?;
    admin.add_user("app", "secret", "/election/").await?;
    let leader = etcd.leader().await?;
    admin.enable_auth("secret").await?;
    let coordinator = connect(&etcd, "user=app&password=secret").await?;
    let start = Instant::now();
    let held = try_join_all((0..10_000).map(async |election| {
        coordinator.elector(&format!("e-{election}"))?.campaign(candidate("w-1")).await
    }));
    let held = held.await?;
    println!("10000 elections won in {:?}", start.elapsed());
    renewed(&held[0]).await?;
    let client = async |server: usize| {
        let root = ConnectOptions::new().with_user("root", "secret");
        Client::connect([format!("http://{}", etcd.endpoints()[server])], Some(root)).await
    };
    let follower = client((leader + 1) % 3).await?.status().await?;
    client(leader).await?.move_leader(follower.header().context("no header")?.member_id()).await?;
    renewed(&held[0]).await?;
    etcd.kill((leader + 1) % 3)?;
    for _ in 0..2 {
        renewed(&held[0]).await?;
    }
    assert_eq!(held.iter().filter(|leadership| leadership.check().is_ok()).count(), 10_000);
    Ok(coordinator.close().await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn renewals_adapt_to_a_low_max_txn_ops() -> Result<()> {
    let etcd = Etcd::start(EtcdOptions::new().flag("--max-txn-ops=5")).await?;
    let coordinator = connect(&etcd, "ttl=5s").await?;
    let mut held = Vec::new();
    for election in 0..12 {
        held.push(win(&coordinator, &format!("e-{election}"), "w-1").await?);
    }
    renewed(&held[0]).await?;
    held.iter().try_for_each(|leadership| leadership.check().map(drop)).unwrap();
    Ok(())
}

/// Thousands of campaigns start at once when a process starts, and again after an outage. No campaign may
/// time out because of the others, and renewals must not queue behind the campaigns or the observers.
#[tokio::test(flavor = "multi_thread")]
async fn thousands_of_campaigns_at_once() -> Result<()> {
    const ELECTIONS: usize = 3_000;
    let _cores = CORES.lock().await;
    let etcd = single().await?;
    let coordinator = connect(&etcd, "ttl=10s").await?;
    let (sender, mut receiver) = mpsc::unbounded_channel();
    let mut leaders = JoinSet::new();
    let mut observers = JoinSet::new();
    for election in 0..ELECTIONS {
        let elector = coordinator.elector(&format!("e-{election}"))?;
        let sender = sender.clone();
        let mut events = elector.observe();
        observers.spawn(async move {
            event_where(&mut events, |event| event.leader().is_some()).await?;
            anyhow::Ok(events)
        });
        leaders.spawn(async move {
            loop {
                let work = async |leadership: LeadershipHandle| {
                    let _ = sender.send(true);
                    leadership.cancelled().await
                };
                let ended = elector.lead(candidate("w-1"), work).await;
                if ended.is_err_and(|error| !error.is_retryable()) {
                    return;
                }
                let _ = sender.send(false);
            }
        });
    }
    // Waits until all elections are won. Returns the number of losses meanwhile, and the time taken.
    let mut all_lead = async |what| {
        let start = Instant::now();
        let mut leading = 0;
        let mut lost = 0;
        while leading < ELECTIONS {
            match timeout(Duration::from_secs(60), receiver.recv()).await? {
                Some(true) => leading += 1,
                _ => lost += 1,
            }
        }
        println!("{what}: {ELECTIONS} lead after {:?}, {lost} have lost", start.elapsed());
        anyhow::Ok((lost, start.elapsed()))
    };
    let (lost, at_first) = all_lead("at once").await?;
    assert_eq!(lost, 0);
    let _observing = observers.join_all().await.into_iter().collect::<Result<Vec<_>>>()?;
    etcd.pause(0)?;
    tokio::time::sleep(Duration::from_secs(15)).await;
    etcd.resume(0)?;
    let (lost, again) = all_lead("after an outage").await?;
    assert_eq!(lost, ELECTIONS);
    assert!(again < at_first * 10, "TIMING: {again:?} after an outage, {at_first:?} at first");
    // Dropping the tasks resigns all leaderships at once.
    drop(leaders);
    records(&etcd, "/election/", 0).await?;
    Ok(())
}
