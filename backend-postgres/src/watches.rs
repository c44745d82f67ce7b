//! [`Watches`]: the candidacies and observations of a session, and their status as of the last poll.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::mem;
use std::ops::RangeInclusive;
use std::sync::Arc;

use election_core::LeadershipHandle;
use election_core::backend::{Mailbox, Mutex, depose};
use tokio::sync::{Notify, watch};

/// An election, and the serial number of a watch on it.
pub(crate) type Key = (String, u64);

/// The token and candidate id of the preceding row in the queue, if any.
pub(crate) type Ahead = Option<(u64, String)>;

/// The status of a watch, according to a poll.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    /// The candidate is not first, or elections are paused after a database failover. Also the status before
    /// the first poll.
    Waiting,
    /// The candidate's row exists, no row is ahead of it, and elections are not paused, all in one snapshot.
    Leading,
    /// The candidate's row is marked as ended, or was deleted.
    Gone,
    /// For an observer: the leader's token and the version of its value.
    Leader(Option<(u64, u64)>),
    /// For an observer: the poll failed.
    Unreachable,
}

#[derive(Default)]
pub(crate) struct Watches {
    state: Mutex<State>,
    /// Notified when a new watch needs its first poll.
    pub(crate) added: Notify,
}

#[derive(Default)]
struct State {
    entries: BTreeMap<Key, Entry>,
    /// The watches to poll without waiting for the interval.
    due: BTreeSet<Key>,
}

struct Entry {
    /// The token of the candidate's predecessor or, for an observer, of the first row.
    ahead: Option<u64>,
    status: watch::Sender<Status>,
    leader: Option<LeadershipHandle>,
    subject: Subject,
}

/// What a watch monitors.
pub(crate) enum Subject {
    /// One of this session's candidates. `delivered` is the sequence number of the last request to step down
    /// or requeue that was put into its mailbox.
    Candidate {
        token: u64,
        mailbox: Mailbox,
        delivered: u64,
        predecessor: watch::Sender<Ahead>,
    },
    Leader,
    /// The whole queue, including the leader. The channel holds a hash of the queue as last seen.
    Queue(watch::Sender<Option<u64>>),
}

/// The fields of a live candidate that are needed to detect a change in its queue.
#[derive(Hash)]
pub(crate) struct Place {
    pub(crate) token: u64,
    pub(crate) version: u64,
    pub(crate) leads: bool,
}

/// Returns the key range of all watches on an election.
fn of(election: &str) -> RangeInclusive<Key> {
    (election.to_owned(), 0)..=(election.to_owned(), u64::MAX)
}

impl Subject {
    /// Returns the candidate's token, or `None` for an observer.
    fn token(&self) -> Option<u64> {
        if let Self::Candidate { token, .. } = self { Some(*token) } else { None }
    }
}

impl Watches {
    pub(crate) fn add(
        &self,
        election: &str,
        serial: u64,
        subject: Subject,
        status: Status,
    ) -> watch::Receiver<Status> {
        let key = (election.to_owned(), serial);
        let (sender, receiver) = watch::channel(status);
        let mut state = self.state.lock();
        state.entries.insert(key.clone(), Entry { ahead: None, status: sender, leader: None, subject });
        if status != Status::Leading {
            state.due.insert(key);
            self.added.notify_one();
        }
        receiver
    }

    /// Registers `leader` with its watch, so that the leadership ends as soon as its row is gone.
    pub(crate) fn elected(&self, serial: u64, leader: LeadershipHandle) {
        match self.state.lock().entries.get_mut(&(leader.election().to_string(), serial)) {
            Some(entry) if *entry.status.borrow() != Status::Gone => entry.leader = Some(leader),
            _ => depose(&leader),
        }
    }

    /// Marks the watches that a notification concerns as due, and returns whether any watch is due. The payload has
    /// the election and the token of the changed row, or 0 for a new row.
    pub(crate) fn notified(&self, payload: &str) -> bool {
        let Some((election, token)) = payload.split_once(' ') else { return false };
        let changed = token.parse().ok();
        let State { entries, due } = &mut *self.state.lock();
        for (key, entry) in entries.range(of(election)) {
            let token = entry.subject.token();
            let wants_all = matches!(entry.subject, Subject::Queue(_)) || token.or(entry.ahead).is_none();
            if wants_all || changed == token || changed == entry.ahead {
                due.insert(key.clone());
            }
        }
        !due.is_empty()
    }

    /// Returns the watches to poll, with their tokens: all of them, or only those that are due.
    pub(crate) fn take(&self, all: bool) -> Vec<(Key, Option<u64>)> {
        let State { entries, due } = &mut *self.state.lock();
        let due = mem::take(due);
        if all {
            return entries.iter().map(|(key, entry)| (key.clone(), entry.subject.token())).collect();
        }
        due.into_iter()
            .filter_map(|key| entries.get(&key).map(|entry| (key, entry.subject.token())))
            .collect()
    }

    /// Returns the elections for which one of `watches` covers the whole queue.
    pub(crate) fn queues<'a>(&self, watches: &'a [(Key, Option<u64>)]) -> BTreeSet<&'a str> {
        let entries = &self.state.lock().entries;
        let is_queue = |key| entries.get(key).is_some_and(|entry| matches!(entry.subject, Subject::Queue(_)));
        watches
            .iter()
            .filter(|(key, token)| token.is_none() && is_queue(key))
            .map(|((election, _), _)| &**election)
            .collect()
    }

    /// Publishes the contents of a queue, as seen by a poll or by listing the candidates. A listing may show
    /// a short-lived state that no poll sees. Recording that state makes the next poll count as a change, so
    /// that the caller lists the queue again.
    pub(crate) fn saw_queue(&self, election: &str, places: &[Place]) {
        let mut hasher = DefaultHasher::new();
        places.hash(&mut hasher);
        let hash = hasher.finish();
        for (_, entry) in self.state.lock().entries.range(of(election)) {
            if let Subject::Queue(seen) = &entry.subject {
                seen.send_if_modified(|seen| seen.replace(hash) != Some(hash));
            }
        }
    }

    /// Delivers a step-down or requeue request to the candidate with the token `to`, unless an earlier poll
    /// has already delivered the request with this sequence `number`.
    pub(crate) fn deliver(&self, election: &str, to: u64, number: u64, request: &str) {
        for (_, entry) in self.state.lock().entries.range_mut(of(election)) {
            if let Subject::Candidate { token, mailbox, delivered, .. } = &mut entry.subject
                && *token == to
                && mem::replace(delivered, number) != number
            {
                mailbox.deliver(request);
            }
        }
    }

    /// Publishes the result of a poll. Returns `true` if the poll shows a current leader as waiting, which the
    /// protocol rules out unless the data was restored. In that case the leadership ends.
    pub(crate) fn update(&self, key: &Key, status: Status, ahead: Ahead) -> bool {
        let mut state = self.state.lock();
        let Some(entry) = state.entries.get_mut(key) else { return false };
        let token = ahead.as_ref().map(|(token, _)| *token);
        if mem::replace(&mut entry.ahead, token) != token
            && let Subject::Candidate { predecessor, .. } = &entry.subject
        {
            predecessor.send_replace(ahead);
        }
        let before = *entry.status.borrow();
        let is_overtaken = before == Status::Leading && status == Status::Waiting;
        let status = if is_overtaken || before == Status::Gone { Status::Gone } else { status };
        // Wake observers even if the status is the same as in the last poll. An observer's own read in
        // between may have seen a short-lived state, which the observer must now correct.
        let is_observer = entry.subject.token().is_none();
        entry.status.send_if_modified(|old| mem::replace(old, status) != status || is_observer);
        if let (Status::Gone, Some(leader)) = (status, &entry.leader) {
            depose(leader);
        }
        is_overtaken
    }

    /// Tells the observers that a poll failed.
    pub(crate) fn unreachable(&self) {
        for entry in self.state.lock().entries.values().filter(|entry| entry.subject.token().is_none()) {
            entry.status.send_replace(Status::Unreachable);
        }
    }

    /// Returns a guard that removes the watch with this serial number when dropped. The watch may be added later.
    pub(crate) fn guard(self: &Arc<Self>, election: &str, serial: u64) -> WatchGuard {
        WatchGuard(self.clone(), (election.to_owned(), serial))
    }
}

pub(crate) struct WatchGuard(Arc<Watches>, Key);

impl WatchGuard {
    pub(crate) fn remove(&self) {
        // Drop the entry after releasing the lock, because the entry may hold the last handle of a leadership.
        let entry = self.0.state.lock().entries.remove(&self.1);
        drop(entry);
    }
}

impl Drop for WatchGuard {
    fn drop(&mut self) {
        self.remove();
    }
}
