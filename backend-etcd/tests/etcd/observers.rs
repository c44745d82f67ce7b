//! Observers: their cost, and their behaviour under compaction, outages and large values.

use std::time::Duration;

use anyhow::{Context, Result};
use election_core::{Candidate, ErrorKind, LeaderEvent, MAX_VALUE_BYTES};
use futures::StreamExt;
use tokio::time::Instant;

use crate::support::{
    calls, connect, event, event_where, eventually, proxied, records, renewed, sees_leader, single,
    spawn_campaign, started, win, within,
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: generates heavy load"]
async fn a_hundred_observers_cost_no_request_per_change() -> Result<()> {
    let etcd = single().await?;
    let coordinator = connect(&etcd, "ttl=60s").await?;
    let watching = connect(&etcd, "ttl=60s").await?;
    let elector = watching.elector("billing")?;
    let mut observers: Vec<_> = (0..100).map(|_| elector.observe()).collect();
    for events in &mut observers {
        assert_eq!(event(events).await?, LeaderEvent::Vacant);
    }
    // The shared watch may start after the observers' initial reads. Once it has reported a leader, it is
    // established.
    let leadership = win(&coordinator, "billing", "w-0").await?;
    event_where(&mut observers[0], |event| event.leader().is_some()).await?;
    leadership.resign().await?;
    let before = calls(&etcd).await?;
    for round in 0..10 {
        let leadership = win(&coordinator, "billing", "w-1").await?;
        let start = Instant::now();
        for events in &mut observers {
            sees_leader(events, &leadership).await?;
        }
        println!("round {round}: the last of 100 observers after {:?}", start.elapsed());
        leadership.resign().await?;
    }
    let used = calls(&etcd).await? - before;
    // The slack is for opening the watch stream, if a round was slow.
    assert!(used <= 25.0, "TIMING: {used} calls for 10 campaigns and 10 resignations");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn compaction_every_few_milliseconds_loses_nothing() -> Result<()> {
    let etcd = single().await?;
    let coordinator = connect(&etcd, "ttl=5s").await?;
    let admin = etcd.admin().await?;
    let compactions = tokio::spawn(async move {
        loop {
            let _ = admin.put("noise", b"x").await;
            let _ = admin.compact().await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    let elector = coordinator.elector("billing")?;
    let mut events = elector.observe();
    let mut leadership = win(&coordinator, "billing", "w-0").await?;
    for round in 1..30 {
        let waiter = spawn_campaign(&elector, &format!("w-{round}"));
        records(&etcd, "/election/billing/", 2).await?;
        leadership.resign().await?;
        leadership = within(waiter).await???;
        sees_leader(&mut events, &leadership).await?;
    }
    compactions.abort();
    leadership.resign().await?;
    assert_eq!(event(&mut events).await?, LeaderEvent::Vacant);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_observer_rereads_after_a_compaction_during_an_outage() -> Result<()> {
    let etcd = single().await?;
    let (proxy, observing) = proxied(&etcd, "ttl=60s").await?;
    // The TTL is so long that no renewal rewrites the record and thereby reports the missed change.
    let coordinator = connect(&etcd, "ttl=300s").await?;
    let mut leader = win(&coordinator, "billing", "w").await?;
    let mut events = observing.elector("billing")?.observe();
    for round in 0..5 {
        sees_leader(&mut events, &leader).await?;
        proxy.cut().await?;
        event_where(&mut events, |event| matches!(event, LeaderEvent::Disconnected { .. })).await?;
        // After the compaction, no watch can report this change.
        leader.resign().await?;
        leader = win(&coordinator, "billing", &format!("w-{round}")).await?;
        etcd.admin().await?.compact().await?;
        proxy.heal().await?;
    }
    sees_leader(&mut events, &leader).await?;
    Ok(())
}

/// etcd can lose its data, for example when a disk is replaced. Tokens then start over, so an observer that
/// continued would wait forever for a higher token.
#[tokio::test(flavor = "multi_thread")]
async fn an_observation_ends_when_the_service_has_lost_its_data() -> Result<()> {
    let etcd = single().await?;
    let observing = connect(&etcd, "ttl=60s").await?;
    let admin = etcd.admin().await?;
    for _ in 0..50 {
        admin.put("noise", b"").await?;
    }
    let before = win(&observing, "billing", "w-1").await?;
    let elector = observing.elector("billing")?;
    let mut events = elector.observe();
    event(&mut events).await?;
    etcd.kill(0)?;
    std::fs::remove_dir_all(etcd.folder().join("n0"))?;
    etcd.restart(0).await?;
    let coordinator = connect(&etcd, "ttl=60s").await?;
    let after = win(&coordinator, "billing", "w-2").await?;
    assert!(after.token() < before.token());
    // Advance the revision past its old value.
    let admin = etcd.admin().await?;
    for _ in 0..100 {
        admin.put("noise", b"").await?;
    }
    let error = loop {
        match within(events.next()).await?.context("no error")? {
            Ok(event) => println!("{event:?}"),
            Err(error) => break error,
        }
    };
    println!("{error}");
    assert!(error.is_retryable(), "{error}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn large_values_reach_the_observers() -> Result<()> {
    let etcd = single().await?;
    let coordinator = connect(&etcd, "ttl=60s").await?;
    let elector = coordinator.elector("billing")?;
    let large = |id: &str, byte: u8| Candidate::new(id).unwrap().with_value(vec![byte; MAX_VALUE_BYTES]);
    let mut events = elector.observe();
    event(&mut events).await?;
    let first = within(elector.campaign(large("first", 1)?)).await??;
    let waiting = {
        let elector = elector.clone();
        let candidate = large("second", 2)?;
        tokio::spawn(async move { elector.campaign(candidate).await })
    };
    records(&etcd, "/election/billing/", 2).await?;
    assert_eq!(event(&mut events).await?.leader().unwrap().value, vec![1; MAX_VALUE_BYTES]);
    first.resign().await?;
    let _second = within(waiting).await???;
    assert_eq!(event(&mut events).await?.leader().unwrap().value, vec![2; MAX_VALUE_BYTES]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_that_ends_takes_all_its_candidates_with_it() -> Result<()> {
    let etcd = single().await?;
    let ending = connect(&etcd, "ttl=60s").await?;
    let staying = connect(&etcd, "ttl=60s").await?;
    let mut events = staying.elector("billing")?.observe();
    assert_eq!(event(&mut events).await?, LeaderEvent::Vacant);
    let _first = win(&ending, "billing", "first").await?;
    let second = spawn_campaign(&ending.elector("billing")?, "second");
    records(&etcd, "/election/billing/", 2).await?;
    let last = spawn_campaign(&staying.elector("billing")?, "last");
    let queue = records(&etcd, "/election/billing/", 3).await?;
    // This event comes from the watch, not from a read, so the watch is established.
    assert_eq!(event(&mut events).await?.leader().unwrap().id, "first");
    // Both records are deleted in one revision.
    etcd.admin().await?.revoke(queue[0].session).await?;
    assert_eq!(
        within(second).await??.expect_err("SAFETY BROKEN: it leads without a record").kind(),
        ErrorKind::SessionLost
    );
    let last = within(last).await???;
    assert_eq!(event(&mut events).await?.leader().unwrap().token, last.token());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: generates heavy load"]
async fn the_backlog_of_an_outage_does_not_break_the_new_stream() -> Result<()> {
    let etcd = single().await?;
    let (proxy, observing) = proxied(&etcd, "ttl=60s").await?;
    let mut events = observing.elector("billing")?.observe();
    assert_eq!(event(&mut events).await?, LeaderEvent::Vacant);
    let admin = etcd.admin().await?;
    admin.put("/election/billing/694d8e0d7e2c1f0a", b"small").await?;
    event_where(&mut events, |event| event.leader().is_some()).await?;
    proxy.cut().await?;
    event_where(&mut events, |event| matches!(event, LeaderEvent::Disconnected { .. })).await?;
    let before = started(&etcd, "Watch").await?;
    // Write 25 MiB of changes to one election. A server that replays them puts up to 1,000 changes in one
    // response.
    for _ in 0..400 {
        admin.put("/election/billing/694d8e0d7e2c1f0a", &[0; MAX_VALUE_BYTES]).await?;
    }
    proxy.heal().await?;
    // The observer reads the current state again once the new stream is open.
    event_where(&mut events, |event| event.leader().is_some()).await?;
    // If the server replayed the backlog, the observer would receive this deletion only afterwards.
    admin.delete("/election/billing/694d8e0d7e2c1f0a").await?;
    assert_eq!(event(&mut events).await?, LeaderEvent::Vacant);
    assert_eq!(started(&etcd, "Watch").await?, before + 1.0, "the stream broke again");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: generates heavy load"]
async fn a_renewal_that_rewrites_many_large_records_breaks_no_stream() -> Result<()> {
    let etcd = single().await?;
    let coordinator = connect(&etcd, "ttl=10s").await?;
    let elector = coordinator.elector("billing")?;
    let mut events = elector.observe();
    assert_eq!(event(&mut events).await?, LeaderEvent::Vacant);
    let leadership = win(&coordinator, "billing", "w-0").await?;
    assert_eq!(event(&mut events).await?.leader().unwrap().token, leadership.token());
    let admin = etcd.admin().await?;
    // Renewals also advance the revision, so a few candidates may not have joined when it reaches this value.
    // The records still total far more than 4 MiB, gRPC's default message limit.
    let joined = admin.revision().await? + 100;
    for i in 0..100 {
        let candidate = Candidate::new(format!("w-{i}"))?.with_value(vec![0; MAX_VALUE_BYTES])?;
        let elector = elector.clone();
        tokio::spawn(async move { elector.campaign(candidate).await });
    }
    eventually("all to be in the queue", async || Ok(admin.revision().await? >= joined)).await?;
    let before = started(&etcd, "Watch").await?;
    renewed(&leadership).await?;
    // The observer receives this deletion only after all events of the renewal.
    admin.delete_all("/election/billing/").await?;
    event_where(&mut events, |event| *event == LeaderEvent::Vacant).await?;
    assert_eq!(started(&etcd, "Watch").await?, before, "the stream broke");
    Ok(())
}
