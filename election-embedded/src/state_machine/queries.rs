//! Read-only queries of the state, for observers, session owners and administrators.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::checkpoints::Save;
use super::command::{CandidacyId, SessionId};
use super::quotas::record_bytes;
use super::state::{Queue, QueueEntry, State};

/// The size of a page of candidates or leaders, in bytes. The last record may exceed it.
const CANDIDATES_BYTES: usize = 1024 * 1024;
/// How many of a session's candidacies are read each time the state is locked. A batch takes about a
/// millisecond.
const CANDIDACY_BATCH: usize = 500;

/// The leader of an election as observers see it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderRecord {
    /// The candidate's id.
    pub id: String,
    /// The candidate's value.
    pub value: Bytes,
    /// The leader's fencing token.
    pub token: u64,
}

/// A candidacy as its owner sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CandidacyState {
    /// The candidacy's number within the session.
    pub number: u64,
    /// The fencing token, if the candidacy is the leader.
    pub token: Option<u64>,
}

/// The numbers of sessions, elections and candidacies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Totals {
    pub sessions: u64,
    /// Elections with a candidate.
    pub elections: u64,
    /// Candidates in all queues, the leaders included.
    pub candidacies: u64,
}

/// An entry in the list of elections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ElectionSummary {
    /// The election's name.
    pub election: String,
    /// The leader's candidate id and token, if there is a leader.
    pub leader: Option<(String, u64)>,
    /// How many candidates there are, the leader included.
    pub candidates: u64,
}

/// A member of the group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The member's id.
    pub id: u64,
    /// The member's `host:port`, as specified when it joined.
    pub address: String,
    /// True for a voter, and false for a learner.
    pub votes: bool,
}

impl State {
    /// Returns the current leader of an election.
    pub fn leader(&self, election: &str) -> Option<LeaderRecord> {
        let leader = self.elections.get(election)?.leader()?;
        Some(LeaderRecord { id: leader.id.clone(), value: leader.value.clone(), token: leader.token? })
    }

    /// Returns the numbers of sessions, elections and candidacies.
    pub fn totals(&self) -> Totals {
        Totals {
            sessions: self.sessions.len() as u64,
            elections: self.elections.len() as u64,
            candidacies: self.records() as u64,
        }
    }

    /// Returns one page of an election's queue, starting with the first entry queued after log position
    /// `after`.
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

    /// Returns a candidacy's attributes, or an empty string if it has none.
    pub(crate) fn attributes(&self, candidacy: CandidacyId) -> &str {
        self.attributes.get(&candidacy).map_or("", |it| it)
    }

    /// Returns one page of elections with their leaders, and whether another page follows. Includes only the
    /// elections whose names start with `prefix` and sort after `after`.
    pub(crate) fn leaders(&self, prefix: &str, after: &str) -> (Vec<(String, LeaderRecord)>, bool) {
        let from = if after < prefix { Bound::Included(prefix) } else { Bound::Excluded(after) };
        let names = self.elections.range::<str, _>((from, Bound::Unbounded)).map(|(name, _)| name);
        let mut page = Vec::new();
        let mut bytes = 0;
        for name in names.take_while(|name| name.starts_with(prefix)) {
            let Some(leader) = self.leader(name) else { continue };
            if bytes >= CANDIDATES_BYTES {
                return (page, true);
            }
            bytes += name.len() + record_bytes(&leader.id, &leader.value);
            page.push((name.to_string(), leader));
        }
        (page, false)
    }

    fn last_save(&self, election: &str) -> Option<&Save> {
        self.checkpoints.get(election)
    }

    /// Returns the token and the value of an election's checkpoint.
    pub(crate) fn checkpoint(&self, election: &str) -> Option<(u64, Bytes)> {
        self.last_save(election).map(|save| (save.token, save.value.clone()))
    }

    /// Returns whether the group's epoch was raised after the election's checkpoint was last saved. If there
    /// is no checkpoint, returns whether the epoch was ever raised.
    pub(crate) fn has_new_epoch(&self, election: &str) -> bool {
        self.last_save(election).map_or(0, |save| save.epoch) < self.epoch()
    }

    /// Returns up to `limit` elections that have a checkpoint, and whose names sort after `after`.
    pub(crate) fn checkpoints(&self, after: &str, limit: usize) -> Vec<String> {
        self.checkpoints.elections(after).take(limit).map(str::to_owned).collect()
    }

    /// Returns summaries of up to `limit` elections whose names sort after `after`.
    pub(crate) fn summaries(&self, after: &str, limit: usize) -> Vec<ElectionSummary> {
        let from = (Bound::Excluded(after), Bound::Unbounded);
        let summary = |(name, queue): (&Arc<str>, &Arc<Queue>)| ElectionSummary {
            election: name.to_string(),
            leader: queue.leader().and_then(|leader| Some((leader.id.clone(), leader.token?))),
            candidates: queue.entries.len() as u64,
        };
        self.elections.range::<str, _>(from).take(limit).map(summary).collect()
    }

    /// Returns every session with its TTL in milliseconds.
    pub(crate) fn sessions(&self) -> impl Iterator<Item = (SessionId, u64)> + '_ {
        self.sessions.iter().map(|(id, session)| (*id, session.ttl_ms))
    }

    /// Returns a session's nonce, or `None` if the session does not exist.
    pub(crate) fn nonce(&self, id: SessionId) -> Option<u128> {
        self.sessions.get(&id).map(|session| session.nonce)
    }

    /// Appends one batch of a session's candidacies, starting at number `from`. Returns the start of the next batch, if
    /// any.
    pub(super) fn candidacies(
        &self,
        id: SessionId,
        from: u64,
        candidacies: &mut Vec<CandidacyState>,
    ) -> Option<u64> {
        let state = |(number, election): (&u64, &Arc<str>)| {
            let entry = self.elections.get(election)?.get(CandidacyId { session: id, number: *number })?;
            Some(CandidacyState { number: *number, token: entry.token })
        };
        let mut rest = self.sessions.get(&id)?.candidacies.range(from..);
        candidacies.extend(rest.by_ref().take(CANDIDACY_BATCH).filter_map(state));
        rest.next().map(|(number, _)| *number)
    }
}
