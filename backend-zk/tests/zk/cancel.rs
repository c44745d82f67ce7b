//! Dropped campaigns and lost responses leave no record behind.

use std::sync::Arc;
use std::time::Duration;

use crate::common::{
    campaign, candidate, connect, elector, eventually, open, proxied, records, single, spawn_campaign, within,
};
use election_conformance::assert_safe;
use election_core::{Elector, ErrorKind};
use testkit::proxy::{Direction, Proxy};

/// How many times a test repeats its scenario, so that renewals and pings fall at different points in it.
const TRIALS: usize = 5;

/// Campaigns, and drops the future after `time`. Returns whether it had won by then.
async fn dropped_after(time: Duration, elector: &Arc<dyn Elector>) -> bool {
    let campaign = elector.campaign(candidate("dropped"));
    matches!(tokio::time::timeout(time, campaign).await, Ok(Ok(_)))
}

/// A campaign runs on its own task, so vary the time of the drop instead of the number of polls.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_campaign_dropped_at_any_time_leaves_nothing() {
    let zk = single().await;
    let admin = zk.admin().await.unwrap();
    let (proxy, coordinator) = proxied(&zk, 40_000).await;
    let queued = elector(&coordinator, "queued");
    let leader = campaign(&queued, "leader").await;
    proxy.delay(Direction::ToServer, Duration::from_millis(20));
    for time in (0..120).step_by(5).map(Duration::from_millis) {
        // Use a new election, so that the campaign must also create the election's znode.
        let name = format!("alone-{}", time.as_millis());
        let alone = elector(&coordinator, &name);
        dropped_after(time, &alone).await;
        // A leaked record would block this campaign.
        drop(campaign(&alone, "next").await);
        records(&admin, &name, 0).await;

        assert!(!dropped_after(time, &queued).await);
        records(&admin, "queued", 1).await;
    }
    leader.check().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_campaign_dropped_before_the_response_is_withdrawn_after_it() {
    let zk = single().await;
    let admin = zk.admin().await.unwrap();
    let (proxy, coordinator) = proxied(&zk, 40_000).await;
    let elector = elector(&coordinator, "slow");
    // Create the election's znode, so that the next campaign's first request creates its record.
    drop(campaign(&elector, "a").await);
    records(&admin, "slow", 0).await;
    proxy.sever_one_way(Direction::ToClient);
    let campaigning = spawn_campaign(&elector, "b");
    records(&admin, "slow", 1).await;
    campaigning.abort();
    assert!(campaigning.await.unwrap_err().is_cancelled());
    proxy.heal().await.unwrap();
    records(&admin, "slow", 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_create_whose_reply_was_lost_is_found_again() {
    let zk = single().await;
    let admin = zk.admin().await.unwrap();
    let (proxy, coordinator) = proxied(&zk, 40_000).await;
    let elector = elector(&coordinator, "lost");
    drop(campaign(&elector, "a").await);
    records(&admin, "lost", 0).await;

    for _ in 0..TRIALS {
        // The request arrives, the response is lost, and the connection is reset.
        proxy.sever_one_way(Direction::ToClient);
        let campaigning = spawn_campaign(&elector, "b");
        let record = records(&admin, "lost", 1).await.remove(0);
        proxy.cut().await.unwrap();
        proxy.heal().await.unwrap();
        let leader = within("the campaign", campaigning).await.unwrap().unwrap();
        assert_eq!(
            leader.token().get(),
            u64::try_from(record.order).unwrap(),
            "it leads with that very record"
        );
        records(&admin, "lost", 1).await;

        // Lose the response again, but this time drop the campaign before the client reconnects.
        leader.resign().await.unwrap();
        proxy.sever_one_way(Direction::ToClient);
        let campaigning = spawn_campaign(&elector, "c");
        records(&admin, "lost", 1).await;
        campaigning.abort();
        proxy.cut().await.unwrap();
        proxy.heal().await.unwrap();
        records(&admin, "lost", 0).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_create_that_arrives_after_its_campaign_has_timed_out_is_removed() {
    let zk = single().await;
    let admin = zk.admin().await.unwrap();
    let proxy = Proxy::to(&zk.endpoints()[0]).await.unwrap();
    let coordinator = open(&format!("zk://{}?ttl=40s&timeout=1s", proxy.endpoint())).await;
    let elector = elector(&coordinator, "late");
    campaign(&elector, "a").await.resign().await.unwrap();
    let session = coordinator.session_id();

    proxy.sever_one_way(Direction::ToServer);
    let error = within("the timeout", elector.campaign(candidate("b"))).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    proxy.heal().await.unwrap();
    // A leaked record would block this campaign.
    let _leader = campaign(&elector, "c").await;
    records(&admin, "late", 1).await;
    assert_eq!(coordinator.session_id(), session);
}

/// Regression test for a bug that the chaos fault `cut-leaders-server` found. The queue was read before the
/// create was retried, so the candidate concluded that its record had been deleted. The record then stayed at
/// the head of the queue until the session ended.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_create_that_never_arrived_is_retried_and_wins() {
    let zk = single().await;
    let admin = zk.admin().await.unwrap();
    let (proxy, coordinator) = proxied(&zk, 40_000).await;
    let elector = elector(&coordinator, "never");
    drop(campaign(&elector, "a").await);
    records(&admin, "never", 0).await;

    for _ in 0..TRIALS {
        proxy.sever_one_way(Direction::ToServer);
        let before = proxy.disturbed();
        let campaigning = spawn_campaign(&elector, "b");
        eventually("the request to be on its way", async || proxy.disturbed() != before).await;
        proxy.cut().await.unwrap();
        proxy.heal().await.unwrap();
        let leader = within("the campaign", campaigning).await.unwrap().unwrap();
        let record = records(&admin, "never", 1).await.remove(0);
        assert_eq!(leader.token().get(), u64::try_from(record.order).unwrap());
        leader.resign().await.unwrap();
        records(&admin, "never", 0).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resign_that_cannot_be_confirmed_ends_within_the_timeout() {
    let zk = single().await;
    let coordinator = connect(&zk.authority(), 4000).await;
    let leader = campaign(&elector(&coordinator, "dead"), "a").await;
    let handle = leader.handle();
    zk.kill(0).unwrap();
    let began = tokio::time::Instant::now();
    let resigning = leader.resign();
    tokio::pin!(resigning);
    // The leadership ends as soon as `resign` is called, without waiting for the server's confirmation.
    assert!(futures::poll!(&mut resigning).is_pending());
    assert_safe!(handle.check().is_err(), "the check of an ended leadership succeeds");
    let error = within("the resignation", resigning).await.unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Timeout | ErrorKind::Unavailable), "{error}");
    assert!(began.elapsed() < Duration::from_secs(7), "TIMING: {:?}", began.elapsed());
    let error = within("closing", coordinator.close()).await;
    assert!(began.elapsed() < Duration::from_secs(12), "TIMING: {:?}: {error:?}", began.elapsed());
}
