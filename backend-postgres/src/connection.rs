//! [`Connection`]: a connection to the current primary, replaced when it fails.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use election_core::backend::url::Address;
use election_core::backend::{ServerList, log_due};
use election_core::clock::rounded;
use election_core::{Error, Kind, Operation, Result};
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::sync::{Mutex, broadcast};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_postgres::config::TargetSessionAttrs;
use tokio_postgres::{AsyncMessage, Client};

use crate::config::quoted;
use crate::connector::{Connector, Driver};
use crate::error::{ClientError, from_client, invalid};
use crate::pool::{Pool, Rows};

/// The time that a request has left.
#[derive(Clone, Copy)]
pub(crate) struct TimeLimit {
    operation: Operation,
    timeout: Duration,
    deadline: Instant,
}

impl TimeLimit {
    pub(crate) fn start(operation: Operation, timeout: Duration) -> Self {
        Self { operation, timeout, deadline: Instant::now() + timeout }
    }

    /// The same limit, but at least `timeout` from now.
    fn at_least(self, timeout: Duration) -> Self {
        if timeout > self.timeout { Self::start(self.operation, timeout) } else { self }
    }

    /// Awaits one step of the request, and translates its error.
    pub(crate) async fn wait<T>(self, step: impl Future<Output = Result<T, ClientError>>) -> Result<T> {
        let outcome = timeout_at(self.deadline, step).await.map_err(|_| {
            Error::new(Kind::Timeout, self.operation).with_message(format!(
                "no answer within {:?}: check that the primary and its synchronous standbys are reachable, and that no \
                 other program holds a lock in the elections' schema; if they are only slow, raise {}",
                rounded(self.timeout),
                if self.operation == Operation::Renew { "ttl" } else { "timeout" }
            ))
        })?;
        outcome.map_err(|error| from_client(error, self.operation))
    }
}

/// One pipelined connection, opened on first use.
pub(crate) struct Connection {
    connector: Arc<Connector>,
    /// The current server is the one to try first.
    servers: ServerList<Address>,
    /// If set, the connection listens and sends the payloads of notifications here.
    notifications: Option<broadcast::Sender<String>>,
    /// Whether the last connection got no `LISTEN`, because it leads to a pooler.
    is_pooled: AtomicBool,
    current: Mutex<Option<Arc<Open>>>,
    /// How long the last connection took to open. With TLS and a password that is some nine round trips, which on a slow
    /// link is more than a renewal's time limit.
    open_millis: AtomicU32,
}

struct Open {
    client: Client,
    server: usize,
    /// Set once the server has acknowledged a commit without waiting for its synchronous standbys.
    unreplicated: Arc<AtomicBool>,
    driver: AbortHandle,
}

impl Drop for Open {
    fn drop(&mut self) {
        // Otherwise it would wait for outstanding responses, which a partitioned server never sends.
        self.driver.abort();
    }
}

impl Connection {
    pub(crate) fn new(connector: Arc<Connector>, notifications: Option<broadcast::Sender<String>>) -> Self {
        let servers = ServerList::new(connector.addresses.clone());
        Self {
            connector,
            servers,
            notifications,
            is_pooled: false.into(),
            current: Mutex::default(),
            open_millis: 0.into(),
        }
    }

    /// Whether notifications may arrive.
    pub(crate) fn listens(&self) -> bool {
        self.notifications.is_some() && !self.is_pooled.load(Ordering::Relaxed)
    }

    pub(crate) async fn run(&self, sql: &str, limit: TimeLimit) -> Result<Rows> {
        let is_open =
            self.current.try_lock().is_ok_and(|it| it.as_ref().is_some_and(|it| !it.client.is_closed()));
        let limit = if is_open {
            limit
        } else {
            limit.at_least(Duration::from_millis(self.open_millis.load(Ordering::Relaxed).into()) * 2)
        };
        let open = self.get(limit).await?;
        let mut response = limit.wait(open.client.run(sql)).await;
        if open.unreplicated.load(Ordering::SeqCst) {
            let why = "the wait for a synchronous standby was cancelled, so a failover may lose the commit";
            response = Err(Error::new(Kind::Unavailable, limit.operation).with_message(why));
        }
        // A former primary may accept connections and answer reads, so prefer the next server after any of these.
        let is_useless = |error: &Error| matches!(error.kind(), Kind::Unavailable | Kind::Timeout);
        if response.as_ref().is_err_and(is_useless) && !open.driver.is_finished() {
            self.servers.fail_over(open.server);
            open.driver.abort();
        }
        response
    }

    pub(crate) async fn connect(&self, limit: TimeLimit) -> Result<()> {
        self.get(limit).await.map(drop)
    }

    /// Makes this connection prefer the server that `other` is connected to.
    pub(crate) fn follow(&self, other: &Self) {
        let server = other.servers.current();
        self.servers.prefer(server);
        // Fails while it is connecting. If that ends on another server, the next session corrects it.
        if let Ok(mut current) = self.current.try_lock() {
            current.take_if(|open| open.server != server);
        }
    }

    /// Asks every server which cluster it belongs to. Fails if two differ, or if one rejects us and no primary answers.
    pub(crate) async fn check_servers(&self) -> Result<()> {
        let timeout = self.connector.config.session.timeout;
        let (began, limit) = (Instant::now(), TimeLimit::start(Operation::Connect, timeout));
        let identify = |server| async move {
            let sql = "SELECT system_identifier, pg_is_in_recovery() FROM pg_control_system()";
            Ok(self.open(server, TargetSessionAttrs::Any, limit).await?.client.run(sql).await?.concat())
        };
        let mut asked: FuturesUnordered<_> = (0..self.servers.len())
            .map(async |server| (server, limit.wait(identify(server)).await))
            .collect();
        // A silent server must not hold up the start for long. How long is enough shows in the first answer.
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
            if log_due(&format!("unchecked {}", self.servers[server])) {
                tracing::warn!(server = %self.servers[server], "cannot check that this server is of the same cluster");
            }
        }
        let mut first = None;
        let mut has_primary = false;
        let mut rejection = None;
        for (server, answer) in answers {
            match answer.as_deref() {
                Ok([system, in_recovery]) => {
                    let (other, others_system) = first.get_or_insert((server, system.clone()));
                    if system != others_system {
                        let [a, b] = [*other, server].map(|server| &self.servers[server]);
                        return Err(invalid(format!(
                            "{a} and {b} are different clusters: list one primary and its physical standbys"
                        )));
                    }
                    has_primary |= in_recovery.as_deref() == Some("f");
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
        if let Some(open) = current.as_ref().filter(|open| !open.client.is_closed()) {
            return Ok(open.clone());
        }
        // Staggered attempts, as in Happy Eyeballs: a silent server does not use up the time of the others.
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
        // One standby's refusal is not final while the primary is merely down.
        let reasons: Vec<_> = errors.iter().map(|(server, error)| self.quote(*server, error)).collect();
        let errors = errors.into_iter().map(|(_, error)| error);
        let error = errors.max_by_key(Error::is_retryable).expect("there is at least one server");
        // A single server's error keeps its source.
        let error = if count > 1 { Error::new(error.kind(), limit.operation) } else { error };
        Err(error.with_message(reasons.join("; ")))
    }

    async fn open(
        &self,
        server: usize,
        role: TargetSessionAttrs,
        limit: TimeLimit,
    ) -> Result<Open, ClientError> {
        // The limit is per address, so a name whose first address is silent leaves time for the next.
        let open = self.drive(server, self.connector.connect(server, role, limit.timeout / 3).await?);
        if let (Some(_), Ok(channel)) = (&self.notifications, quoted(&self.connector.config.schema)) {
            let may_listen = self.connector.may_listen(&open.client).await;
            self.is_pooled.store(!may_listen && !open.client.is_closed(), Ordering::Relaxed);
            if may_listen {
                open.client.batch_execute(&format!("LISTEN {channel}")).await?;
            }
        }
        Ok(open)
    }

    /// Spawns the task that does the connection's I/O.
    fn drive(&self, server: usize, (client, mut connection): (Client, Driver)) -> Open {
        let unreplicated = Arc::<AtomicBool>::default();
        let flag = unreplicated.clone();
        let notifications = self.notifications.clone();
        let driver = tokio::spawn(async move {
            while let Some(Ok(message)) = poll_fn(|context| connection.poll_message(context)).await {
                match (message, &notifications) {
                    // The warning precedes the response. Its text is translated, the name of its routine is not.
                    (AsyncMessage::Notice(notice), _) if notice.routine() == Some("SyncRepWaitForLSN") => {
                        flag.store(true, Ordering::SeqCst);
                    }
                    (AsyncMessage::Notification(notification), Some(notifications)) => {
                        // Fails only while there is no session, and the next one begins with a poll.
                        let _ = notifications.send(notification.payload().to_owned());
                    }
                    _ => {}
                }
            }
        });
        Open { client, server, unreplicated, driver: driver.abort_handle() }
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
