//! [`Record`]: the key of a candidate.
//!
//! Layout: `<root>/<election>/<lease in hex>-<nonce>-<candidate id>`. The prefix and the lease in hex are what
//! Go's `concurrency.Election` and `etcdctl elect` write (`<election>/<lease in hex>`), so their candidates and
//! ours contend in one election; they, too, go by the create revision and not by the name. The nonce makes a
//! key unique, so that it can be created, found again and deleted without knowing what became of a request; where
//! that is known the key is reused (see [`KeyReuse`](crate::campaign::KeyReuse)).
//!
//! A later version may append fields to the id (see [`record_id`]). What is before it stays as it is: an older version would
//! take the record for no candidate's, and lead beside it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};

use election_core::backend::{check_record_format, log_due, record_id};
use election_core::{CandidateId, ElectionName, FencingToken, LeadershipHandle, Loss, Result};
use tokio::sync::Notify;

/// Hexadecimal digits of a nonce.
const NONCE_DIGITS: usize = 16;

/// The prefix of all records of an election; it ends with `/`, so `billing` and `billing.eu` stay apart.
pub(crate) fn prefix(root: &str, election: &ElectionName) -> Vec<u8> {
    if root.is_empty() { format!("{election}/") } else { format!("{root}/{election}/") }.into_bytes()
}

/// A new key. It names the lease that the candidacy began with, whatever lease holds it later.
pub(crate) fn new_key(prefix: &[u8], lease: i64, id: &CandidateId) -> Vec<u8> {
    let nonce = rand::random::<u64>();
    #[cfg(zoo)]
    let nonce = if election_core::zoo::planted("etcd-resign-by-key") { 7 } else { nonce };
    let name = format!("{lease:x}-{nonce:0NONCE_DIGITS$x}-{id}");
    [prefix, name.as_bytes()].concat()
}

/// The candidate's id, if the key is a candidate's. Those of Go and `etcdctl elect` are called by their record, a lease in hex.
///
/// Whatever else lies below the election (a setting, the elections of a longer root) does not contend in it.
pub(crate) fn candidate_id<'a>(prefix: &[u8], key: &'a [u8]) -> Option<&'a str> {
    id_and_fields(prefix, key).map(record_id)
}

/// # Errors
/// As [`check_record_format`].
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

/// Names a key that lies below an election and does not contend in it.
pub(crate) fn warn_of_stranger(prefix: &[u8], key: &[u8]) {
    let [election, key] = [prefix, key].map(String::from_utf8_lossy);
    if log_due(&format!("a key below {election}")) {
        tracing::warn!(
            %key,
            "etcd: there is a key below the election {election} that is no candidate. It is ignored here, but candidates of \
             `etcdctl elect` and Go would wait for it for ever: move it, or give another root"
        );
    }
}

/// A record that was created; shared by the candidacy, the session and the watch on it.
pub(crate) struct Record {
    pub(crate) election: ElectionName,
    pub(crate) key: Vec<u8>,
    /// Its create revision: never changes while the record lives, and is the token of its leadership.
    pub(crate) created: i64,
    version: Mutex<Version>,
    /// Set once the record is known to have vanished.
    gone: AtomicBool,
    vanished: Notify,
    /// Set once its candidacy or leadership has ended.
    over: AtomicBool,
    /// Set once a watch on it has begun.
    watched: AtomicBool,
    /// Set once it was elected.
    leader: OnceLock<LeadershipHandle>,
}

/// The lease that a record is on; it changes with each renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Version {
    pub(crate) lease: i64,
    /// Its modification revision. A move compares it, so that a late duplicate of an earlier move, which a
    /// network may deliver whenever it likes, changes nothing.
    pub(crate) modified: i64,
}

impl Record {
    pub(crate) fn new(election: ElectionName, key: Vec<u8>, created: i64, version: Version) -> Self {
        Self {
            election,
            key,
            created,
            version: Mutex::new(version),
            gone: AtomicBool::new(false),
            vanished: Notify::new(),
            over: AtomicBool::new(false),
            watched: AtomicBool::new(false),
            leader: OnceLock::new(),
        }
    }

    /// Revisions are positive: etcd starts at 1.
    pub(crate) fn token(&self) -> FencingToken {
        FencingToken::new(self.created.unsigned_abs())
    }

    pub(crate) fn version(&self) -> Version {
        *self.version.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_version(&self, version: Version) {
        *self.version.lock().unwrap_or_else(PoisonError::into_inner) = version;
    }

    /// It has been written at this revision, and is on the same lease.
    pub(crate) fn set_modified(&self, revision: i64) {
        let mut version = self.version.lock().unwrap_or_else(PoisonError::into_inner);
        version.modified = version.modified.max(revision);
    }

    /// The record is known to be gone: the leader is deposed, a waiter learns it.
    pub(crate) fn mark_gone(&self) {
        self.gone.store(true, Ordering::SeqCst);
        if let Some(leader) = self.leader.get() {
            // A session that has ended is the reason, not what became of its records.
            if leader.check().is_ok() {
                leader.end(Loss::Deposed);
            }
        }
        self.vanished.notify_waiters();
    }

    pub(crate) fn is_gone(&self) -> bool {
        self.gone.load(Ordering::SeqCst)
    }

    /// Waits until the record is known to be gone; cancel safe.
    pub(crate) async fn gone(&self) {
        let vanished = self.vanished.notified();
        tokio::pin!(vanished);
        // Registered before the look, so that a loss between the two is not missed.
        vanished.as_mut().enable();
        if !self.is_gone() {
            vanished.await;
        }
    }

    /// From now on the loss of the record ends this leadership.
    pub(crate) fn set_leader(&self, handle: LeadershipHandle) {
        let handle = self.leader.get_or_init(|| handle);
        // The loss may have come between the verification and now.
        if self.is_gone() {
            handle.end(Loss::Deposed);
        }
    }

    /// Its candidacy or leadership has ended. Returns whether it was watched.
    pub(crate) fn mark_over(&self) -> bool {
        self.over.store(true, Ordering::SeqCst);
        self.watched.load(Ordering::SeqCst)
    }

    /// A watch on it begins; `false` if its candidacy has ended. Of this and [`mark_over`](Self::mark_over)
    /// at the same time at least one sees the other.
    pub(crate) fn mark_watched(&self) -> bool {
        self.watched.store(true, Ordering::SeqCst);
        !self.over.load(Ordering::SeqCst)
    }

    /// Whether it was elected: then nobody was ahead of it, and nobody ever will be.
    pub(crate) fn has_led(&self) -> bool {
        self.leader.get().is_some()
    }
}

#[cfg(test)]
mod tests {
    use std::ops::ControlFlow;
    use std::sync::Arc;
    use std::time::Duration;

    use bytes::Bytes;
    use election_core::backend::{Candidacy, CandidateRecord, SessionState};
    use election_core::clock::{BootClock, Clock};
    use election_core::{Candidate, Error, Leadership, Timing};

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

    fn leadership(record: &Record) -> Leadership {
        let timing = Timing::for_ttl(Duration::from_secs(60));
        let session = SessionState::new(Arc::new(BootClock), timing, BootClock.now());
        let (election, candidate) = (record.election.clone(), Candidate::new("c").unwrap());
        Candidacy::new(session, timing.ttl, Nothing).win(election, candidate, record.token()).unwrap()
    }

    struct Nothing;

    impl CandidateRecord for Nothing {
        async fn set_value(&self, _: Bytes) -> Result<()> {
            unreachable!("nobody changes it")
        }

        async fn remove(&self) -> ControlFlow<Result<()>, Error> {
            ControlFlow::Break(Ok(()))
        }
    }

    #[tokio::test]
    async fn a_leader_whose_record_vanishes_is_deposed() {
        let record = record();
        let leadership = leadership(&record);
        record.set_leader(leadership.handle());
        assert!(leadership.check().is_ok());
        record.mark_gone();
        assert_eq!(leadership.check(), Err(Loss::Deposed));
    }

    #[tokio::test]
    async fn a_record_that_vanished_before_the_win_deposes_at_once() {
        let record = record();
        record.mark_gone();
        record.gone().await;
        let leadership = leadership(&record);
        record.set_leader(leadership.handle());
        assert_eq!(leadership.check(), Err(Loss::Deposed));
    }
}
