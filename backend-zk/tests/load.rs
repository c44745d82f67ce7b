//! Thousands of elections on one session, and the number of requests that operations cost.
#![cfg(target_os = "linux")]

mod common;

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use common::{campaign, candidate, connect, elector, proxied, single, within};
use election_core::{Coordinator, ElectorExt, ErrorKind, Leadership, LeadershipHandle, Loss};
use futures::StreamExt;
use futures::stream::iter;
use testkit::zk::{Zk, ZkAdmin};
use tokio::time::{Instant, timeout};

/// Returns the number of packets that the server has received.
async fn received(zk: &Zk) -> u64 {
    let text = zk.four_letter_word(0, "mntr").await.unwrap();
    let line = text.lines().find(|line| line.starts_with("zk_packets_received")).unwrap();
    line.split_whitespace().last().unwrap().parse().unwrap()
}

/// Wins all `elections`, 64 at a time.
async fn lead_all(coordinator: &Coordinator, elections: &[String], id: &str) -> Vec<Leadership> {
    let electors = elections.iter().map(|election| elector(coordinator, election));
    let campaigns = electors.map(|elector| async move { campaign(&elector, id).await });
    iter(campaigns).buffer_unordered(64).collect().await
}

/// Deletes the record of the leader of `election`, and checks that the matching leadership in `leaders` ends
/// as deposed.
async fn depose(admin: &ZkAdmin, leaders: &[Leadership], election: &str) {
    let record = admin.records(&format!("{}/{election}", common::ROOT)).await.unwrap().remove(0);
    assert!(admin.delete(&record.key).await.unwrap());
    let deposed = leaders.iter().find(|leader| leader.election().as_str() == election).unwrap();
    assert_eq!(within("the loss", deposed.ended()).await, Loss::Deposed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended: generates heavy load"]
async fn a_thousand_elections_share_one_session_and_its_renewals() {
    let zk = single().await;
    let coordinator = connect(&zk.authority(), 20_000).await;
    let began = Instant::now();
    let names: Vec<_> = (0..1000).map(|i| format!("many-{i}")).collect();
    let leaders = lead_all(&coordinator, &names, "a").await;
    println!("1000 elections won in {:?}", began.elapsed());
    tokio::time::sleep(Duration::from_millis(500)).await;
    let before = received(&zk).await;
    let idle = Duration::from_secs(8);
    tokio::time::sleep(idle).await;
    let packets = received(&zk).await - before;
    println!("{packets} packets in {idle:?} of holding them");
    // Expect a sync and a write per renewal, the client's pings, and our `mntr` request.
    assert!(packets <= 30, "TIMING: {packets} packets in {idle:?}");
    for leader in &leaders {
        leader.check().unwrap();
    }
    let before = received(&zk).await;
    assert_eq!(coordinator.leaders("many-").await.unwrap().len(), 1000);
    let packets = received(&zk).await - before;
    // Listing takes two requests, plus two for every 128 elections. The slack is for pings and renewals.
    assert!(packets <= 18 + 20, "TIMING: {packets} packets to list the leaders");
    let admin = zk.admin().await.unwrap();
    depose(&admin, &leaders, "many-17").await;
    let began = Instant::now();
    let resigned = iter(leaders).map(|leader| leader.resign()).buffer_unordered(64).collect::<Vec<_>>().await;
    println!("999 resigned in {:?}", began.elapsed());
    let refused = resigned.iter().filter_map(|outcome| outcome.as_ref().err()).map(|error| error.kind());
    assert_eq!(refused.collect::<Vec<_>>(), [ErrorKind::NotLeader]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_campaign_is_one_request_and_a_resign_is_another() {
    let zk = single().await;
    let coordinator = connect(&zk.authority(), 20_000).await;
    let elector = elector(&coordinator, "cycle");
    campaign(&elector, "warm-up").await.resign().await.unwrap();
    let mut least = u64::MAX;
    // A slow cycle also sets a watch on its record, so take the best of five rounds.
    for _ in 0..5 {
        let before = received(&zk).await;
        for _ in 0..100 {
            campaign(&elector, "a").await.resign().await.unwrap();
        }
        least = least.min(received(&zk).await - before);
        if least <= 220 {
            break;
        }
    }
    println!("{least} packets for 100 cycles");
    assert!(least >= 200, "{least} packets for 100 cycles");
    // The slack is for pings and renewals.
    assert!(least <= 220, "TIMING: {least} packets for 100 cycles");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_save_is_one_request() {
    let zk = single().await;
    let coordinator = connect(&zk.authority(), 20_000).await;
    let leader = campaign(&elector(&coordinator, "saved"), "a").await;
    leader.save_checkpoint("warm-up").await.unwrap();
    let before = received(&zk).await;
    for _ in 0..100 {
        leader.save_checkpoint("unchanged").await.unwrap();
    }
    let packets = received(&zk).await - before;
    assert!(packets >= 100, "{packets} packets for 100 saves");
    // The slack is for pings and renewals.
    assert!(packets <= 120, "TIMING: {packets} packets for 100 saves");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_handover_in_a_queue_costs_two_requests_however_long_it_is() {
    let zk = single().await;
    let coordinator = connect(&zk.authority(), 20_000).await;
    let admin = zk.admin().await.unwrap();
    let elector = elector(&coordinator, "queue");
    let mut leader = campaign(&elector, "0").await;
    let mut waiting = Vec::new();
    for i in 1..60 {
        let elector = elector.clone();
        waiting.push(tokio::spawn(async move { campaign(&elector, &i.to_string()).await }));
        common::records(&admin, "queue", i + 1).await;
    }
    drop(admin);
    tokio::time::sleep(Duration::from_millis(300)).await;
    let before = received(&zk).await;
    let count = u64::try_from(waiting.len()).unwrap();
    for waiter in waiting {
        leader.resign().await.unwrap();
        leader = within("the next", waiter).await.unwrap();
    }
    let packets = received(&zk).await - before;
    println!("{packets} packets for {count} handovers");
    // One delete and one list per handover. The slack is for pings and renewals.
    assert!(packets <= count * 2 + 20, "TIMING: {packets} packets for {count} handovers");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_handover_to_the_only_waiter_is_one_request() {
    let zk = single().await;
    let coordinator = connect(&zk.authority(), 20_000).await;
    let admin = zk.admin().await.unwrap();
    let mut pairs = Vec::new();
    for i in 0..60 {
        let name = format!("pair-{i}");
        let elector = elector(&coordinator, &name);
        let leader = campaign(&elector, "leader").await;
        pairs.push((leader, tokio::spawn(async move { campaign(&elector, "waiter").await })));
        common::records(&admin, &name, 2).await;
    }
    drop(admin);
    tokio::time::sleep(Duration::from_millis(300)).await;
    let before = received(&zk).await;
    let mut leaders = Vec::new();
    for (leader, waiter) in pairs {
        leader.resign().await.unwrap();
        leaders.push(within("the waiter", waiter).await.unwrap());
    }
    let packets = received(&zk).await - before;
    println!("{packets} packets for 60 handovers");
    assert!(packets <= 60 + 20, "TIMING: {packets} packets for 60 handovers");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended: generates heavy load"]
async fn a_hundred_observers_cost_one_request_per_change() {
    let zk = single().await;
    let coordinator = connect(&zk.authority(), 20_000).await;
    let observing = connect(&zk.authority(), 20_000).await;
    let watched = elector(&observing, "watched");
    let mut streams: Vec<_> = (0..100).map(|_| watched.observe()).collect();
    for stream in &mut streams {
        common::next(stream).await;
    }
    let contested = elector(&coordinator, "watched");
    drop(campaign(&contested, "warm-up").await);
    tokio::time::sleep(Duration::from_millis(200)).await;
    let before = received(&zk).await;
    for round in 0..20 {
        let leader = campaign(&contested, &round.to_string()).await;
        for stream in &mut streams {
            while common::next_leader(stream).await.token < leader.token() {}
        }
        leader.resign().await.unwrap();
    }
    let packets = received(&zk).await - before;
    println!("{packets} packets for 20 rounds");
    // Each round costs four requests: the create, the leader's watch on its own record, the delete, and one
    // read that all observers share.
    assert!(packets <= 20 * 4 + 20, "TIMING: {packets} packets for 20 rounds");
}

/// After a reconnect, zookeeper-client restores its watches in frames of 128 KiB, and fails if they need more
/// than one frame.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended: generates heavy load"]
async fn two_thousand_elections_outlive_a_reset_connection() {
    let zk = single().await;
    let (proxy, coordinator) = proxied(&zk, 12_000).await;
    let names: Vec<_> = (0..2000).map(|i| format!("reset-{i}")).collect();
    let leaders = lead_all(&coordinator, &names, "candidate-with-a-name-of-usual-length").await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    proxy.cut().await.unwrap();
    proxy.heal().await.unwrap();
    // Wait until every deadline from before the reset has passed, so that only a session that still renews
    // survives.
    tokio::time::sleep(Duration::from_secs(14)).await;
    let lost: Vec<_> = leaders.iter().filter_map(|leader| leader.check().err()).collect();
    assert!(lost.is_empty(), "{} lost: {:?}", lost.len(), lost[0]);
    // Deletions are still detected, by a watch or by polling.
    let admin = zk.admin().await.unwrap();
    for name in ["reset-3", "reset-1990"] {
        depose(&admin, &leaders, name).await;
    }
    assert_eq!(leaders.iter().filter(|leader| leader.check().is_ok()).count(), 1998);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended: generates heavy load"]
async fn waiters_beyond_the_watch_budget_are_elected() {
    let zk = single().await;
    // The session timeout is longer than 400 campaigns take on a busy machine.
    let first = connect(&zk.authority(), 20_000).await;
    let (proxy, second) = proxied(&zk, 20_000).await;
    // Each waiter needs two watches of about 200 bytes, so the budget covers about 200 waiters.
    let names: Vec<String> = (0..400).map(|i| format!("{i:0128}")).collect();
    let leaders = lead_all(&first, &names, "a").await;
    let (sender, mut receiver) = tokio::sync::mpsc::unbounded_channel();
    for name in &names {
        let elector = elector(&second, name);
        let sender = sender.clone();
        tokio::spawn(async move {
            loop {
                match elector.campaign(common::candidate("b")).await {
                    Err(error) if error.is_retryable() => println!("again: {error}"),
                    outcome => return sender.send(outcome).ok(),
                }
            }
        });
    }
    let admin = zk.admin().await.unwrap();
    let waiting = async || {
        let mut waiting = 0;
        for name in &names {
            // Do not count the leader's record.
            waiting += admin.records(&format!("{}/{name}", common::ROOT)).await.unwrap().len() - 1;
        }
        waiting
    };
    within("everybody to wait", async {
        while waiting().await < 400 {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    })
    .await;
    proxy.cut().await.unwrap();
    proxy.heal().await.unwrap();
    // Wait until every deadline from before the reset has passed, so that only a session that still renews
    // survives.
    tokio::time::sleep(Duration::from_secs(24)).await;
    drop(leaders);
    for _ in &names {
        within("its turn", receiver.recv()).await.unwrap().unwrap().check().unwrap();
    }
}

/// All campaigns start at once, and again after an outage that ends the session.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended: generates heavy load"]
async fn thousands_of_concurrent_campaigns_all_win() {
    const ELECTIONS: usize = 4_000;
    /// Winning all elections normally takes seconds, but can take much longer on a busy machine.
    const TIMEOUT: Duration = Duration::from_secs(120);
    let zk = single().await;
    let coordinator = connect(&zk.authority(), 10_000).await;
    let (lead, mut leading) = tokio::sync::watch::channel(0);
    let lead = std::sync::Arc::new(lead);
    let wins = std::sync::Arc::new(AtomicUsize::new(0));
    let mut workers = tokio::task::JoinSet::new();
    let began = Instant::now();
    for i in 0..ELECTIONS {
        let elector = elector(&coordinator, &format!("c-{i}"));
        let lead = lead.clone();
        let wins = wins.clone();
        workers.spawn(async move {
            loop {
                let work = async |leadership: LeadershipHandle| {
                    wins.fetch_add(1, Relaxed);
                    lead.send_modify(|leading| *leading += 1);
                    leadership.cancelled().await
                };
                let lost = elector.lead(candidate("a"), work).await;
                lead.send_modify(|leading| *leading -= 1);
                assert!(lost.is_err_and(|error| error.kind() == ErrorKind::SessionLost));
            }
        });
    }
    timeout(TIMEOUT, leading.wait_for(|leading| *leading == ELECTIONS)).await.unwrap().unwrap();
    let first = began.elapsed();
    println!("{ELECTIONS} lead after {first:?}");
    assert_eq!(wins.load(Relaxed), ELECTIONS, "a session was lost");
    zk.pause(0).unwrap();
    within("the end of the session", leading.wait_for(|leading| *leading == 0)).await.unwrap();
    zk.resume(0).unwrap();
    let began = Instant::now();
    timeout(TIMEOUT, leading.wait_for(|leading| *leading == ELECTIONS)).await.unwrap().unwrap();
    let again = began.elapsed();
    println!("{ELECTIONS} lead again after {again:?}");
    assert_eq!(wins.load(Relaxed), 2 * ELECTIONS, "a session was lost");
    assert!(again < first * 6, "TIMING: {again:?} after an outage, {first:?} at first");
}
