//! Session tests, mostly renewals that fail partway on a real server.

use election_conformance::assert_safe;
use election_core::Timing;
use election_core::backend::TimingExt;
use testkit::etcd::{Etcd, EtcdAdmin};

use super::*;
use crate::record::Version;
use crate::renewal::{move_all, renew};
use crate::servers::MAX_TXN_OPS;

const TTL: Duration = Duration::from_secs(60);

/// A session with some records, and no task that renews it.
struct Fixture {
    etcd: Etcd,
    admin: EtcdAdmin,
    servers: Arc<Servers>,
    session: Session,
    records: Vec<Arc<Record>>,
}

impl Fixture {
    async fn new(count: usize) -> Self {
        let etcd = Etcd::single().await.unwrap();
        let config = format!("etcd://{}", etcd.endpoints()[0]).parse().unwrap();
        let servers = Servers::new(&config).await.unwrap();
        let granted = grant(&servers, Operation::Connect, TTL, TTL).await.unwrap();
        let state = SessionState::new(Arc::new(BootClock), Timing::for_ttl(TTL), granted.sent);
        let lease = granted.lease.id;
        let session = Session::new(state, granted.lease, granted.cluster);
        let mut records = Vec::new();
        for i in 0..count {
            let key = format!("/election/billing/{i:04}").into_bytes();
            let request = requests::NewRecord {
                prefix: b"/election/billing/",
                key: &key,
                value: &"value".into(),
                lease,
            };
            let created = requests::create(&servers, Timeouts::once(TTL), request).await.unwrap();
            let election = ElectionName::new("billing").unwrap();
            let record = Arc::new(Record::new(election, key, created.created, created.version));
            assert!(session.register(&record));
            records.push(record);
        }
        let admin = etcd.admin().await.unwrap();
        Self { etcd, admin, servers, session, records }
    }

    /// Replaces the session's first lease without moving any record, and returns the new lease.
    async fn switch_lease(&self) -> i64 {
        let old = self.session.lease().id;
        self.session.add_leases(&self.servers, Operation::Renew, 1, &[old]).await.unwrap()[0]
    }

    async fn renew(&self) {
        renew(&self.servers, &self.session).await.unwrap();
    }

    /// The session's leases, without the retired ones.
    fn own_leases(&self) -> Vec<i64> {
        let mut leases: Vec<i64> = self.session.inner.lock().leases.iter().map(|lease| lease.id).collect();
        leases.sort_unstable();
        leases
    }

    /// The distinct leases that etcd reports for the records.
    async fn leases_of_records(&self) -> Vec<i64> {
        let records = self.admin.records("/election/billing/").await.unwrap();
        let mut leases: Vec<i64> = records.iter().map(|record| record.session).collect();
        leases.sort_unstable();
        leases.dedup();
        leases
    }

    async fn leases(&self, count: usize) -> Vec<i64> {
        testkit::until("leases to be revoked", Duration::from_secs(5), || async {
            let mut leases = self.admin.leases().await?;
            leases.sort_unstable();
            Ok((leases.len() == count).then_some(leases))
        })
        .await
        .unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_renewal_completes_a_partial_move() {
    let fixture = Fixture::new(MAX_TXN_OPS * 2 + 44).await;
    let deadline = fixture.session.state.valid().unwrap();
    // Move one batch only, as if the renewal had been interrupted.
    let half = fixture.switch_lease().await;
    move_all(&fixture.servers, TTL, &fixture.records[..MAX_TXN_OPS], &[half]).await.unwrap();
    assert_eq!(fixture.leases_of_records().await.len(), 2);
    assert_eq!(fixture.session.unmoved().len(), MAX_TXN_OPS + 44);
    assert_eq!(fixture.session.state.valid().unwrap(), deadline, "half a move proves nothing");
    fixture.renew().await;
    assert!(fixture.session.state.valid().unwrap() > deadline);
    assert_eq!(fixture.leases_of_records().await, fixture.own_leases());
    assert_eq!(fixture.leases(3).await, fixture.own_leases());
    assert_eq!(fixture.admin.records("/election/billing/").await.unwrap().len(), fixture.records.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_that_vanished_is_deposed_and_the_others_are_moved() {
    let fixture = Fixture::new(MAX_TXN_OPS + 10).await;
    for gone in [3, MAX_TXN_OPS + 5] {
        assert!(fixture.admin.delete(&format!("/election/billing/{gone:04}")).await.unwrap());
    }
    fixture.renew().await;
    for (place, record) in fixture.records.iter().enumerate() {
        assert_eq!(record.is_gone(), place == 3 || place == MAX_TXN_OPS + 5, "{place}");
    }
    let left = fixture.records.iter().filter(|record| fixture.session.record(record.id()).is_some());
    assert_eq!(left.count(), MAX_TXN_OPS + 8);
    assert_eq!(fixture.leases_of_records().await, fixture.own_leases());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_response_and_a_late_duplicate_are_harmless() {
    let fixture = Fixture::new(3).await;
    let versions: Vec<Version> = fixture.records.iter().map(|record| record.version()).collect();
    let second = fixture.switch_lease().await;
    move_all(&fixture.servers, TTL, &fixture.records, &[second]).await.unwrap();
    // Simulate a lost response: restore the old versions, and move again.
    for (record, version) in fixture.records.iter().zip(&versions) {
        record.set_version(*version);
    }
    // The first round learns the revisions.
    for _ in 0..2 {
        move_all(&fixture.servers, TTL, &fixture.records, &[second]).await.unwrap();
    }
    assert!(fixture.records.iter().all(|record| record.version().lease == second && !record.is_gone()));
    let third = fixture.switch_lease().await;
    move_all(&fixture.servers, TTL, &fixture.records, &[third]).await.unwrap();
    // A duplicate of the first move arrives late. It must not put the records back on the second lease, which is
    // about to be revoked.
    let late: Vec<Arc<Record>> = fixture
        .records
        .iter()
        .zip(versions)
        .map(|(record, version)| {
            Arc::new(Record::new(record.election.clone(), record.key.clone(), record.created, version))
        })
        .collect();
    move_all(&fixture.servers, TTL, &late, &[second]).await.unwrap();
    assert_eq!(fixture.leases_of_records().await, [third]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_lease_that_is_revoked_is_replaced() {
    let fixture = Fixture::new(3).await;
    let lease = fixture.switch_lease().await;
    fixture.admin.revoke(lease).await.unwrap();
    let error = move_all(&fixture.servers, TTL, &fixture.records, &[lease]).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::SessionLost);
    fixture.renew().await;
    assert_eq!(fixture.leases_of_records().await, fixture.own_leases());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_renewal_on_a_hung_server_does_not_extend_the_deadline() {
    let fixture = Fixture::new(3).await;
    let deadline = fixture.session.state.valid().unwrap();
    fixture.etcd.pause(0).unwrap();
    let renewal = tokio::time::timeout(Duration::from_secs(4), renew(&fixture.servers, &fixture.session));
    assert_safe!(!matches!(renewal.await, Ok(Ok(()))), "a paused server has renewed");
    assert_eq!(fixture.session.state.valid().unwrap(), deadline, "SAFETY BROKEN: the deadline has moved");
    fixture.etcd.resume(0).unwrap();
    fixture.renew().await;
    assert!(fixture.session.state.valid().unwrap() > deadline);
    // A lease that was granted during the pause has no records.
    assert_eq!(fixture.leases_of_records().await, fixture.own_leases());
}

fn session() -> Session {
    let state = SessionState::new(Arc::new(BootClock), Timing::for_ttl(TTL), Instant::now());
    Session::new(state, Lease::untrusted(1), 1)
}

/// Adds the lease 2, whose grant was sent at `sent`.
fn add_lease(session: &Session, sent: Instant, replaced: &[i64]) {
    session.inner.lock().retired.push(Arc::new(Lease::untrusted(2)));
    session.switch_leases([(2, sent)], replaced);
}

fn record(created: i64, lease: i64) -> Arc<Record> {
    let election = ElectionName::new("billing").unwrap();
    Arc::new(Record::new(election, vec![], created, Version { lease, modified: created }))
}

#[test]
fn a_record_on_a_retired_lease_is_not_registered() {
    let session = session();
    let early = record(5, 1);
    assert!(session.register(&early));
    add_lease(&session, Instant::now(), &[1]);
    let late = record(6, 1);
    assert!(!session.register(&late));
    assert_eq!(session.unmoved().len(), 1);
    for moved in [&early, &late] {
        moved.set_version(Version { lease: 2, modified: 7 });
    }
    assert!(session.register(&late));
    assert!(session.unmoved().is_empty());
}

#[test]
fn a_retired_lease_is_revocable_only_when_no_request_uses_it() {
    let session = session();
    let in_flight = session.lease();
    add_lease(&session, Instant::now(), &[1]);
    assert!(session.take_revocable().is_empty());
    drop(in_flight);
    assert_eq!(session.take_revocable(), [1]);
    assert!(session.take_revocable().is_empty());
}

/// `election_core` stores the handle again after a renewal, but does not run in this test. So the file has
/// the contents that a crash during the renewal would leave.
#[tokio::test(flavor = "multi_thread")]
async fn the_session_file_has_the_new_lease_before_records_move_to_it() {
    let mut fixture = Fixture::new(1).await;
    let dir = testkit::WorkDir::new("session-file-").unwrap();
    let path = dir.path().join("session");
    let old = fixture.session.lease().id;
    let config: crate::Config = format!("etcd://etcd?session_file={}", path.display()).parse().unwrap();
    fixture.session.handles = HandleStore::new(&config.session, "etcd");
    fixture.renew().await;
    let stored = election_core::session_file::Contents::read(&path).unwrap().session;
    assert_eq!(
        stored,
        format!("{}: {} {old}", fixture.session.cluster, fixture.leases_of_records().await[0])
    );
    let revoker = crate::revoker::Revoker { servers: fixture.servers.clone(), timeout: TTL };
    election_core::backend::Revoke::end(&revoker, &stored).await.unwrap();
    assert!(fixture.leases_of_records().await.is_empty());
}

#[test]
fn a_key_has_one_user_at_a_time_and_names_lease_and_candidate() {
    let session = session();
    let name = |election, id| (ElectionName::new(election).unwrap(), CandidateId::new(id).unwrap());
    let take = |election, id| session.take_key("/election", name(election, id), Some(""));
    let first = take("billing", "a");
    let second = take("billing", "a");
    assert_ne!(first.key, second.key);
    session.release_key(&first);
    assert_ne!(take("billing", "b").key, first.key, "another candidate");
    assert_ne!(take("other", "a").key, first.key, "another election");
    let again = take("billing", "a");
    assert_eq!(again.key, first.key);
    assert_ne!(take("billing", "a").key, first.key);
    session.release_key(&again);
    assert!(
        session.take_key("/election", name("billing", "a"), Some("p=1")).key.ends_with(b",p=1"),
        "other attributes"
    );
    session.release_key(&again);
    assert!(session.take_key("/election", name("billing", "a"), None).key.ends_with(b"-a"), "no mailbox");
    // Release one key before a renewal, and one after.
    session.release_key(&again);
    session.begin_renewal();
    add_lease(&session, Instant::now(), &[1]);
    session.release_key(&second);
    assert!(take("billing", "a").key.starts_with(b"/election/billing/2-"), "another lease");
}

#[test]
fn a_lease_that_was_granted_before_a_renewal_began_is_not_added() {
    let session = session();
    let sent = Instant::now() - Duration::from_millis(1);
    session.begin_renewal();
    add_lease(&session, sent, &[]);
    assert_safe!(!session.register(&record(5, 2)), "the renewal does not cover this lease");
    assert_eq!(session.take_revocable(), [2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_is_kept_only_while_its_keys_are_exactly_the_records() {
    let fixture = Fixture::new(3).await;
    let is_kept = async || {
        let (leases, revision) = (fixture.own_leases(), fixture.admin.revision().await.unwrap());
        fixture.renew().await;
        fixture.own_leases() == leases && fixture.admin.revision().await.unwrap() == revision
    };
    assert!(!is_kept().await, "the term of the first lease is unknown");
    assert!(is_kept().await);

    // A record whose delete was refused.
    fixture.session.unregister(&fixture.records[0]);
    assert!(!is_kept().await);
    fixture.leases(1).await;
    assert_eq!(fixture.admin.records("/election/billing/").await.unwrap().len(), 2, "LEFT BEHIND");
    assert!(is_kept().await);

    assert!(fixture.admin.delete("/election/billing/0001").await.unwrap());
    fixture.renew().await;
    assert_safe!(fixture.records[1].is_gone(), "the deletion was not noticed");

    // Overwriting a key detaches it from its lease.
    fixture.admin.put("/election/billing/0002", b"other").await.unwrap();
    fixture.renew().await;
    assert_eq!(fixture.leases_of_records().await, fixture.own_leases());
    assert!(is_kept().await && !fixture.records[2].is_gone());
}

/// With `--bump-revision`, a restore does not lower the cluster's revision.
#[tokio::test(flavor = "multi_thread")]
async fn a_record_that_is_older_than_our_last_write_is_given_up() {
    let fixture = Fixture::new(2).await;
    fixture.renew().await;
    fixture.records[0].set_modified(fixture.admin.revision().await.unwrap() + 1);
    fixture.renew().await;
    assert_safe!(fixture.records[0].is_gone(), "the lost write was not noticed");
    assert!(!fixture.records[1].is_gone());
}
