//! [`State`]: the state machine of the in-memory service.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, watch};

use crate::backend::Mailbox;
use crate::candidate::{Candidate, ElectionName};
use crate::checkpoint::Checkpoint;
use crate::clock::Instant;
use crate::elector::CandidateStatus;
use crate::fencing::FencingToken;
use crate::leadership::leader::Leader;

pub(super) type SessionId = u64;

/// A client-chosen id, unique within a session. It lets the client refer to its record even if the response
/// with the record's token never arrived.
pub(super) type Ticket = u64;

/// The status of a candidacy at one revision of the service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Status {
    /// The record is first in the queue.
    Leading,
    /// The record is behind another one.
    Waiting,
    /// The session is alive, but the record is gone.
    RecordGone,
    /// The session is gone, and the record with it.
    SessionGone,
}

struct Session {
    expires: Instant,
    records: BTreeMap<Ticket, (ElectionName, FencingToken)>,
}

struct Record {
    session: SessionId,
    ticket: Ticket,
    candidate: Candidate,
    /// Notified when this record becomes the first, and when it is removed.
    watch: Arc<Notify>,
    mailbox: Mailbox,
}

/// Returns the key to which requests for a candidacy are addressed.
pub(super) fn key(session: SessionId, ticket: Ticket) -> String {
    format!("{session}-{ticket}")
}

struct Election {
    /// Ordered by token, which is the order of arrival.
    queue: BTreeMap<FencingToken, Record>,
    /// The token of the most recent leader.
    led: Option<FencingToken>,
    /// Notifies observers when the leader or a value changes.
    changes: watch::Sender<()>,
    /// Notifies the observers of the queue when any record changes.
    queue_changes: watch::Sender<()>,
}

impl Election {
    fn subscriptions(&self) -> usize {
        self.changes.receiver_count() + self.queue_changes.receiver_count()
    }
}

/// The sessions and elections. Every change asserts the invariants of the election that it touched.
pub(super) struct State {
    ttl: Duration,
    sessions: BTreeMap<SessionId, Session>,
    elections: BTreeMap<ElectionName, Election>,
    /// Each election's checkpoint, with the sequence number of the save that wrote it.
    checkpoints: BTreeMap<ElectionName, (Checkpoint, u64)>,
    /// When each checkpoint was last rolled back.
    rolled_back: BTreeMap<ElectionName, Instant>,
    /// One counter for all sessions and records, so that no token is reused when an election is removed and re-created.
    counter: u64,
}

impl State {
    pub(super) fn new(ttl: Duration) -> Self {
        Self {
            ttl,
            sessions: BTreeMap::new(),
            elections: BTreeMap::new(),
            checkpoints: BTreeMap::new(),
            rolled_back: BTreeMap::new(),
            counter: 0,
        }
    }

    /// Makes all later tokens higher than `floor`.
    pub(super) fn raise_tokens(&mut self, floor: u64) {
        self.counter = self.counter.max(floor);
    }

    fn next_id(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    pub(super) fn open(&mut self, now: Instant) -> SessionId {
        let id = self.next_id();
        self.sessions.insert(id, Session { expires: now + self.ttl, records: BTreeMap::new() });
        id
    }

    pub(super) fn has_session(&self, id: SessionId) -> bool {
        self.sessions.contains_key(&id)
    }

    /// Extends a session. Returns `false` if it is gone.
    pub(super) fn renew(&mut self, now: Instant, id: SessionId) -> bool {
        let Some(session) = self.sessions.get_mut(&id) else { return false };
        session.expires = now + self.ttl;
        true
    }

    /// Ends a session and removes its records. Returns `false` if it was already gone.
    pub(super) fn close(&mut self, id: SessionId) -> bool {
        let Some(session) = self.sessions.get(&id) else { return false };
        for (election, token) in session.records.values().cloned().collect::<Vec<_>>() {
            self.remove(&election, token);
        }
        self.sessions.remove(&id);
        true
    }

    /// Ends the sessions that have expired.
    pub(super) fn expire(&mut self, now: Instant) {
        let expired = self.sessions.iter().filter(|(_, session)| session.expires <= now);
        for id in expired.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.close(id);
        }
    }

    pub(super) fn next_expiry(&self) -> Option<Instant> {
        self.sessions.values().map(|session| session.expires).min()
    }

    /// Gives every session a full TTL, as real services do after a restart.
    pub(super) fn extend_all(&mut self, now: Instant) {
        for session in self.sessions.values_mut() {
            session.expires = now + self.ttl;
        }
    }

    /// Adds a record at the end of the queue; `None` if the session is gone.
    pub(super) fn join(
        &mut self,
        session: SessionId,
        ticket: Ticket,
        election: &ElectionName,
        candidate: Candidate,
        watch: Arc<Notify>,
        mailbox: Mailbox,
    ) -> Option<(FencingToken, Status)> {
        let token = FencingToken::new(self.next_id());
        let entry = self.sessions.get_mut(&session)?.records.insert(ticket, (election.clone(), token));
        assert!(entry.is_none(), "ticket {ticket} was used twice in session {session}");
        let Election { queue, queue_changes, .. } = self.election(election);
        queue_changes.send_replace(());
        queue.insert(token, Record { session, ticket, candidate, watch, mailbox });
        if queue.len() == 1 {
            self.promote_head(election);
        }
        self.assert_election(election);
        Some((token, self.status(session, election, token)))
    }

    pub(super) fn status(&self, id: SessionId, election: &ElectionName, token: FencingToken) -> Status {
        if !self.sessions.contains_key(&id) {
            return Status::SessionGone;
        }
        match self.elections.get(election).map(|election| &election.queue) {
            Some(queue) if queue.keys().next() == Some(&token) => Status::Leading,
            Some(queue) if queue.contains_key(&token) => Status::Waiting,
            _ => Status::RecordGone,
        }
    }

    /// Changes the value of one candidacy's record; `false` if it is gone.
    pub(super) fn set_value(&mut self, session: SessionId, ticket: Ticket, value: Bytes) -> bool {
        let record = self.sessions.get(&session).and_then(|session| session.records.get(&ticket));
        let Some((name, token)) = record else { return false };
        let election = self.elections.get_mut(name).expect("a record has an election");
        let record = election.queue.get_mut(token).expect("a record of a session is in its queue");
        record.candidate = record.candidate.clone().with_value(value).expect("checked by the leadership");
        election.changes.send_replace(());
        election.queue_changes.send_replace(());
        true
    }

    pub(super) fn checkpoint(&self, name: &ElectionName, now: Instant) -> Checkpoint {
        let saved = self.checkpoints.get(name).map(|(checkpoint, _)| checkpoint.clone()).unwrap_or_default();
        let age = self.rolled_back.get(name).map(|then| now.saturating_duration_since(*then));
        saved.with_epoch_age(age.unwrap_or_default())
    }

    pub(super) fn checkpoints(&self) -> Vec<ElectionName> {
        self.checkpoints.keys().cloned().collect()
    }

    /// Saves a checkpoint, unless a later save has already been applied. Returns `false` if `token` is not
    /// the leader's token.
    pub(super) fn save(
        &mut self,
        name: &ElectionName,
        token: FencingToken,
        sequence: u64,
        value: Bytes,
    ) -> bool {
        if self.leader(name).is_none_or(|leader| leader.token != token) {
            return false;
        }
        let saved = self.checkpoints.entry(name.clone()).or_default();
        if (saved.0.token, saved.1) < (Some(token), sequence) {
            *saved = (Checkpoint::new(value, token), sequence);
        }
        true
    }

    pub(super) fn roll_back_checkpoint(&mut self, name: &ElectionName, earlier: Checkpoint, now: Instant) {
        self.rolled_back.insert(name.clone(), now);
        self.checkpoints.insert(name.clone(), (earlier.stale_if(true), 0));
    }

    /// Removes a checkpoint; `false` if its election has candidates.
    pub(super) fn remove_checkpoint(&mut self, name: &ElectionName) -> bool {
        let is_retired = self.records(name) == 0;
        if is_retired {
            self.checkpoints.remove(name);
        }
        is_retired
    }

    pub(super) fn send(&self, name: &ElectionName, to: &str, request: &str) {
        let mut queue = self.elections.get(name).into_iter().flat_map(|election| election.queue.values());
        if let Some(record) = queue.find(|record| key(record.session, record.ticket) == to) {
            record.mailbox.deliver(request);
        }
    }

    /// Removes a candidacy's record if it still exists. The ticket belongs to the session, so this cannot remove a
    /// successor's record.
    pub(super) fn withdraw(&mut self, session: SessionId, ticket: Ticket) {
        let record = self.sessions.get(&session).and_then(|session| session.records.get(&ticket)).cloned();
        if let Some((election, token)) = record {
            self.remove(&election, token);
        }
    }

    /// Removes a record; `false` if there is none.
    pub(super) fn remove(&mut self, name: &ElectionName, token: FencingToken) -> bool {
        let Some(election) = self.elections.get_mut(name) else { return false };
        let first = election.queue.keys().next() == Some(&token);
        let Some(record) = election.queue.remove(&token) else { return false };
        election.queue_changes.send_replace(());
        let session = self.sessions.get_mut(&record.session);
        let indexed = session.and_then(|session| session.records.remove(&record.ticket));
        assert_eq!(indexed, Some((name.clone(), token)), "the index of session {} is wrong", record.session);
        record.watch.notify_one();
        if first {
            self.promote_head(name);
        }
        self.assert_election(name);
        self.forget_if_unused(name);
        true
    }

    /// Removes all records of an election, and its entry.
    pub(super) fn remove_election(&mut self, name: &ElectionName) {
        // Remove from back to front, so that no waiting candidate is elected during the removal.
        while let Some(last) = self.elections.get(name).and_then(|election| election.queue.keys().next_back())
        {
            let last = *last;
            self.remove(name, last);
        }
    }

    pub(super) fn leader(&self, name: &ElectionName) -> Option<Leader> {
        let (token, record) = self.elections.get(name)?.queue.first_key_value()?;
        let id = record.candidate.id().to_string();
        let value = record.candidate.value().clone();
        Some(Leader { id, value, token: *token })
    }

    pub(super) fn leaders(&self, prefix: &str) -> BTreeMap<ElectionName, Leader> {
        let names = self.elections.keys().filter(|name| name.as_str().starts_with(prefix));
        names.filter_map(|name| Some((ElectionName::new(name).ok()?, self.leader(name)?))).collect()
    }

    pub(super) fn candidates(&self, name: &ElectionName) -> Vec<CandidateStatus> {
        let queue = self.elections.get(name).into_iter().flat_map(|election| &election.queue);
        let status = |(place, (token, record)): (usize, (&FencingToken, &Record))| {
            let Record { session, ticket, candidate, .. } = record;
            CandidateStatus::new(
                candidate.id().as_str(),
                candidate.value().clone(),
                (place == 0).then_some(*token),
            )
            .with_key(key(*session, *ticket), &candidate.attributes())
        };
        queue.enumerate().map(status).collect()
    }

    /// Subscribes to changes of an election's leader or its value.
    pub(super) fn subscribe(&mut self, name: &ElectionName) -> watch::Receiver<()> {
        self.election(name).changes.subscribe()
    }

    /// Subscribes to changes of any record of an election.
    pub(super) fn subscribe_to_queue(&mut self, name: &ElectionName) -> watch::Receiver<()> {
        self.election(name).queue_changes.subscribe()
    }

    pub(super) fn subscriptions(&self) -> usize {
        self.elections.values().map(Election::subscriptions).sum()
    }

    pub(super) fn records(&self, name: &ElectionName) -> usize {
        self.elections.get(name).map_or(0, |election| election.queue.len())
    }

    pub(super) fn tokens(&self, name: &ElectionName) -> Vec<FencingToken> {
        self.elections.get(name).map_or(Vec::new(), |election| election.queue.keys().copied().collect())
    }

    pub(super) fn sessions(&self) -> usize {
        self.sessions.len()
    }

    fn election(&mut self, name: &ElectionName) -> &mut Election {
        self.elections.entry(name.clone()).or_insert_with(|| Election {
            queue: BTreeMap::new(),
            led: None,
            changes: watch::Sender::new(()),
            queue_changes: watch::Sender::new(()),
        })
    }

    /// Records a change at the head of the queue, and notifies the new leader and the observers.
    fn promote_head(&mut self, name: &ElectionName) {
        let election = self.election(name);
        if let Some((token, record)) = election.queue.first_key_value() {
            assert!(
                election.led < Some(*token),
                "SAFETY BROKEN: token {token} of {name} is not above {:?}",
                election.led
            );
            election.led = Some(*token);
            record.watch.notify_one();
        }
        election.changes.send_replace(());
    }

    /// Frees an election that has no candidates and no observers. This runs only when a record is removed, so an
    /// election that never had a candidate stays.
    fn forget_if_unused(&mut self, name: &ElectionName) {
        let unused = |election: &Election| election.queue.is_empty() && election.subscriptions() == 0;
        if self.elections.get(name).is_some_and(unused) {
            self.elections.remove(name);
        }
    }

    /// Checks the invariants of an election. It walks the queue, so it runs only with debug assertions.
    fn assert_election(&self, name: &ElectionName) {
        let Some(election) = self.elections.get(name).filter(|_| cfg!(debug_assertions)) else { return };
        if let Some(first) = election.queue.keys().next() {
            assert_eq!(
                election.led,
                Some(*first),
                "the first record of {name} was not recorded as its leader"
            );
        }
        for (token, record) in &election.queue {
            assert!(token.get() <= self.counter, "token {token} of {name} was never issued");
            let session = self.sessions.get(&record.session);
            let indexed = session.and_then(|session| session.records.get(&record.ticket));
            assert_eq!(
                indexed,
                Some(&(name.clone(), *token)),
                "record {token} of {name} has no live session"
            );
        }
    }
}
