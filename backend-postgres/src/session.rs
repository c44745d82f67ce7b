//! How a [`Session`] is opened, renewed and closed.
//!
//! # Why renewals are safe
//! A renewal increments the counter in the session's row. It extends the session's deadline once the server has
//! acknowledged the commit.
//!
//! The database expires nothing by itself. Instead another process, B, polls the counter of our session, A, and
//! ends A when the counter has not changed for A's TTL. B cannot end A before A's deadline:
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
//!    lock the same row, so only one of them succeeds. Either A gets a new deadline and B restarts its timer, or A
//!    keeps its old deadline, which has passed.
//! 3. B may store the remainder of its wait, together with the value 7. A process C that later reads both waits
//!    only for the remainder.
//!
//! # Across a failover
//! The new primary may lack A's row while A still leads. So each promotion starts a new *epoch*, in which no
//! leader is elected until `max_ttl` has passed, and a session can be renewed only in its original epoch. After
//! `max_ttl`, A's deadline has passed, provided that the old primary acknowledged no renewal that was sent after
//! the promotion.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use election_core::backend::{
    ErrorExt, Mutex, ProbeResult, Revoke, SessionService, SessionState, random, until_address_moves,
};
use election_core::clock::{BootClock, Instant, RawInstant};
use election_core::{Error, ErrorKind, Loss, Operation, Result, Timing};

use crate::batch::Batches;
use crate::config::millis;
use crate::database::Database;
use crate::error::{
    BACKEND, EARLIER_EPOCH, NO_SCHEMA, OF_POOLER, REJECTED_SETTING, has_code, is_missing, message_with_code,
    with_sqlstate,
};
use crate::fence::warn_about_idle_transactions;
use crate::poller;
use crate::row::{Row, columns};
use crate::session_row::Session;
use crate::shared::Postgres;
use crate::timers::Timers;

/// The format version of `schema.sql`. `open_session` fails if the database has another version.
const FORMAT: u32 = 5;

impl Postgres {
    /// Returns the timing of the next session. `open_session` checks the TTL against `max_ttl` again, under a lock.
    async fn next_timing(&self) -> Result<Timing> {
        let config = &self.database.config;
        let Some(preferred) = config.preferred_ttl else { return Ok(config.timing()) };
        let sql = format!("SELECT max_ttl_ms::text FROM {}.cluster", self.database.schema);
        // If the row is missing, `open_session` reports that.
        let limit = self.database.run(Operation::Connect, &sql).await?.concat().parse().unwrap_or(0);
        let ttl = preferred.min(Duration::from_millis(limit)).clamp(config.session.ttl, Timing::MAX_TTL);
        // Raise only the TTL, and keep renewing as often as the configured `ttl` requires. All of the added
        // time is then available for surviving an outage.
        let mut timing = config.timing();
        timing.ttl = ttl;
        Ok(timing)
    }

    async fn try_open(&self) -> Result<Session> {
        columns! { struct Opened { epoch: i64, is_open: bool, wait_ms: u64, system: i64 } }
        let config = &self.database.config;
        let id = (random() >> 1).max(1).cast_signed();
        let known = *self.known.epoch.lock();
        let (known_epoch, system) = known.unwrap_or_default();
        let timing = self.next_timing().await?;
        let ttl = millis(timing.ttl);
        let call = format!("open_session({FORMAT}, {id}, {known_epoch}, {ttl}, {system})");
        let sent = Instant::now();
        let Opened { epoch, is_open, wait_ms, system } =
            Row::only(self.database.call(Operation::Connect, &call).await?)?;
        let closed_for_ms = (!is_open).then_some(wait_ms);
        *self.known.epoch.lock() = Some((epoch, system));
        if let Some(wait_ms) = closed_for_ms {
            tracing::warn!(
                epoch,
                wait_ms,
                "detected a database failover or restore: no leader will be elected until `max_ttl` has passed"
            );
        }
        Ok(Session {
            id,
            epoch,
            system,
            max_ttl: Duration::from_millis(wait_ms).max(timing.ttl),
            is_first: known.is_none(),
            timers: Mutex::new(Timers::new(config.session.drift, closed_for_ms)),
            known: self.known.clone(),
            state: SessionState::new(Arc::new(BootClock), timing, sent),
            database: self.database.clone(),
            watches: Arc::default(),
            batches: Batches::default(),
            fence_created: tokio::sync::Notify::new(),
            serials: 0.into(),
            polled: RawInstant::now().as_nanos().into(),
        })
    }

    /// Creates or repairs the schema, and opens a session.
    async fn create_and_open(&self) -> Result<Session> {
        let created =
            self.database.run(Operation::Connect, &with_sqlstate(&self.database.config.migration()?)).await;
        // The migration can fail because another process has created the schema first, so try to open a session anyway.
        match (self.try_open().await, created) {
            // Report the migration's error. A retryable migration error closes the connection, so the error
            // from opening the session may say only that the connection is closed.
            (Err(error), Err(cause)) if has_code(&error, &NO_SCHEMA) || cause.is_retryable() => {
                Err(match message_with_code(&cause, &NO_SCHEMA) {
                    Some(why) => {
                        let why = format!(
                            "{why}: this server lacks a required PostgreSQL feature: use another server"
                        );
                        cause.with_message(why)
                    }
                    None => cause,
                })
            }
            (opened, _) => opened,
        }
    }

    /// Adds advice to an error from `open_session`, if the advice depends on this process's TTL or known epoch.
    fn advise(&self, error: Error) -> Error {
        let Database { schema, config, .. } = &*self.database;
        let known = self.known.epoch.lock().map(|(epoch, _)| epoch);
        let message = if let Some(why) =
            message_with_code(&error, &[REJECTED_SETTING]).filter(|why| why.starts_with("ttl is"))
        {
            format!(
                "{why}: lower the ttl, or raise the limit with `UPDATE {schema}.cluster SET max_ttl_ms = {}`. The limit is \
                 also how long there is no leader after a database failover",
                millis(config.session.ttl)
            )
        } else if let (Some(why), Some(epoch)) = (message_with_code(&error, &[EARLIER_EPOCH]), known) {
            format!(
                "{why}: the server is a former primary or belongs to another cluster. If the server was restored or reset and now \
                 replaces the primary, run `UPDATE {schema}.cluster SET epoch_offset = {epoch} + 1`. Restarting this process also \
                 works, but tokens may then decrease"
            )
        } else {
            return error;
        };
        error.with_message(message)
    }
}

/// Ends the session when a new connection reaches another primary.
///
/// If the other primary is older than the session's primary, this logs a warning, and ends the session only
/// if new connections keep reaching the older primary. The older primary is the one that has been electing
/// leaders for longer, which each server measures on its own clock. Comparing epochs would not work, because
/// an empty database starts with the first epoch again.
async fn check_address(session: &Session) {
    columns! { struct Server { system: i64, epoch: i64, open_for: f64 } }
    let Session { database, system, epoch, .. } = session;
    let sql = format!(
        "SELECT (system_identifier, e, coalesce(CASE WHEN open_epoch = e THEN extract(epoch FROM now() - opened) END, 0))::text \
         FROM pg_control_system(), {schema}.epoch() e, {schema}.cluster WHERE current_setting('transaction_read_only') = 'off'",
        schema = database.schema
    );
    let parse = |rows: Vec<String>| {
        if rows.is_empty() {
            let why = "the address leads to a standby or a read-only server: point it at the primary";
            return Err(Error::new(ErrorKind::Unavailable, Operation::Connect)
                .with_backend(BACKEND)
                .with_message(why));
        }
        Row::parse(&rows.concat()).and_then(Row::only::<Server>)
    };
    let describe = |(system, epoch): (i64, i64)| format!("system {system}, epoch {epoch}");
    let probe = async || {
        let (other, open_for) =
            match database.clone().run_on_new_connection(sql.clone()).await.and_then(parse) {
                Ok(found) if (found.system, found.epoch) == (*system, *epoch) => {
                    return Ok(ProbeResult::Same);
                }
                Ok(found) => (describe((found.system, found.epoch)), found.open_for),
                // A server without the schema counts as a new primary, because a process that creates the
                // schema there will lead without waiting for our leaders to expire.
                Err(error) if is_missing(&error) => ("a server without the schema".into(), 0.0),
                Err(error) => return Err(error),
            };
        // This fails if the schema was dropped on the session's own server. The next poll then ends the session.
        let own = database.run(Operation::Renew, &sql).await.and_then(parse)?;
        Ok(if open_for > own.open_for { ProbeResult::Earlier(other) } else { ProbeResult::New(other) })
    };
    if database.config.check_address {
        until_address_moves(&describe((*system, *epoch)), session.max_ttl, session.is_first, probe).await;
        session.state.end(Loss::Replaced);
        database.reconnect();
    }
}

impl SessionService for Postgres {
    const BACKEND: &'static str = BACKEND;

    type Session = Session;

    async fn open(&self) -> Result<Session> {
        // Check the servers and create the schema only before the first session. Afterwards, `open_session` rejects
        // another cluster, and recreating a dropped schema would reset its tokens.
        let is_first = self.known.epoch.lock().is_none();
        if is_first {
            self.database.check_servers().await?;
        }
        let may_create = self.database.config.create && is_first;
        let mut opened = self.try_open().await;
        if is_first && opened.as_ref().is_err_and(|error| has_code(error, &NO_SCHEMA)) {
            self.database.check_schema_is_ours().await?;
        }
        if may_create && opened.as_ref().is_err_and(|error| has_code(error, &NO_SCHEMA)) {
            opened = self.create_and_open().await;
        }
        opened.map_err(|error| self.advise(error))
    }

    async fn renew(&self, session: &Session) -> Result<()> {
        let max_wait = session.state.timing().ttl + self.database.config.session.timeout;
        let sent = Instant::now();
        // Stop renewing if polls have been failing for too long. Without polls, this process can neither remove its
        // rows nor learn that it leads, so a live session would block its queues.
        if RawInstant::now() > RawInstant::from_nanos(session.polled.load(Ordering::Relaxed)) + max_wait {
            let why = "refusing to renew the session, because polling the database for election changes keeps failing: see the log for the cause";
            return Err(Error::new(ErrorKind::Unavailable, Operation::Renew)
                .with_backend(BACKEND)
                .with_message(why));
        }
        match session.call(Operation::Renew, "renew", "").await {
            // Fails only if the session has already ended.
            Ok(_) => drop(session.state.prove(sent)),
            Err(error) if error.kind() == ErrorKind::SessionLost => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    async fn watch(&self, session: &Arc<Session>) {
        tokio::join!(poller::run(session), warn_about_idle_transactions(session), check_address(session));
    }

    async fn close(&self, session: Arc<Session>) -> Result<()> {
        session.call_saving_timers(Operation::Close, "close_session", "").await.map(drop)
    }

    async fn revoke(&self, _: &Session, handle: &str) -> Result<bool> {
        self.database.end_if_exists(handle).await
    }

    /// All elections share the permissions, the database, the schema and the pooler.
    fn rejects_client(&self, error: &Error) -> bool {
        error.kind() == ErrorKind::PermissionDenied || is_missing(error) || has_code(error, &[OF_POOLER])
    }

    fn id(session: &Session) -> String {
        session.id.to_string()
    }

    fn handle(session: &Session) -> String {
        format!("{} {}", session.id, session.epoch)
    }
}
