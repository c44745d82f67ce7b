//! A candidate's record: the layout of its key, and its state in this process.
//!
//! The key is `<root>/<election>/<lease in hex>-<nonce>-<candidate id><fields>`. Go's `concurrency.Election` and
//! `etcdctl elect` write `<election>/<lease in hex>` and also order by create revision, so their candidates and ours
//! can share an election. The nonce makes the key unique, so that the key can be created, found and deleted
//! without knowing the outcome of earlier requests. If every request for a key was answered, the candidate's
//! next campaign may reuse the key (see [`Key`](crate::session::Key)).
//!
//! The fields hold the name of the session's mailbox, the candidate's attributes and any [`Heartbeat`] (see [`record_id`]). The
//! format of the part before the id must never change. Otherwise another version of this library would not
//! recognise the key as a candidate's, and there would be two leaders.

use std::fmt::Display;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use election_core::backend::{Heartbeat, Mailbox, Mutex, check_record_format, depose, record_id, should_log};
use election_core::{CandidateId, ElectionName, FencingToken, LeadershipHandle, Result};
use tokio::sync::Notify;

/// The length of the nonce in hexadecimal digits.
const NONCE_DIGITS: usize = 16;

/// Returns the full key or prefix for `name` under the root.
pub(crate) fn below(root: &str, name: impl Display) -> String {
    if root.is_empty() { name.to_string() } else { format!("{root}/{name}") }
}

/// Returns the prefix of an election's records. It ends with `/`, so that `billing` does not match
/// `billing.eu`.
pub(crate) fn prefix(root: &str, election: &ElectionName) -> Vec<u8> {
    below(root, format_args!("{election}/")).into_bytes()
}

/// Generates a key that contains the id of a lease of the session. The key stays the same when the record changes its lease.
pub(crate) fn new_key(prefix: &[u8], lease: i64, id: &CandidateId) -> Vec<u8> {
    let nonce = rand::random::<u64>();
    let name = format!("{lease:x}-{nonce:0NONCE_DIGITS$x}-{id}");
    [prefix, name.as_bytes()].concat()
}

/// Returns the candidate id in a key. For a candidate of Go or `etcdctl elect`, the id is its lease in hex.
///
/// Returns `None` for any other key under the prefix, such as a setting or an election of a nested root.
pub(crate) fn candidate_id<'a>(prefix: &[u8], key: &'a [u8]) -> Option<&'a str> {
    id_and_fields(prefix, key).map(record_id)
}

/// Returns the part of a key that follows the candidate id.
pub(crate) fn fields<'a>(prefix: &[u8], key: &'a [u8]) -> &'a str {
    id_and_fields(prefix, key).map_or("", |name| &name[record_id(name).len()..])
}

/// Returns the heartbeat that a key names, or `None` if the record may not be evicted.
pub(crate) fn heartbeat(prefix: &[u8], key: &[u8]) -> Option<Heartbeat> {
    Heartbeat::of(id_and_fields(prefix, key)?)
}

/// Checks that this version of the library can read the record's format.
///
/// # Errors
/// Returns the errors of [`check_record_format`].
pub(crate) fn check_format(prefix: &[u8], key: &[u8]) -> Result<()> {
    id_and_fields(prefix, key).map_or(Ok(()), check_record_format)
}

fn id_and_fields<'a>(prefix: &[u8], key: &'a [u8]) -> Option<&'a str> {
    let name = std::str::from_utf8(key.strip_prefix(prefix)?).ok()?;
    let is_hex = |text: &str| text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let is_lease = |text: &str| (1..=16).contains(&text.len()) && is_hex(text);
    let Some((lease, rest)) = name.split_once('-') else { return is_lease(name).then_some(name) };
    let (nonce, id) = rest.split_once('-')?;
    (is_lease(lease) && nonce.len() == NONCE_DIGITS && is_hex(nonce) && !id.is_empty()).then_some(id)
}

/// Logs a key under an election's prefix that is not a candidate key.
pub(crate) fn warn_foreign_key(prefix: &[u8], key: &[u8]) {
    let [election, key] = [prefix, key].map(String::from_utf8_lossy);
    if should_log(&format!("a key below {election}")) {
        tracing::warn!(
            %key,
            "etcd: ignoring a key under the election prefix {election} that is not a candidate key. It would block \
             `etcdctl elect` and Go's `concurrency.Election` forever: move the key, or set another `root`"
        );
    }
}

/// A hash of an election's name. A [batch](crate::batch) has at most one write for each slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Slot(pub(crate) u8);

impl Slot {
    pub(crate) fn of(election: &ElectionName) -> Self {
        Self(BuildHasherDefault::<DefaultHasher>::new().hash_one(election).to_le_bytes()[0])
    }
}

/// Identifies one of this process's records, in the order of their creation. The create revision is not enough, because
/// the records of a batch share it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RecordId {
    pub(crate) created: i64,
    pub(crate) slot: Slot,
}

/// A record that was created in etcd. It is shared by the candidacy, the session and the watch on the record.
pub(crate) struct Record {
    pub(crate) election: ElectionName,
    pub(crate) key: Vec<u8>,
    /// The create revision. It never changes, and is the fencing token if the candidate wins.
    pub(crate) created: i64,
    pub(crate) mailbox: Mailbox,
    version: Mutex<Version>,
    /// Set once the record is known to be deleted.
    gone: AtomicBool,
    vanished: Notify,
    /// Set once the record's candidacy or leadership has ended.
    ended: AtomicBool,
    /// Set once a watch on the record has been started.
    watched: AtomicBool,
    /// Set once the candidate is elected.
    leader: OnceLock<LeadershipHandle>,
}

/// The lease and mod revision of a record. Both change when a renewal moves the record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Version {
    pub(crate) lease: i64,
    /// The mod revision. Moving the record to a new lease is conditional on it, so that a delayed duplicate of an
    /// earlier move has no effect.
    pub(crate) modified: i64,
}

impl Record {
    pub(crate) fn new(election: ElectionName, key: Vec<u8>, created: i64, version: Version) -> Self {
        Self {
            election,
            key,
            created,
            mailbox: Mailbox::default(),
            version: Mutex::new(version),
            gone: AtomicBool::new(false),
            vanished: Notify::new(),
            ended: AtomicBool::new(false),
            watched: AtomicBool::new(false),
            leader: OnceLock::new(),
        }
    }

    pub(crate) fn id(&self) -> RecordId {
        RecordId { created: self.created, slot: Slot::of(&self.election) }
    }

    /// Returns the create revision as a fencing token. Revisions are positive, because etcd starts at 1.
    pub(crate) fn token(&self) -> FencingToken {
        FencingToken::new(self.created.unsigned_abs())
    }

    pub(crate) fn version(&self) -> Version {
        *self.version.lock()
    }

    pub(crate) fn set_version(&self, version: Version) {
        *self.version.lock() = version;
    }

    /// Notes a write at this revision that did not change the lease.
    pub(crate) fn set_modified(&self, revision: i64) {
        let mut version = self.version.lock();
        version.modified = version.modified.max(revision);
    }

    /// Notes that the record was deleted: deposes its leader, or wakes its waiting candidate.
    pub(crate) fn mark_gone(&self) {
        self.gone.store(true, Ordering::SeqCst);
        if let Some(leader) = self.leader.get() {
            depose(leader);
        }
        self.vanished.notify_waiters();
    }

    pub(crate) fn is_gone(&self) -> bool {
        self.gone.load(Ordering::SeqCst)
    }

    /// Waits until the record is known to be deleted. Cancel safe.
    pub(crate) async fn gone(&self) {
        let vanished = self.vanished.notified();
        tokio::pin!(vanished);
        // Register before checking the flag, so that a notification in between is not missed.
        vanished.as_mut().enable();
        if !self.is_gone() {
            vanished.await;
        }
    }

    /// Attaches the leadership, which ends when the record is deleted.
    pub(crate) fn set_leader(&self, handle: LeadershipHandle) {
        let handle = self.leader.get_or_init(|| handle);
        // The record may have been deleted since the win was verified.
        if self.is_gone() {
            depose(handle);
        }
    }

    /// Notes that the candidacy or leadership has ended. Returns whether the record was being watched.
    pub(crate) fn mark_ended(&self) -> bool {
        self.ended.store(true, Ordering::SeqCst);
        self.watched.load(Ordering::SeqCst)
    }

    /// Notes that a watch is starting. Returns `false` if the candidacy has ended. If this call races with
    /// [`mark_ended`](Self::mark_ended), at least one of the two sees the other's flag.
    pub(crate) fn mark_watched(&self) -> bool {
        self.watched.store(true, Ordering::SeqCst);
        !self.ended.load(Ordering::SeqCst)
    }

    /// Returns whether the candidate was elected. If so, no older record exists or ever will.
    pub(crate) fn has_led(&self) -> bool {
        self.leader.get().is_some()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use election_conformance::assert_lost;
    use election_core::memory::Service;
    use election_core::{Candidate, Leadership};

    use super::*;

    #[test]
    fn an_id_with_dashes_round_trips() {
        let prefix = prefix("/election", &ElectionName::new("billing").unwrap());
        assert_eq!(prefix, b"/election/billing/");
        for id in ["w", "worker-1", "a-b-c", "0-0123456789abcdef-x"] {
            let key = new_key(&prefix, 0x7587_1234, &CandidateId::new(id).unwrap());
            assert!(key.starts_with(b"/election/billing/75871234-"));
            assert_eq!(candidate_id(&prefix, &key), Some(id));
        }
    }

    #[test]
    fn go_candidates_are_named_by_their_lease_and_other_keys_are_ignored() {
        let prefix = b"/election/billing/";
        let id = |name: &str| candidate_id(prefix, &[prefix, name.as_bytes()].concat()).map(str::to_owned);
        assert_eq!(id("694d8e0d7e2c1f0a").as_deref(), Some("694d8e0d7e2c1f0a"));
        for name in ["config", "x-y-z", "12-34-w", "12-0123456789abcdef-", "eu/694d8e0d7e2c1f0a", "", "12-34"]
        {
            assert_eq!(id(name), None, "{name}");
        }
    }

    #[test]
    fn no_root_means_no_leading_slash() {
        assert_eq!(prefix("", &ElectionName::new("billing").unwrap()), b"billing/");
    }

    fn record() -> Record {
        let election = ElectionName::new("billing").unwrap();
        Record::new(election, b"/election/billing/1".to_vec(), 7, Version { lease: 1, modified: 7 })
    }

    async fn leadership() -> Leadership {
        let elector = Service::builder()
            .ttl(Duration::from_secs(60))
            .build()
            .unwrap()
            .connect()
            .elector("billing")
            .unwrap();
        elector.campaign(Candidate::new("c").unwrap()).await.unwrap()
    }

    #[tokio::test]
    async fn a_leader_whose_record_vanishes_is_deposed() {
        let record = record();
        let leadership = leadership().await;
        record.set_leader(leadership.handle());
        assert!(leadership.check().is_ok());
        record.mark_gone();
        assert_lost(leadership.check(), election_core::Loss::Deposed);
    }

    #[tokio::test]
    async fn a_record_that_vanished_before_the_win_deposes_at_once() {
        let record = record();
        record.mark_gone();
        record.gone().await;
        let leadership = leadership().await;
        record.set_leader(leadership.handle());
        assert_lost(leadership.check(), election_core::Loss::Deposed);
    }
}
