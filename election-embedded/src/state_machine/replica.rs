//! This node's copy of the state, and those who watch it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use election_core::clock::Instant;
use futures::{Stream, StreamExt, stream};
use tokio::sync::{Notify, mpsc, watch};

use super::command::{Command, Effect, Outcome, SessionId};
use super::deadlines::Deadlines;
use super::event_log::EventLog;
use super::members::Incarnation;
use super::members::MemberState;
use super::members::NodeId;
use super::queries::{ElectionSummary, Member, Totals};
use super::state::{QueueEntry, State};
use super::watchers::{SessionEvent, View, Watchers};

/// What one lock protects. The deadlines are in here, and not beside it, because marking a session as
/// expiring, renewing it and applying its end must exclude each other.
#[derive(Debug, Default)]
pub(super) struct Inner {
    pub(super) state: State,
    watchers: Watchers,
    /// The index of the last entry applied.
    index: u64,
    /// Present while this member leads.
    leading: Option<Leading>,
    effects: Vec<Effect>,
}

/// One leadership of this member over the group; its number is this copy's own.
pub type Term = u64;

#[derive(Debug)]
struct Leading {
    term: Term,
    /// Until when sessions live.
    deadlines: Deadlines,
    log: EventLog,
}

impl Inner {
    /// The position of the last entry applied.
    pub(super) fn at(&self) -> u64 {
        self.state.position(self.index)
    }

    fn leading(&mut self, term: Term) -> Option<&mut Leading> {
        self.leading.as_mut().filter(|leading| leading.term == term)
    }
}

/// A shared handle to this node's copy of the state.
#[derive(Debug, Clone, Default)]
pub struct Replica {
    inner: Arc<Mutex<Inner>>,
    /// Rung when the earliest deadline may have changed.
    changed: Arc<Notify>,
    /// The members, as far as applied: none before the group is formed.
    members: Arc<watch::Sender<Vec<Member>>>,
    /// The index of the last entry applied, for those who wait for one.
    applied: Arc<watch::Sender<u64>>,
    /// How often this member has led.
    terms: Arc<AtomicU64>,
}

impl Replica {
    pub(super) fn lock(&self) -> MutexGuard<'_, Inner> {
        // Nothing in here panics halfway through a change, and a node that cannot read its state is of no
        // use to anybody: go on rather than take the process down.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies the command at log index `index`, and tells the watchers.
    pub fn apply(&self, index: u64, command: &Command) -> Outcome {
        let mut guard = self.lock();
        let inner = &mut *guard;
        inner.effects.clear();
        let outcome = inner.state.apply(index, command, &mut inner.effects);
        inner.index = index;
        if let Some(leading) = &mut inner.leading {
            leading.log.write(command, &inner.effects, &inner.state);
            for effect in &inner.effects {
                match effect {
                    Effect::SessionOpened { session, ttl_ms } => {
                        leading.deadlines.open(*session, *ttl_ms, Instant::now());
                        self.changed.notify_one();
                    }
                    Effect::SessionGone { session } => leading.deadlines.close(*session),
                    Effect::Granted { .. }
                    | Effect::Deposed { .. }
                    | Effect::LeaderChanged { .. }
                    | Effect::ValueChanged { .. } => {}
                }
            }
            if inner.state.has_leftovers() {
                self.changed.notify_one();
            }
            let at = inner.state.position(index);
            inner.watchers.publish(at, &inner.effects, &inner.state);
        }
        drop(guard);
        self.applied.send_replace(index);
        outcome
    }

    /// Passes over a log entry without a command.
    pub fn skip(&self, index: u64) {
        self.lock().index = index;
        self.applied.send_replace(index);
    }

    /// Applies the entry at `index`, which changes the members.
    pub fn set_members(&self, index: u64, members: Vec<Member>) {
        self.lock().state.set_members(members.iter().map(|member| member.id));
        self.skip(index);
        // Without the lock: a reader of the members that wants the state next would deadlock.
        self.members.send_replace(members);
    }

    /// Replaces the state by a snapshot as of the entry at `index`. Watchers are cut off: they read the state anew.
    pub fn install(&self, state: State, index: u64, members: Vec<Member>) {
        {
            let mut inner = self.lock();
            (inner.state, inner.index, inner.leading) = (state, index, None);
            inner.watchers.clear();
        }
        self.set_members(index, members);
    }

    /// Waits until the entry at `index` is applied.
    pub async fn applied(&self, index: u64) {
        // The sender lives as long as self.
        self.applied.subscribe().wait_for(|applied| *applied >= index).await.ok();
    }

    /// Shows the state.
    #[cfg(feature = "sim")]
    pub fn with_state<T>(&self, show: impl FnOnce(&State) -> T) -> T {
        show(&self.lock().state)
    }

    /// Begins to lead. Call it after the first commit of this leadership.
    pub fn start_leading(&self) -> Term {
        let term = self.terms.fetch_add(1, Ordering::Relaxed);
        let mut guard = self.lock();
        let inner = &mut *guard;
        inner.watchers.clear();
        let deadlines = Deadlines::new(inner.state.sessions(), Instant::now());
        inner.leading = Some(Leading { term, deadlines, log: EventLog::default() });
        term
    }

    /// Stops leading: every stream ends, no session is renewed or expired.
    pub fn stop_leading(&self) {
        let mut inner = self.lock();
        inner.leading = None;
        inner.watchers.clear();
    }

    /// Under which leadership this member serves, if it does.
    pub fn serving(&self) -> Option<Term> {
        self.lock().leading.as_ref().map(|leading| leading.term)
    }

    /// Renews sessions after a quorum has confirmed this member later than each arrival. Tells, one by one,
    /// whether it worked; `None` if this member no longer serves under that leadership. Where there is no session
    /// to renew, the confirmation itself is all that was asked for.
    pub fn renew(
        &self,
        term: Term,
        arrivals: impl Iterator<Item = (Option<SessionId>, Instant)>,
    ) -> Option<Vec<bool>> {
        let mut inner = self.lock();
        let leading = inner.leading(term)?;
        let renew = |(session, arrival): (Option<SessionId>, Instant)| {
            session.is_none_or(|session| leading.deadlines.renew(session, arrival))
        };
        Some(arrivals.map(renew).collect())
    }

    /// Marks the sessions whose time has passed, and says when the next one is due.
    pub fn mark_due(&self, term: Term) -> (Vec<SessionId>, Option<Instant>) {
        let mut inner = self.lock();
        let Some(leading) = inner.leading(term) else { return (Vec::new(), None) };
        (leading.deadlines.mark_due(Instant::now()), leading.deadlines.next())
    }

    /// Waits until the earliest deadline may have changed.
    pub async fn deadlines_changed(&self) {
        self.changed.notified().await;
    }

    /// Watches a session: first its state, in which there may be a part of what has changed since the watch began, then what
    /// changes. The stream ends with the session, with this node's leadership, or when it lags. `None` if this node does not serve
    /// as leader.
    pub fn watch_session(&self, session: SessionId) -> Option<impl Stream<Item = SessionEvent> + use<>> {
        let mut inner = self.lock();
        inner.leading.as_ref()?;
        // Nothing will ever happen to one that is gone, and ids are easy to make up: nothing is kept of it.
        let is_there = inner.state.nonce(session).is_some();
        let events = if is_there { inner.watchers.watch_session(session) } else { mpsc::channel(1).1 };
        let (replica, at) = (self.clone(), inner.at());
        let first = stream::once(async move { replica.session(session, at).await });
        let events = stream::unfold(events, |mut events| async {
            let event = events.recv().await?;
            Some((event, events))
        });
        Some(first.chain(events))
    }

    /// What a session has, as of the entry at `at` or later.
    async fn session(&self, session: SessionId, at: u64) -> SessionEvent {
        // A few at a time: there may be a hundred thousand. What changes meanwhile is among the events as well.
        let mut candidacies = Vec::new();
        let mut next = Some(0);
        while let Some(from) = next {
            next = self.lock().state.candidacies(session, from, &mut candidacies);
            if next.is_some() {
                tokio::task::yield_now().await;
            }
        }
        // What is left of one that has ended meanwhile says nothing about the rest.
        let is_there = self.nonce(session).is_some();
        if is_there { SessionEvent::State { at, candidacies } } else { SessionEvent::Gone }
    }

    /// Watches an election. `None` if this node does not serve as leader.
    pub fn watch_election(&self, election: &str) -> Option<watch::Receiver<View>> {
        let mut guard = self.lock();
        let inner = &mut *guard;
        inner.leading.as_ref()?;
        let view = View { at: inner.at(), leader: inner.state.leader(election) };
        Some(inner.watchers.watch_election(election, view))
    }

    /// How much there is of everything.
    pub fn totals(&self) -> Totals {
        self.lock().state.totals()
    }

    /// A copy of the state, as of the last entry applied.
    pub fn state(&self) -> State {
        self.lock().state.clone()
    }

    /// Whether ended sessions have candidacies left: see [`State::has_leftovers`].
    pub fn has_leftovers(&self) -> bool {
        self.lock().state.has_leftovers()
    }

    /// The position of a log entry: see [`State::position`].
    pub fn position(&self, index: u64) -> u64 {
        self.lock().state.position(index)
    }

    /// See [`State::epoch`].
    pub fn epoch(&self) -> u64 {
        self.lock().state.epoch()
    }

    /// An election as this copy knows it. True only after leadership was confirmed.
    pub fn view(&self, election: &str) -> View {
        let inner = self.lock();
        View { at: inner.at(), leader: inner.state.leader(election) }
    }

    /// The members, as far as this copy knows, and their changes.
    pub fn members(&self) -> watch::Receiver<Vec<Member>> {
        self.members.subscribe()
    }

    /// The state of a member's id; `None` if it was never used.
    pub fn member_state(&self, id: NodeId) -> Option<MemberState> {
        self.lock().state.members().state(id)
    }

    /// The data directory that a member's id belongs to, if this copy knows.
    pub fn incarnation(&self, id: NodeId) -> Option<Incarnation> {
        self.lock().state.members().incarnation(id)
    }

    /// An id that was never used, and all that were.
    pub fn used_ids(&self) -> (NodeId, Vec<NodeId>) {
        let inner = self.lock();
        (inner.state.members().free(), inner.state.members().used().collect())
    }

    /// Elections by name, those after `after`, and no more than `most` of them.
    pub fn summaries(&self, after: &str, most: usize) -> Vec<ElectionSummary> {
        self.lock().state.summaries(after, most)
    }

    /// How many observers this node serves.
    pub fn observers(&self) -> u64 {
        self.lock().watchers.observers() as u64
    }

    /// What opened a session that this copy knows.
    pub fn nonce(&self, session: SessionId) -> Option<u128> {
        self.lock().state.nonce(session)
    }

    /// The next candidates of an election after this position, with their values: as many as one answer may hold.
    pub fn candidates(&self, election: &str, after: u64) -> Vec<QueueEntry> {
        self.lock().state.candidates(election, after)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;
    use std::time::Duration;

    use super::*;

    /// A node's status read the members and, with them in hand, the ids that were used; a change of the members at
    /// that moment stopped the node for good.
    #[test]
    fn who_reads_the_members_may_read_the_state_while_they_change() {
        let replica = Replica::default();
        let members = replica.members();
        let read = members.borrow();
        let changing = replica.clone();
        std::thread::spawn(move || changing.set_members(1, Vec::new()));
        // Until the change is there, or is stuck.
        std::thread::sleep(Duration::from_millis(100));
        let (told, answer) = channel();
        let reading = replica.clone();
        std::thread::spawn(move || told.send(reading.used_ids()));
        assert!(
            answer.recv_timeout(Duration::from_secs(10)).is_ok(),
            "the state is locked while somebody reads"
        );
        drop(read);
    }
}
