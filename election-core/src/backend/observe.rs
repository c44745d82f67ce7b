//! Observers: one task watches an election on behalf of all its observers in the process.

use std::collections::HashMap;
use std::convert::Infallible;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use futures::stream::{self, StreamExt, unfold};
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::candidate::ElectionName;
use crate::clock::Instant;
use crate::elector::{Leader, LeaderEvent, LeaderEvents};
use crate::error::{Error, Kind, Operation, Result};
use crate::fencing::FencingToken;

/// The backend's part of observing an election. [`observe`] builds the observers' streams on it.
pub trait Observe: Send + Sync + 'static {
    /// The name of the backend, for errors.
    const BACKEND: &'static str;

    /// Returns the coordinator's registry of observed elections.
    fn observers(&self) -> &Observers;

    /// Waits until the coordinator is closed.
    fn closed(&self) -> impl Future<Output = ()> + Send;

    /// Watches an election for all its observers in the process. The future is dropped with the last observer.
    ///
    /// An implementation must:
    ///
    /// - [publish](LeaderFeed::publish) each change that the service reports, in order;
    /// - respond to a [read request](LeaderFeed::read_requested) with a linearizable read, and
    ///   [publish its result](LeaderFeed::publish_read). A new observer needs this because the watch may lag, and not
    ///   yet show a leader that was elected before the observation began;
    /// - report [`disconnected`](LeaderFeed::disconnected) while the service is unreachable, and keep trying.
    ///
    /// # Errors
    /// If watching cannot continue. If the error is retryable, a new observation may succeed.
    fn follow(
        &self,
        election: &ElectionName,
        feed: &mut LeaderFeed,
    ) -> impl Future<Output = Result<Infallible>> + Send;
}

/// The registry of the elections observed through one coordinator.
pub struct Observers {
    watches: Mutex<HashMap<ElectionName, Weak<SharedWatch>>>,
    runtime: Handle,
}

impl Observers {
    /// Creates an empty registry. Its watches run on the current runtime: see [`runtime`](super::runtime).
    ///
    /// # Panics
    /// If called outside a tokio runtime.
    #[must_use]
    pub fn new() -> Self {
        Self { watches: Mutex::default(), runtime: Handle::current() }
    }
}

impl Default for Observers {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for Observers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Observers").finish_non_exhaustive()
    }
}

/// Implements [`Elector::observe`](crate::Elector::observe) for a backend. The stream keeps the coordinator alive.
pub fn observe<O: Observe>(coordinator: Arc<O>, election: ElectionName) -> LeaderEvents {
    let begin = async move {
        let observer = Observer::new(shared_watch(&coordinator, &election));
        unfold(Some((coordinator, election, observer)), |observation| async {
            let (coordinator, election, mut observer) = observation?;
            match observer.next().await {
                Ok(event) => Some((Ok(event), Some((coordinator, election, observer)))),
                Err(error) => {
                    let error =
                        error.with_backend(O::BACKEND).during(Operation::Observe).with_election(&election);
                    Some((Err(error), None))
                }
            }
        })
    };
    stream::once(begin).flatten().boxed()
}

/// Returns the shared watch of an election, and starts it if there is none.
fn shared_watch<O: Observe>(coordinator: &Arc<O>, election: &ElectionName) -> Arc<SharedWatch> {
    let observers = coordinator.observers();
    let mut all = observers.watches.lock().unwrap_or_else(PoisonError::into_inner);
    // A watch that has failed is replaced, because a new one may succeed.
    if let Some(shared) =
        all.get(election).and_then(Weak::upgrade).filter(|one| !one.read_requests.is_closed())
    {
        return shared;
    }
    // Prune only before the map grows, to amortise the cost over thousands of elections.
    if all.len() == all.capacity() {
        all.retain(|_, shared| shared.strong_count() > 0);
    }
    let (mut feed, shared) = LeaderFeed::new();
    all.insert(election.clone(), Arc::downgrade(&shared));
    let (coordinator, election, mut observers_left) =
        (coordinator.clone(), election.clone(), feed.read_requests.clone());
    observers.runtime.spawn(async move {
        let unobserved = async { while observers_left.changed().await.is_ok() {} };
        let error = tokio::select! {
            biased;
            () = coordinator.closed() => Error::new(Kind::Closed, Operation::Observe),
            () = unobserved => return,
            stopped = coordinator.follow(&election, &mut feed) => {
                let Err(error) = stopped;
                error
            }
        };
        feed.state.send_modify(|state| state.ended = Some(error));
    });
    shared
}

/// The watch shared by the observers of one election. Its task ends when the last observer is dropped.
struct SharedWatch {
    /// The number of read requests so far. Each new observer adds one.
    read_requests: watch::Sender<u64>,
    state: watch::Receiver<WatchState>,
}

/// The latest state of an election.
#[derive(Clone, Default)]
struct WatchState {
    event: Option<LeaderEvent>,
    /// `event` may be shown to the observers whose read request has at most this number. Later ones wait for a read.
    fresh_for: u64,
    /// The error that ended the watch.
    ended: Option<Error>,
}

/// The channel through which [`Observe::follow`] publishes an election's state to its observers.
pub struct LeaderFeed {
    read_requests: watch::Receiver<u64>,
    state: watch::Sender<WatchState>,
    served: u64,
    highest: Option<FencingToken>,
    down_since: Option<Instant>,
    has_progressed: bool,
    has_failed: bool,
}

/// Identifies the observers that a read serves: those that started before [`LeaderFeed::begin_read`].
#[derive(Debug, Clone, Copy)]
pub struct ReadTicket(u64);

impl LeaderFeed {
    fn new() -> (Self, Arc<SharedWatch>) {
        let (read_requests, requests) = watch::channel(0);
        let (state, receiver) = watch::channel(WatchState::default());
        let feed = Self {
            read_requests: requests,
            state,
            served: 0,
            highest: None,
            down_since: None,
            has_progressed: false,
            has_failed: false,
        };
        (feed, Arc::new(SharedWatch { read_requests, state: receiver }))
    }

    /// Creates a feed that no coordinator shares, and the stream of its one observer.
    #[must_use]
    pub fn with_observer() -> (Self, LeaderEvents) {
        let (feed, shared) = Self::new();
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
    /// If the token is lower than one published before, which means that the service has lost data. The observation
    /// must restart; otherwise observers would ignore every leader until the tokens catch up.
    pub fn publish(&mut self, leader: Option<Leader>) -> Result<()> {
        if let Some(Leader { token, .. }) = leader {
            if let Some(highest) = self.highest.filter(|highest| token < *highest) {
                return Err(self.fail(Error::new(Kind::Unavailable, Operation::Observe).with_message(format!(
                    "a leader has token {token}, after one with token {highest}: the service was re-created or restored from a \
                     backup. Observe again, and make sure that resources accept the lower tokens"
                ))));
            }
            self.highest = Some(token);
        }
        self.down_since = None;
        self.has_progressed = true;
        self.send(leader.map_or(LeaderEvent::Vacant, LeaderEvent::Elected));
        Ok(())
    }

    /// Reports to all observers that the service is unreachable. Repeated calls keep the first `since` of the outage.
    pub fn disconnected(&mut self, since: Instant) {
        let since = *self.down_since.get_or_insert(since);
        self.served = *self.read_requests.borrow();
        self.send(LeaderEvent::Disconnected { since, last: None });
    }

    /// Makes `error` end the observers' streams although it is retryable: this watch cannot go on, but a new one may
    /// succeed. Return it from [`follow`](super::Backend::follow).
    pub fn fail(&mut self, error: Error) -> Error {
        self.has_failed = true;
        error
    }

    pub(super) fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Returns whether a state was published since the last call.
    pub(super) fn take_progress(&mut self) -> bool {
        std::mem::take(&mut self.has_progressed)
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

struct Observer {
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

    async fn next(&mut self) -> Result<LeaderEvent> {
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
                return Err(Error::new(Kind::Closed, Operation::Observe));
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
            // One outage is one event, however many attempts fail.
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
