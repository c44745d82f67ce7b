//! The queue: the order of winners, and the number of requests.

use std::collections::HashSet;
use std::time::Duration;

use anyhow::Result;
use election_conformance::assert_safe;
use election_core::LeaderEvent;
use testkit::proxy::Direction;
use tokio::time::Instant;

use crate::support::{
    LONG_TIMEOUTS, TIMEOUT, calls, candidate, connect, event, proxied, records, requests, single,
    spawn_campaign, watches, win, within,
};

#[tokio::test(flavor = "multi_thread")]
async fn a_campaign_is_one_request_and_so_is_a_resign() -> Result<()> {
    let etcd = single().await?;
    let coordinator = connect(&etcd, LONG_TIMEOUTS).await?;
    win(&coordinator, "billing", "w-1").await?.resign().await?;
    let start = Instant::now();
    let before = (calls(&etcd).await?, requests(&etcd).await?);
    let mut slow = 0.0;
    for _ in 0..100 {
        let cycle = Instant::now();
        win(&coordinator, "billing", "w-1").await?.resign().await?;
        slow += f64::from(cycle.elapsed() >= Duration::from_millis(10));
    }
    let (calls, messages) = (calls(&etcd).await? - before.0, requests(&etcd).await? - before.1);
    // The session may still be setting up its watches, and sends renewals and heartbeats.
    let most = 205.0 + start.elapsed().as_secs_f64();
    assert!((200.0..=most).contains(&calls), "{calls} calls for 100 cycles");
    // A record that lives for 10 ms is watched: one message starts the watch, and one cancels it.
    assert!(messages <= most + 2.0 * slow, "{messages} messages for 100 cycles, {slow} of them slow");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handover_is_one_resign_and_one_read_for_any_queue_length() -> Result<()> {
    let etcd = single().await?;
    let one = connect(&etcd, "ttl=300s").await?;
    let other = connect(&etcd, "ttl=300s").await?;
    // Test both code paths: a candidate whose predecessor is on the same session uses a cheaper read than a
    // candidate whose predecessor is on another session.
    for (election, coordinators, mailboxes) in
        [("alone", [&one, &one], 1.0), ("billing", [&one, &other], 2.0)]
    {
        let mut leadership = win(&one, election, "w-0").await?;
        let mut waiting = Vec::new();
        for place in 1..=50 {
            waiting.push(spawn_campaign(&coordinators[place % 2].elector(election)?, &format!("w-{place}")));
            records(&etcd, &format!("/election/{election}/"), place + 1).await?;
        }
        // Wait until the last candidate has set its watches.
        watches(&etcd, 101.0 + mailboxes).await?;
        let before = (calls(&etcd).await?, requests(&etcd).await?);
        let start = Instant::now();
        for waiter in waiting {
            leadership.resign().await?;
            leadership = within(waiter).await???;
        }
        let used = (calls(&etcd).await? - before.0, requests(&etcd).await? - before.1);
        assert!(used.0 <= 102.0, "TIMING: {election}: {used:?} requests for 50 handovers");
        // Each handover also sends two messages on the watch stream, off the critical path: one cancels a
        // watch and one starts the next. Each stream also sends heartbeats.
        let most = 204.0 + start.elapsed().as_secs_f64();
        assert!(used.1 <= most, "TIMING: {election}: {used:?} requests for 50 handovers");
        leadership.resign().await?;
    }
    Ok(())
}

/// etcd serves a watch that starts at a past revision from a catch-up loop that runs only every 100 ms. Until
/// the watch has caught up, etcd's metrics count it as slow.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: measures speed"]
async fn a_candidate_that_just_joined_does_not_wait_for_etcds_catch_up_loop() -> Result<()> {
    let etcd = single().await?;
    let first = connect(&etcd, "ttl=60s").await?;
    // The second candidate's watch request arrives 10 ms after its join was answered.
    let (proxy, second) = proxied(&etcd, "ttl=60s").await?;
    proxy.delay(Direction::ToServer, Duration::from_millis(10));
    let admin = etcd.admin().await?;
    // Keep both sessions open, so that their mailbox watches start and catch up only once.
    let _held = [win(&first, "first", "first").await?, win(&second, "second", "second").await?];
    watches(&etcd, 4.0).await?;
    let slow = || etcd.metric(0, "etcd_debugging_mvcc_slow_watcher_total");
    testkit::until("no slow watch", TIMEOUT, || async { Ok((slow().await? == 0.0).then_some(())) }).await?;
    for _ in 0..20 {
        let leadership = win(&first, "billing", "first").await?;
        let waiter = spawn_campaign(&second.elector("billing")?, "second");
        let joined = Instant::now();
        while joined.elapsed() < Duration::from_millis(40) {
            // Advance the revision, so that a watch from the revision of the join would have to catch up.
            admin.put("noise", b"x").await?;
            // Two watches may be slow, because each candidate watches its own record from the create
            // revision. The third watch, which detects the handover, must not be slow.
            assert!(slow().await? <= 2.0, "TIMING");
        }
        leadership.resign().await?;
        within(waiter).await???.resign().await?;
        watches(&etcd, 4.0).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handover_to_the_second_in_line_is_one_request() -> Result<()> {
    let etcd = single().await?;
    let first = connect(&etcd, "ttl=300s&timeout=30s").await?;
    let second = connect(&etcd, "ttl=300s&timeout=30s").await?;
    for _ in 0..5 {
        let leadership = win(&first, "billing", "first").await?;
        let waiter = spawn_campaign(&second.elector("billing")?, "second");
        records(&etcd, "/election/billing/", 2).await?;
        watches(&etcd, 5.0).await?;
        let before = (calls(&etcd).await?, requests(&etcd).await?);
        leadership.resign().await?;
        let won = within(waiter).await???;
        assert_eq!(calls(&etcd).await? - before.0, 1.0);
        let messages = requests(&etcd).await? - before.1;
        // Both candidates may cancel a watch meanwhile, and each stream may send a heartbeat.
        assert!(messages <= 5.0, "TIMING: {messages} messages for a handover");
        won.resign().await?;
    }
    Ok(())
}

/// Every key that has ever existed slows down reads of the queue until etcd compacts.
#[tokio::test(flavor = "multi_thread")]
async fn an_elector_reuses_its_key() -> Result<()> {
    let etcd = single().await?;
    let mut names = HashSet::new();
    // The timeout is so long that no create is retried. A key whose create was retried is not reused.
    let parameters = "ttl=60s&timeout=30s";
    let coordinators = [connect(&etcd, parameters).await?, connect(&etcd, parameters).await?];
    let electors = [coordinators[0].elector("billing")?, coordinators[1].elector("billing")?];
    let mut leadership = within(electors[0].campaign(candidate("w-0"))).await??;
    for round in 1..=20 {
        let place = round % 2;
        let waiter = spawn_campaign(&electors[place], &format!("w-{place}"));
        names.extend(records(&etcd, "/election/billing/", 2).await?.into_iter().map(|record| record.key));
        assert_safe!(!waiter.is_finished(), "a waiter has won early");
        let token = leadership.token();
        leadership.resign().await?;
        leadership = within(waiter).await???;
        assert_safe!(leadership.token() > token, "tokens out of order");
        leadership.check().unwrap();
    }
    assert_eq!(names.len(), 2, "{names:?}");
    Ok(())
}

/// The test uses two kinds of foreign keys: application settings with 1 MB values, and the records of
/// elections under a nested root.
#[tokio::test(flavor = "multi_thread")]
async fn foreign_keys_do_not_block_an_election() -> Result<()> {
    let etcd = single().await?;
    let coordinator = connect(&etcd, LONG_TIMEOUTS).await?;
    let admin = etcd.admin().await?;
    let nested = connect(&etcd, &format!("{LONG_TIMEOUTS}&root=/election/billing")).await?;
    let mut others = Vec::new();
    for election in 0..3 {
        others.push(win(&nested, &format!("e-{election}"), "other").await?);
        admin.put(&format!("/election/billing/config-{election}"), &vec![0; 1_000_000]).await?;
    }
    let elector = coordinator.elector("billing")?;
    let mut events = elector.observe();
    assert_eq!(event(&mut events).await?, LeaderEvent::Vacant);
    let leadership = win(&coordinator, "billing", "w-1").await?;
    let waiter = spawn_campaign(&elector, "w-2");
    records(&etcd, "/election/billing/", 8).await?;
    admin.put("/election/billing/config-4", b"").await?;
    let late = spawn_campaign(&elector, "w-3");
    records(&etcd, "/election/billing/", 10).await?;
    for events in [&mut events, &mut elector.observe()] {
        assert_eq!(event(events).await?.leader().unwrap().id, "w-1");
    }
    leadership.resign().await?;
    let second = within(waiter).await???;
    assert_safe!(!late.is_finished(), "a waiter has won early");
    second.resign().await?;
    within(late).await???.resign().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_record_fields_are_ignored_and_a_newer_format_is_rejected() -> Result<()> {
    let etcd = single().await?;
    let coordinator = connect(&etcd, LONG_TIMEOUTS).await?;
    let admin = etcd.admin().await?;
    let elector = coordinator.elector("billing")?;
    let key = |id: &str| format!("/election/billing/694d8e0d-0123456789abcdef-{id}");
    admin.put(&key("newer,zone=eu"), b"its value").await?;
    let waiting = spawn_campaign(&elector, "older");
    records(&etcd, "/election/billing/", 2).await?;
    let seen = event(&mut elector.observe()).await?;
    let leader = seen.leader().unwrap();
    assert_eq!((leader.id.as_str(), leader.value.as_ref()), ("newer", &b"its value"[..]));
    if waiting.is_finished() {
        let won = waiting.await??;
        panic!("SAFETY BROKEN: {won:?} leads beside another");
    }
    admin.delete(&key("newer,zone=eu")).await?;
    within(waiting).await???.resign().await?;

    admin.put(&key("newer!2"), b"").await?;
    let error = within(elector.campaign(candidate("older"))).await?.unwrap_err();
    assert!(error.to_string().contains("has format 2, and this version reads format 1"), "{error}");
    // The failed campaign withdraws its record.
    records(&etcd, "/election/billing/", 1).await?;
    Ok(())
}
