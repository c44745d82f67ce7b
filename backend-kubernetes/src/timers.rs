//! [`Timers`]: tracks which waiting candidates of an election have not renewed their session for their TTL.

use std::collections::{BTreeSet, HashMap};

use election_core::clock::RawInstant;

use crate::lease::{ElectionLease, Record};

/// The expiry timers for the sessions of an election's waiting candidates.
///
/// Each candidacy has its own timer. A session renews its heartbeat Lease only while it has a waiting
/// candidate, so a timer per session could run out between two candidacies, and make the second look dead.
#[derive(Default)]
pub(crate) struct Timers(HashMap<String, Timer>);

struct Timer {
    /// The last version that we saw of the session's Lease.
    version: Option<String>,
    /// When we first saw that version.
    since: RawInstant,
    has_expired: bool,
}

impl Timers {
    /// Records the version of a session's Lease, from a read that was sent at `sent`.
    pub(crate) fn note(&mut self, record: &Record, version: Option<&String>, sent: RawInstant) {
        let start = || Timer { version: version.cloned(), since: RawInstant::now(), has_expired: false };
        let timer = self.0.entry(record.key()).or_insert_with(start);
        // A deleted Lease does not count as a renewal. A candidate of another election deletes the session's
        // Lease when it finds that the session has expired.
        if version.is_some() && version != timer.version.as_ref() {
            *timer = start();
        }
        timer.has_expired |= sent >= timer.since + record.ttl();
    }

    /// Forgets the records that no longer wait.
    pub(crate) fn retain(&mut self, lease: &ElectionLease) {
        let keys: BTreeSet<_> = waiting(lease).map(Record::key).collect();
        self.0.retain(|key, _| keys.contains(key));
    }

    pub(crate) fn has_expired(&self, record: &Record) -> bool {
        self.0.get(&record.key()).is_some_and(|timer| timer.has_expired)
    }
}

/// Returns the waiting records: the queue, and the holder if it has been named but has no token yet. A holder with
/// a token is excluded, because only the election's Lease determines when a leader expires.
pub(crate) fn waiting(lease: &ElectionLease) -> impl Iterator<Item = &Record> {
    let named = lease.holder_record().filter(|holder| holder.token.is_none());
    named.into_iter().chain(&lease.queue)
}
