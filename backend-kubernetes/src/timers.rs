//! [`Timers`]: which waiting candidates of an election have been silent for their TTL.

use std::collections::{BTreeSet, HashMap};

use election_core::clock::Instant;

use crate::lease::{ElectionLease, Record};

/// How long the sessions of an election's waiting candidates have been silent.
///
/// Keyed by record, not by session: a session renews its Lease only while it waits, so time observed for an earlier
/// record must not count against a new one.
#[derive(Default)]
pub(crate) struct Timers(HashMap<String, Timer>);

struct Timer {
    /// The last version that we saw of the session's Lease.
    version: Option<String>,
    /// When we first saw it.
    since: Instant,
    has_expired: bool,
}

impl Timers {
    /// Notes the version of a session's Lease, from a read that was sent at `sent`.
    pub(crate) fn note(&mut self, record: &Record, version: Option<&String>, sent: Instant) {
        let start = || Timer { version: version.cloned(), since: Instant::now(), has_expired: false };
        let timer = self.0.entry(record.key()).or_insert_with(start);
        // A deletion is no renewal: it follows the session's removal from another election.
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

/// Returns the queue, and a holder that has only been named. With a token, only its Lease tells when its claim ends.
pub(crate) fn waiting(lease: &ElectionLease) -> impl Iterator<Item = &Record> {
    let named = lease.holder_record().filter(|holder| holder.token.is_none());
    named.into_iter().chain(&lease.queue)
}
