//! [`Connection`]: a connection to the current primary, replaced when it fails.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use election_core::backend::url::Address;
use election_core::backend::{ErrorExt, ServerList, should_log};
use election_core::{BoxError, Error, Operation, Result};
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_postgres::config::TargetSessionAttrs;

use crate::adapter::Notifications;
use crate::adapter::tokio_postgres::Client;
use crate::config::quoted;
use crate::connector::Connector;
use crate::error::{invalid, is_connection_useless};
use crate::row::{Row, columns};
use crate::time_limit::TimeLimit;

/// One pipelined connection, opened on first use.
pub(crate) struct Connection {
    connector: Arc<Connector>,
    /// The listed servers. A new connection tries the list's current server first.
    servers: ServerList<Address>,
    notifications: Notifications,
    /// Whether the last connection went through a pooler, and therefore did not run `LISTEN`.
    is_pooled: AtomicBool,
    is_discarded: AtomicBool,
    current: Mutex<Option<Arc<Open>>>,
    /// How long the last connection took to open. With TLS and a password, opening takes about nine round trips,
    /// which on a slow link exceeds the timeout of a renewal.
    open_millis: AtomicU32,
}

struct Open {
    client: Client,
    server: usize,
}

impl Connection {
    pub(crate) fn new(connector: Arc<Connector>, notifications: Notifications) -> Self {
        let servers = ServerList::new(connector.addresses.clone());
        Self {
            connector,
            servers,
            notifications,
            is_pooled: false.into(),
            is_discarded: false.into(),
            current: Mutex::default(),
            open_millis: 0.into(),
        }
    }

    /// Returns whether notifications may arrive.
    pub(crate) fn listens(&self) -> bool {
        self.notifications.is_some() && !self.is_pooled.load(Ordering::Relaxed)
    }

    pub(crate) async fn run(&self, sql: &str, mut limit: TimeLimit) -> Result<Vec<String>> {
        let is_open = self
            .current
            .try_lock()
            .is_ok_and(|it| it.as_ref().is_some_and(|it| !it.client.inner.is_closed()));
        let to_open = Duration::from_millis(self.open_millis.load(Ordering::Relaxed).into()) * 2;
        if !is_open && to_open > limit.timeout {
            limit = TimeLimit::start(limit.operation, to_open);
        }
        let open = self.get(limit).await?;
        let response = limit.wait(open.client.query(sql)).await;
        if response.as_ref().is_err_and(is_connection_useless) && !open.client.driver.is_finished() {
            self.servers.fail_over(open.server);
            open.client.driver.abort();
        }
        response
    }

    pub(crate) async fn connect(&self, limit: TimeLimit) -> Result<()> {
        self.get(limit).await.map(drop)
    }

    /// Runs a statement on a new connection to the address of the current server.
    pub(crate) async fn query_once(&self, sql: &str, limit: TimeLimit) -> Result<Vec<String>, BoxError> {
        self.open(self.servers.current(), TargetSessionAttrs::ReadWrite, limit).await?.client.query(sql).await
    }

    /// Makes the next request open a new connection.
    pub(crate) fn discard(&self) {
        self.is_discarded.store(true, Ordering::Relaxed);
    }

    /// Makes this connection prefer the server that `other` is connected to.
    pub(crate) fn follow(&self, other: &Self) {
        let server = other.servers.current();
        self.servers.prefer(server);
        // If the lock is taken, a connection attempt may be running, so do not wait. Should that attempt pick
        // another server, opening the next session calls this method again.
        if let Ok(mut current) = self.current.try_lock() {
            current.take_if(|open| open.server != server);
        }
    }

    /// Asks every server which cluster it belongs to. Fails if two servers belong to different clusters, or if a
    /// server rejects the login and no primary answers.
    pub(crate) async fn check_servers(&self) -> Result<()> {
        columns! { struct Identity { system: i64, in_recovery: bool } }
        let timeout = self.connector.config.session.timeout;
        let (began, limit) = (Instant::now(), TimeLimit::start(Operation::Connect, timeout));
        let identify = |server| async move {
            let sql = "SELECT (system_identifier, pg_is_in_recovery())::text FROM pg_control_system()";
            let rows = self.open(server, TargetSessionAttrs::Any, limit).await?.client.query(sql).await?;
            Ok(Row::only::<Identity>(Row::parse(&rows.concat())?)?)
        };
        let mut asked: FuturesUnordered<_> = (0..self.servers.len())
            .map(async |server| (server, limit.wait(identify(server)).await))
            .collect();
        // An unresponsive server must not delay startup for long. After the first answer, shorten the deadline to
        // twice that answer's latency, but to no less than a quarter of the timeout.
        let mut answers = BTreeMap::new();
        let mut deadline = limit.deadline;
        while let Ok(Some((server, answer))) = timeout_at(deadline, asked.next()).await {
            if answer.is_ok() {
                deadline = deadline.min(began + (began.elapsed() * 2).max(timeout / 4));
            }
            answers.insert(server, answer);
        }
        for server in (0..self.servers.len()).filter(|server| !answers.get(server).is_some_and(Result::is_ok))
        {
            if should_log(&format!("unchecked {}", self.servers[server])) {
                tracing::warn!(
                    server = %self.servers[server],
                    "cannot check that this server belongs to the same cluster as the other listed servers: it returned an error or did not answer"
                );
            }
        }
        let mut first = None;
        let mut has_primary = false;
        let mut rejection = None;
        for (server, answer) in answers {
            match &answer {
                Ok(Identity { system, in_recovery }) => {
                    let (other, others_system) = first.get_or_insert((server, *system));
                    if system != others_system {
                        let [a, b] = [*other, server].map(|server| &self.servers[server]);
                        return Err(invalid(format!(
                            "servers {a} and {b} belong to different clusters: list one primary and its physical standbys"
                        )));
                    }
                    has_primary |= !in_recovery;
                }
                Err(error) if !error.is_retryable() => {
                    rejection = Some(
                        Error::new(error.kind(), limit.operation).with_message(self.quote(server, error)),
                    );
                }
                _ => {}
            }
        }
        rejection.filter(|_| !has_primary).map_or(Ok(()), Err)
    }

    fn quote(&self, server: usize, error: &Error) -> String {
        format!("{}: {}", self.servers[server], error.reason())
    }

    async fn get(&self, limit: TimeLimit) -> Result<Arc<Open>> {
        let mut current = limit.wait(async { Ok(self.current.lock().await) }).await?;
        if self.is_discarded.swap(false, Ordering::Relaxed) {
            *current = None;
        }
        if let Some(open) = current.as_ref().filter(|open| !open.client.inner.is_closed()) {
            return Ok(open.clone());
        }
        // Stagger the attempts, as in Happy Eyeballs, so that an unresponsive server cannot use up the whole timeout.
        let count = self.servers.len();
        let first = self.servers.current();
        let stagger =
            (limit.timeout / 2 / u32::try_from(count).unwrap_or(u32::MAX)).min(Duration::from_millis(100));
        let attempt = |(i, turn): (usize, u32)| async move {
            if turn > 0 {
                sleep(stagger * turn).await;
            }
            let (server, began) = ((first + i) % count, Instant::now());
            let opened = limit.wait(self.open(server, TargetSessionAttrs::ReadWrite, limit)).await;
            (
                server,
                opened.inspect(|_| {
                    self.open_millis.store(began.elapsed().as_millis() as u32, Ordering::Relaxed)
                }),
            )
        };
        let mut attempts: FuturesUnordered<_> = (0..count).zip(0..).map(attempt).collect();
        let mut errors = Vec::new();
        while let Some((server, opened)) = attempts.next().await {
            match opened {
                Ok(open) => {
                    self.servers.prefer(server);
                    return Ok(current.insert(Arc::new(open)).clone());
                }
                Err(error) => errors.push((server, error)),
            }
        }
        // Prefer a retryable error: a standby's refusal must not be fatal while the primary is temporarily down.
        let reasons: Vec<_> = errors.iter().map(|(server, error)| self.quote(*server, error)).collect();
        let errors = errors.into_iter().map(|(_, error)| error);
        let error = errors.max_by_key(Error::is_retryable).expect("there is at least one server");
        Err(error.with_message(reasons.join("; ")))
    }

    async fn open(
        &self,
        server: usize,
        role: TargetSessionAttrs,
        limit: TimeLimit,
    ) -> Result<Open, BoxError> {
        // The limit applies per IP address, so that an unresponsive first address leaves time to try the next.
        let client = self.connector.connect(server, role, limit.timeout / 3, &self.notifications).await?;
        if let (Some(_), Ok(channel)) = (&self.notifications, quoted(&self.connector.config.schema)) {
            let may_listen = self.connector.may_listen(&client).await;
            self.is_pooled.store(!may_listen && !client.inner.is_closed(), Ordering::Relaxed);
            if may_listen {
                client.query(&format!("LISTEN {channel}")).await?;
            }
        }
        Ok(Open { client, server })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_refused_connection_names_the_only_server() {
        let config = "postgres://me@127.0.0.1:1/shop?sslmode=disable".parse().unwrap();
        let connection = Connection::new(Connector::new(Arc::new(config)).await.unwrap(), None);
        let limit = TimeLimit::start(Operation::Connect, Duration::from_secs(3));
        let error = connection.connect(limit).await.unwrap_err();
        assert!(error.is_retryable() && error.to_string().contains("127.0.0.1:1: "), "{error}");
    }
}
