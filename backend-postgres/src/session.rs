//! How a [`Session`] is opened, renewed and closed.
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
//! 3. B may store what is left of its wait, together with the 7. C, which receives that later, waits only for the rest.
//!
//! # Across a failover
//! The new primary may lack A's row, while A still leads. So each promotion starts a new *epoch*, in which no leader is
//! elected until `max_ttl` has passed, and a session is renewed only in the epoch that opened it. By then A's deadline
//! has passed, provided that the old primary acknowledged no renewal that was sent after the promotion.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use election_core::backend::{
    Answered, ErrorExt, Mutex, Revoke, SessionService, SessionState, random, until_address_moves,
};
use election_core::clock::{BootClock, Instant};
use election_core::{Error, ErrorKind, Loss, Operation, Result, Timing};

use crate::backend::Postgres;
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
use crate::timers::Timers;

/// The format of `schema.sql`. A schema of another format refuses the session.
const FORMAT: u32 = 5;

impl Postgres {
    /// The timing of the next session. `open_session` checks its TTL against the limit again, under a lock.
    async fn next_timing(&self) -> Result<Timing> {
        let config = &self.database.config;
        let Some(preferred) = config.preferred_ttl else { return Ok(config.timing()) };
        let sql = format!("SELECT max_ttl_ms::text FROM {}.cluster", self.database.schema);
        // If the row is missing, `open_session` reports that.
        let limit = self.database.run(Operation::Connect, &sql).await?.concat().parse().unwrap_or(0);
        let ttl = preferred.min(Duration::from_millis(limit)).clamp(config.session.ttl, Timing::MAX_TTL);
        // Renewals stay as frequent, so all of the added time is available during an outage.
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
                "a failover or a restore: no leader is elected until max_ttl has passed"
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
            fence_created: tokio::sync::Notify::new(),
            serials: 0.into(),
            polled: Instant::now().as_nanos().into(),
        })
    }

    /// Creates or repairs the schema, and opens a session.
    async fn create_and_open(&self) -> Result<Session> {
        let created =
            self.database.run(Operation::Connect, &with_sqlstate(&self.database.config.migration()?)).await;
        // The migration also fails if another process was faster, so try the session in any case.
        match (self.try_open().await, created) {
            // After a retryable error the connection is closed, which is all that `error` may say.
            (Err(error), Err(cause)) if has_code(&error, &NO_SCHEMA) || cause.is_retryable() => {
                Err(match message_with_code(&cause, &NO_SCHEMA) {
                    Some(why) => {
                        let why =
                            format!("{why}: this server lacks a feature of PostgreSQL, use another one");
                        cause.with_message(why)
                    }
                    None => cause,
                })
            }
            (opened, _) => opened,
        }
    }

    /// Gives the remedy for a refused session, where it depends on this process.
    fn advise(&self, error: Error) -> Error {
        let Database { schema, config, .. } = &*self.database;
        let known = self.known.epoch.lock().map(|(epoch, _)| epoch);
        let message = if let Some(why) =
            message_with_code(&error, &[REJECTED_SETTING]).filter(|why| why.starts_with("ttl is"))
        {
            format!(
                "{why}: lower the ttl, or raise the limit, which is also the time without a leader after a failover, with \
                 `UPDATE {schema}.cluster SET max_ttl_ms = {}`",
                millis(config.session.ttl)
            )
        } else if let (Some(why), Some(epoch)) = (message_with_code(&error, &[EARLIER_EPOCH]), known) {
            format!(
                "{why}: it is a former primary or an unrelated server. If it was restored or reset, and replaces the primary, run \
                 `UPDATE {schema}.cluster SET epoch_offset = {epoch} + 1`. Restarting this process also works, but may lower the tokens"
            )
        } else {
            return error;
        };
        error.with_message(message)
    }
}

/// Ends the session when a new connection reaches another primary.
///
/// Of two servers, the earlier one is the server that has been electing leaders for longer. Epochs cannot decide this,
/// because an empty database starts with the first epoch again. Each server measures that time on its own clock.
async fn check_address(session: &Session) {
    columns! { struct Server { system: i64, epoch: i64, open_for: f64 } }
    let Session { database, system, epoch, .. } = session;
    let sql = format!(
        "SELECT (system_identifier, e, coalesce(CASE WHEN open_epoch = e THEN extract(epoch FROM now() - opened) END, 0))::text \
         FROM pg_control_system(), {schema}.epoch() e, {schema}.cluster WHERE current_setting('transaction_read_only') = 'off'",
        schema = database.schema
    );
    let parse = |rows: Vec<String>| Row::parse(&rows.concat()).and_then(Row::only::<Server>);
    let describe = |(system, epoch): (i64, i64)| format!("system {system}, epoch {epoch}");
    let probe = async || {
        let (other, open_for) =
            match database.clone().run_on_new_connection(sql.clone()).await.and_then(parse) {
                Ok(found) if (found.system, found.epoch) == (*system, *epoch) => return Ok(Answered::Same),
                Ok(found) => (describe((found.system, found.epoch)), found.open_for),
                // A process that creates the schema there will lead without any wait.
                Err(error) if is_missing(&error) => ("a server without the schema".into(), 0.0),
                Err(error) => return Err(error),
            };
        // This fails if the schema was dropped on the session's own server. The next poll then ends the session.
        let own = database.run(Operation::Renew, &sql).await.and_then(parse)?;
        Ok(if open_for > own.open_for { Answered::Earlier(other) } else { Answered::New(other) })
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
        // Only before the first session. Later, `open_session` rejects another cluster, and a schema that was dropped
        // would start its tokens again.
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
        let patience = session.state.timing().ttl + self.database.config.session.timeout;
        let sent = Instant::now();
        // A process that can only renew neither removes its rows nor learns that it leads, and would block its queues.
        if sent > Instant::from_nanos(session.polled.load(Ordering::Relaxed)) + patience {
            let why = "the session is not renewed while its polls fail: the log says why they do";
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

    /// A restore drops the schema or the database, and creates it again. A pooler that is being reconfigured may not
    /// know the database.
    fn is_temporary_refusal(&self, error: &Error) -> bool {
        error.kind() == ErrorKind::PermissionDenied || is_missing(error) || has_code(error, &[OF_POOLER])
    }

    fn id(session: &Session) -> String {
        session.id.to_string()
    }

    fn handle(session: &Session) -> String {
        format!("{} {}", session.id, session.epoch)
    }
}
