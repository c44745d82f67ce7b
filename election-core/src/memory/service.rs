//! [`Service`]: the in-memory coordination service, with inspection and fault injection.

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::state::State;
use crate::candidate::ElectionName;
use crate::checkpoint::Checkpoint;
use crate::clock::{BootClock, Clock, Instant};
use crate::error::Result;
use crate::fencing::FencingToken;
use crate::session::timing::{Timing, TimingExt};
use crate::util::mutex::Mutex;

/// An in-memory coordination service. Clones share the same state.
///
/// Its methods access the state directly, so they also work while the service is stopped or its clients are cut off.
#[derive(Debug, Clone)]
pub struct Service {
    pub(super) inner: Arc<Inner>,
}

/// A builder for a [`Service`]. Created by [`Service::builder`].
#[derive(Debug, Clone)]
pub struct Builder {
    timing: Timing,
    clock: Arc<dyn Clock>,
}

impl Builder {
    /// Sets the session TTL, from which the other timings are derived. The default is one second.
    #[must_use]
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.timing = Timing::for_ttl(ttl);
        self
    }

    /// Sets the clock of the service and its coordinators. The default is [`BootClock`]; use
    /// [`TokioClock`](crate::clock::TokioClock) for tests in paused time.
    #[must_use]
    pub fn clock(mut self, clock: impl Clock + 'static) -> Self {
        self.clock = Arc::new(clock);
        self
    }

    /// Builds the service.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if the TTL is out of range. The message names the limit.
    pub fn build(self) -> Result<Service> {
        self.timing.validate(0)?;
        Ok(Service::with(self))
    }
}

/// Creates a builder with a TTL of one second and [`BootClock`].
impl Default for Builder {
    fn default() -> Self {
        Self { timing: Timing::for_ttl(Duration::from_secs(1)), clock: Arc::new(BootClock) }
    }
}

impl Default for Service {
    fn default() -> Self {
        Self::with(Builder::default())
    }
}

impl Service {
    /// Returns a builder, to set the TTL or the clock.
    #[must_use]
    pub fn builder() -> Builder {
        Builder::default()
    }

    fn with(Builder { timing, clock }: Builder) -> Self {
        let inner = Inner {
            timing,
            clock,
            state: Mutex::new(State::new(timing.ttl)),
            running: watch::Sender::new(true),
            reaper: Mutex::new(None),
        };
        Self { inner: Arc::new(inner) }
    }

    /// Returns the timing of this service's sessions.
    #[must_use]
    pub fn timing(&self) -> Timing {
        self.inner.timing
    }

    /// Returns the clock of the service and its coordinators.
    #[must_use]
    pub fn clock(&self) -> Arc<dyn Clock> {
        self.inner.clock.clone()
    }

    /// Stops the service: it rejects all requests, and expires no session, until [`start`](Self::start).
    pub fn stop(&self) {
        // Under the state's lock, so that no request is being served when this returns.
        let _state = self.inner.state.lock();
        self.inner.running.send_replace(false);
    }

    /// Restarts a stopped service. Every session gets a full TTL, as on the real services.
    pub fn start(&self) {
        let mut state = self.inner.state.lock();
        if !*self.inner.running.borrow() {
            state.extend_all(self.inner.clock.now());
            self.inner.running.send_replace(true);
        }
    }

    /// Deletes a candidate's record, as an administrator could. Returns `false` if there is none.
    pub fn delete_record(&self, election: &ElectionName, token: FencingToken) -> bool {
        self.inner.with_state(|state| state.remove(election, token))
    }

    /// Replaces a checkpoint with an `earlier` one that [may be stale](Checkpoint::may_be_stale), as a failover that loses
    /// commits could. Its [`epoch_age`](Checkpoint::epoch_age) counts from this call.
    pub fn roll_back_checkpoint(&self, election: &ElectionName, earlier: Checkpoint) {
        self.inner.with_state(|state| state.roll_back_checkpoint(election, earlier, self.inner.clock.now()));
    }

    /// Removes an election with all its records.
    pub fn remove_election(&self, election: &ElectionName) {
        self.inner.with_state(|state| state.remove_election(election));
    }

    /// Returns the number of records in an election.
    #[must_use]
    pub fn records(&self, election: &ElectionName) -> usize {
        self.inner.with_state(|state| state.records(election))
    }

    /// Returns the tokens of an election's records in queue order. The first is the leader's.
    #[must_use]
    pub fn tokens(&self, election: &ElectionName) -> Vec<FencingToken> {
        self.inner.with_state(|state| state.tokens(election))
    }

    /// Returns the number of watches on all elections. The observers of one election in one process share a watch.
    #[must_use]
    pub fn observers(&self) -> usize {
        self.inner.with_state(|state| state.subscriptions())
    }

    /// Returns the number of open sessions.
    #[must_use]
    pub fn sessions(&self) -> usize {
        self.inner.with_state(|state| state.sessions())
    }
}

/// The state shared by the clones of a [`Service`] and the connections to it.
pub(super) struct Inner {
    timing: Timing,
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
    running: watch::Sender<bool>,
    /// Expires sessions on time when no request arrives.
    reaper: Mutex<Option<JoinHandle<()>>>,
}

impl Inner {
    pub(super) fn timing(&self) -> &Timing {
        &self.timing
    }

    pub(super) fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    pub(super) fn running(&self) -> watch::Receiver<bool> {
        self.running.subscribe()
    }

    /// Serves a request, or returns `None` if the service is stopped. Overdue sessions are expired first, so that a
    /// late timer cannot extend a session's lifetime.
    pub(super) fn serve<T>(&self, request: impl FnOnce(&mut State, Instant) -> T) -> Option<T> {
        let mut state = self.state.lock();
        if !*self.running.borrow() {
            return None;
        }
        let now = self.clock.now();
        state.expire(now);
        Some(request(&mut state, now))
    }

    /// Accesses the state directly, even while the service is stopped.
    pub(super) fn with_state<T>(&self, access: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        if *self.running.borrow() {
            state.expire(self.clock.now());
        }
        access(&mut state)
    }

    /// Starts the task that expires sessions, unless it is running. An earlier task may have ended because
    /// its runtime shut down.
    pub(super) fn start_reaper(self: &Arc<Self>) {
        let mut reaper = self.reaper.lock();
        if reaper.as_ref().is_none_or(JoinHandle::is_finished) {
            *reaper = Some(tokio::spawn(reap(Arc::downgrade(self))));
        }
    }
}

impl fmt::Debug for Inner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inner").field("running", &*self.running.borrow()).finish_non_exhaustive()
    }
}

/// Expires sessions on time, until the service is dropped.
async fn reap(service: Weak<Inner>) {
    loop {
        let Some(inner) = service.upgrade() else { return };
        let next = inner.with_state(|state| state.next_expiry());
        // A session opened during this sleep lasts a full TTL, so it cannot expire before the sleep ends.
        let ttl = inner.timing.ttl;
        let rest = next.map_or(ttl, |next| next.saturating_duration_since(inner.clock.now()).min(ttl));
        drop(inner);
        // Sleep for at least one timer tick. A stopped service keeps its overdue sessions, so the loop would
        // otherwise spin.
        tokio::time::sleep(rest.max(Duration::from_millis(1))).await;
    }
}
