//! [`Session`]: the session's cell and its renewals, and the requests that are sent in its [`Generation`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use election_core::backend::{Mutex, RequestLimiter, Retry, SessionState, log_due};
use election_core::clock::{Clock, Instant, unix_micros};
use election_core::{ErrorKind, Loss, Operation, Result};
use futures::future::join_all;
use tokio::sync::{Notify, OnceCell, SetOnce};
use tokio::time::sleep;

use crate::cells::{SessionCell, SessionId, decode, encode};
use crate::config::{Config, validate_max_ttl};
use crate::connection::{Connection, Link};
use crate::error::error;
use crate::store::{Cell, Version};
use crate::timers::Timers;

/// How many requests of one kind are in flight. A renewal may wait behind them in the store's client.
pub(crate) const IN_FLIGHT: usize = 16;

/// What the sessions of one coordinator share.
pub(crate) struct Process {
    pub(crate) connection: Connection,
    pub(crate) limiter: RequestLimiter,
    clock: Arc<dyn Clock>,
    highest_token: AtomicU64,
}

impl Process {
    pub(crate) fn new(config: Config, clock: Arc<dyn Clock>) -> Result<Self> {
        Ok(Self {
            connection: Connection::new(config)?,
            limiter: RequestLimiter::new(IN_FLIGHT),
            clock,
            highest_token: 0.into(),
        })
    }

    pub(crate) fn saw_token(&self, token: u64) {
        self.highest_token.fetch_max(token, Ordering::SeqCst);
    }

    /// Returns a token above all that this process has seen. The clock makes it rise after the store has forgotten.
    pub(crate) fn next_token(&self) -> u64 {
        let now = unix_micros();
        let token = now.max(self.highest_token.load(Ordering::SeqCst).saturating_add(1));
        let ahead_s = (token - now) / 1_000_000;
        if ahead_s >= 10 && log_due("tokens ahead of the clock") {
            tracing::warn!(
                ahead_s,
                "tokens are ahead of this host's clock, and may fall if the store loses data: check all hosts' clocks"
            );
        }
        token
    }
}

/// A session, and the timers that it keeps for the sessions of other processes.
pub struct Session {
    pub(crate) id: SessionId,
    pub(crate) state: Arc<SessionState>,
    pub(crate) process: Arc<Process>,
    pub(crate) generation: Generation,
    pub(crate) is_first: bool,
    pub(crate) serials: AtomicU64,
    pub(crate) timers: Mutex<Timers>,
    /// Notified after each poll, and when stored timers have been read.
    pub(crate) timers_changed: Notify,
    /// When the last listing arrived.
    pub(crate) polled: Mutex<Instant>,
    /// The version and the counter of the last confirmed write of its cell.
    confirmed: Mutex<(Option<Version>, u64)>,
}

impl Session {
    /// Creates a session, and returns it with the first version of its cell.
    pub(crate) async fn create(process: Arc<Process>) -> Result<(Self, Version)> {
        let config = &process.connection.config;
        let generation = process.connection.link().await?.generation.clone();
        if generation.is_some() {
            validate_max_ttl(config.session.ttl, config.max_ttl)?;
        }
        let now = process.clock.now();
        let session = Self {
            id: SessionId::new(config.session.ttl),
            state: SessionState::new(process.clock.clone(), config.timing(), now),
            generation: Generation::new(generation),
            is_first: !process.connection.has_worked.load(Ordering::SeqCst),
            serials: 0.into(),
            timers: Mutex::new(Timers::new(config.session.drift)),
            timers_changed: Notify::new(),
            polled: Mutex::new(now),
            confirmed: Mutex::default(),
            process,
        };
        // Not until the deadline, whose error would hide the store's.
        let options = &session.config().session;
        let created = Retry::within(options.timeout.min(options.ttl / 2)).run(|| session.write()).await?;
        Ok((session, created))
    }

    /// Refuses a store that ignores conditions, or will not delete. Returns the new version of the session's cell.
    pub(crate) async fn probe(&self, stale: Version) -> Result<Version> {
        self.race().await?;
        self.race().await?;
        let version = self.retry().run(|| self.write()).await?;
        let key = self.id.key();
        for (expected, what) in [(Some(&stale), "an earlier version"), (None, "no cell")] {
            let swap = || self.swap(&key, expected, encode(&SessionCell { renewals: 0, ended: true }));
            if self.retry().run(swap).await?.is_some() {
                // After a pause of this process, another may have deleted the cell.
                self.state.valid().map_err(|loss| loss.during(Operation::Connect))?;
                let why = format!(
                    "the store has overwritten a cell although the write expected {what}, so every candidate could \
                     lead: use a store, or a version of it, that has conditional writes"
                );
                return Err(error(ErrorKind::InvalidConfig, why));
            }
        }
        self.process.connection.delete("probe").await?;
        Ok(version)
    }

    /// Sends several swaps from one version at once. Some stores compare and write in two steps (seaweedfs#8800).
    async fn race(&self) -> Result<()> {
        let (expected, renewals) = self.confirmed.lock().clone();
        let (key, cell) = (self.id.key(), SessionCell { renewals, ended: false });
        let answers = join_all((0..4).map(|_| self.swap(&key, expected.as_ref(), encode(&cell)))).await;
        let mut winners: Vec<_> = answers.into_iter().flatten().flatten().collect();
        if winners.len() > 1 && self.state.valid().is_ok() {
            let why = "the store has accepted two writes from one version, so two candidates could lead: use a store, \
                       or a version of it, whose conditional writes are atomic";
            return Err(error(ErrorKind::InvalidConfig, why));
        }
        self.confirmed.lock().0 = winners.pop().or(expected);
        Ok(())
    }

    /// Renews the session, unless its polls have failed or an election has been stuck for too long.
    pub(crate) async fn renew(&self, stuck_since: Option<Instant>) -> Result<()> {
        let options = &self.config().session;
        // A process that can only renew neither takes its turn nor leaves, and would block its queues.
        let polled = *self.polled.lock();
        if self.now() > stuck_since.unwrap_or(polled).min(polled) + options.ttl + options.timeout {
            let why = "the session is not renewed while its other requests fail: the log says why they do";
            return Err(error(ErrorKind::Unavailable, why));
        }
        self.write().await.map(drop)
    }

    /// Writes the session's cell, and moves the deadline.
    pub(crate) async fn write(&self) -> Result<Version> {
        let key = self.id.key();
        let (mut expected, renewals) = self.confirmed.lock().clone();
        let is_starting = !self.process.connection.has_worked.load(Ordering::SeqCst);
        // Conflicts at startup after which the cell was unchanged. A lost race would have changed it.
        let mut rejections = 0;
        // A conflict may be with an earlier attempt of ours. That proves nothing, since it is unknown when it was sent.
        for _ in 0..3 {
            if rejections > 0 {
                // S3 also reports a conflict while an earlier write is in progress, so let that write finish.
                sleep(self.config().session.timeout.min(self.config().session.ttl) / 16).await;
            }
            self.state.valid().map_err(|loss| loss.during(Operation::Renew))?;
            let sent = self.now();
            let value = encode(&SessionCell { renewals: renewals + 1, ended: false });
            if let Some(version) = self.swap(&key, expected.as_ref(), value).await? {
                *self.confirmed.lock() = (Some(version.clone()), renewals + 1);
                self.state.prove(sent).map_err(|loss| loss.during(Operation::Renew))?;
                return Ok(version);
            }
            match self.read_session(&self.id).await? {
                found if is_starting && found.as_ref().map(|(_, version)| version) == expected.as_ref() => {
                    rejections += 1;
                }
                Some((found, _)) if !found.ended && found.renewals < renewals => {
                    tracing::error!(
                        "the store has lost a confirmed write, so there may have been two leaders"
                    );
                    self.state.end(Loss::SessionExpired);
                }
                Some((found, version)) if !found.ended => expected = Some(version),
                _ => self.state.end(Loss::SessionExpired),
            }
        }
        if rejections == 3 {
            let why = "the store rejects conditional writes although their condition holds (some versions of Ceph \
                       reject every quoted ETag in `If-Match`): remove any cache or proxy, upgrade the store, or use \
                       another store";
            return Err(error(ErrorKind::InvalidConfig, why));
        }
        Err(error(
            ErrorKind::Unavailable,
            "the store reports conflicts on a cell that only this process writes: remove any cache or proxy",
        ))
    }

    pub(crate) async fn read_session(&self, session: &SessionId) -> Result<Option<(SessionCell, Version)>> {
        let key = session.key();
        self.get(&key).await?.map(|cell| Ok((decode(&key, &cell.value)?, cell.version))).transpose()
    }

    /// Returns the store, or ends the session if that is in another generation.
    pub(crate) async fn link(&self) -> Result<Arc<Link>> {
        let link = self.process.connection.link().await;
        let link = link.inspect_err(|error| {
            if error.kind() == ErrorKind::InvalidConfig {
                self.state.end(Loss::SessionExpired);
            }
        })?;
        if link.generation != self.generation.name {
            self.state.end(Loss::Replaced);
            return Err(error(
                ErrorKind::SessionLost,
                "the store may have lost data, which ends all sessions",
            ));
        }
        Ok(link)
    }

    pub(crate) async fn get(&self, key: &str) -> Result<Option<Cell>> {
        let link = self.link().await?;
        link.send(link.store.get(key)).await
    }

    pub(crate) async fn swap(
        &self,
        key: &str,
        expected: Option<&Version>,
        value: Vec<u8>,
    ) -> Result<Option<Version>> {
        let link = self.link().await?;
        match link.send(link.store.swap(key, expected, value)).await? {
            // Then the last confirmation was false too, and so is the deadline.
            Some(version) if Some(&version) == expected => {
                tracing::error!("a write has not changed the version: check that the store itself answers");
                self.state.end(Loss::Unproven);
                Err(Loss::Unproven.during(Operation::Renew))
            }
            swapped => Ok(swapped),
        }
    }

    pub(crate) async fn list(&self) -> Result<Vec<(String, Version)>> {
        let link = self.link().await?;
        link.send(link.store.list()).await
    }

    /// Runs an operation that the coordinator neither limits nor repeats, for as long as the session lasts.
    pub(crate) async fn run<T, F: Future<Output = Result<T>>>(
        &self,
        attempt: impl FnMut() -> F,
    ) -> Result<T> {
        let run = async {
            let permit = self.process.limiter.acquire(self.config().session.timeout).await?;
            self.retry().run(attempt).await.inspect(|_| permit.answered())
        };
        self.state.campaign(run).await
    }

    pub(crate) fn retry(&self) -> Retry {
        self.process.connection.retry()
    }

    pub(crate) fn config(&self) -> &Config {
        &self.process.connection.config
    }

    pub(crate) fn now(&self) -> Instant {
        self.process.clock.now()
    }
}

/// The generation of a session. No candidate is elected until it is open: by then every earlier leader has stopped.
pub(crate) struct Generation {
    pub(crate) name: Option<String>,
    /// The wait for the opening, from the first read of the cell `meta`.
    pub(crate) wait: Mutex<Option<Wait>>,
    /// When it was opened, in microseconds since 1970.
    pub(crate) opened: SetOnce<u64>,
    /// Set once the cell `meta` is known to have this process's `max_ttl`.
    pub(crate) agreed: OnceCell<()>,
}

#[derive(Clone, Copy)]
pub(crate) struct Wait {
    pub(crate) max_ttl: Duration,
    pub(crate) ends: Instant,
}

impl Generation {
    fn new(name: Option<String>) -> Self {
        let opened = SetOnce::new_with(name.is_none().then_some(0));
        let agreed = OnceCell::new_with(name.is_none().then_some(()));
        Self { name, wait: Mutex::default(), opened, agreed }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.opened.initialized()
    }

    pub(crate) fn age(&self) -> Duration {
        Duration::from_micros(self.opened.get().map_or(0, |opened| unix_micros().saturating_sub(*opened)))
    }

    pub(crate) fn left(&self, now: Instant) -> Duration {
        self.wait.lock().map_or(Duration::ZERO, |wait| wait.ends.saturating_duration_since(now))
    }
}
