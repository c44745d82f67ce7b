//! [`Database`]: calls the functions of `schema.sql`, each in one round trip.

use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use election_core::backend::RequestLimiter;
use election_core::{Operation, Result};
use tokio::runtime::Handle;
use tokio::sync::{broadcast, oneshot};

use crate::adapter::{AdaptedConnection, NOTIFICATIONS, Settings, SharedAdapter};
use crate::config::{Config, millis, quoted};
use crate::error::{NO_SCHEMA, foreign_response, from_client, invalid, message_with_code};
use crate::row::Row;
use crate::time_limit::TimeLimit;
#[cfg(feature = "url")]
use crate::{connection::Connection, connector::Connector};

pub(crate) struct Database {
    pub(crate) config: Arc<Config>,
    /// The payloads of the schema's notifications.
    pub(crate) notifications: broadcast::Sender<String>,
    /// Limits the requests in flight. They run sequentially on one connection, so each request delays the next poll.
    pub(crate) limiter: RequestLimiter,
    /// The same for the requests that join or withdraw. They already hold a permit of their session's batches, and so must
    /// not wait behind thousands of other requests.
    pub(crate) batch_limiter: RequestLimiter,
    /// The schema name, quoted as an SQL identifier.
    pub(crate) schema: String,
    transport: Transport,
    tags: RandomState,
}

/// The two connections. Sessions are opened and renewed on their own connection, so that a renewal never waits
/// behind campaigns.
enum Transport {
    #[cfg(feature = "url")]
    Own {
        sessions: Connection,
        requests: Connection,
    },
    Adapted {
        client: SharedAdapter,
        sessions: AdaptedConnection,
        requests: AdaptedConnection,
    },
}

impl Database {
    pub(crate) async fn new(config: Config) -> Result<Self> {
        config.validate()?;
        let (schema, config) = (quoted(&config.schema)?, Arc::new(config));
        let notifications = broadcast::Sender::new(NOTIFICATIONS);
        let listening = (config.listen != Some(false)).then(|| notifications.clone());
        // An adapter's connection allows fewer requests in flight than the library's own connection. It is
        // not pipelined, so each request in flight delays the next poll by a round trip.
        let (transport, in_flight) = match &config.client {
            Some(client) => {
                let listens_through_pooler = config.listen == Some(true);
                let settings =
                    Settings { schema: schema.clone(), notifications: None, listens_through_pooler };
                let sessions = client.connection(settings.clone());
                let requests = client.connection(Settings { notifications: listening, ..settings });
                (Transport::Adapted { client: client.clone(), sessions, requests }, 4)
            }
            #[cfg(feature = "url")]
            None => {
                let connector = Connector::new(config.clone()).await?;
                let sessions = Connection::new(connector.clone(), None);
                (Transport::Own { sessions, requests: Connection::new(connector, listening) }, 16)
            }
            #[cfg(not(feature = "url"))]
            None => return Err(invalid("no client is configured: pass one to `Config::with_client`")),
        };
        let [limiter, batch_limiter] = [in_flight; 2].map(RequestLimiter::new);
        Ok(Self {
            schema,
            config,
            notifications,
            limiter,
            batch_limiter,
            transport,
            tags: RandomState::new(),
        })
    }

    /// Runs `call`, such as `renew(7, 1)` or `sessions WHERE id = 7`, in a transaction of its own, and returns after the
    /// commit.
    ///
    /// The request is a single statement without parameters, which every client can send through every pooler.
    /// The arguments must therefore be safe literals: numbers, hexadecimal digits, or names of `[A-Za-z0-9._-]`.
    pub(crate) async fn call(&self, operation: Operation, call: &str) -> Result<Vec<Row>> {
        self.query(operation, None, &format!("SELECT * FROM {}.{call}", self.schema)).await
    }

    /// Like [`call`](Self::call), but runs any `query`, and first calls `procedure` in the same transaction.
    pub(crate) async fn query(
        &self,
        operation: Operation,
        procedure: Option<&str>,
        query: &str,
    ) -> Result<Vec<Row>> {
        // Make the server's lock timeout shorter than ours. The server then stops waiting for a lock before we
        // give up, and its error identifies the lock as the cause.
        let wait = millis(self.timeout(operation) * 3 / 4).max(1);
        let schema = &self.schema;
        let first = procedure.map_or("NULL".into(), |procedure| format!("$$CALL {schema}.{procedure}$$"));
        let arguments = format!("{wait}, {first}, $${query}$$");
        // A pooler can run another client's prepared statement in place of ours, so each response must echo a tag
        // that identifies its request. The tag is a hash of the arguments, because a random tag would create an
        // entry in `pg_stat_statements` for every renewal.
        let tag = format!("{:016x}", self.tags.hash_one(&arguments));
        let response =
            self.run(operation, &format!("CALL {schema}.request('{tag}', {arguments}, NULL)")).await?;
        let rows = response.first().and_then(|text| text.strip_prefix(&tag));
        Row::parse(rows.ok_or_else(|| foreign_response(operation))?)
    }

    /// Runs one statement, and returns its only column. Unlike [`call`](Self::call), this does not verify that the
    /// response belongs to the statement or that the statement has committed.
    pub(crate) async fn run(&self, operation: Operation, sql: &str) -> Result<Vec<String>> {
        self.send(operation, sql).await.map_err(|error| match message_with_code(&error, &NO_SCHEMA) {
            // Only the first session creates the schema, and that session does not report this error.
            Some(why) if self.config.create => {
                let why = format!(
                    "{why}: `create=yes` applies only at startup, because a new schema resets the fencing tokens. If a \
                     restore is in progress, wait for it; otherwise restart this process"
                );
                error.with_message(why)
            }
            _ => error,
        })
    }

    async fn send(&self, operation: Operation, sql: &str) -> Result<Vec<String>> {
        let limit = TimeLimit::start(operation, self.timeout(operation));
        match (&self.transport, operation) {
            #[cfg(feature = "url")]
            (Transport::Own { sessions, requests }, Operation::Connect | Operation::Renew) => {
                let rows = sessions.run(sql, limit).await?;
                // If two servers accept writes, the new session exists only on this server, so send requests here too.
                if operation == Operation::Connect {
                    requests.follow(sessions);
                }
                Ok(rows)
            }
            #[cfg(feature = "url")]
            (Transport::Own { requests, .. }, _) => requests.run(sql, limit).await,
            (Transport::Adapted { sessions, .. }, Operation::Connect | Operation::Renew) => {
                sessions.run(sql, limit).await
            }
            (Transport::Adapted { requests, .. }, _) => requests.run(sql, limit).await,
        }
    }

    /// Like [`run`](Self::run), but looks up the server's name again, and uses a connection only for this statement.
    pub(crate) async fn run_on_new_connection(self: Arc<Self>, sql: String) -> Result<Vec<String>> {
        let limit = TimeLimit::start(Operation::Connect, self.config.session.timeout);
        let run = async move {
            match &self.transport {
                #[cfg(feature = "url")]
                Transport::Own { sessions, .. } => limit.wait(sessions.query_once(&sql, limit)).await,
                Transport::Adapted { client, .. } => limit.wait(client.query_once(&sql, &self.schema)).await,
            }
        };
        // Use a separate thread. Hashing the password for SCRAM takes tenths of a second in a debug build, and must
        // not delay the renewals.
        let (runtime, (sender, rows)) = (Handle::current(), oneshot::channel());
        let started = thread::Builder::new().spawn(move || sender.send(runtime.block_on(run)));
        started.map_err(|error| from_client(error.into(), Operation::Connect))?;
        rows.await.map_err(|error| from_client(error.into(), Operation::Connect))?
    }

    /// Makes later requests use new connections.
    pub(crate) fn reconnect(&self) {
        match &self.transport {
            #[cfg(feature = "url")]
            Transport::Own { sessions, requests } => [sessions, requests].map(Connection::discard),
            Transport::Adapted { sessions, requests, .. } => {
                [sessions, requests].map(AdaptedConnection::discard)
            }
        };
    }

    /// Opens the connection for requests, unless it is open.
    pub(crate) async fn connect(&self, operation: Operation) -> Result<()> {
        let limit = TimeLimit::start(operation, self.timeout(operation));
        match &self.transport {
            #[cfg(feature = "url")]
            Transport::Own { requests, .. } => requests.connect(limit).await,
            Transport::Adapted { requests, .. } => requests.connect(limit).await,
        }
    }

    /// Returns whether notifications may arrive.
    pub(crate) fn listens(&self) -> bool {
        match &self.transport {
            #[cfg(feature = "url")]
            Transport::Own { requests, .. } => requests.listens(),
            Transport::Adapted { requests, .. } => requests.listens(),
        }
    }

    /// If there are several servers, checks that they are one cluster and accept our credentials.
    pub(crate) async fn check_servers(&self) -> Result<()> {
        match &self.transport {
            #[cfg(feature = "url")]
            Transport::Own { sessions, .. } if self.config.servers.len() > 1 => {
                sessions.check_servers().await
            }
            _ => Ok(()),
        }
    }

    /// Fails if the schema has no election tables and belongs to another application.
    ///
    /// Prisma's URLs also have a `schema` parameter. A process that reuses such a URL would elect a separate leader
    /// from the processes whose URL lacks the parameter.
    pub(crate) async fn check_schema_is_ours(&self) -> Result<()> {
        let name = &self.config.schema;
        if *name == Config::default().schema {
            return Ok(());
        }
        let sql = format!(
            "SELECT nspname::text FROM pg_namespace n WHERE nspname = '{name}' \
             AND (nspname = 'public' OR EXISTS (SELECT FROM pg_class WHERE relnamespace = n.oid)) \
             AND NOT EXISTS (SELECT FROM pg_proc WHERE pronamespace = n.oid AND proname = 'open_session')"
        );
        if self.run(Operation::Connect, &sql).await?.is_empty() {
            if self.config.create {
                tracing::warn!(
                    "creating the election tables in schema {name:?}: if the URL's `schema` is meant for Prisma, remove it"
                );
            }
            return Ok(());
        }
        Err(invalid(format!(
            "`schema` is {name:?}, which has no election tables and is shared with other tables: remove the parameter if \
             it is meant for another tool, such as Prisma, or specify a new schema. To store elections in this schema \
             anyway, apply the SQL from `Config::migration`"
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
