//! [`PostgresSessions`]: opens, renews and closes sessions. The proof of a renewal is argued in `session.rs`.

use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use election_core::backend::{SessionService, SessionState, malformed_handle};
use election_core::clock::{BootClock, Instant};
use election_core::session_file::SessionFile;
use election_core::{Error, Kind, Operation, Result};
use rand::RngExt;

use crate::config::millis;
use crate::database::{Database, Row};
use crate::error::{BACKEND, NO_SCHEMA, has_code};
use crate::poller;
use crate::session::{Session, outlast};

/// The format of `schema.sql`.
const FORMAT: u32 = 1;

pub(crate) struct PostgresSessions {
    database: Arc<Database>,
    /// The highest epoch so far, and when the first response that showed it was received.
    epoch: Mutex<Option<(i64, Instant)>>,
    /// The system identifier of the server that showed it.
    system: AtomicI64,
}

impl PostgresSessions {
    pub(crate) fn new(database: Arc<Database>) -> Self {
        Self { database, epoch: Mutex::default(), system: AtomicI64::new(0) }
    }

    fn epoch(&self) -> MutexGuard<'_, Option<(i64, Instant)>> {
        self.epoch.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn try_open(&self) -> Result<Session> {
        let (config, id) = (&self.database.config, rand::rng().random_range(1..i64::MAX));
        let known = self.epoch().map_or(0, |(epoch, _)| epoch);
        let (ttl, system) = (millis(config.ttl), self.system.load(Ordering::Relaxed));
        let call = format!("open_session({FORMAT}, {id}, {known}, {ttl}, {system})");
        let sent = Instant::now();
        let row = Row::only(self.database.call(Operation::Connect, &call).await?)?;
        let (epoch, is_open, wait) = (row.get(0)?, row.flag(1)?, outlast(row.get(2)?, config.drift));
        let mut highest = self.epoch();
        highest.take_if(|(known, _)| *known != epoch);
        let (_, since) = *highest.get_or_insert((epoch, Instant::now()));
        self.system.store(row.get(3)?, Ordering::Relaxed);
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

impl SessionService for PostgresSessions {
    const BACKEND: &'static str = BACKEND;

    type Session = Session;

    async fn open(&self) -> Result<Session> {
        // Only before the first session. Later, `open_session` rejects another cluster, and a schema that was dropped
        // would start its tokens again.
        let is_first = self.epoch().is_none();
        if is_first {
            self.database.check_servers().await?;
        }
        let may_create = self.database.config.create && is_first;
        match self.try_open().await {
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
        let (sent, config) = (Instant::now(), &self.database.config);
        // A process that can only renew neither removes its rows nor learns that it leads, and would block its queues.
        if sent > Instant::from_nanos(session.polled.load(Ordering::Relaxed)) + config.ttl + config.timeout {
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

    fn session_file(&self) -> Option<&SessionFile> {
        self.database.config.session_file.as_ref()
    }

    fn handle(session: &Session) -> String {
        format!("{} {}", session.id, session.epoch)
    }
}

/// Closes another process's session, as that process would.
pub(crate) async fn end(database: &Database, handle: &str) -> Result<()> {
    let parse = |(id, epoch): (&str, &str)| id.parse::<i64>().ok().zip(epoch.parse::<i64>().ok());
    let (id, epoch) = handle.split_once(' ').and_then(parse).ok_or_else(|| malformed_handle(BACKEND))?;
    let closed = database.call(Operation::Close, &format!("close_session({id}, {epoch})")).await;
    closed.map(drop).map_err(|error| error.with_backend(BACKEND))
}
