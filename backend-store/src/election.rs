//! [`Election`]: a [`Watcher`]'s cached copy of an election's cell. All changes to the cell go through it.

use std::collections::{BTreeSet, HashMap};
use std::ops::Deref;
use std::sync::{Arc, Weak};
use std::time::Duration;

use election_core::backend::{ErrorExt, Mailbox, Mutex, SessionState, depose, random};
use election_core::{Backoff, ElectionName, Error, ErrorKind, LeadershipHandle, Loss, Result, clock};
use futures::{StreamExt, TryStreamExt, stream};
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until};

use crate::cells::{ELECTION, ElectionCell, Entry, SessionId};
use crate::error::{error, log_failure};
use crate::session::{IN_FLIGHT, Session};
use crate::store::{Change, Version};

/// A session together with the elections that it watches. This is the session type that `election_core` sees.
pub struct Watcher {
    session: Session,
    /// The elections that the session currently uses, by cell key.
    watches: Mutex<HashMap<String, Weak<Watch>>>,
    /// The cells that listings of many elections have read, by key, so that the next listing reads only changed ones.
    pub(crate) listed: Mutex<HashMap<String, (Version, ListedCell)>>,
}

/// An election's cell, or `None` if it is unreadable.
pub(crate) type ListedCell = Option<Arc<ElectionCell>>;

impl Watcher {
    pub(crate) fn new(session: Session) -> Self {
        Self { session, watches: Mutex::default(), listed: Mutex::default() }
    }

    pub(crate) fn election(&self, key: &str) -> Option<Arc<Watch>> {
        self.watches.lock().get(key)?.upgrade()
    }

    pub(crate) fn elections(&self) -> Vec<Arc<Watch>> {
        let mut all = self.watches.lock();
        all.retain(|_, watch| watch.strong_count() > 0);
        all.values().filter_map(Weak::upgrade).collect()
    }

    pub(crate) fn review_elections(&self) {
        self.elections().iter().for_each(|election| election.review());
    }

    /// Returns whether the session that owns a record has ended. Call this only after reading the record.
    pub(crate) async fn has_ended(&self, other: &SessionId) -> Result<bool> {
        let known = if *other == self.id { Some(false) } else { self.timers.lock().has_ended(other) };
        match known {
            Some(has_ended) => Ok(has_ended),
            None => self.look_up(other).await,
        }
    }

    /// Like [`has_ended`](Self::has_ended), but always asks the store.
    pub(crate) async fn look_up(&self, session: &SessionId) -> Result<bool> {
        let alive = self.read_session(session).await?.filter(|(cell, _)| !cell.ended);
        match &alive {
            Some(_) if *session == self.id => {}
            None if *session == self.id => self.state.end(Loss::SessionExpired),
            Some((_, version)) => self.timers.lock().saw(session.clone(), version.clone(), self.now()),
            None => self.saw_end(session),
        }
        Ok(alive.is_none())
    }

    pub(crate) fn saw_end(&self, other: &SessionId) {
        self.timers.lock().end(other, self.now());
        self.review_elections();
    }
}

impl Deref for Watcher {
    type Target = Session;

    fn deref(&self) -> &Session {
        &self.session
    }
}

impl AsRef<Arc<SessionState>> for Watcher {
    fn as_ref(&self) -> &Arc<SessionState> {
        &self.session.state
    }
}

/// A handle to an election. A background task keeps the election's copy up to date until the handle is
/// dropped.
pub(crate) struct Watch {
    election: Arc<Election>,
    task: AbortHandle,
}

impl Watch {
    pub(crate) fn of(session: &Arc<Watcher>, name: &ElectionName) -> Arc<Self> {
        let key = format!("{ELECTION}{name}");
        let mut all = session.watches.lock();
        if let Some(watch) = all.get(&key).and_then(Weak::upgrade) {
            return watch;
        }
        let now = Instant::now();
        let election = Arc::new(Election {
            session: session.clone(),
            key: key.clone(),
            turn: tokio::sync::Mutex::default(),
            copy: watch::Sender::default(),
            outages: watch::Sender::default(),
            failing_since: Mutex::default(),
            announced: Mutex::default(),
            due: Notify::new(),
            candidacies: Mutex::default(),
            burst: Mutex::new(Burst { began: now, last: now, round_trip: Duration::ZERO }),
        });
        let watch =
            Arc::new(Self { task: tokio::spawn(election.clone().maintain()).abort_handle(), election });
        all.insert(key, Arc::downgrade(&watch));
        watch
    }
}

impl Deref for Watch {
    type Target = Election;

    fn deref(&self) -> &Election {
        &self.election
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

pub(crate) struct Election {
    pub(crate) session: Arc<Watcher>,
    pub(crate) key: String,
    /// Serialises the requests for the cell, so that an older response never overwrites a newer copy.
    turn: tokio::sync::Mutex<()>,
    /// The cached cell and its version. The cell is empty until the first read.
    pub(crate) copy: watch::Sender<(Arc<ElectionCell>, Option<Version>)>,
    /// Tells observers the error message whenever the cached cell could not be refreshed.
    pub(crate) outages: watch::Sender<String>,
    /// When attempts to read the cell, or to remove one of this session's records, began to fail.
    failing_since: Mutex<Option<clock::RawInstant>>,
    /// Versions of the cell that polls and change notifications have reported, and that differ from the
    /// copy's.
    announced: Mutex<Vec<Option<Version>>>,
    /// Wakes the background task, [`Election::maintain`].
    due: Notify,
    /// The session's candidacies by their serial numbers, from their join until their removal begins.
    pub(crate) candidacies: Mutex<HashMap<u64, Candidacy>>,
    burst: Mutex<Burst>,
}

pub(crate) struct Candidacy {
    pub(crate) mailbox: Mailbox,
    /// The random id of the last request (to step down or requeue) that was delivered to `mailbox`.
    pub(crate) delivered: Option<u64>,
    pub(crate) leadership: Option<LeadershipHandle>,
}

/// A series of back-to-back writes by this process, with no gap in which another process could write.
struct Burst {
    began: Instant,
    last: Instant,
    round_trip: Duration,
}

/// Tells [`Election::update`] whether to write the cell, and carries the result to return.
pub(crate) enum Edit<T> {
    Write(T),
    /// The change left the cell as it was. Write only if dead records were removed.
    Leave(T),
}

impl Election {
    pub(crate) fn cell(&self) -> Arc<ElectionCell> {
        self.copy.borrow().0.clone()
    }

    /// Reads the cell from the store.
    pub(crate) async fn read(&self) -> Result<Arc<ElectionCell>> {
        let _turn = self.turn.lock().await;
        self.fetch().await?;
        Ok(self.cell())
    }

    /// Reads the cell, and removes the records of sessions that have ended.
    pub(crate) async fn read_live(&self) -> Result<Arc<ElectionCell>> {
        let cell = self.read().await?;
        // The leader may have closed its session since the last poll.
        if let Some(first) = cell.queue.first().filter(|first| first.session != self.session.id) {
            self.session.look_up(&first.session).await?;
        }
        self.remove_dead().await?;
        Ok(self.cell())
    }

    /// Removes known dead records from a copy of the cell, applies `change`, and writes the result with a
    /// swap.
    ///
    /// After a conflict, reads the cell and applies `change` again. The conflict may have been caused by a
    /// duplicate of our own request, so `change` must be idempotent. Only a successful swap confirms an
    /// [`Edit::Write`]: even if the read shows that the change has been applied, the cell is written again.
    pub(crate) async fn update<T>(
        &self,
        mut change: impl FnMut(&mut ElectionCell) -> Result<Edit<T>>,
    ) -> Result<T> {
        let mut turn = self.turn.lock().await;
        let gives_up = Instant::now() + self.session.config().session.timeout;
        let mut backoff = None::<Backoff>;
        loop {
            let (before, expected) = self.copy.borrow().clone();
            let mut cell = ElectionCell::clone(&before);
            cell.queue.retain(|entry| self.is_dead(entry) != Some(true));
            let outcome = match change(&mut cell)? {
                Edit::Leave(outcome) if cell.queue.len() == before.queue.len() => return Ok(outcome),
                Edit::Leave(outcome) | Edit::Write(outcome) => outcome,
            };
            let sent = Instant::now();
            if let Some(version) = self.session.swap(&self.key, expected.as_ref(), cell.encode()).await? {
                self.wrote(sent);
                self.publish(cell, Some(version));
                return Ok(outcome);
            }
            if Instant::now() >= gives_up {
                let why = "the write keeps conflicting with other processes' writes: if hundreds start together, raise `timeout`";
                return Err(error(ErrorKind::Unavailable, why));
            }
            // Retry the first conflict without a delay, because it may only mean that the copy was stale.
            if let Some(backoff) = &mut backoff {
                drop(turn);
                sleep(backoff.next_delay()).await;
                turn = self.turn.lock().await;
            } else {
                let round_trip = sent.elapsed().max(Duration::from_millis(1));
                backoff = Some(Backoff::new(round_trip, self.gap(round_trip) / 2));
            }
            self.fetch().await?;
        }
    }

    /// Pauses after a burst of writes. Otherwise other processes would starve: each needs to complete a read
    /// and a swap with no write in between.
    pub(crate) async fn let_others_write(&self) {
        let Burst { began, last, round_trip } = *self.burst.lock();
        let gap = self.gap(round_trip);
        if last > began + gap * 4 {
            // Occasionally pause for longer, for a process that has a much higher latency to the store.
            let is_long = random().is_multiple_of(16);
            sleep_until(last + if is_long { self.session.config().session.timeout / 4 } else { gap }).await;
            self.burst.lock().began = Instant::now();
        }
    }

    fn gap(&self, round_trip: Duration) -> Duration {
        let timeout = self.session.config().session.timeout;
        (round_trip * 6).clamp(timeout / 40, timeout / 10)
    }

    fn wrote(&self, sent: Instant) {
        *self.failing_since.lock() = None;
        let mut burst = self.burst.lock();
        let began = if sent >= burst.last + self.gap(burst.round_trip) { sent } else { burst.began };
        *burst = Burst { began, last: Instant::now(), round_trip: sent.elapsed() };
    }

    /// Schedules a read if a listing or a change notification shows a version that differs from the copy's.
    /// That version may be older than the copy.
    pub(crate) fn announce(&self, version: Option<&Version>) {
        if self.copy.borrow().1.as_ref() != version {
            self.announced.lock().push(version.cloned());
            self.due.notify_one();
        }
    }

    pub(crate) fn hint(&self, Change { version, write, .. }: Change) {
        if let (Some((replaced, value)), Ok(_turn)) = (write, self.turn.try_lock())
            && self.copy.borrow().1 == Some(replaced)
            && let Ok(cell) = ElectionCell::decode(&self.key, Some(value), &self.session.generation.name)
        {
            return self.publish(cell, version);
        }
        self.announce(version.as_ref());
    }

    /// Wakes the background task if any record belongs to a session that has ended, or whose state is
    /// unknown.
    pub(crate) fn review(&self) {
        if self.cell().queue.iter().any(|entry| self.is_dead(entry) != Some(false)) {
            self.due.notify_one();
        }
    }

    /// Tells the observers that the copy may be out of date.
    pub(crate) fn report_outage(&self, error: &Error) {
        self.outages.send_replace(error.reason());
    }

    /// Logs and records the failure of a request that will be retried indefinitely.
    pub(crate) fn failed(&self, error: &Error) {
        log_failure("cannot read or change an election, retrying", error);
        self.failing_since.lock().get_or_insert(self.session.now());
    }

    /// Returns when requests for this election began to fail, if they are failing and the session has a
    /// record in it.
    pub(crate) fn stuck_since(&self) -> Option<clock::RawInstant> {
        let since = (*self.failing_since.lock())?;
        self.cell().queue.iter().any(|entry| entry.session == self.session.id).then_some(since)
    }

    /// Delivers new requests to step down or requeue to this session's candidacies. Also ends the leadership
    /// of a candidacy whose record is no longer first in the queue.
    pub(crate) fn inform_candidacies(&self) {
        let cell = self.cell();
        let mut deposed = Vec::new();
        for (serial, candidacy) in self.candidacies.lock().iter_mut() {
            let place = cell.place(&self.session.id, *serial);
            deposed.extend(candidacy.leadership.take_if(|_| place != Some(0)));
            if let Some((number, request)) = place.and_then(|place| cell.queue[place].request.as_ref())
                && candidacy.delivered.replace(*number) != Some(*number)
            {
                candidacy.mailbox.deliver(request);
            }
        }
        deposed.iter().for_each(depose);
    }

    async fn maintain(self: Arc<Self>) {
        loop {
            self.due.notified().await;
            if let Err(error) = self.session.run(|| self.catch_up()).await {
                self.failed(&error);
                self.report_outage(&error);
                sleep(self.session.config().poll_interval()).await;
                // Announce a version that no cell can have, to force another read.
                self.announce(Some(&Version::new("")));
            }
        }
    }

    async fn catch_up(&self) -> Result<()> {
        let turn = self.turn.lock().await;
        let version = self.copy.borrow().1.clone();
        self.announced.lock().retain(|announced| *announced != version);
        if !self.announced.lock().is_empty() {
            self.fetch().await?;
        }
        drop(turn);
        self.remove_dead().await
    }

    async fn remove_dead(&self) -> Result<()> {
        let cell = self.cell();
        let suspects = cell.queue.iter().filter(|entry| self.is_dead(entry) != Some(false));
        let sessions: BTreeSet<_> = suspects.map(|entry| entry.session.clone()).collect();
        if sessions.is_empty() {
            return Ok(());
        }
        let look_up = |other| async move { self.session.has_ended(&other).await.map(drop) };
        stream::iter(sessions).map(Ok).try_for_each_concurrent(IN_FLIGHT, look_up).await?;
        self.update(|_| Ok(Edit::Leave(()))).await
    }

    /// Returns whether the record should be removed, or `None` if its session has to be looked up first.
    fn is_dead(&self, entry: &Entry) -> Option<bool> {
        if entry.session != self.session.id {
            return self.session.timers.lock().has_ended(&entry.session);
        }
        // A record of this session is dead if it has no candidacy: either the record is being withdrawn, or a
        // restore from a backup has brought it back. But if this session has ended, do not remove its records
        // here. They must stay for the safety margin, so that a leader's last action finishes before a
        // successor leads.
        Some(!self.candidacies.lock().contains_key(&entry.serial) && self.session.state.valid().is_ok())
    }

    /// Reads the cell from the store into the copy. The caller must hold the `turn` lock.
    async fn fetch(&self) -> Result<()> {
        let announced = self.announced.lock().len();
        let (value, version) =
            self.session.get(&self.key).await?.map(|cell| (cell.value, cell.version)).unzip();
        self.announced.lock().drain(..announced);
        self.publish(ElectionCell::decode(&self.key, value, &self.session.generation.name)?, version);
        Ok(())
    }

    /// Replaces the copy, and informs the session's candidacies. The caller must hold the `turn` lock.
    fn publish(&self, cell: ElectionCell, version: Option<Version>) {
        if cell.last_token < self.cell().last_token {
            tracing::error!(
                cell = self.key,
                "an election was deleted or restored from a backup, so its checkpoint may be lost and there may have been \
                 two leaders: make sure that nothing, such as a lifecycle rule, deletes the election's keys"
            );
        }
        // Clear the failure state, unless one of our records still awaits removal: a successful read alone
        // does not show that the removal can succeed.
        if !cell
            .queue
            .iter()
            .any(|entry| entry.session == self.session.id && self.is_dead(entry) == Some(true))
        {
            *self.failing_since.lock() = None;
        }
        self.session.process.saw_token(cell.last_token);
        self.copy.send_replace((Arc::new(cell), version));
        self.inform_candidacies();
        self.review();
    }
}
