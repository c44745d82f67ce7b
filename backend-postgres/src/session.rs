//! [`Session`]: a row of `sessions`. How it is opened, renewed and closed, and the requests that it makes.
//!
//! # What proves a renewal
//! A renewal adds one to the counter in the session's row. Its response is the proof, once the commit is acknowledged.
//!
//! The database expires nothing by itself. Another process, B, does: it polls the counter of our session, A, and ends A
//! when the counter has stood still for A's TTL. That cannot happen before A's deadline:
//!
//! ```text
//! A:  sends renewal 7 ------------------- one TTL -------------------> deadline
//! database:    \--> counter = 7
//! B:                      \--> receives 7 ------------------- one TTL -------------------> ends A, if still 7
//! ```
//!
//! 1. B cannot receive the value 7 before A has sent the renewal that wrote it. So B's TTL starts later than A's, and
//!    ends later. Both allow for the drift of their clocks.
//! 2. B's `UPDATE` ends A only if the counter is still 7, and A's next renewal succeeds only if A has not ended. Both
//!    lock the same row, so only one of them succeeds. Either A gets a new deadline and B starts again, or A keeps the
//!    old one, which has passed.
//!
//! # Across a failover
//! The new primary may lack A's row, while A still leads. So each promotion starts a new *epoch*, in which no leader is
//! elected until `max_ttl` has passed, and a session is renewed only in the epoch that opened it. By then A's deadline
//! has passed, provided that the old primary acknowledged no renewal that was sent after the promotion.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use election_core::backend::{Mutex, SessionService, SessionState, malformed_handle};
use election_core::clock::{BootClock, Instant};
use election_core::{Error, Kind, Loss, Operation, Result};
use rand::RngExt;

use crate::backend::Postgres;
use crate::config::millis;
use crate::database::{Database, Row};
use crate::error::{BACKEND, NO_SCHEMA, has_code};
use crate::poller;
use crate::watches::Watches;

/// The format of `schema.sql`.
const FORMAT: u32 = 1;

/// A session's row.
pub struct Session {
    pub(crate) id: i64,
    epoch: i64,
    /// When this process may open the epoch, unless it was already open.
    pub(crate) opens_epoch_at: Option<Instant>,
    pub(crate) state: Arc<SessionState>,
    pub(crate) database: Arc<Database>,
    pub(crate) watches: Arc<Watches>,
    serials: AtomicU64,
    /// When the last poll was answered, in nanoseconds on the session's clock.
    pub(crate) polled: AtomicU64,
}

impl AsRef<Arc<SessionState>> for Session {
    fn as_ref(&self) -> &Arc<SessionState> {
        &self.state
    }
}

impl Session {
    /// Calls a function whose first arguments are the session and its epoch. Ends the session if the server has.
    pub(crate) async fn call(&self, operation: Operation, function: &str, more: &str) -> Result<Vec<Row>> {
        let comma = if more.is_empty() { "" } else { ", " };
        let call = format!("{function}({}, {}{comma}{more})", self.id, self.epoch);
        self.database.call(operation, &call).await.inspect_err(|error| {
            if error.kind() == Kind::SessionLost {
                self.state.end(Loss::SessionExpired);
            }
        })
    }

    /// Returns a number that identifies a candidacy within this session.
    pub(crate) fn next_serial(&self) -> u64 {
        self.serials.fetch_add(1, Ordering::Relaxed)
    }
}

/// Returns how long to wait, on our clock, until another process's TTL has certainly passed.
pub(crate) fn outlast(ttl_ms: u64, drift: f64) -> Duration {
    Duration::from_millis(ttl_ms).mul_f64(1.0 + drift)
}

/// The newest epoch that this process has seen. It opens no session in an earlier one, or on another cluster.
#[derive(Debug, Default)]
pub(crate) struct KnownEpoch {
    /// Its number, and when the first response that showed it was received.
    number: Mutex<Option<(i64, Instant)>>,
    /// The system identifier of the server that showed it.
    system: AtomicI64,
}

impl Postgres {
    async fn try_open(&self) -> Result<Session> {
        let config = &self.database.config;
        let id = rand::rng().random_range(1..i64::MAX);
        let known = self.epoch.number.lock().map_or(0, |(epoch, _)| epoch);
        let ttl = millis(config.session.ttl);
        let system = self.epoch.system.load(Ordering::Relaxed);
        let call = format!("open_session({FORMAT}, {id}, {known}, {ttl}, {system})");
        let sent = Instant::now();
        let row = Row::only(self.database.call(Operation::Connect, &call).await?)?;
        let epoch = row.get(0)?;
        let is_open = row.flag(1)?;
        let wait = outlast(row.get(2)?, config.session.drift);
        let mut highest = self.epoch.number.lock();
        highest.take_if(|(known, _)| *known != epoch);
        let (_, since) = *highest.get_or_insert((epoch, Instant::now()));
        self.epoch.system.store(row.get(3)?, Ordering::Relaxed);
        if !is_open {
            tracing::warn!(
                epoch,
                ?wait,
                "a failover or a restore: no leader is elected until max_ttl has passed"
            );
        }
        Ok(Session {
            id,
            epoch,
            opens_epoch_at: (!is_open).then_some(since + wait),
            state: SessionState::new(Arc::new(BootClock), config.timing(), sent),
            database: self.database.clone(),
            watches: Arc::default(),
            serials: 0.into(),
            polled: Instant::now().as_nanos().into(),
        })
    }
}

impl SessionService for Postgres {
    const BACKEND: &'static str = BACKEND;

    type Session = Session;

    async fn open(&self) -> Result<Session> {
        // Only before the first session. Later, `open_session` rejects another cluster, and a schema that was dropped
        // would start its tokens again.
        let is_first = self.epoch.number.lock().is_none();
        if is_first {
            self.database.check_servers().await?;
        }
        let may_create = self.database.config.create && is_first;
        let opened = self.try_open().await;
        if is_first && opened.as_ref().is_err_and(|error| has_code(error, &NO_SCHEMA)) {
            self.database.check_schema_is_ours().await?;
        }
        match opened {
            Err(error) if may_create && has_code(&error, &NO_SCHEMA) => {
                let created = self.database.run(Operation::Connect, &self.database.config.migration()?).await;
                // The migration also fails if another process was faster, so try the session in any case.
                match (self.try_open().await, created) {
                    (Err(error), Err(cause)) if has_code(&error, &NO_SCHEMA) => Err(cause),
                    (opened, _) => opened,
                }
            }
            opened => opened,
        }
    }

    async fn renew(&self, session: &Session) -> Result<()> {
        let options = &self.database.config.session;
        let sent = Instant::now();
        // A process that can only renew neither removes its rows nor learns that it leads, and would block its queues.
        if sent > Instant::from_nanos(session.polled.load(Ordering::Relaxed)) + options.ttl + options.timeout
        {
            let why = "the session is not renewed while its polls fail: check the server's connection limits";
            return Err(Error::new(Kind::Unavailable, Operation::Renew)
                .with_backend(BACKEND)
                .with_message(why));
        }
        match session.call(Operation::Renew, "renew", "").await {
            // Fails only if the session has already ended.
            Ok(_) => drop(session.state.prove(sent)),
            Err(error) if error.kind() == Kind::SessionLost => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    async fn watch(&self, session: &Arc<Session>) {
        poller::run(session).await;
    }

    async fn close(&self, session: Arc<Session>) -> Result<()> {
        session.call(Operation::Close, "close_session", "").await.map(drop)
    }

    fn id(session: &Session) -> String {
        session.id.to_string()
    }

    fn handle(session: &Session) -> String {
        format!("{} {}", session.id, session.epoch)
    }
}

/// Closes another process's session, as that process would.
pub(crate) async fn end(database: &Database, handle: &str) -> Result<()> {
    let parse = |(id, epoch): (&str, &str)| id.parse::<i64>().ok().zip(epoch.parse::<i64>().ok());
    let (id, epoch) = handle.split_once(' ').and_then(parse).ok_or_else(|| malformed_handle(BACKEND))?;
    database.call(Operation::Close, &format!("close_session({id}, {epoch})")).await.map(drop)
}
