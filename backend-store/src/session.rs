//! [`Session`]: the session's cell and its renewals, and its requests to the store. A session ends when the
//! store may have lost data, which starts a new [`Generation`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use election_core::backend::{
    ErrorExt, Mutex, ProbeResult, RequestLimiter, Retry, SessionState, log_address_move, should_log,
};
use election_core::clock::{Clock, RawInstant, unix_micros};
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

/// The maximum number of concurrent requests of one kind. The limit is low because a renewal may have to wait
/// behind these requests in the store's client.
pub(crate) const IN_FLIGHT: usize = 16;

/// The state that all sessions of one coordinator share.
pub(crate) struct Process {
    pub(crate) connection: Connection,
    pub(crate) limiter: RequestLimiter,
    /// Whether a session has been opened. The first session tests the store.
    pub(crate) is_tested: AtomicBool,
    clock: Arc<dyn Clock>,
    highest_token: AtomicU64,
}

impl Process {
    pub(crate) fn new(config: Config, clock: Arc<dyn Clock>) -> Result<Self> {
        Ok(Self {
            connection: Connection::new(config)?,
            limiter: RequestLimiter::new(IN_FLIGHT),
            is_tested: false.into(),
            clock,
            highest_token: 0.into(),
        })
    }

    pub(crate) fn saw_token(&self, token: u64) {
        self.highest_token.fetch_max(token, Ordering::SeqCst);
    }

    /// Returns a token above all tokens that this process has seen. Tokens follow the wall clock, so that
    /// they keep increasing after the store has lost data.
    pub(crate) fn next_token(&self) -> u64 {
        let now = unix_micros();
        let token = now.max(self.highest_token.load(Ordering::SeqCst).saturating_add(1));
        let ahead_s = (token - now) / 1_000_000;
        if ahead_s >= 10 && should_log("tokens ahead of the clock") {
            tracing::warn!(
                ahead_s,
                "fencing tokens are timestamps, and the latest is ahead of this host's clock, so tokens may decrease if the \
                 store loses data: check all hosts' clocks"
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
    pub(crate) polled: Mutex<RawInstant>,
    /// The version and the renewal counter of the last confirmed write to the session's cell.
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
        let session = Self {
            id: SessionId::new(config.session.ttl),
            state: SessionState::new(process.clock.clone(), config.timing(), process.clock.now()),
            generation: Generation::new(generation),
            is_first: !process.is_tested.load(Ordering::SeqCst),
            serials: 0.into(),
            timers: Mutex::new(Timers::new(config.session.drift)),
            timers_changed: Notify::new(),
            polled: Mutex::new(process.clock.raw_now()),
            confirmed: Mutex::default(),
            process,
        };
        // Stop retrying well before the session's deadline. Otherwise the caller would get an error about the
        // expired session instead of the store's error.
        let options = &session.config().session;
        let created = Retry::within(options.timeout.min(options.ttl / 2)).run(|| session.write()).await;
        // The cell exists if only the witness has failed. Every process may be in that state, and then none is
        // left to delete the cells of the others.
        if created.is_err() && session.confirmed.lock().0.is_some() {
            let _ = session.process.connection.delete(&session.id.key()).await;
        }
        Ok((session, created?))
    }

    /// Tests the store, and fails if it ignores the conditions of writes or does not allow deletes. Returns
    /// the new version of the session's cell.
    pub(crate) async fn probe(&self, stale: Version) -> Result<Version> {
        self.race().await?;
        self.race().await?;
        let version = self.retry().run(|| self.write()).await?;
        let key = self.id.key();
        for (expected, what) in [(Some(&stale), "an outdated version"), (None, "no such key")] {
            let swap = || self.swap(&key, expected, encode(&SessionCell { renewals: 0, ended: true }));
            if self.retry().run(swap).await?.is_some() {
                // If this process was paused past its deadline, another process may have deleted the cell.
                // The swap was then allowed to succeed, so do not blame the store.
                self.state.valid().map_err(|loss| loss.during(Operation::Connect))?;
                let why = format!(
                    "the store has overwritten a key although the write's condition ({what}) was false, so several candidates could \
                     lead: use a store, or a version of the store, that supports conditional writes"
                );
                return Err(error(ErrorKind::InvalidConfig, why).into_final());
            }
        }
        self.process.connection.delete("probe").await?;
        Ok(version)
    }

    /// Sends concurrent swaps from the same version, and fails if more than one succeeds. Some stores compare
    /// and write in two separate steps (seaweedfs#8800).
    async fn race(&self) -> Result<()> {
        let (expected, renewals) = self.confirmed.lock().clone();
        let (key, cell) = (self.id.key(), SessionCell { renewals, ended: false });
        let answers = join_all((0..4).map(|_| self.swap(&key, expected.as_ref(), encode(&cell)))).await;
        let mut winners: Vec<_> = answers.into_iter().flatten().flatten().collect();
        if winners.len() > 1 && self.state.valid().is_ok() {
            let why = "the store has accepted two writes from one version of a key, although only one may succeed, so two \
                       candidates could lead: use a store, or a release of the store, whose conditional writes are atomic";
            return Err(error(ErrorKind::InvalidConfig, why).into_final());
        }
        self.confirmed.lock().0 = winners.pop().or(expected);
        Ok(())
    }

    /// Renews the session. Refuses to renew if polling the store, or the requests for one of the session's
    /// elections, have been failing for longer than the TTL plus the timeout.
    pub(crate) async fn renew(&self, stuck_since: Option<RawInstant>) -> Result<()> {
        let options = &self.config().session;
        // Let the session expire if renewals succeed but other requests keep failing. Such a process can
        // neither become the leader nor leave a queue, so it would block the candidates behind it.
        let polled = *self.polled.lock();
        if self.now() > stuck_since.unwrap_or(polled).min(polled) + options.ttl + options.timeout {
            let why = "letting the session expire, because this process's other requests to the store keep failing: see the log";
            return Err(error(ErrorKind::Unavailable, why));
        }
        self.write().await.map(drop)
    }

    /// Writes the session's cell, and extends the session's deadline.
    pub(crate) async fn write(&self) -> Result<Version> {
        let key = self.id.key();
        let (mut expected, renewals) = self.confirmed.lock().clone();
        let is_starting = !self.process.is_tested.load(Ordering::SeqCst);
        // Counts the writes at startup for which the store reported a conflict although the cell was
        // unchanged. In a real conflict another write would have changed the cell, so repeated rejections
        // indicate a faulty store.
        let mut rejections = 0;
        // A conflict may be caused by an earlier attempt of ours that did succeed. That write cannot extend
        // the deadline, because we do not know when it was sent, so write again.
        for _ in 0..3 {
            if rejections > 0 {
                // S3 also reports a conflict while an earlier write is in progress, so let that write finish.
                sleep(self.config().session.timeout.min(self.config().session.ttl) / 16).await;
            }
            self.state.valid().map_err(|loss| loss.during(Operation::Renew))?;
            let sent = self.process.clock.now();
            let value = encode(&SessionCell { renewals: renewals + 1, ended: false });
            if let Some(version) = self.swap(&key, expected.as_ref(), value).await? {
                *self.confirmed.lock() = (Some(version.clone()), renewals + 1);
                if self.config().needs_witness {
                    self.witness().await?;
                }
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
            return Err(error(ErrorKind::InvalidConfig, why).into_final());
        }
        Err(error(
            ErrorKind::Unavailable,
            "the store reports conflicts on a key that only this process writes: remove any cache or proxy in front of the store",
        ))
    }

    /// Checks whether a new connection finds this session's last confirmed renewal. A store without generations has
    /// no other identity: a copy of the store lacks the renewals since the copy was made.
    pub(crate) async fn probe_own_cell(&self) -> Result<ProbeResult> {
        let (key, renewals) = (self.id.key(), self.confirmed.lock().1);
        let found = self.process.connection.get_anew(&key).await?;
        let found: Option<SessionCell> = found.map(|cell| decode(&key, &cell.value)).transpose()?;
        // If the current connection lacks the cell too, the session has ended, which the next renewal reports.
        if found.is_some_and(|found| found.renewals >= renewals)
            || self.read_session(&self.id).await?.is_none()
        {
            return Ok(ProbeResult::Same);
        }
        Ok(ProbeResult::New("a store without this session".into()))
    }

    /// Fails unless a new connection reaches the session's generation. Call this after sending a write: an old
    /// primary confirms writes after a failover too, and only the address shows that it was replaced.
    async fn witness(&self) -> Result<()> {
        let Some(own) = &self.generation.name else { return Ok(()) };
        let connection = &self.process.connection;
        // A session that is being opened has no leadership to protect from a stale DNS answer, and does not know
        // yet whether its server is the older one. It follows the address to any server that this process has
        // not left. Otherwise a process could stay with an old primary for as long as that server runs.
        let is_opening = self.generation.wait.lock().is_none();
        let opened = if is_opening { Some(&0) } else { self.generation.opened.get() };
        match connection.probe(own, opened).await? {
            ProbeResult::Same => {
                if self.generation.is_open() {
                    connection.settled_on(&self.generation.name);
                }
                Ok(())
            }
            ProbeResult::Earlier(_) => {
                // Reconnect, so that the connection's own check ends the process if the address has moved back.
                if is_opening {
                    connection.discard();
                }
                Err(error(
                    ErrorKind::Unavailable,
                    "the address leads to a previous primary, so the renewal does not count: point the address at the \
                     current primary, or stop one of the two servers",
                ))
            }
            ProbeResult::New(other) => {
                self.state.end(Loss::Replaced);
                connection.discard();
                log_address_move(own, &other);
                Err(Loss::Replaced.during(Operation::Renew))
            }
        }
    }

    pub(crate) async fn read_session(&self, session: &SessionId) -> Result<Option<(SessionCell, Version)>> {
        let key = session.key();
        self.get(&key).await?.map(|cell| Ok((decode(&key, &cell.value)?, cell.version))).transpose()
    }

    /// Returns the connection to the store. If the store may have lost data since the session began, ends the
    /// session and fails.
    pub(crate) async fn link(&self) -> Result<Arc<Link>> {
        let link = self.process.connection.link().await;
        let link = link.inspect_err(|error| {
            if error.is_final() {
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
            // The store confirmed the write but returned the old version, which a real write never does.
            // Something, such as a proxy, is faking confirmations, so the session's deadline cannot be trusted.
            Some(version) if Some(&version) == expected => {
                tracing::error!(
                    "a write was confirmed, but the key's version did not change: check that no proxy answers in place of the store"
                );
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

    /// Runs an operation with a permit from the limiter and with retries, and fails if the session ends. Use
    /// this for operations that the coordinator does not limit and retry itself.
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

    /// Returns the time on the clock of the expiry timers.
    pub(crate) fn now(&self) -> RawInstant {
        self.process.clock.raw_now()
    }
}

/// The store's generation, as a session sees it. A new generation begins whenever the store may have lost
/// data. No candidate is elected until the generation is *open*, which takes `max_ttl`. By then, every leader
/// from an earlier generation has stopped.
pub(crate) struct Generation {
    pub(crate) name: Option<String>,
    /// The wait of `max_ttl` before elections are allowed. `None` until the cell `meta` has been read.
    pub(crate) wait: Mutex<Option<Wait>>,
    /// When this generation began to allow elections, in microseconds since 1970.
    pub(crate) opened: SetOnce<u64>,
    /// Set once the cell `meta` is known to have this process's `max_ttl`.
    pub(crate) agreed: OnceCell<()>,
}

#[derive(Clone, Copy)]
pub(crate) struct Wait {
    pub(crate) max_ttl: Duration,
    pub(crate) ends: RawInstant,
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

    pub(crate) fn left(&self, now: RawInstant) -> Duration {
        self.wait.lock().map_or(Duration::ZERO, |wait| wait.ends.saturating_duration_since(now))
    }
}
