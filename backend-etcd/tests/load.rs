//! Thousands of elections on one session. These tests are a separate binary, so that they do not compete with
//! other tests for CPU time.
#![cfg(target_os = "linux")]

#[allow(dead_code)] // The other tests use the rest.
#[path = "etcd/support.rs"]
mod support;

use std::time::Duration;

use anyhow::Result;
use election_conformance::assert_safe;
use election_core::{ElectorExt, LeadershipHandle};
use futures::StreamExt;
use futures::stream;
use testkit::etcd::{Etcd, EtcdOptions};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::support::{candidate, connect, event_where, records, renewed, requests, single, two_leases, win};

#[tokio::test(flavor = "multi_thread")]
async fn a_thousand_elections_on_one_session() -> Result<()> {
    /// One grant, eight transactions of up to 128 records, and one revocation.
    const REQUESTS_PER_RENEWAL: f64 = 1.0 + 8.0 + 1.0;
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
    // leaderships must not cost a request per election, or open a new stream.
    let used = requests(&etcd).await? - before;
    println!("{used} requests in 13 s");
    assert!(used > 0.0 && used <= 5.0 * REQUESTS_PER_RENEWAL, "TIMING: {used} requests in 13 s");
    two_leases(&etcd).await?;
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
