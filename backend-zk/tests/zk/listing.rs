//! Listing and watching queues and leaders, among the znodes of other clients and users.

use std::time::Duration;

use crate::common::{
    ROOT, TIMEOUT, campaign, connect, elector, next_leader, open, proxied, records, single, successor, within,
};
use election_core::{Candidate, CandidateStatus, ErrorKind};
use futures::StreamExt;
use futures::stream::BoxStream;
use zookeeper_client::{Acls, CreateMode};

const GUID: &str = "c8f31b9b-9c6d-4d0f-8d55-0e5d1c6f3a11";

async fn until_length(
    lists: &mut BoxStream<'static, election_core::Result<Vec<CandidateStatus>>>,
    length: usize,
) {
    within("a list", async {
        loop {
            match lists.next().await.expect("the stream goes on") {
                Ok(list) if list.len() == length => return,
                Ok(_) => {}
                Err(error) => assert!(error.is_retryable(), "{error}"),
            }
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_of_curator_do_not_yield() {
    let zk = single().await;
    let admin = zk.admin().await.unwrap();
    let coordinator = connect(&zk.authority(), 20_000).await;
    let elector = elector(&coordinator, "mixed");
    let leader = campaign(&elector, "leader").await;
    let mode = CreateMode::EphemeralSequential.with_acls(Acls::anyone_all());
    admin.client().create(&format!("{ROOT}/mixed/_c_{GUID}-latch-"), b"", &mode).await.unwrap();
    let _last = tokio::spawn(async move { elector.campaign(Candidate::new("last")?.with_priority(7)).await });
    records(&admin, "mixed", 3).await;
    let queue = coordinator.candidates("mixed").await.unwrap();
    let shown: Vec<_> =
        queue.iter().map(|entry| (entry.id.as_str(), entry.yields(), entry.priority)).collect();
    let curator = format!("_c_{GUID}-latch-0000000001");
    assert_eq!(shown, [("leader", true, 0), (&curator, false, 0), ("last", true, 7)]);

    let refused = coordinator.transfer("mixed", Some("last"), TIMEOUT).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Refused, "{refused}");
    leader.check().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_are_listed_beyond_one_buffer_and_among_foreign_znodes() {
    let zk = single().await;
    let admin = zk.admin().await.unwrap();
    // A persistent sequential znode is not a candidate.
    admin.create(&format!("{ROOT}/large-0/job-0000000000"), b"").await.unwrap();
    admin.create(&format!("{ROOT}/only-data/job-0000000000"), b"").await.unwrap();
    admin.create(&format!("{ROOT}/not a name/x-latch-0000000000"), b"").await.unwrap();
    admin.create(&format!("{ROOT}/.sessions"), b"").await.unwrap();
    let bob = open(&format!("zk://bob:secret@{}?ttl=20s", zk.authority())).await;
    let _unreadable = campaign(&elector(&bob, "of-bob"), "bob").await;
    let coordinator = open(&format!("zk://{}?ttl=20s&timeout=20s", zk.authority())).await;
    // The 40 values total 2.5 times the default `jute.maxbuffer`.
    let candidate = Candidate::new("a").unwrap().with_value(vec![7; 64 * 1024]).unwrap();
    let mut held = Vec::new();
    for i in 0..40 {
        held.push(elector(&coordinator, &format!("large-{i}")).campaign(candidate.clone()).await.unwrap());
    }
    let leaders = coordinator.leaders("").await.unwrap();
    assert_eq!(leaders.len(), held.len());
    for leadership in &held {
        let leader = &leaders[leadership.election()];
        assert_eq!((leader.token, leader.value.len()), (leadership.token(), 64 * 1024));
    }
}

/// The queue's watch and the observer share one server-side watch, which the client does not restore after a
/// reconnect.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_of_the_queue_and_an_observer_outlive_a_reconnect_and_each_other() {
    let zk = single().await;
    let (proxy, watching) = proxied(&zk, 40_000).await;
    let campaigning = connect(&zk.authority(), 40_000).await;
    let contested = elector(&campaigning, "both");
    let first = campaign(&contested, "first").await;
    let mut events = elector(&watching, "both").observe();
    next_leader(&mut events).await;
    let mut lists = watching.observe_candidates("both");
    until_length(&mut lists, 1).await;

    proxy.cut().await.unwrap();
    proxy.heal().await.unwrap();
    let second = successor(&contested, "second");
    until_length(&mut lists, 2).await;
    first.resign().await.unwrap();
    until_length(&mut lists, 1).await;
    while next_leader(&mut events).await.id != "second" {}

    drop(events);
    // Sleep, because the test cannot detect when the dropped observer has released its watch.
    tokio::time::sleep(Duration::from_millis(100)).await;
    drop(second.await.unwrap());
    until_length(&mut lists, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unreadable_record_harms_no_other_election() {
    let zk = single().await;
    let coordinator = connect(&zk.authority(), 20_000).await;
    let leader = campaign(&elector(&coordinator, "ours"), "leader").await;
    let bob = zk.admin_as("bob", "secret").await.unwrap();
    bob.create(&format!("{ROOT}/first"), b"").await.unwrap();
    bob.create(&format!("{ROOT}/behind-data/job-0000000000"), &vec![0xff; 1_000_000]).await.unwrap();
    let private = CreateMode::EphemeralSequential.with_acls(Acls::creator_all());
    for election in ["first", "behind-data"] {
        bob.client().create(&format!("{ROOT}/{election}/_c_é-latch-"), b"", &private).await.unwrap();
        assert_eq!(coordinator.candidates(election).await.unwrap_err().kind(), ErrorKind::PermissionDenied);
    }
    let leaders = coordinator.leaders("").await.unwrap();
    assert!(leaders.keys().eq([leader.election()]), "{leaders:?}");
    leader.check().unwrap();
}
