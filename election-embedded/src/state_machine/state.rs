//! The replicated state: sessions, elections, their queues and their checkpoints.
//!
//! Applying an entry is a pure function of the state and the entry. It reads no clock and draws no random number, so
//! members that apply the same log have the same state. Time enters only through entries: the group leader *proposes*
//! that a session has expired.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::checkpoints::{Checkpoints, Save};
use super::command::{CandidacyId, Command, Effect, NodeId, Outcome, Refusal, SessionId};
use super::members::MemberIds;

use super::quotas::{Client, Quotas};

/// The limits of candidacies per session and of candidates per election. [`Quotas`] enforces the other
/// limits.
pub(super) const MAX_CANDIDACIES: usize = 100_000;
pub(super) const MAX_CANDIDATES: usize = 10_000;

/// One log entry removes at most this many candidacies of ended sessions, which takes a few milliseconds. The
/// limit exists because a member cannot answer heartbeats while it applies an entry.
pub(super) const CLEANUP_BATCH: usize = 1000;

/// The number of low bits in a token that hold the log index. The epoch is in the bits above. 44 bits last
/// for seven years at 70,000 entries a second.
pub const INDEX_BITS: u32 = 44;
/// The highest epoch whose tokens fit into a signed 64-bit database column.
pub const MAX_EPOCH: u64 = (1 << (63 - INDEX_BITS)) - 1;

/// The number of low bits in a session's nonce that hold the digest of the session key. The high bits
/// identify the client.
pub(crate) const KEY_BITS: u32 = 80;

/// Sessions and elections.
///
/// Sessions and queues are copy-on-write. A snapshot clones the state while renewals wait for the lock, so cloning must
/// be cheap.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// The high bits of every token: see [`position`](Self::position).
    epoch: u64,
    pub(super) sessions: BTreeMap<SessionId, Arc<Session>>,
    /// Lets a retried `OpenSession` find its session.
    nonces: BTreeMap<u128, SessionId>,
    /// Ended sessions whose candidacies have not all been removed yet.
    ended: BTreeMap<SessionId, Arc<Session>>,
    /// Elections with at least one candidate.
    pub(super) elections: BTreeMap<Arc<str>, Arc<Queue>>,
    members: MemberIds,
    /// The attributes of the queued candidacies. Candidacies without attributes have no entry.
    pub(super) attributes: BTreeMap<CandidacyId, Arc<str>>,
    pub(super) checkpoints: Checkpoints,
    /// The quota usage. It is derived from the other fields, so snapshots omit it.
    #[serde(skip)]
    quotas: Quotas,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Session {
    pub(super) nonce: u128,
    pub(super) ttl_ms: u64,
    /// The election of each queued candidacy, by number.
    pub(super) candidacies: BTreeMap<u64, Arc<str>>,
    /// Candidacy numbers that were withdrawn or removed, kept so that a late duplicate campaign is refused. Numbers
    /// below `floor` need no tombstone, because all of them are refused.
    tombstones: BTreeSet<u64>,
    floor: u64,
}

impl Session {
    fn client(&self) -> Client {
        client(self.nonce)
    }

    fn raise_floor(&mut self, floor: u64, quotas: &mut Quotas) {
        if floor > self.floor {
            self.floor = floor;
            let kept = self.tombstones.split_off(&floor);
            quotas.drop_tombstones(self.client(), self.tombstones.len());
            self.tombstones = kept;
        }
    }

    /// Removes a candidacy, and makes sure that a duplicate campaign cannot bring it back.
    fn add_tombstone(&mut self, number: u64, quotas: &mut Quotas) {
        self.candidacies.remove(&number);
        if number >= self.floor && self.tombstones.insert(number) {
            quotas.add_tombstones(self.client(), 1);
        }
    }
}

fn client(nonce: u128) -> Client {
    (nonce >> KEY_BITS) as Client
}

/// A candidacy in an election's queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueEntry {
    /// The position of the log entry that queued the candidacy.
    pub position: u64,
    /// The candidacy's id.
    pub candidacy: CandidacyId,
    /// The candidate's id.
    pub id: String,
    /// The candidate's value.
    pub value: Bytes,
    /// The fencing token, if the candidacy is the leader. Only the head of a queue can have a token.
    pub token: Option<u64>,
    /// The sequence number of `value`: see [`Command::SetValue`].
    pub change: u64,
}

/// The candidates of an election, ordered by the log position at which each was queued.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<QueueEntry>", into = "Vec<QueueEntry>")]
pub(super) struct Queue {
    /// The entries by log position. They are boxed, because a B-tree node has room for eleven entries and
    /// most queues hold only one.
    pub(super) entries: BTreeMap<u64, Box<QueueEntry>>,
    /// Each candidacy's key in `entries`. This map is never iterated, so its random order cannot affect the
    /// replicated state.
    positions: HashMap<CandidacyId, u64>,
}

impl From<Vec<QueueEntry>> for Queue {
    fn from(entries: Vec<QueueEntry>) -> Self {
        let mut queue = Self::default();
        entries.into_iter().for_each(|entry| queue.push(entry));
        queue
    }
}

impl From<Queue> for Vec<QueueEntry> {
    fn from(queue: Queue) -> Self {
        queue.entries.into_values().map(|entry| *entry).collect()
    }
}

impl Queue {
    fn push(&mut self, entry: QueueEntry) {
        self.positions.insert(entry.candidacy, entry.position);
        self.entries.insert(entry.position, Box::new(entry));
    }

    fn take(&mut self, candidacy: CandidacyId) -> Option<QueueEntry> {
        self.entries.remove(&self.positions.remove(&candidacy)?).map(|entry| *entry)
    }

    pub(super) fn leader(&self) -> Option<&QueueEntry> {
        self.entries.values().next().map(|entry| &**entry).filter(|entry| entry.token.is_some())
    }

    pub(super) fn get(&self, candidacy: CandidacyId) -> Option<&QueueEntry> {
        self.entries.get(self.positions.get(&candidacy)?).map(|entry| &**entry)
    }
}

impl State {
    /// Encodes a snapshot.
    pub fn encode(&self) -> io::Result<Vec<u8>> {
        postcard::to_vec(self).map_err(io::Error::other)
    }

    /// Decodes a snapshot.
    pub fn decode(snapshot: &[u8]) -> io::Result<Self> {
        let malformed =
            |error| io::Error::new(io::ErrorKind::InvalidData, format!("malformed snapshot: {error:?}"));
        let mut state: Self = postcard::from_bytes_exact(snapshot).map_err(malformed)?;
        state.checkpoints.charge(&mut state.quotas);
        for session in state.sessions.values() {
            state.quotas.add_session(session.client());
            state.quotas.add_tombstones(session.client(), session.tombstones.len());
        }
        for entry in state.elections.values().flat_map(|queue| queue.entries.values()) {
            let id = entry.candidacy.session;
            let session = state.sessions.get(&id).or_else(|| state.ended.get(&id));
            state.quotas.add_record(session.map_or(0, |session| session.client()), &entry.id, &entry.value);
        }
        Ok(state)
    }

    /// Returns the position of the log entry at `index`: the epoch in the high bits, and the index in the low
    /// bits.
    ///
    /// Tokens and session ids are positions, so they keep growing when a cluster that lost all its disks is
    /// recreated with a higher epoch.
    pub fn position(&self, index: u64) -> u64 {
        self.epoch << INDEX_BITS | index
    }

    /// Returns the epoch of a log position.
    pub(crate) fn epoch_of(position: u64) -> u64 {
        position >> INDEX_BITS
    }

    /// Returns the epoch, which the operator raises when the cluster is recreated without its data.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Applies the log entry at `index`, which must grow from call to call. Appends the changes to `effects`.
    pub fn apply(&mut self, index: u64, command: &Command, effects: &mut Vec<Effect>) -> Outcome {
        if let Err(refusal) = command.check() {
            return Outcome::Refused(refusal);
        }
        let position = self.position(index);
        match command {
            Command::OpenSession { nonce, ttl_ms } => self.open(position, *nonce, *ttl_ms, effects),
            Command::CloseSession { session } => {
                let existed = self.end(*session, effects);
                self.clean_up(position, effects);
                if existed { Outcome::Removed } else { Outcome::Absent }
            }
            Command::ExpireSessions { sessions } => {
                // End all the sessions before removing any candidacy. Otherwise a leadership that one session
                // vacates could be granted to another session that expires in this same entry.
                for session in sessions {
                    self.end(*session, effects);
                }
                self.clean_up(position, effects);
                Outcome::Nothing
            }
            Command::Campaign { candidacy, floor, election, id, value, attributes } => {
                let outcome = self.campaign(position, *candidacy, *floor, election, id, value, effects);
                // Store the attributes only for a new candidacy, because a retried campaign must change
                // nothing.
                let is_new =
                    matches!(outcome, Outcome::Queued { position: queued, .. } if queued == position);
                if is_new && !attributes.is_empty() {
                    self.attributes.insert(*candidacy, attributes.as_str().into());
                }
                outcome
            }
            Command::Withdraw { candidacy, floor, election } => {
                self.withdraw(position, *candidacy, *floor, election, effects)
            }
            Command::Remove { candidacy, election } => {
                let first = effects.len();
                if !self.remove_candidacy(position, *candidacy, election, effects) {
                    return Outcome::Absent;
                }
                effects.insert(first, Effect::Deposed { candidacy: *candidacy });
                Outcome::Removed
            }
            Command::SetValue { candidacy, change, election, value } => {
                self.set_value(*candidacy, *change, election, value, effects)
            }
            Command::Enroll { node, incarnation } => {
                self.members.enroll(*node, *incarnation).map_or_else(Outcome::Refused, |()| Outcome::Enrolled)
            }
            Command::RaiseEpoch { epoch } => {
                self.epoch = self.epoch.max(*epoch);
                Outcome::Nothing
            }
            Command::SaveCheckpoint { candidacy, sequence, election, value } => {
                self.save_checkpoint(*candidacy, *sequence, election, value)
            }
            Command::RemoveCheckpoint { election, token } => self.remove_checkpoint(election, *token),
        }
    }

    fn save_checkpoint(
        &mut self,
        candidacy: CandidacyId,
        sequence: u64,
        election: &str,
        value: &Bytes,
    ) -> Outcome {
        // The candidacy of an ended session may still be queued, but no longer leads.
        let session = self.sessions.get(&candidacy.session);
        let token = self.elections.get(election).and_then(|queue| queue.get(candidacy)?.token);
        let (Some(session), Some(token)) = (session, token) else { return Outcome::Absent };
        let save =
            Save { token, sequence, epoch: self.epoch, client: session.client(), value: value.clone() };
        self.checkpoints
            .save(election, save, &mut self.quotas)
            .map_or_else(Outcome::Refused, |()| Outcome::Saved)
    }

    fn remove_checkpoint(&mut self, election: &str, token: Option<u64>) -> Outcome {
        let is_another = self.checkpoints.get(election).is_some_and(|save| Some(save.token) != token);
        if is_another || self.elections.contains_key(election) {
            return Outcome::InUse;
        }
        self.checkpoints.remove(election, &mut self.quotas);
        Outcome::Removed
    }

    fn open(&mut self, position: u64, nonce: u128, ttl_ms: u64, effects: &mut Vec<Effect>) -> Outcome {
        if let Some(session) = self.nonces.get(&nonce) {
            return Outcome::Opened { session: *session };
        }
        if let Err(refusal) = self.quotas.check_session(client(nonce)) {
            return Outcome::Refused(refusal);
        }
        self.quotas.add_session(client(nonce));
        let candidacies = BTreeMap::new();
        let tombstones = BTreeSet::new();
        self.sessions
            .insert(position, Arc::new(Session { nonce, ttl_ms, candidacies, tombstones, floor: 0 }));
        self.nonces.insert(nonce, position);
        effects.push(Effect::SessionOpened { session: position, ttl_ms });
        Outcome::Opened { session: position }
    }

    /// Ends a session, and returns false if it does not exist. [`clean_up`](Self::clean_up) then removes the
    /// session's candidacies.
    fn end(&mut self, id: SessionId, effects: &mut Vec<Effect>) -> bool {
        let Some(session) = self.sessions.remove(&id) else { return false };
        self.nonces.remove(&session.nonce);
        self.quotas.drop_session(session.client());
        self.quotas.drop_tombstones(session.client(), session.tombstones.len());
        self.ended.insert(id, session);
        effects.push(Effect::SessionGone { session: id });
        true
    }

    /// Returns whether ended sessions still have candidacies. If so, the group leader continues the clean-up
    /// by proposing an empty `ExpireSessions`.
    pub(crate) fn has_leftovers(&self) -> bool {
        !self.ended.is_empty()
    }

    /// Removes up to [`CLEANUP_BATCH`] candidacies of ended sessions.
    fn clean_up(&mut self, position: u64, effects: &mut Vec<Effect>) {
        for _ in 0..CLEANUP_BATCH {
            let Some(mut ended) = self.ended.first_entry() else { return };
            let session = *ended.key();
            match Arc::make_mut(ended.get_mut()).candidacies.pop_first() {
                Some((number, election)) => {
                    self.remove_candidacy(position, CandidacyId { session, number }, &election, effects);
                }
                None => drop(ended.remove()),
            }
        }
    }

    #[expect(clippy::too_many_arguments, reason = "the fields of one command")]
    fn campaign(
        &mut self,
        position: u64,
        candidacy: CandidacyId,
        floor: u64,
        election: &str,
        id: &str,
        value: &Bytes,
        effects: &mut Vec<Effect>,
    ) -> Outcome {
        let session = self.sessions.get_mut(&candidacy.session).map(Arc::make_mut);
        let Some(session) = session else { return Outcome::NoSession };
        session.raise_floor(floor, &mut self.quotas);
        if let Some(known) = session.candidacies.get(&candidacy.number) {
            // A retry names the same election. A number reused for another election is a client bug, and must not look
            // like success.
            let entry = self.elections.get(known).and_then(|queue| queue.get(candidacy));
            return match entry {
                Some(entry) if **known == *election => {
                    Outcome::Queued { position: entry.position, token: entry.token }
                }
                _ => Outcome::Withdrawn,
            };
        }
        if candidacy.number < session.floor || session.tombstones.contains(&candidacy.number) {
            return Outcome::Withdrawn;
        }
        // Withdrawing this candidacy will add a tombstone (a record of the withdrawal). Check the limit on
        // tombstones now, because a withdrawal must not be refused: a queued candidate may always leave.
        if session.candidacies.len() >= MAX_CANDIDACIES
            || !self.quotas.has_room_for_tombstone(session.client())
        {
            return Outcome::Refused(Refusal::Candidacies);
        }
        let name = match self.elections.get_key_value(election) {
            Some((_, queue)) if queue.entries.len() >= MAX_CANDIDATES => {
                return Outcome::Refused(Refusal::Candidates);
            }
            Some((name, _)) => name.clone(),
            None => election.into(),
        };
        let client = session.client();
        if let Err(refusal) = self.quotas.check_record(client, id, value) {
            return Outcome::Refused(refusal);
        }
        self.quotas.add_record(client, id, value);
        session.candidacies.insert(candidacy.number, name.clone());
        let id = id.to_owned();
        let value = value.clone();
        let entry = QueueEntry { position, candidacy, id, value, token: None, change: 0 };
        Arc::make_mut(self.elections.entry(name).or_default()).push(entry);
        let leads = self.grant(position, election, effects) == Some(candidacy);
        if !leads {
            effects.push(Effect::QueueChanged { election: election.to_owned() });
        }
        Outcome::Queued { position, token: leads.then_some(position) }
    }

    fn withdraw(
        &mut self,
        position: u64,
        candidacy: CandidacyId,
        floor: u64,
        election: &str,
        effects: &mut Vec<Effect>,
    ) -> Outcome {
        // If the session has ended there is nothing to do: `clean_up` removes its candidacies, and no tombstone is
        // needed, because its id is never reused.
        let session = self.sessions.get_mut(&candidacy.session).map(Arc::make_mut);
        let Some(session) = session else { return Outcome::Absent };
        session.raise_floor(floor, &mut self.quotas);
        match session.candidacies.get(&candidacy.number) {
            Some(known) if **known == *election => {}
            Some(_) => return Outcome::Absent,
            None if !self.quotas.has_room_for_tombstone(session.client()) => {
                return Outcome::Refused(Refusal::Candidacies);
            }
            None => {
                session.add_tombstone(candidacy.number, &mut self.quotas);
                return Outcome::Absent;
            }
        }
        let existed = self.remove_candidacy(position, candidacy, election, effects);
        if existed { Outcome::Removed } else { Outcome::Absent }
    }

    fn set_value(
        &mut self,
        candidacy: CandidacyId,
        change: u64,
        election: &str,
        value: &Bytes,
        effects: &mut Vec<Effect>,
    ) -> Outcome {
        // The candidacies of an ended session may still be queued, but must not change.
        let Some(client) = self.sessions.get(&candidacy.session).map(|session| session.client()) else {
            return Outcome::Absent;
        };
        let Some(queue) = self.elections.get_mut(election).map(Arc::make_mut) else { return Outcome::Absent };
        let position = queue.positions.get(&candidacy);
        let Some(entry) = position.and_then(|position| queue.entries.get_mut(position)) else {
            return Outcome::Absent;
        };
        if change > entry.change {
            self.quotas.drop_record(client, &entry.id, &entry.value);
            let room = self.quotas.check_record(client, &entry.id, value);
            if room.is_ok() {
                (entry.value, entry.change) = (value.clone(), change);
                effects.push(Effect::ValueChanged { election: election.to_owned() });
            }
            self.quotas.add_record(client, &entry.id, &entry.value);
            if let Err(refusal) = room {
                return Outcome::Refused(refusal);
            }
        }
        Outcome::Queued { position: entry.position, token: entry.token }
    }

    /// Removes a candidacy permanently. If the candidacy was the leader, grants the leadership to the next
    /// candidacy. Returns false if the candidacy is not queued.
    fn remove_candidacy(
        &mut self,
        position: u64,
        candidacy: CandidacyId,
        election: &str,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let Some(queue) = self.elections.get_mut(election).map(Arc::make_mut) else { return false };
        let was_first = queue.entries.values().next().is_some_and(|first| first.candidacy == candidacy);
        let Some(entry) = queue.take(candidacy) else { return false };
        let mut session = self.sessions.get_mut(&candidacy.session).map(Arc::make_mut);
        if let Some(session) = &mut session {
            session.add_tombstone(candidacy.number, &mut self.quotas);
        }
        let ended = self.ended.get(&candidacy.session).map(|session| session.client());
        let client = session.map(|session| session.client()).or(ended);
        self.quotas.drop_record(client.unwrap_or(0), &entry.id, &entry.value);
        self.attributes.remove(&candidacy);
        if was_first {
            self.grant(position, election, effects);
        } else {
            effects.push(Effect::QueueChanged { election: election.to_owned() });
        }
        true
    }

    /// If the election has no leader, grants the leadership to the head of the queue and returns that
    /// candidacy. Drops an empty queue. The token is the log entry's `position`. It is unique within the
    /// election, because one entry grants each election's leadership at most once.
    fn grant(&mut self, position: u64, election: &str, effects: &mut Vec<Effect>) -> Option<CandidacyId> {
        let queue = Arc::make_mut(self.elections.get_mut(election)?);
        let granted = match queue.entries.values_mut().next() {
            Some(first) if first.token.is_some() => return None,
            // The first candidacy's session has ended. The election stays vacant until `clean_up` removes
            // that candidacy, and so calls `grant` again.
            Some(first) if self.ended.contains_key(&first.candidacy.session) => None,
            Some(first) => {
                first.token = Some(position);
                effects.push(Effect::Granted { candidacy: first.candidacy, token: position });
                Some(first.candidacy)
            }
            None => {
                self.elections.remove(election);
                None
            }
        };
        effects.push(Effect::LeaderChanged { election: election.to_owned() });
        granted
    }

    /// Records the current members.
    pub fn set_members(&mut self, ids: impl IntoIterator<Item = NodeId>) {
        self.members.set(ids);
    }

    /// Returns the number of candidacies in all queues.
    pub(super) fn records(&self) -> usize {
        self.quotas.records()
    }

    /// Returns every member id that was ever used.
    pub fn members(&self) -> &MemberIds {
        &self.members
    }
}
