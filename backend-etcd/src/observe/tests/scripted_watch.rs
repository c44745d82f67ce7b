//! Observer tests that read from a real server, with watch events supplied by the test.

use std::sync::Arc;

use election_core::{LeaderEvent, LeaderEvents};
use futures::{StreamExt, stream};
use testkit::etcd::{Etcd, EtcdAdmin};
use testkit::need::{self, Tool};
use tokio::task::JoinHandle;

use super::*;
use crate::EtcdCoordinator;

const SECOND: Duration = Duration::from_secs(1);

struct Rig {
    admin: EtcdAdmin,
    says: mpsc::UnboundedSender<Notice>,
    events: LeaderEvents,
    following: JoinHandle<Result<()>>,
    _coordinator: Arc<EtcdCoordinator>,
    _etcd: Etcd,
}

impl Rig {
    async fn new() -> Option<Self> {
        if !need::has(Tool::Etcd) {
            return None;
        }
        let etcd = Etcd::single().await.unwrap();
        let coordinator =
            crate::connect(&format!("etcd://{}?timeout=30s", etcd.endpoints()[0])).await.unwrap();
        let (says, mut heard) = mpsc::unbounded_channel();
        let (mut feed, events) = LeaderFeed::for_test();
        let shared = coordinator.shared().clone();
        let following = tokio::spawn(async move {
            let election = ElectionName::new("billing").unwrap();
            Follower::new(&shared, &election).follow_watch(&mut heard, &mut feed).await
        });
        let admin = etcd.admin().await.unwrap();
        let mut rig = Self { admin, says, events, following, _coordinator: coordinator, _etcd: etcd };
        // The initial read.
        assert_eq!(rig.next().await, LeaderEvent::Vacant);
        Some(rig)
    }

    async fn put(&self, name: &str, value: &[u8]) {
        self.admin.put(&format!("/election/billing/{name}"), value).await.unwrap();
    }

    /// Returns the revision of the deletion.
    async fn delete(&self, name: &str) -> i64 {
        assert!(self.admin.delete(&format!("/election/billing/{name}")).await.unwrap());
        self.admin.revision().await.unwrap()
    }

    fn says_deleted(&self, names: &[&str], revision: i64) {
        let key = |name: &&str| format!("/election/billing/{name}").into_bytes();
        let deleted = names.iter().map(|name| Change { key: key(name), revision, put: None });
        self.says.send(Notice::Changes(deleted.collect())).unwrap();
    }

    async fn next(&mut self) -> LeaderEvent {
        tokio::time::timeout(30 * SECOND, self.events.next()).await.unwrap().unwrap().unwrap()
    }

    async fn next_leader(&mut self) -> String {
        match self.next().await {
            LeaderEvent::Elected(leader) => leader.id,
            other => panic!("{other:?}"),
        }
    }
}

/// A queue of three. The second value is too large to cache, so it is fetched when the first record is deleted.
async fn queue() -> Option<Rig> {
    let mut rig = Rig::new().await?;
    rig.put("a", b"small").await;
    rig.put("b", &[0; 65_536]).await;
    rig.put("c", b"small").await;
    rig.says.send(Notice::Watching(0)).unwrap();
    assert_eq!(rig.next_leader().await, "a");
    Some(rig)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_deleted_before_its_value_is_read_is_skipped() {
    let Some(mut rig) = queue().await else { return };
    let gone = rig.delete("a").await;
    rig.delete("b").await;
    rig.says_deleted(&["a"], gone);
    assert_eq!(rig.next_leader().await, "c");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_recreated_before_its_value_is_read_loses_its_position() {
    let Some(mut rig) = queue().await else { return };
    let gone = rig.delete("a").await;
    rig.delete("b").await;
    rig.put("b", &[0; 65_536]).await;
    rig.says_deleted(&["a"], gone);
    assert_eq!(rig.next_leader().await, "c");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_with_six_megabytes_of_keys_is_read() {
    let Some(mut rig) = Rig::new().await else { return };
    rig.put("a", b"small").await;
    let (rest, key) = ("x".repeat(1_000), |i| format!("b-{i:04}-"));
    let keys = (0..6_000).map(|i| key(i) + &rest);
    let put = |name: String| {
        let rig = &rig;
        async move { rig.put(&name, b"").await }
    };
    stream::iter(keys).map(put).buffer_unordered(64).collect::<Vec<_>>().await;
    rig.says.send(Notice::Watching(0)).unwrap();
    assert_eq!(rig.next_leader().await, "a");
}

/// Our values are smaller, but other clients may write values of this size.
#[tokio::test(flavor = "multi_thread")]
async fn a_queue_with_values_of_a_megabyte_is_read() {
    let Some(mut rig) = Rig::new().await else { return };
    for i in 0..20 {
        rig.put(&format!("c{i:02}"), &[0; 1_000_000]).await;
    }
    rig.says.send(Notice::Watching(0)).unwrap();
    assert_eq!(rig.next_leader().await, "c00");
}

#[tokio::test(flavor = "multi_thread")]
async fn all_changes_of_one_revision_are_applied() {
    let Some(mut rig) = queue().await else { return };
    let revision = rig.admin.revision().await.unwrap() + 1;
    rig.says_deleted(&["a", "b"], revision);
    assert_eq!(rig.next_leader().await, "c");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_stays_behind_a_seen_revision_ends_the_observation() {
    let Some(mut rig) = Rig::new().await else { return };
    rig.says.send(Notice::Watching(rig.admin.revision().await.unwrap() + 1_000)).unwrap();
    assert!(matches!(rig.next().await, LeaderEvent::Disconnected { .. }));
    let error = tokio::time::timeout(STALE * 3, rig.following).await.unwrap().unwrap().unwrap_err();
    assert_eq!(error.kind(), Kind::Unavailable);
    assert!(error.to_string().contains("restored from a backup"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_older_than_the_watch_is_not_published() {
    let Some(mut rig) = Rig::new().await else { return };
    rig.put("a", b"small").await;
    // The watch starts after the next two changes, so it will not report them.
    rig.says.send(Notice::Watching(rig.admin.revision().await.unwrap() + 2)).unwrap();
    assert!(matches!(rig.next().await, LeaderEvent::Disconnected { .. }));
    rig.delete("a").await;
    rig.put("b", b"small").await;
    assert_eq!(rig.next_leader().await, "b");
}
