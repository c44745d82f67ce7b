//! Observers on a single server.

use std::time::Duration;

use crate::common::{campaign, candidate, connect, elector, next, next_leader, open, single};
use election_core::LeaderEvent;
use election_core::clock::Instant;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_observer_ignores_the_elections_of_a_nested_root() {
    let zk = single().await;
    let coordinator = connect(&zk.authority(), 20_000).await;
    let above = elector(&coordinator, "billing");
    let mut events = above.observe();
    assert_eq!(next(&mut events).await, LeaderEvent::Vacant);
    let url = format!("zk://{}?root=/election/billing", zk.authority());
    let below = open(&url).await;
    let _other = campaign(&elector(&below, "invoices"), "other").await;
    let leader = campaign(&above, "a").await;
    let LeaderEvent::Elected(seen) = next(&mut events).await else { panic!("expected a leader") };
    assert_eq!((seen.id.as_str(), seen.token), ("a", leader.token()));
}

/// While disconnected, the client queues requests instead of failing them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_observer_that_starts_during_an_outage_sees_disconnected() {
    let zk = single().await;
    // The session timeout is longer than the test's `TIMEOUT`, so the session cannot expire during a wait.
    let coordinator = connect(&zk.authority(), 40_000).await;
    let mut seen = elector(&coordinator, "seen").observe();
    assert_eq!(next(&mut seen).await, LeaderEvent::Vacant);
    zk.kill(0).unwrap();
    assert!(matches!(next(&mut seen).await, LeaderEvent::Disconnected { last: None, .. }));
    let begun = Instant::now();
    let mut fresh = elector(&coordinator, "fresh").observe();
    assert!(matches!(next(&mut fresh).await, LeaderEvent::Disconnected { last: None, .. }));
    assert!(
        Instant::now().saturating_duration_since(begun) < Duration::from_secs(15),
        "TIMING: reported only after the session was lost"
    );
}

/// Each observation sets a watch, which must be removed before the next observation sets its watch.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn short_observations_in_quick_succession_stay_connected() {
    let zk = single().await;
    let [busy, observing] = [connect(&zk.authority(), 60_000).await, connect(&zk.authority(), 60_000).await];
    let busy = elector(&busy, "looked-at");
    let observing = elector(&observing, "looked-at");
    let turns = tokio::spawn(async move {
        for _ in 0..300 {
            campaign(&busy, "a").await.resign().await.unwrap();
        }
    });
    let mut observations = 0;
    while !turns.is_finished() {
        let seen = next(&mut observing.observe()).await;
        assert!(!matches!(seen, LeaderEvent::Disconnected { .. }), "{seen:?}");
        observations += 1;
    }
    turns.await.unwrap();
    assert!(observations > 10, "{observations} looks");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_only_process_creates_nothing_and_sees_a_later_leader() {
    let zk = single().await;
    let reader = open(&format!("zk://{}?ttl=4s&read_only=yes", zk.authority())).await;
    let mut events = elector(&reader, "e").observe();
    assert_eq!(next(&mut events).await, LeaderEvent::Vacant);
    assert!(reader.elections().await.unwrap().is_empty() && reader.candidates("e").await.unwrap().is_empty());
    reader.checkpoint("e").await.unwrap();
    elector(&reader, "e").campaign(candidate("a")).await.unwrap_err();
    assert_eq!(zk.admin().await.unwrap().client().list_children("/").await.unwrap(), ["zookeeper"]);
    let leader = campaign(&elector(&open(&format!("zk://{}", zk.authority())).await, "e"), "a").await;
    assert_eq!(next_leader(&mut events).await.token, leader.token());
}
