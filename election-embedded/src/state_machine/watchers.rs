//! [`Watchers`] of sessions and elections. Only the Raft leader has any.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, watch};

use super::command::{CandidacyId, Effect, SessionId};
use super::queries::{CandidacyState, LeaderRecord};
use super::state::State;

/// How many events a session's watcher may lag behind before its stream is ended. It then connects again and
/// reads the whole state, which costs less than an unbounded queue.
const BACKLOG: usize = 4096;

/// One item of a session's watch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionEvent {
    /// The first item: every candidacy of the session.
    State {
        /// Position up to which it is true at least. Of later entries there may be a part.
        at: u64,
        /// The candidacies that are in a queue.
        candidacies: Vec<CandidacyState>,
    },
    /// A candidacy leads now.
    Granted {
        /// Its number within the session.
        number: u64,
        /// Its token.
        token: u64,
    },
    /// A candidacy was removed behind its owner's back.
    Deposed {
        /// Its number within the session.
        number: u64,
    },
    /// The session is gone. The last item.
    Gone,
}

impl SessionEvent {
    /// The position that it tells.
    pub fn at(&self) -> Option<u64> {
        match self {
            Self::State { at, .. } | Self::Granted { token: at, .. } => Some(*at),
            Self::Deposed { .. } | Self::Gone => None,
        }
    }
}

/// An election.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    /// Position up to which it is true.
    pub at: u64,
    /// The leader, if there is one.
    pub leader: Option<LeaderRecord>,
}

/// The watchers of sessions and of elections.
#[derive(Debug, Default)]
pub(super) struct Watchers {
    sessions: HashMap<SessionId, Vec<mpsc::Sender<SessionEvent>>>,
    /// A `watch` channel keeps the newest state only: what an observer may skip costs no memory.
    elections: HashMap<String, watch::Sender<View>>,
    /// How many elections there may be before those that nobody watches any more are looked for.
    room: usize,
}

/// The least of that number.
const ROOM: usize = 64;

impl Watchers {
    /// Watches a session, from the state as it is now.
    pub(super) fn watch_session(&mut self, session: SessionId) -> mpsc::Receiver<SessionEvent> {
        let (events, receiver) = mpsc::channel(BACKLOG);
        let watchers = self.sessions.entry(session).or_default();
        // A client that connects again and again leaves nothing behind, and one that watches many times at once has the newest
        // two: every grant is told to each of them while all others wait.
        watchers.retain(|watcher| !watcher.is_closed());
        if watchers.len() > 1 {
            watchers.remove(0);
        }
        watchers.push(events);
        receiver
    }

    /// Watches an election, whose present state is `view`.
    pub(super) fn watch_election(&mut self, election: &str, view: View) -> watch::Receiver<View> {
        if let Some(views) = self.elections.get(election) {
            // Wakes nobody: it is what they know, and true up to a later entry.
            views.send_if_modified(|known| {
                *known = view;
                false
            });
            return views.subscribe();
        }
        // An election that never changes tells nobody that its last observer has left. Looked for when their number
        // has doubled, so that it costs each observer little.
        if self.elections.len() >= self.room {
            self.elections.retain(|_, views| views.receiver_count() > 0);
            self.room = ROOM.max(self.elections.len() * 2);
        }
        let (views, receiver) = watch::channel(view);
        self.elections.insert(election.to_owned(), views);
        receiver
    }

    /// Tells the watchers what the entry at `at` changed.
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
                    self.announce(at, election, state);
                }
            }
        }
    }

    fn send(&mut self, session: SessionId, event: &SessionEvent) {
        if let Some(watchers) = self.sessions.get_mut(&session) {
            watchers.retain(|watcher| watcher.try_send(event.clone()).is_ok());
        }
    }

    fn announce(&mut self, at: u64, election: &str, state: &State) {
        let Some(views) = self.elections.get(election) else { return };
        if views.receiver_count() == 0 {
            self.elections.remove(election);
        } else {
            views.send_replace(View { at, leader: state.leader(election) });
        }
    }

    /// How many watch an election at present.
    pub(super) fn observers(&self) -> usize {
        self.elections.values().map(watch::Sender::receiver_count).sum()
    }

    /// Ends every stream: this node no longer leads, so what it knows may be old.
    pub(super) fn clear(&mut self) {
        self.sessions.clear();
        self.elections.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn observers_that_have_gone_leave_nothing_behind() {
        let mut watchers = Watchers::default();
        let view = View { at: 1, leader: None };
        let kept = watchers.watch_election("kept", view.clone());
        for i in 0..10 * ROOM {
            drop(watchers.watch_election(&format!("e{i}"), view.clone()));
            assert!(watchers.elections.len() <= ROOM);
        }
        assert!(watchers.elections.contains_key("kept"));
        drop(kept);
    }

    #[test]
    fn who_watches_what_others_watch_already_is_told_as_of_now() {
        let mut watchers = Watchers::default();
        let first = watchers.watch_election("e", View { at: 1, leader: None });
        let later = watchers.watch_election("e", View { at: 9, leader: None });
        assert_eq!(later.borrow().at, 9);
        assert!(!first.has_changed().unwrap());
    }

    #[test]
    fn a_session_has_two_watchers_at_most() {
        let mut watchers = Watchers::default();
        let mut receivers: Vec<_> = (0..10).map(|_| watchers.watch_session(7)).collect();
        watchers.send(7, &SessionEvent::Gone);
        let told = receivers.iter_mut().map(|receiver| receiver.try_recv().is_ok());
        assert!(told.eq((0..10).map(|i| i >= 8)));
    }
}
