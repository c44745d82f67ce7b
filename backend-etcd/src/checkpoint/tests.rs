//! Tests checkpoint loads and saves on a real server. The record is not watched, so only the server can
//! reject a save.

use election_conformance::assert_safe;
use election_core::backend::Backend;
use testkit::etcd::EtcdAdmin;

use super::*;
use crate::record::Version;

const RECORD: &str = "/election/billing/1";

struct Fixture {
    etcd: Etcd,
    admin: EtcdAdmin,
    record: Record,
    access: CheckpointAccess,
    _server: testkit::etcd::Etcd,
}

impl Fixture {
    async fn new() -> Self {
        let server = testkit::etcd::Etcd::single().await.unwrap();
        let config = format!("etcd://{}?timeout=30s", server.endpoints()[0]).parse().unwrap();
        let etcd = Etcd::new(config).await.unwrap();
        let admin = server.admin().await.unwrap();
        admin.put(RECORD, b"").await.unwrap();
        let created = admin.revision().await.unwrap();
        let election = ElectionName::new("billing").unwrap();
        let record = Record::new(election, RECORD.into(), created, Version { lease: 0, modified: created });
        Self { etcd, admin, record, access: CheckpointAccess::default(), _server: server }
    }

    async fn save(&self, sequence: u64, value: &str) -> Result<()> {
        self.access.save(&self.etcd, &self.record, sequence, value.as_bytes()).await
    }

    async fn load(&self) -> Result<Checkpoint> {
        self.access.load(&self.etcd, &self.record.election).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_duplicate_of_a_save_changes_nothing() {
    let fixture = Fixture::new().await;
    let Fixture { etcd, record, access, .. } = &fixture;
    let mut duplicates = Vec::new();
    for (sequence, value) in (1..).zip(["first", "second", ""]) {
        let stored = encode(record.token(), sequence, value.as_bytes());
        duplicates.push(save_request(record, &key(etcd, "billing"), access.modified.load(SeqCst), &stored));
        fixture.save(sequence, value).await.unwrap();
    }
    for duplicate in duplicates {
        let response = requests::txn(&etcd.servers, OPERATION, etcd.timeouts(), duplicate).await.unwrap();
        assert_safe!(!response.succeeded(), "a late save was accepted");
    }
    assert_eq!(
        fixture.load().await.unwrap(),
        Checkpoint::new("", record.token()),
        "SAFETY BROKEN: an acknowledged save was lost"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_server_refuses_a_save_once_the_record_is_gone_even_if_its_key_is_reused() {
    let fixture = Fixture::new().await;
    fixture.save(1, "first").await.unwrap();
    fixture.admin.delete(RECORD).await.unwrap();
    assert_eq!(
        fixture
            .save(2, "second")
            .await
            .expect_err("SAFETY BROKEN: a former leader's write was accepted")
            .kind(),
        ErrorKind::NotLeader
    );
    fixture.admin.put(RECORD, b"").await.unwrap();
    assert_eq!(
        fixture
            .save(3, "third")
            .await
            .expect_err("SAFETY BROKEN: a former leader's write was accepted")
            .kind(),
        ErrorKind::NotLeader
    );
    assert_eq!(fixture.load().await.unwrap().value, "first", "SAFETY BROKEN: an acknowledged save was lost");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_load_from_before_the_election_is_rejected() {
    let fixture = Fixture::new().await;
    fixture.access.saw_queue_at(fixture.record.created + 1);
    assert!(fixture.load().await.expect_err("SAFETY BROKEN: a stale load was accepted").is_retryable());
    fixture.admin.put("other", b"").await.unwrap();
    assert_eq!(fixture.load().await.unwrap(), Checkpoint::default());
}

#[test]
fn any_value_round_trips_and_unknown_fields_are_ignored() {
    let token = FencingToken::new(7);
    for value in [&b""[..], b"\n", b"token=9,sequence=1\n\xff"] {
        assert_eq!(decode(&encode(token, 3, value)), Some(Checkpoint::new(value, token)));
    }
    assert_eq!(decode(b"token=7,sequence=3,zone=eu\nx"), Some(Checkpoint::new("x", token)));
    for stored in [&b""[..], b"x", b"x\n", b"token=7,sequence=3", b"token=x,sequence=3\n"] {
        assert_eq!(decode(stored), None);
    }
}
