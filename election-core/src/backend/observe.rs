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
use crate::error::{Error, Kind, Operation, Result};
use crate::event::{Leader, LeaderEvent, LeaderEvents};
use crate::token::FencingToken;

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
    ///   [publish its result](LeaderFeed::publish_read). A new observer needs this because a watch may lag behind a claim
    ///   made before the observation began;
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
    followed: Mutex<HashMap<ElectionName, Weak<Followed>>>,
    runtime: Handle,
}

impl Observers {
    /// Creates an empty registry. Its watches run on the current runtime: see [`runtime`](super::runtime).
    ///
    /// # Panics
    /// If called outside a tokio runtime.
    #[must_use]
    pub fn new() -> Self {
        Self { followed: Mutex::default(), runtime: Handle::current() }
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
        let observer = Observer::new(follow(&coordinator, &election));
        unfold(Some((coordinator, election, observer)), |observation| async {
            let (coordinator, election, mut observer) = observation?;
            match observer.next().await {
                Ok(event) => Some((Ok(event), Some((coordinator, election, observer)))),
                Err(error) => {
                    let error = error.backend(O::BACKEND).during(Operation::Observe).election(&election);
                    Some((Err(error), None))
                }
            }
        })
    };
    stream::once(begin).flatten().boxed()
}

/// Returns the shared watch of an election, and starts it if there is none.
fn follow<O: Observe>(coordinator: &Arc<O>, election: &ElectionName) -> Arc<Followed> {
    let observers = coordinator.observers();
    let mut all = observers.followed.lock().unwrap_or_else(PoisonError::into_inner);
    // A watch that has failed is replaced, because a new one may succeed.
    if let Some(followed) = all.get(election).and_then(Weak::upgrade).filter(|one| !one.questions.is_closed())
    {
        return followed;
    }
    // Prune only before the map grows, to amortise the cost over thousands of elections.
    if all.len() == all.capacity() {
        all.retain(|_, followed| followed.strong_count() > 0);
    }
    let (mut feed, followed) = LeaderFeed::new();
    all.insert(election.clone(), Arc::downgrade(&followed));
    let (coordinator, election, mut observers_left) =
        (coordinator.clone(), election.clone(), feed.questions.clone());
    observers.runtime.spawn(async move {
        let unobserved = async {
            while observers_left.changed().await.is_ok() {}
            #[cfg(zoo)]
            if crate::zoo::planted("raft-observation-left-behind") {
                std::future::pending::<()>().await;
            }
        };
        let error = tokio::select! {
            biased;
            () = coordinator.closed() => Error::new(Kind::Closed, Operation::Observe),
            () = unobserved => return,
            stopped = coordinator.follow(&election, &mut feed) => {
                let Err(error) = stopped;
                error
            }
        };
        feed.seen.send_modify(|seen| seen.ended = Some(error));
    });
    followed
}

/// The watch shared by the observers of one election. Its task ends when the last observer is dropped.
struct Followed {
    /// The number of read requests so far. Each new observer adds one.
    questions: watch::Sender<u64>,
    seen: watch::Receiver<Seen>,
}

/// The latest state of an election.
#[derive(Clone, Default)]
struct Seen {
    event: Option<LeaderEvent>,
    /// `event` is fresh enough for all read requests up to this number.
    answers: u64,
    /// The error that ended the watch.
    ended: Option<Error>,
}

/// The channel through which [`Observe::follow`] publishes an election's state to its observers.
pub struct LeaderFeed {
    questions: watch::Receiver<u64>,
    seen: watch::Sender<Seen>,
    answered: u64,
    highest: Option<FencingToken>,
    down_since: Option<Instant>,
}

/// Identifies the observers that a read serves: those that started before [`LeaderFeed::begin_read`].
#[derive(Debug, Clone, Copy)]
pub struct ReadTicket(u64);

impl LeaderFeed {
    fn new() -> (Self, Arc<Followed>) {
        let (questions, asked) = watch::channel(0);
        let (seen, shown) = watch::channel(Seen::default());
        let feed = Self { questions: asked, seen, answered: 0, highest: None, down_since: None };
        (feed, Arc::new(Followed { questions, seen: shown }))
    }

    /// For backend tests: creates a feed and one observer's stream.
    #[must_use]
    pub fn for_test() -> (Self, LeaderEvents) {
        let (feed, followed) = Self::new();
        let events = unfold(Observer::new(followed), |mut observer| async {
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
        let answered = self.answered;
        let is_asked = self.questions.wait_for(|asked| *asked > answered).await.is_ok();
        if !is_asked {
            // The last observer is gone, and the task is about to be dropped.
            std::future::pending().await
        }
    }

    /// Returns the ticket for [`publish_read`](Self::publish_read). Call this before sending the read.
    #[must_use]
    pub fn begin_read(&self) -> ReadTicket {
        ReadTicket(*self.questions.borrow())
    }

    /// Publishes the result of a linearizable read that was sent after `ticket` was taken.
    ///
    /// # Errors
    /// As [`publish`](Self::publish).
    pub fn publish_read(&mut self, question: ReadTicket, leader: Option<Leader>) -> Result<()> {
        self.answered = self.answered.max(question.0);
        self.publish(leader)
    }

    /// Publishes the current leader, or `None` for a vacancy.
    ///
    /// # Errors
    /// If the token is lower than one published before, which means that the service has lost data. The observation must
    /// restart; otherwise observers would ignore every leader until the tokens catch up.
    pub fn publish(&mut self, leader: Option<Leader>) -> Result<()> {
        if let Some(Leader { token, .. }) = leader {
            if let Some(highest) = self.highest.filter(|highest| token < *highest) {
                return Err(Error::new(Kind::Unavailable, Operation::Observe).message(format!(
                    "a leader has token {token}, after one with token {highest}: the service was set up anew or restored from a \
                     backup. Observe again, and make sure that resources accept the lower tokens"
                )));
            }
            self.highest = Some(token);
        }
        self.down_since = None;
        self.send(leader.map_or(LeaderEvent::Vacant, LeaderEvent::Elected));
        Ok(())
    }

    /// Reports to all observers that the service is unreachable. Repeated calls keep the first `since` of the outage.
    pub fn disconnected(&mut self, since: Instant) {
        let since = *self.down_since.get_or_insert(since);
        self.answered = *self.questions.borrow();
        self.send(LeaderEvent::Disconnected { since, last: None });
    }

    fn send(&self, event: LeaderEvent) {
        self.seen.send_if_modified(|seen| {
            let news = seen.answers != self.answered || seen.event.as_ref() != Some(&event);
            *seen = Seen { event: Some(event), answers: self.answered, ended: None };
            news
        });
    }
}

impl fmt::Debug for LeaderFeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaderFeed").field("shown", &self.seen.borrow().event).finish_non_exhaustive()
    }
}

struct Observer {
    /// Keeps the task alive.
    _followed: Arc<Followed>,
    seen: watch::Receiver<Seen>,
    question: u64,
    filter: EventFilter,
}

impl Observer {
    fn new(followed: Arc<Followed>) -> Self {
        // Increment and send atomically, so that concurrent requests reach the task in order.
        let mut question = 0;
        followed.questions.send_modify(|asked| {
            *asked += 1;
            question = *asked;
        });
        Self { seen: followed.seen.clone(), _followed: followed, question, filter: EventFilter::default() }
    }

    async fn next(&mut self) -> Result<LeaderEvent> {
        loop {
            let Seen { event, answers, ended } = self.seen.borrow_and_update().clone();
            if answers >= self.question
                && let Some(event) = event.and_then(|event| self.filter.filter(event))
            {
                return Ok(event);
            }
            if let Some(error) = ended {
                return Err(error);
            }
            if self.seen.changed().await.is_err() {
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
                #[cfg(zoo)]
                let late = late && !crate::zoo::planted("late-watch-event-applied");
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
mod tests {
    use futures::FutureExt;

    use super::*;

    fn leader(token: u64) -> Leader {
        Leader { id: "c".into(), value: bytes::Bytes::new(), token: FencingToken::new(token) }
    }

    fn elected(token: u64) -> LeaderEvent {
        LeaderEvent::Elected(leader(token))
    }

    #[test]
    fn tokens_never_decrease_and_no_event_repeats() {
        let mut filter = EventFilter::default();
        assert!(filter.filter(LeaderEvent::Vacant).is_some());
        assert!(filter.filter(LeaderEvent::Vacant).is_none());
        assert!(filter.filter(elected(5)).is_some());
        assert!(filter.filter(elected(4)).is_none());
        let gone = |nanos| LeaderEvent::Disconnected { since: Instant::from_nanos(nanos), last: None };
        let shown = filter.filter(gone(1)).unwrap();
        assert_eq!(shown, LeaderEvent::Disconnected { since: Instant::from_nanos(1), last: Some(leader(5)) });
        assert!(filter.filter(gone(2)).is_none());
        assert!(filter.filter(elected(5)).is_some());
    }

    #[tokio::test]
    async fn an_observer_waits_for_a_state_that_was_read_since_it_began() {
        let (mut feed, mut events) = LeaderFeed::for_test();
        feed.publish(Some(leader(1))).unwrap();
        assert!(
            events.next().now_or_never().is_none(),
            "it may be older than a claim before the observation"
        );
        feed.read_requested().await;
        feed.publish_read(feed.begin_read(), Some(leader(2))).unwrap();
        assert_eq!(events.next().await.unwrap().unwrap(), elected(2));
        assert!(feed.read_requested().now_or_never().is_none());
        feed.publish(None).unwrap();
        assert_eq!(events.next().await.unwrap().unwrap(), LeaderEvent::Vacant);
        let error = feed.publish(Some(leader(1))).unwrap_err();
        assert!(error.is_retryable() && error.to_string().contains("restored from a backup"), "{error}");
    }

    #[tokio::test]
    async fn an_observer_that_begins_in_an_outage_is_told() {
        let (mut feed, mut events) = LeaderFeed::for_test();
        feed.disconnected(Instant::from_nanos(7));
        let event = events.next().await.unwrap().unwrap();
        assert_eq!(event, LeaderEvent::Disconnected { since: Instant::from_nanos(7), last: None });
    }
}
