//! What the state tells: to observers, to the owners of sessions, to administrators.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::command::{CandidacyId, SessionId};
use super::quotas::record_bytes;
use super::state::{Queue, QueueEntry, State};

/// An answer holds at most this many bytes of records, or one record more.
const CANDIDATES_BYTES: usize = 1024 * 1024;
/// So many candidacies of a session are looked up at once: about a millisecond.
const STANDINGS_AT_ONCE: usize = 500;

/// The leader of an election as observers see it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderRecord {
    /// The candidate's id.
    pub id: String,
    /// Its value.
    pub value: Bytes,
    /// Its fencing token.
    pub token: u64,
}

/// A candidacy as its owner sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CandidacyState {
    /// Its number within the session.
    pub number: u64,
    /// The token, if it leads.
    pub token: Option<u64>,
}

/// How much there is of everything.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Totals {
    pub sessions: u64,
    /// Elections with a candidate.
    pub elections: u64,
    /// Candidates in all queues, the leaders included.
    pub candidacies: u64,
}

/// An election in a list of them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ElectionSummary {
    /// Its name.
    pub election: String,
    /// The leader's candidate id and token, if there is a leader.
    pub leader: Option<(String, u64)>,
    /// How many candidates there are, the leader included.
    pub candidates: u64,
}

/// A member of the group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Its id.
    pub id: u64,
    /// `host:port`, as it was given when it became one.
    pub address: String,
    /// Whether it votes; else it is still learning.
    pub votes: bool,
}

impl State {
    /// The present leader of an election.
    pub fn leader(&self, election: &str) -> Option<LeaderRecord> {
        let leader = self.elections.get(election)?.leader()?;
        Some(LeaderRecord { id: leader.id.clone(), value: leader.value.clone(), token: leader.token? })
    }

    /// How much there is of everything.
    pub fn totals(&self) -> Totals {
        Totals {
            sessions: self.sessions.len() as u64,
            elections: self.elections.len() as u64,
            candidacies: self.records() as u64,
        }
    }

    /// The next candidates of an election after this position: as many as one answer may hold.
    pub fn candidates(&self, election: &str, after: u64) -> Vec<QueueEntry> {
        let queue = self.elections.get(election).into_iter();
        let rest = queue.flat_map(|queue| queue.entries.range((Bound::Excluded(after), Bound::Unbounded)));
        let mut bytes = 0;
        let fits = |entry: &&QueueEntry| {
            let fits = bytes < CANDIDATES_BYTES;
            bytes += record_bytes(&entry.id, &entry.value);
            fits
        };
        rest.map(|(_, entry)| &**entry).take_while(fits).cloned().collect()
    }

    /// Elections by name, those after `after`, and no more than `most` of them.
    pub fn summaries(&self, after: &str, most: usize) -> Vec<ElectionSummary> {
        let from = (Bound::Excluded(after), Bound::Unbounded);
        let summary = |(name, queue): (&Arc<str>, &Arc<Queue>)| ElectionSummary {
            election: name.to_string(),
            leader: queue.leader().and_then(|leader| Some((leader.id.clone(), leader.token?))),
            candidates: queue.entries.len() as u64,
        };
        self.elections.range::<str, _>(from).take(most).map(summary).collect()
    }

    /// Every session and its TTL in milliseconds.
    pub fn sessions(&self) -> impl Iterator<Item = (SessionId, u64)> + '_ {
        self.sessions.iter().map(|(id, session)| (*id, session.ttl_ms))
    }

    /// What opened a session.
    pub fn nonce(&self, id: SessionId) -> Option<u128> {
        self.sessions.get(&id).map(|session| session.nonce)
    }

    /// Adds the next candidacies of a session, from this number on, and tells where to go on; `None` if that was all.
    pub(super) fn candidacies(
        &self,
        id: SessionId,
        from: u64,
        candidacies: &mut Vec<CandidacyState>,
    ) -> Option<u64> {
        let standing = |(number, election): (&u64, &Arc<str>)| {
            let entry = self.elections.get(election)?.get(CandidacyId { session: id, number: *number })?;
            Some(CandidacyState { number: *number, token: entry.token })
        };
        let mut rest = self.sessions.get(&id)?.candidacies.range(from..);
        candidacies.extend(rest.by_ref().take(STANDINGS_AT_ONCE).filter_map(standing));
        rest.next().map(|(number, _)| *number)
    }
}
