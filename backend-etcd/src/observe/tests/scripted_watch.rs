//! Observer tests that read from a real server, with watch events supplied by the test.

use election_core::backend::Backend;
use election_core::{LeaderEvent, LeaderEvents};
use futures::{StreamExt, stream};
use testkit::etcd::{Etcd, EtcdAdmin};
use tokio::task::JoinHandle;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

struct Fixture {
    admin: EtcdAdmin,
    watch: mpsc::UnboundedSender<WatchEvent>,
    events: LeaderEvents,
    following: JoinHandle<Result<()>>,
    _etcd: Etcd,
}

impl Fixture {
    async fn new() -> Self {
        let etcd = Etcd::single().await.unwrap();
        let config = format!("etcd://{}?timeout=30s", etcd.endpoints()[0]).parse().unwrap();
        let backend = crate::Etcd::new(config).await.unwrap();
        let (watch, mut watch_events) = mpsc::unbounded_channel();
        let (mut feed, events) = LeaderFeed::with_observer();
        let following = tokio::spawn(async move {
            let election = ElectionName::new("billing").unwrap();
            ElectionWatcher::new(&backend, &|| 0, &election).follow_watch(&mut watch_events, &mut feed).await
        });
        let admin = etcd.admin().await.unwrap();
        let mut fixture = Self { admin, watch, events, following, _etcd: etcd };
        // The initial read.
        assert_eq!(fixture.next().await, LeaderEvent::Vacant);
        fixture
    }

    async fn put(&self, name: &str, value: &[u8]) {
        self.admin.put(&format!("/election/billing/{name}"), value).await.unwrap();
    }

    /// Deletes a record, and returns the revision of the deletion.
    async fn delete(&self, name: &str) -> i64 {
        assert!(self.admin.delete(&format!("/election/billing/{name}")).await.unwrap());
        self.admin.revision().await.unwrap()
    }

    fn report_deleted(&self, names: &[&str], revision: i64) {
        let key = |name: &&str| format!("/election/billing/{name}").into_bytes();
        let deleted = names.iter().map(|name| Change { key: key(name), revision, put: None });
        self.watch.send(WatchEvent::Changes(deleted.collect())).unwrap();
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

/// Creates a queue of three records. The second value is too large to cache, so it is fetched when the first
/// record is deleted.
async fn queue() -> Fixture {
    let mut fixture = Fixture::new().await;
    fixture.put("a", b"small").await;
    fixture.put("b", &[0; 65_536]).await;
    fixture.put("c", b"small").await;
    fixture.watch.send(WatchEvent::Watching(0)).unwrap();
    assert_eq!(fixture.next_leader().await, "a");
    fixture
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_deleted_before_its_value_is_read_is_skipped() {
    let mut fixture = queue().await;
    let gone = fixture.delete("a").await;
    fixture.delete("b").await;
    fixture.report_deleted(&["a"], gone);
    assert_eq!(fixture.next_leader().await, "c");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_recreated_before_its_value_is_read_loses_its_position() {
    let mut fixture = queue().await;
    let gone = fixture.delete("a").await;
    fixture.delete("b").await;
    fixture.put("b", &[0; 65_536]).await;
    fixture.report_deleted(&["a"], gone);
    assert_eq!(fixture.next_leader().await, "c");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_with_six_megabytes_of_keys_is_read() {
    let mut fixture = Fixture::new().await;
    fixture.put("a", b"small").await;
    let rest = "x".repeat(1_000);
    let key = |i| format!("b-{i:04}-");
    let keys = (0..6_000).map(|i| key(i) + &rest);
    let put = |name: String| {
        let fixture = &fixture;
        async move { fixture.put(&name, b"").await }
    };
    stream::iter(keys).map(put).buffer_unordered(64).collect::<Vec<_>>().await;
    fixture.watch.send(WatchEvent::Watching(0)).unwrap();
    assert_eq!(fixture.next_leader().await, "a");
}

/// This library writes smaller values, but other clients may write values of this size.
#[tokio::test(flavor = "multi_thread")]
async fn a_queue_with_values_of_a_megabyte_is_read() {
    let mut fixture = Fixture::new().await;
    for i in 0..20 {
        fixture.put(&format!("c{i:02}"), &[0; 1_000_000]).await;
    }
    fixture.watch.send(WatchEvent::Watching(0)).unwrap();
    assert_eq!(fixture.next_leader().await, "c00");
}

#[tokio::test(flavor = "multi_thread")]
async fn all_changes_of_one_revision_are_applied() {
    let mut fixture = queue().await;
    let revision = fixture.admin.revision().await.unwrap() + 1;
    fixture.report_deleted(&["a", "b"], revision);
    assert_eq!(fixture.next_leader().await, "c");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_stays_behind_a_seen_revision_ends_the_observation() {
    let mut fixture = Fixture::new().await;
    fixture.watch.send(WatchEvent::Watching(fixture.admin.revision().await.unwrap() + 1_000)).unwrap();
    assert!(matches!(fixture.next().await, LeaderEvent::Disconnected { .. }));
    let error = tokio::time::timeout(STALE_LIMIT * 3, fixture.following).await.unwrap().unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(error.to_string().contains("restored from a backup"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_older_than_the_watch_is_not_published() {
    let mut fixture = Fixture::new().await;
    fixture.put("a", b"small").await;
    // The watch starts after the next two changes, so it will not report them.
    fixture.watch.send(WatchEvent::Watching(fixture.admin.revision().await.unwrap() + 2)).unwrap();
    assert!(matches!(fixture.next().await, LeaderEvent::Disconnected { .. }));
    fixture.delete("a").await;
    fixture.put("b", b"small").await;
    assert_eq!(fixture.next_leader().await, "b");
}
