//! [`OwnRecords`]: the records of a session that belong to a candidacy of this process.
//!
//! A record without a candidacy would block its election for as long as its session lives. We leave none; but servers
//! of 3.8.0 have been seen to lose a deletion that they had confirmed: after a change of their leader the record was
//! back, with its old `czxid` (ZOOKEEPER-4712 and its siblings). So after each reconnect the session removes such records.
//!
//! It also makes sure that a session can end. Since 3.6 its end is one transaction with the paths of all its records, and
//! one that is larger than the servers can read takes them down, and again whenever they are started (ZOOKEEPER-4306).

use std::collections::HashSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use election_core::{Error, Kind, Operation, Result};
use rand::seq::IteratorRandom;

use crate::error::BACKEND;
use crate::record;

/// Bytes of paths in all records of a session: fewer than the servers' `jute.maxbuffer`, which is 1,048,575 unless it is
/// set. They read twice as much, so there is room for records that are still being removed.
const LIMIT: usize = 1_000_000;

/// What a record's path has besides its prefix, in that transaction: the sequence, and four bytes for the length.
const BESIDES: usize = 10 + 4;

/// The records by their paths without the sequence: known before they are created.
#[derive(Default)]
pub(crate) struct OwnRecords {
    prefixes: Mutex<HashSet<Arc<str>>>,
    bytes: AtomicUsize,
    /// The length of the client's chroot: the servers' paths begin with it.
    chroot: usize,
}

/// The claim of a candidacy on its record.
pub(crate) struct Hold {
    records: Arc<OwnRecords>,
    prefix: Arc<str>,
}

impl OwnRecords {
    pub(crate) fn new(chroot: usize) -> Self {
        Self { chroot, ..Self::default() }
    }

    /// Registers a record that is about to be created.
    ///
    /// # Errors
    ///
    /// `InvalidConfig` if the session has too many.
    pub(crate) fn hold(self: &Arc<Self>, prefix: Arc<str>) -> Result<Hold> {
        let bytes = self.size(&prefix);
        let used = self.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        self.prefixes().insert(prefix.clone());
        // One that is refused is given back by its drop.
        let hold = Hold { records: self.clone(), prefix };
        if used <= LIMIT { Ok(hold) } else { Err(full()) }
    }

    /// An election with one of the records, picked at random.
    pub(crate) fn some_election(&self) -> Option<String> {
        let prefix = self.prefixes().iter().choose(&mut rand::rng()).cloned()?;
        prefix.rsplit_once('/').map(|(election, _)| election.to_owned())
    }

    fn size(&self, prefix: &str) -> usize {
        self.chroot + prefix.len() + BESIDES
    }

    /// Whether this is the record of a candidate and belongs to no candidacy.
    pub(crate) fn is_stale(&self, path: &str) -> bool {
        record::without_sequence(path).is_some_and(|prefix| !self.prefixes().contains(prefix))
    }

    fn prefixes(&self) -> MutexGuard<'_, HashSet<Arc<str>>> {
        self.prefixes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.records.prefixes().remove(&self.prefix);
        self.records.bytes.fetch_sub(self.records.size(&self.prefix), Ordering::Relaxed);
    }
}

fn full() -> Error {
    Error::new(Kind::InvalidConfig, Operation::Campaign).backend(BACKEND).message(format!(
        "the paths of the records of this process fill {LIMIT} bytes, and with more the end of its session could take \
         the servers down: use another coordinator for some of the elections, or shorter names"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_stale_unless_a_candidacy_holds_it() {
        let records = Arc::new(OwnRecords::default());
        let prefix = "/election/e/_c_c8f31b9b-9c6d-4d0f-8d55-0e5d1c6f3a11-a-latch-";
        let path = format!("{prefix}0000000042");
        assert!(records.is_stale(&path));
        let hold = records.hold(prefix.into()).unwrap();
        assert!(!records.is_stale(&path));
        drop(hold);
        assert!(records.is_stale(&path));
        // The mark of the session, and what is no candidate's.
        assert!(!records.is_stale("/election/.sessions/0000000000000001"));
        assert!(!records.is_stale("/election/e/notes"));
    }

    #[test]
    fn records_are_limited_to_what_fits_in_a_close_session_transaction() {
        for chroot in [0, 100] {
            let records = Arc::new(OwnRecords::new(chroot));
            let path = |i: usize| format!("{i:0width$}", width = LIMIT / 100 - BESIDES - chroot).into();
            let mut holds: Vec<_> = (0..100).map(|i| records.hold(path(i)).unwrap()).collect();
            for _ in 0..2 {
                let refused = records.hold("x".into()).map(drop).unwrap_err();
                assert!(refused.to_string().contains("another coordinator"), "{refused}");
            }
            holds.pop();
            records.hold(path(100)).unwrap();
        }
    }
}
