//! [`LeaderFeed`]: broadcasts the events of an election's single watch to all its observers in the process.

use std::fmt;
use std::sync::Arc;

use futures::stream::{StreamExt, unfold};
use tokio::sync::watch;

use crate::candidate::ElectionName;
use crate::clock::Instant;
use crate::elector::{LeaderEvent, LeaderEvents};
use crate::error::{Error, ErrorKind, Operation, Result};
use crate::fencing::FencingToken;
use crate::leadership::leader::Leader;
use crate::util::weak_map::{Entry, WeakMap};

/// The elections that are observed through one coordinator.
#[derive(Default)]
pub(crate) struct Observers(WeakMap<ElectionName, SharedWatch>);

impl Observers {
    /// Adds an observer. If the election is not watched yet, also returns the feed for the new watch.
    pub(crate) fn join(&self, election: &ElectionName) -> (Observer, Option<LeaderFeed>) {
        let mut new_feed = None;
        // A watch that has failed is replaced, because a new one may succeed.
        let is_running = |shared: &SharedWatch| !shared.read_requests.is_closed();
        let shared = self.0.get_or_create(election, is_running, |entry| {
            let (feed, shared) = LeaderFeed::new(Some(entry));
            new_feed = Some(feed);
            shared
        });
        (Observer::new(shared), new_feed)
    }
}

/// The watch shared by the observers of one election. Its task ends when the last observer is dropped.
struct SharedWatch {
    /// Counts the observers' requests for a fresh read of the leader. Each new observer increments the count,
    /// because its first event must not come from a read that began before it subscribed.
    read_requests: watch::Sender<u64>,
    state: watch::Receiver<WatchState>,
    /// The watch's place in [`Observers`], unless the feed is standalone.
    _entry: Option<Entry<ElectionName, Self>>,
}

/// The latest state of an election.
#[derive(Clone, Default)]
struct WatchState {
    event: Option<LeaderEvent>,
    /// The number of the latest read request that has been served. An observer with a higher number started
    /// after that read, so it must wait for another linearizable read before it may see `event`.
    fresh_for: u64,
    /// The error that ended the watch.
    ended: Option<Error>,
}

/// The channel through which [`follow`](super::Backend::follow) publishes an election's state to its observers.
pub struct LeaderFeed {
    read_requests: watch::Receiver<u64>,
    state: watch::Sender<WatchState>,
    served: u64,
    highest: Option<FencingToken>,
    down_since: Option<Instant>,
    /// Whether the current call of `follow` has published a state.
    pub(crate) has_published: bool,
    /// Whether any call has.
    has_worked: bool,
    pub(crate) has_failed: bool,
}

/// Identifies the observers that a read serves: those that started before [`LeaderFeed::begin_read`].
#[derive(Debug, Clone, Copy)]
pub struct ReadTicket(u64);

impl LeaderFeed {
    fn new(entry: Option<Entry<ElectionName, SharedWatch>>) -> (Self, Arc<SharedWatch>) {
        let (read_requests, requests) = watch::channel(0);
        let (state, receiver) = watch::channel(WatchState::default());
        let feed = Self {
            read_requests: requests,
            state,
            served: 0,
            highest: None,
            down_since: None,
            has_published: false,
            has_worked: false,
            has_failed: false,
        };
        (feed, Arc::new(SharedWatch { read_requests, state: receiver, _entry: entry }))
    }

    /// Creates a standalone feed, which belongs to no coordinator, and the stream of its only observer.
    pub fn with_observer() -> (Self, LeaderEvents) {
        let (feed, shared) = Self::new(None);
        let events = unfold(Observer::new(shared), |mut observer| async {
            let item = observer.next().await;
            Some((item, observer))
        });
        (feed, events.boxed())
    }

    /// Waits until a new observer needs a linearizable read. Returns immediately if one is already waiting.
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub async fn read_requested(&mut self) {
        let served = self.served;
        let is_requested = self.read_requests.wait_for(|requests| *requests > served).await.is_ok();
        if !is_requested {
            // The last observer is gone, and the task is about to be dropped.
            std::future::pending().await
        }
    }

    /// Returns the ticket for [`publish_read`](Self::publish_read). Call this before sending the read.
    #[must_use]
    pub fn begin_read(&self) -> ReadTicket {
        ReadTicket(*self.read_requests.borrow())
    }

    /// Publishes the result of a linearizable read that was sent after `ticket` was taken.
    ///
    /// # Errors
    /// As [`publish`](Self::publish).
    pub fn publish_read(&mut self, ticket: ReadTicket, leader: Option<Leader>) -> Result<()> {
        self.served = self.served.max(ticket.0);
        self.publish(leader)
    }

    /// Publishes the current leader, or `None` for a vacancy.
    ///
    /// # Errors
    /// Fails if the token is lower than a token published earlier, which means that the service has lost
    /// data. The observation must restart; otherwise observers would ignore every leader until the tokens
    /// catch up.
    pub fn publish(&mut self, leader: Option<Leader>) -> Result<()> {
        if let Some(Leader { token, .. }) = leader {
            if let Some(highest) = self.highest.filter(|highest| token < *highest) {
                return Err(self.fail(Error::new(ErrorKind::Unavailable, Operation::Observe).with_message(format!(
                    "the leader has token {token}, but an earlier leader had {highest}: the service was re-created or restored \
                     from a backup. Restart the observation, and make resources that check fencing tokens accept the lower tokens"
                ))));
            }
            self.highest = Some(token);
        }
        self.down_since = None;
        self.has_published = true;
        self.has_worked = true;
        self.send(leader.map_or(LeaderEvent::Vacant, LeaderEvent::Elected));
        Ok(())
    }

    /// Returns whether a state has been published. After that, a refusal of the service must not
    /// [end](Self::fail) the streams.
    #[must_use]
    pub fn has_worked(&self) -> bool {
        self.has_worked
    }

    /// Reports to all observers that the service is unreachable. Repeated calls keep the first `since` of the outage.
    pub fn disconnected(&mut self, since: Instant) {
        let since = *self.down_since.get_or_insert(since);
        self.served = *self.read_requests.borrow();
        self.send(LeaderEvent::Disconnected { since, last: None });
    }

    /// Marks `error` as ending the observers' streams even though it is retryable. Use this when the current
    /// watch cannot continue but a new watch may succeed, and return the error from
    /// [`follow`](super::Backend::follow).
    pub fn fail(&mut self, error: Error) -> Error {
        self.has_failed = true;
        error
    }

    /// Returns a future that completes when the last observer is gone.
    pub(crate) fn unobserved(&self) -> impl Future<Output = ()> + use<> {
        let mut observers = self.read_requests.clone();
        async move { while observers.changed().await.is_ok() {} }
    }

    /// Ends the observers' streams with `error`.
    pub(crate) fn end(self, error: Error) {
        self.state.send_modify(|state| state.ended = Some(error));
    }

    fn send(&self, event: LeaderEvent) {
        self.state.send_if_modified(|state| {
            let changed = state.fresh_for != self.served || state.event.as_ref() != Some(&event);
            *state = WatchState { event: Some(event), fresh_for: self.served, ended: None };
            changed
        });
    }
}

impl fmt::Debug for LeaderFeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaderFeed").field("event", &self.state.borrow().event).finish_non_exhaustive()
    }
}

/// One stream's view of a [`LeaderFeed`].
pub(crate) struct Observer {
    /// Keeps the task alive.
    _shared: Arc<SharedWatch>,
    state: watch::Receiver<WatchState>,
    ticket: u64,
    filter: EventFilter,
}

impl Observer {
    fn new(shared: Arc<SharedWatch>) -> Self {
        // Increment and send atomically, so that concurrent requests reach the task in order.
        let mut ticket = 0;
        shared.read_requests.send_modify(|requests| {
            *requests += 1;
            ticket = *requests;
        });
        Self { state: shared.state.clone(), _shared: shared, ticket, filter: EventFilter::default() }
    }

    pub(crate) async fn next(&mut self) -> Result<LeaderEvent> {
        loop {
            let WatchState { event, fresh_for, ended } = self.state.borrow_and_update().clone();
            if fresh_for >= self.ticket
                && let Some(event) = event.and_then(|event| self.filter.filter(event))
            {
                return Ok(event);
            }
            if let Some(error) = ended {
                return Err(error);
            }
            if self.state.changed().await.is_err() {
                // The task has panicked, or its runtime is shutting down.
                return Err(Error::new(ErrorKind::Closed, Operation::Observe));
            }
        }
    }
}

/// Enforces the guarantees of one stream: tokens never decrease, and no event is repeated.
#[derive(Debug, Default)]
struct EventFilter {
    last: Option<LeaderEvent>,
    highest: Option<FencingToken>,
    leader: Option<Leader>,
}

impl EventFilter {
    /// Returns the event, unless it is stale or a duplicate.
    fn filter(&mut self, mut event: LeaderEvent) -> Option<LeaderEvent> {
        match &mut event {
            LeaderEvent::Elected(leader) => {
                let late = self.highest.is_some_and(|highest| leader.token < highest);
                if late {
                    return None;
                }
                self.highest = Some(leader.token);
                self.leader = Some(leader.clone());
            }
            LeaderEvent::Vacant => {}
            // Report the last leader that this observer has seen.
            LeaderEvent::Disconnected { last, .. } => last.clone_from(&self.leader),
        }
        let repeated = match (&self.last, &event) {
            // Report an outage once, however many reconnection attempts fail.
            (Some(LeaderEvent::Disconnected { .. }), LeaderEvent::Disconnected { .. }) => true,
            (Some(last), event) => last == event,
            (None, _) => false,
        };
        if repeated {
            return None;
        }
        self.last = Some(event.clone());
        Some(event)
    }
}

#[cfg(test)]
mod tests;
