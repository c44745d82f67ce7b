//! Records that reappear because the servers lost a confirmed deletion (ZOOKEEPER-4712 and related bugs).
//!
//! An observer then finds an older leader's record at the head of the queue after it has seen a newer leader.
//! The test reproduces that without the bug, by choosing the sequence numbers so that the older record is
//! behind the newer one.

use crate::common::{ROOT, connect, elector, next, next_leader, proxied, single, within};
use election_conformance::assert_safe;
use election_core::LeaderEvent;

fn path(id: &str, sequence: u32) -> String {
    format!("{ROOT}/relapse/_c_c8f31b9b-9c6d-4d0f-8d55-0e5d1c6f3a11-{id}-latch-{sequence:010}")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_observer_skips_a_leader_older_than_one_it_has_seen() {
    let zk = single().await;
    let admin = zk.admin().await.unwrap();
    let older = path("older", 2);
    let newer = path("newer", 1);
    let newest = path("newest", 3);
    admin.create(&older, b"").await.unwrap();
    admin.create(&newer, b"").await.unwrap();
    // The session must outlast the test: on a new session the observer would forget the highest token.
    let (proxy, coordinator) = proxied(&zk, 20_000).await;
    let mut events = elector(&coordinator, "relapse").observe();
    let seen = next_leader(&mut events).await;
    assert_eq!(seen.id, "newer");

    assert!(admin.delete(&newer).await.unwrap());
    assert_eq!(next(&mut events).await, LeaderEvent::Vacant, "the older one had led before");
    // The record is also skipped after a reconnect, when everything is read again.
    proxy.cut().await.unwrap();
    within("the disconnection", async {
        while !matches!(next(&mut events).await, LeaderEvent::Disconnected { .. }) {}
    })
    .await;
    proxy.heal().await.unwrap();
    assert_eq!(next(&mut events).await, LeaderEvent::Vacant);

    // The skipped record does not hide the next leader. A new coordinator, which never saw the newer leader,
    // does report the older record as the leader.
    admin.create(&newest, b"").await.unwrap();
    let leader = next_leader(&mut events).await;
    assert_eq!(leader.id, "newest");
    assert_safe!(leader.token > seen.token, "{leader:?} after {seen:?}");
    let fresh = connect(&zk.authority(), 20_000).await;
    assert_eq!(next_leader(&mut elector(&fresh, "relapse").observe()).await.id, "older");
}
