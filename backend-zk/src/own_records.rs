//! Tracks which records of a session belong to a live candidacy, routes requests to step down or requeue to
//! them, and limits their total size.
//!
//! A record without a candidacy would block its election for the lifetime of the session. We never leave such
//! a record behind, but ZooKeeper 3.8.0 has been seen to lose a confirmed deletion: after a change of the
//! ensemble's leader, the record was back with its old `czxid` (ZOOKEEPER-4712 and related bugs). So the
//! session deletes such records after each reconnect.
//!
//! The size limit ensures that the session can be closed. Since ZooKeeper 3.6, closing a session is one transaction
//! that lists the paths of all its records. If that transaction is too large for the servers to read, they crash, and
//! do so again on every restart (ZOOKEEPER-4306).

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use election_core::backend::{Mailbox, Mutex};
use election_core::{Error, ErrorKind, Operation, Result};
use rand::seq::IteratorRandom;

use crate::znode_name::{self, Guid};

/// The limit on the total length of a session's record paths, in bytes. It is below the default `jute.maxbuffer` of
/// 1,048,575. Servers read up to twice that, which leaves room for records that are still being deleted.
const MAX_PATH_BYTES: usize = 1_000_000;

/// The bytes that a record adds to the close-session transaction besides its prefix: the ten-digit sequence
/// number and a length field.
const RECORD_OVERHEAD: usize = 10 + 4;

/// The records of one session, identified by their guids, which are chosen before the records are created.
#[derive(Default)]
pub(crate) struct OwnRecords {
    records: Mutex<HashMap<Guid, Entry>>,
    bytes: AtomicUsize,
    /// The length of the client's chroot, which the servers prepend to every path.
    chroot: usize,
}

struct Entry {
    /// The path without the sequence.
    prefix: Arc<str>,
    mailbox: Mailbox,
}

/// Keeps a record registered until it is dropped.
pub(crate) struct Registration {
    records: Arc<OwnRecords>,
    pub(crate) guid: Guid,
    pub(crate) mailbox: Mailbox,
}

impl OwnRecords {
    pub(crate) fn new(chroot: usize) -> Self {
        Self { chroot, ..Self::default() }
    }

    /// Registers a record that is about to be created.
    ///
    /// # Errors
    ///
    /// `InvalidConfig` if the session's size limit would be exceeded.
    pub(crate) fn register(self: &Arc<Self>, guid: Guid, prefix: Arc<str>) -> Result<Registration> {
        let bytes = self.size(&prefix);
        let used = self.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let mailbox = Mailbox::default();
        self.records.lock().insert(guid, Entry { prefix, mailbox: mailbox.clone() });
        // If the limit is exceeded, `registration` is dropped, which undoes the registration.
        let registration = Registration { records: self.clone(), guid, mailbox };
        if used <= MAX_PATH_BYTES { Ok(registration) } else { Err(limit_exceeded()) }
    }

    /// Returns the election path of a randomly chosen record.
    pub(crate) fn random_election(&self) -> Option<String> {
        let prefix = self.records.lock().values().choose(&mut rand::rng())?.prefix.clone();
        prefix.rsplit_once('/').map(|(election, _)| election.to_owned())
    }

    /// Delivers a request to step down or requeue, unless the receiver's record is gone.
    pub(crate) fn deliver(&self, to: Guid, request: String) {
        if let Some(entry) = self.records.lock().get(&to) {
            entry.mailbox.deliver(request);
        }
    }

    fn size(&self, prefix: &str) -> usize {
        self.chroot + prefix.len() + RECORD_OVERHEAD
    }

    /// Returns whether this path is a candidate record that is not registered.
    pub(crate) fn is_stale(&self, path: &str) -> bool {
        let name = znode_name::without_sequence(path).and_then(|prefix| prefix.rsplit('/').next());
        name.and_then(Guid::of).is_some_and(|guid| !self.records.lock().contains_key(&guid))
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        if let Some(entry) = self.records.records.lock().remove(&self.guid) {
            self.records.bytes.fetch_sub(self.records.size(&entry.prefix), Ordering::Relaxed);
        }
    }
}

fn limit_exceeded() -> Error {
    Error::new(ErrorKind::InvalidConfig, Operation::Campaign).with_message(format!(
        "the znode paths of this coordinator's candidates exceed {MAX_PATH_BYTES} bytes, so closing its session could crash the \
         servers: move some elections to another coordinator, or use shorter names"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_stale_unless_a_candidacy_holds_it() {
        let records = Arc::new(OwnRecords::default());
        let guid = Guid::random();
        let prefix = format!("/election/e/_c_{guid}-a-latch-");
        let path = format!("{prefix}0000000042");
        assert!(records.is_stale(&path));
        let registration = records.register(guid, prefix.into()).unwrap();
        assert!(!records.is_stale(&path));
        drop(registration);
        assert!(records.is_stale(&path));
        // Neither the heartbeat znode nor a foreign znode is stale.
        assert!(!records.is_stale("/election/.sessions/0000000000000001"));
        assert!(!records.is_stale("/election/e/notes"));
    }

    #[test]
    fn records_are_limited_to_what_fits_in_a_close_session_transaction() {
        for chroot in [0, 100] {
            let records = Arc::new(OwnRecords::new(chroot));
            let path = |i: usize| {
                format!("{i:0width$}", width = MAX_PATH_BYTES / 100 - RECORD_OVERHEAD - chroot).into()
            };
            let mut registrations: Vec<_> =
                (0..100).map(|i| records.register(Guid::random(), path(i)).unwrap()).collect();
            for _ in 0..2 {
                let refused = records.register(Guid::random(), "x".into()).map(drop).unwrap_err();
                assert!(refused.to_string().contains("another coordinator"), "{refused}");
            }
            registrations.pop();
            records.register(Guid::random(), path(100)).unwrap();
        }
    }
}
