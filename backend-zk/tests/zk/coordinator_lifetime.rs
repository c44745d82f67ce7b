//! Coordinators that start before ZooKeeper is up, close after it is down, outlive their handles, or run on a
//! blocked runtime.

use std::time::Duration;

use crate::common::{
    assert_error, campaign, candidate, connect, elector, next, next_leader, open, records, single,
    start_with, try_open, within,
};
use election_core::{ErrorKind, LeaderEvent};
use testkit::zk::ZkOptions;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_service_that_starts_before_zookeeper_leads_once_it_is_up() {
    let zk = single().await;
    zk.kill(0).unwrap();
    let url = format!("zk://{}?ttl=8s&timeout=300ms", zk.authority());
    let coordinator = try_open(&url).await.unwrap();
    assert_eq!(coordinator.session_id(), None);
    let elector = elector(&coordinator, "early");
    let error = elector.campaign(candidate("a")).await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, "Connection refused");
    let mut events = elector.observe();
    assert!(matches!(next(&mut events).await, LeaderEvent::Disconnected { last: None, .. }));
    zk.restart(0).await.unwrap();
    let leader = campaign(&elector, "a").await;
    assert_eq!(next_leader(&mut events).await.token, leader.token());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn close_fails_unless_a_server_confirms_it() {
    let zk = start_with(ZkOptions::new().fast()).await;
    let url = format!("zk://{}?ttl=1s&timeout=10s", zk.authority());
    let open_still = open(&url).await;
    let lost = open(&url).await;
    open_still.close().await.unwrap();
    open_still.close().await.unwrap();
    let leader = campaign(&elector(&lost, "closed"), "a").await;
    zk.kill(0).unwrap();
    within("the loss", leader.ended()).await;
    // `close` waits until the client gives up on the session. That does not confirm that the servers have
    // ended the session, so `close` must fail.
    for _ in 0..2 {
        let error = within("closing", lost.close()).await.unwrap_err();
        assert!(error.is_retryable() && error.to_string().contains("confirmed"), "{error}");
    }
}

/// Uses a single-threaded runtime, so that the sleep blocks the application's whole runtime.
#[tokio::test]
async fn work_that_blocks_its_thread_for_longer_than_the_timeout_costs_no_leadership() {
    let zk = single().await;
    let coordinator = connect(&zk.authority(), 4000).await;
    let leader = campaign(&elector(&coordinator, "busy"), "a").await;
    std::thread::sleep(Duration::from_secs(6));
    leader.check().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leadership_outlives_its_coordinator_and_elector_handles() {
    let zk = single().await;
    let admin = zk.admin().await.unwrap();
    let timeout = Duration::from_secs(8);
    let leadership = {
        let coordinator = connect(&zk.authority(), 8000).await;
        campaign(&elector(&coordinator, "alone"), "a").await
    };
    tokio::time::sleep(timeout + timeout / 4).await;
    leadership.check().unwrap();
    records(&admin, "alone", 1).await;
    within("resigning", leadership.resign()).await.unwrap();
    records(&admin, "alone", 0).await;
}
