//! [`Database`]: calls the functions of `schema.sql`, each in one round trip.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use election_core::backend::RequestLimiter;
use election_core::{Error, Kind, Operation, Result};
use tokio::sync::broadcast;

use crate::config::{Config, millis, quoted};
use crate::connection::{Connection, TimeLimit};
use crate::connector::Connector;
use crate::error::invalid;
use crate::pool::Pool;

/// How many notifications may wait to be handled. If more arrive, everything is polled.
const NOTIFICATIONS: usize = 1024;

/// How many requests are in flight at most: on our own connection, and on a pool, where each takes a connection.
const IN_FLIGHT: usize = 16;
const IN_FLIGHT_ON_A_POOL: usize = 4;

pub(crate) struct Database {
    pub(crate) config: Arc<Config>,
    /// The payloads of the schema's notifications. Silent with a pool.
    pub(crate) notifications: broadcast::Sender<String>,
    /// Requests share one connection, where they run one after another and a poll waits behind them.
    pub(crate) limiter: RequestLimiter,
    /// As an SQL identifier.
    pub(crate) schema: String,
    transport: Transport,
}

enum Transport {
    /// Sessions have a connection to themselves, so that a renewal never waits behind campaigns.
    Own {
        sessions: Connection,
        requests: Connection,
    },
    Pool(Arc<dyn Pool>),
}

impl Database {
    pub(crate) async fn new(config: Config) -> Result<Self> {
        config.validate()?;
        let config = Arc::new(config);
        let notifications = broadcast::Sender::new(NOTIFICATIONS);
        let (transport, in_flight) = match &config.client {
            Some(client) => (Transport::Pool(client.0.clone()), IN_FLIGHT_ON_A_POOL),
            None => {
                let connector = Connector::new(config.clone()).await?;
                let sessions = Connection::new(connector.clone(), None);
                let requests = Connection::new(connector, config.listen.then(|| notifications.clone()));
                (Transport::Own { sessions, requests }, IN_FLIGHT)
            }
        };
        let limiter = RequestLimiter::new(in_flight);
        Ok(Self { schema: quoted(&config.schema)?, config, notifications, limiter, transport })
    }

    /// Runs `call`, such as `renew(7, 1)`, in a transaction of its own, and returns after the commit.
    ///
    /// Arguments are literals, because only the simple query protocol sets the isolation level in the same round trip
    /// with every client and pooler. They are numbers, hexadecimal digits, or names of `[A-Za-z0-9._-]`.
    pub(crate) async fn call(&self, operation: Operation, call: &str) -> Result<Vec<Row>> {
        self.call_after(operation, None, call).await
    }

    /// The same, after a call of `procedure` in the same transaction.
    pub(crate) async fn call_after(
        &self,
        operation: Operation,
        procedure: Option<&str>,
        call: &str,
    ) -> Result<Vec<Row>> {
        // The server gives up first, so that it does not keep waiting for a lock, and its error names that cause.
        let wait = millis(self.timeout(operation) * 3 / 4).max(1);
        let schema = &self.schema;
        let first = procedure.map(|procedure| format!("CALL {schema}.{procedure}; ")).unwrap_or_default();
        let sql = format!(
            "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SET LOCAL lock_timeout = {wait}; {first}SELECT * FROM {schema}.{call}"
        );
        self.run(operation, &sql).await
    }

    pub(crate) async fn run(&self, operation: Operation, sql: &str) -> Result<Vec<Row>> {
        let limit = TimeLimit::start(operation, self.timeout(operation));
        let rows = match (&self.transport, operation) {
            (Transport::Own { sessions, requests }, Operation::Connect | Operation::Renew) => {
                let rows = sessions.run(sql, limit).await?;
                // If two servers accept writes, the new session exists only on this one.
                if operation == Operation::Connect {
                    requests.follow(sessions);
                }
                rows
            }
            (Transport::Own { requests, .. }, _) => requests.run(sql, limit).await?,
            (Transport::Pool(pool), _) => limit.wait(pool.run(sql)).await?,
        };
        Ok(rows.into_iter().map(Row).collect())
    }

    /// Opens the connection for requests, unless it is open or the application's.
    pub(crate) async fn connect(&self, operation: Operation) -> Result<()> {
        let Transport::Own { requests, .. } = &self.transport else { return Ok(()) };
        requests.connect(TimeLimit::start(operation, self.timeout(operation))).await
    }

    /// Whether notifications may arrive.
    pub(crate) fn listens(&self) -> bool {
        matches!(&self.transport, Transport::Own { requests, .. } if requests.listens())
    }

    /// If there are several servers, checks that they are one cluster and accept our credentials.
    pub(crate) async fn check_servers(&self) -> Result<()> {
        match &self.transport {
            Transport::Own { sessions, .. } if self.config.servers.len() > 1 => {
                sessions.check_servers().await
            }
            _ => Ok(()),
        }
    }

    /// Fails if the schema has no elections and is another application's. Prisma's URLs have a `schema` too, and with it
    /// a process would elect a leader apart from those that were given the URL without.
    pub(crate) async fn check_schema_is_ours(&self) -> Result<()> {
        let name = &self.config.schema;
        if *name == Config::default().schema {
            return Ok(());
        }
        let sql = format!(
            "SELECT 1 FROM pg_namespace n WHERE nspname = '{name}' \
             AND (nspname = 'public' OR EXISTS (SELECT FROM pg_class WHERE relnamespace = n.oid)) \
             AND NOT EXISTS (SELECT FROM pg_proc WHERE pronamespace = n.oid AND proname = 'open_session')"
        );
        if self.run(Operation::Connect, &sql).await?.is_empty() {
            if self.config.create {
                tracing::warn!(
                    "setting up elections in schema {name:?}: remove `schema` from the URL if it is Prisma's"
                );
            }
            return Ok(());
        }
        Err(invalid(format!(
            "schema is {name:?}, which has no elections and is shared with other tables: remove the parameter if it is \
             meant for another tool, such as Prisma, or name a new schema. A Rust program can keep elections there \
             with Config::migration"
        )))
    }

    fn timeout(&self, operation: Operation) -> Duration {
        if operation == Operation::Renew {
            self.config.timing().attempt_timeout
        } else {
            self.config.session.timeout
        }
    }
}

impl fmt::Debug for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.config.fmt(f)
    }
}

/// A row of a response.
pub(crate) struct Row(Vec<Option<String>>);

impl Row {
    /// Returns the only row of a response.
    pub(crate) fn only(rows: Vec<Self>) -> Result<Self> {
        <[Self; 1]>::try_from(rows).map(|[row]| row).map_err(|_| malformed())
    }

    pub(crate) fn optional<T: FromStr>(&self, column: usize) -> Result<Option<T>> {
        let text = self.0.get(column).ok_or_else(malformed)?;
        text.as_ref().map(|text| text.parse().map_err(|_| malformed())).transpose()
    }

    pub(crate) fn get<T: FromStr>(&self, column: usize) -> Result<T> {
        self.optional(column)?.ok_or_else(malformed)
    }

    pub(crate) fn flag(&self, column: usize) -> Result<bool> {
        Ok(self.get::<char>(column)? == 't')
    }

    pub(crate) fn bytes(&self, column: usize) -> Result<Vec<u8>> {
        hex::decode(self.get::<String>(column)?).map_err(|_| malformed())
    }
}

/// Returns an SQL expression for a `bytea`.
pub(crate) fn bytea(value: &[u8]) -> String {
    format!("decode('{}', 'hex')", hex::encode(value))
}

/// Returns an SQL literal for a number that may be NULL.
pub(crate) fn literal(number: Option<impl ToString>) -> String {
    number.map_or_else(|| "NULL".to_owned(), |number| number.to_string())
}

fn malformed() -> Error {
    Error::new(Kind::Unexpected, Operation::Observe)
        .with_message("a function of the schema returned an unexpected result: to restore the functions, drop the one named \
         prepare, and start a process with create=yes as the schema's owner")
}
