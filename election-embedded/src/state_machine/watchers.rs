//! [`Watchers`] of sessions, elections and queues. Only the group leader has watchers.

use std::collections::HashMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, watch};

use super::command::{CandidacyId, Effect, SessionId};
use super::queries::{CandidacyState, LeaderRecord};
use super::state::State;

/// How many events a session's watcher may lag behind before its stream is ended. The client then reopens the
/// stream and reads the whole state, which is cheaper than an unbounded queue.
const BACKLOG: usize = 4096;

/// The limit of events in all watchers' backlogs together. Above this limit, each backlog may hold only
/// [`MIN_BACKLOG`] events. The limit is high enough to hold one `Granted` event for every candidacy in the
/// group.
const MAX_WAITING_EVENTS: usize = 256 * 1024;

/// The number of events that every watcher may queue, even when all backlogs together exceed
/// [`MAX_WAITING_EVENTS`]. Without this minimum, one client that stops reading could use up that limit, and
/// other clients' watchers would be evicted. A channel allocates this many slots anyway.
const MIN_BACKLOG: usize = 32;

/// Requests to yield (step down or requeue) are larger than other events, so they are queued only while all
/// backlogs together hold fewer than this many events. That bounds their memory to about 10 MB.
const MAX_WAITING_REQUESTS: usize = 32 * 1024;

/// An event in a watcher's backlog.
#[derive(Debug)]
pub(super) struct Waiting {
    pub(super) event: SessionEvent,
    /// A clone of [`Watchers::waiting`], whose reference count tracks the number of queued events.
    _counted: Arc<()>,
}

/// One item of a session's watch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionEvent {
    /// The first item: every candidacy of the session.
    State {
        /// The log position (epoch and index) up to which the list is current. It may include some later changes.
        at: u64,
        /// The candidacies that are in a queue.
        candidacies: Vec<CandidacyState>,
    },
    /// A candidacy has become the leader.
    Granted {
        /// The candidacy's number within the session.
        number: u64,
        /// The new leader's fencing token.
        token: u64,
    },
    /// An administrator has removed a candidacy.
    Deposed {
        /// The candidacy's number within the session.
        number: u64,
    },
    /// The session has ended. This is the last item.
    Gone,
    /// Another client asks a candidacy to yield (step down or requeue). The request is not written to the
    /// log.
    Request {
        /// The number of the candidacy within the session.
        number: u64,
        /// The encoded request, which the group does not interpret.
        request: String,
    },
}

impl SessionEvent {
    /// Returns the log position that the event carries, if any. A token is the position of the entry that
    /// granted the leadership.
    pub(crate) fn at(&self) -> Option<u64> {
        match self {
            Self::State { at, .. } | Self::Granted { token: at, .. } => Some(*at),
            Self::Deposed { .. } | Self::Gone | Self::Request { .. } => None,
        }
    }
}

/// The state of an election.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    /// The log position (epoch and index) of the last entry that had been applied when this view was taken.
    pub at: u64,
    /// The election's leader, if there is one.
    pub leader: Option<LeaderRecord>,
}

/// The watchers of sessions, of elections' leaders and of their queues.
#[derive(Debug, Default)]
pub(super) struct Watchers {
    sessions: HashMap<SessionId, Vec<mpsc::Sender<Waiting>>>,
    /// Counts the events in all backlogs, including the backlogs of evicted watchers. Each event holds a
    /// clone, so the reference count is the number of events plus one.
    waiting: Arc<()>,
    elections: Channels<View>,
    queues: Channels<()>,
}

/// A `watch` channel for each watched election. It keeps only the latest state, so a slow observer costs no memory.
#[derive(Debug)]
struct Channels<T> {
    senders: HashMap<String, watch::Sender<T>>,
    /// The size of `senders` at which unwatched entries are next swept.
    sweep_at: usize,
}

/// The lower bound of [`Channels::sweep_at`].
const MIN_SWEEP_SIZE: usize = 64;

impl<T> Default for Channels<T> {
    fn default() -> Self {
        Self { senders: HashMap::new(), sweep_at: 0 }
    }
}

impl<T> Channels<T> {
    fn subscribe(&mut self, election: &str, current: T) -> watch::Receiver<T> {
        if let Some(sender) = self.senders.get(election) {
            // Store the newer log position for the new subscriber. Do not wake the existing subscribers,
            // because they have already been notified of this state.
            sender.send_if_modified(|known| {
                *known = current;
                false
            });
            return sender.subscribe();
        }
        // `announce` removes unwatched entries only when their election changes. Sweep the rest whenever the map has
        // doubled, which is amortised O(1).
        if self.senders.len() >= self.sweep_at {
            self.senders.retain(|_, sender| sender.receiver_count() > 0);
            self.sweep_at = MIN_SWEEP_SIZE.max(self.senders.len() * 2);
        }
        let (sender, receiver) = watch::channel(current);
        self.senders.insert(election.to_owned(), sender);
        receiver
    }

    fn announce(&mut self, election: &str, current: impl FnOnce() -> T) {
        let Some(sender) = self.senders.get(election) else { return };
        if sender.receiver_count() == 0 {
            self.senders.remove(election);
        } else {
            sender.send_replace(current());
        }
    }
}

impl Watchers {
    /// Watches a session's future events.
    pub(super) fn watch_session(&mut self, session: SessionId) -> mpsc::Receiver<Waiting> {
        let (events, receiver) = mpsc::channel(BACKLOG);
        let watchers = self.sessions.entry(session).or_default();
        // Keep at most two watchers per session, the new one included. Each event is sent to all of them under the
        // state's lock, so a client must not be able to pile them up.
        watchers.retain(|watcher| !watcher.is_closed());
        if watchers.len() > 1 {
            watchers.remove(0);
        }
        watchers.push(events);
        receiver
    }

    /// Watches an election whose current state is `view`.
    pub(super) fn watch_election(&mut self, election: &str, view: View) -> watch::Receiver<View> {
        self.elections.subscribe(election, view)
    }

    pub(super) fn watch_queue(&mut self, election: &str) -> watch::Receiver<()> {
        self.queues.subscribe(election, ())
    }

    /// Forwards a request to yield (step down or requeue) to the watchers of the candidacy's session.
    ///
    /// The request is dropped if the watcher lags, so that other clients' requests cannot fill the backlog
    /// and leave no room for a `Granted` event. If all backlogs together hold more than
    /// [`MAX_WAITING_REQUESTS`] events, only a watcher with an empty backlog receives the request. So a client
    /// that stops reading cannot exhaust the memory, and other clients still receive their requests.
    pub(super) fn deliver(&self, to: CandidacyId, request: String) {
        let event = SessionEvent::Request { number: to.number, request };
        for watcher in self.sessions.get(&to.session).into_iter().flatten() {
            let has_room = Arc::strong_count(&self.waiting) <= MAX_WAITING_REQUESTS;
            let backlog = BACKLOG - watcher.capacity();
            if backlog == 0 || (has_room && backlog < BACKLOG / 2) {
                watcher.try_send(Waiting { event: event.clone(), _counted: self.waiting.clone() }).ok();
            }
        }
    }

    /// Notifies the watchers of the effects of the entry at log position `at`.
    pub(super) fn publish(&mut self, at: u64, effects: &[Effect], state: &State) {
        for effect in effects {
            match effect {
                Effect::SessionOpened { .. } => {}
                Effect::SessionGone { session } => {
                    self.send(*session, &SessionEvent::Gone);
                    self.sessions.remove(session);
                }
                Effect::Granted { candidacy: CandidacyId { session, number }, token } => {
                    self.send(*session, &SessionEvent::Granted { number: *number, token: *token });
                }
                Effect::Deposed { candidacy: CandidacyId { session, number } } => {
                    self.send(*session, &SessionEvent::Deposed { number: *number });
                }
                Effect::LeaderChanged { election } | Effect::ValueChanged { election } => {
                    self.elections.announce(election, || View { at, leader: state.leader(election) });
                    self.queues.announce(election, || ());
                }
                Effect::QueueChanged { election } => self.queues.announce(election, || ()),
            }
        }
    }

    /// Sends an event to a session's watchers, and evicts those that have no room for it.
    fn send(&mut self, session: SessionId, event: &SessionEvent) {
        if let Some(watchers) = self.sessions.get_mut(&session) {
            watchers.retain(|watcher| {
                let has_room = Arc::strong_count(&self.waiting) <= MAX_WAITING_EVENTS;
                let backlog = BACKLOG - watcher.capacity();
                let waiting = Waiting { event: event.clone(), _counted: self.waiting.clone() };
                (has_room || backlog < MIN_BACKLOG) && watcher.try_send(waiting).is_ok()
            });
        }
    }

    /// Returns the number of election watchers.
    pub(super) fn observers(&self) -> usize {
        self.elections.senders.values().map(watch::Sender::receiver_count).sum()
    }

    /// Ends all streams, because this node is no longer the group leader and its state may be stale.
    pub(super) fn clear(&mut self) {
        // Keep the event counter, because queued events stay in memory until the client has read them.
        *self = Self { waiting: self.waiting.clone(), ..Self::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unwatched_elections_are_swept() {
        let mut watchers = Watchers::default();
        let view = View { at: 1, leader: None };
        let kept = watchers.watch_election("kept", view.clone());
        for i in 0..10 * MIN_SWEEP_SIZE {
            drop(watchers.watch_election(&format!("e{i}"), view.clone()));
            assert!(watchers.elections.senders.len() <= MIN_SWEEP_SIZE);
        }
        assert!(watchers.elections.senders.contains_key("kept"));
        drop(kept);
    }

    #[test]
    fn a_later_watcher_gets_the_current_position_without_waking_the_others() {
        let mut watchers = Watchers::default();
        let first = watchers.watch_election("e", View { at: 1, leader: None });
        let later = watchers.watch_election("e", View { at: 9, leader: None });
        assert_eq!(later.borrow().at, 9);
        assert!(!first.has_changed().unwrap());
    }

    #[test]
    fn a_flood_of_requests_to_yield_does_not_end_a_watch() {
        let mut watchers = Watchers::default();
        let mut events = watchers.watch_session(7);
        (0..2 * BACKLOG)
            .for_each(|_| watchers.deliver(CandidacyId { session: 7, number: 0 }, "yield".into()));
        watchers.send(7, &SessionEvent::Gone);
        assert_eq!(std::iter::from_fn(|| events.try_recv().ok()).last().unwrap().event, SessionEvent::Gone);
    }

    #[test]
    fn the_requests_to_yield_of_all_sessions_share_one_budget() {
        let mut watchers = Watchers::default();
        let mut burst = |session, requests| {
            let events = watchers.watch_session(session);
            (0..requests)
                .for_each(|number| watchers.deliver(CandidacyId { session, number }, "yield".into()));
            events
        };
        let unread: Vec<_> = (0..16).map(|session| burst(session, 4096)).collect();
        assert_eq!(unread.iter().map(mpsc::Receiver::len).sum::<usize>(), MAX_WAITING_REQUESTS);
        assert_eq!(burst(16, 100).len(), 1);
        drop(unread);
        assert_eq!(burst(17, 100).len(), 100);
    }

    #[test]
    fn the_backlogs_of_live_and_evicted_watchers_share_one_budget() {
        fn burst(watchers: &mut Watchers, session: SessionId, grants: u64) -> mpsc::Receiver<Waiting> {
            let events = watchers.watch_session(session);
            (0..grants)
                .for_each(|number| watchers.send(session, &SessionEvent::Granted { number, token: 1 }));
            events
        }
        let mut watchers = Watchers::default();
        let mut unread: Vec<_> = (0..32).map(|_| burst(&mut watchers, 0, 4096)).collect();
        watchers.clear();
        unread.extend((0..32).map(|session| burst(&mut watchers, session, 4096)));
        let lagging = burst(&mut watchers, 100, 100);
        assert_eq!(lagging.len(), 32);
        assert!(lagging.is_closed(), "a watch that misses a grant must end");
        assert!(!burst(&mut watchers, 101, 32).is_closed());
        drop(unread);
        assert_eq!(burst(&mut watchers, 102, 100).len(), 100);
    }

    #[test]
    fn a_session_has_two_watchers_at_most() {
        let mut watchers = Watchers::default();
        let mut receivers: Vec<_> = (0..10).map(|_| watchers.watch_session(7)).collect();
        watchers.send(7, &SessionEvent::Gone);
        let received = receivers.iter_mut().map(|receiver| receiver.try_recv().is_ok());
        assert!(received.eq((0..10).map(|i| i >= 8)));
    }
}
