//! [`Connection`]: a connection to the current primary, replaced when it fails.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use election_core::{Error, Kind, Operation, Result};
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Mutex, broadcast};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_postgres::config::{SslMode, TargetSessionAttrs};
use tokio_postgres::{AsyncMessage, Client, NoTls, Socket};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::config::{Config, quoted};
use crate::error::from_client;
use crate::pool::{Pool, Rows};

/// One pipelined connection, opened on first use.
pub(crate) struct Connection {
    config: Arc<Config>,
    /// If set, the connection listens and sends the payloads of notifications here.
    notifications: Option<broadcast::Sender<String>>,
    current: Mutex<Option<Arc<Open>>>,
    /// The index of the server to try first.
    preferred: AtomicUsize,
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
    pub(crate) fn new(config: Arc<Config>, notifications: Option<broadcast::Sender<String>>) -> Self {
        Self { config, notifications, current: Mutex::default(), preferred: AtomicUsize::new(0) }
    }

    /// Runs `sql`. Returns `None` on a timeout.
    pub(crate) async fn run(
        &self,
        sql: &str,
        within: Duration,
        operation: Operation,
    ) -> Option<Result<Rows>> {
        let deadline = Instant::now() + within;
        let open = match timeout_at(deadline, self.get(within)).await.ok()? {
            Ok(open) => open,
            Err(error) => return Some(Err(error.during(operation))),
        };
        let response = timeout_at(deadline, open.client.run(sql)).await.ok();
        let mut response = response.map(|rows| rows.map_err(|error| from_client(error, operation)));
        if open.unreplicated.load(Ordering::SeqCst) {
            let why = "the wait for a synchronous standby was cancelled, so a failover may lose the commit";
            response = Some(Err(Error::new(Kind::Unavailable, operation).message(why)));
        }
        // A former primary may accept connections and answer reads, so prefer the next server after any of these.
        let is_useless = match &response {
            Some(Ok(_)) => false,
            Some(Err(error)) => matches!(error.kind(), Kind::Unavailable | Kind::Timeout),
            None => true,
        };
        if is_useless && !open.driver.is_finished() {
            self.preferred.store(open.server + 1, Ordering::Relaxed);
            open.driver.abort();
        }
        response
    }

    /// Makes this connection prefer the server that `other` is connected to.
    pub(crate) fn follow(&self, other: &Self) {
        let server = other.preferred.load(Ordering::Relaxed);
        self.preferred.store(server, Ordering::Relaxed);
        // Fails while it is connecting. If that ends on another server, the next session corrects it.
        if let Ok(mut current) = self.current.try_lock() {
            current.take_if(|open| open.server != server);
        }
    }

    async fn get(&self, within: Duration) -> Result<Arc<Open>> {
        let mut current = self.current.lock().await;
        if let Some(open) = current.as_ref().filter(|open| !open.client.is_closed()) {
            return Ok(open.clone());
        }
        // Staggered attempts, as in Happy Eyeballs: a silent server does not use up the time of the others.
        let (count, first) = (self.config.servers.len(), self.preferred.load(Ordering::Relaxed));
        let stagger = (within / 2 / u32::try_from(count).unwrap_or(u32::MAX)).min(Duration::from_millis(100));
        let attempt = |(i, turn): (usize, u32)| async move {
            if turn > 0 {
                sleep(stagger * turn).await;
            }
            self.open((first + i) % count, within).await
        };
        let mut attempts: FuturesUnordered<_> = (0..count).zip(0..).map(attempt).collect();
        let mut errors = Vec::new();
        while let Some(opened) = attempts.next().await {
            match opened {
                Ok(open) => {
                    self.preferred.store(open.server, Ordering::Relaxed);
                    return Ok(current.insert(Arc::new(open)).clone());
                }
                Err(error) => errors.push(from_client(error.into(), Operation::Connect)),
            }
        }
        // One standby's refusal is not final while the primary is merely down.
        let reasons = errors.iter().map(Error::reason).collect::<Vec<_>>().join("; ");
        let error = errors.into_iter().max_by_key(Error::is_retryable).expect("there is at least one server");
        Err(if count > 1 { Error::new(error.kind(), Operation::Connect).message(reasons) } else { error })
    }

    async fn open(&self, server: usize, within: Duration) -> Result<Open, tokio_postgres::Error> {
        let (mut settings, (host, port)) = (self.config.connection.clone(), &self.config.servers[server]);
        settings.host(host).port(*port).target_session_attrs(TargetSessionAttrs::ReadWrite);
        // The limit is per address, so a name whose first address is silent leaves time for the next.
        if settings.get_connect_timeout().is_none() {
            settings.connect_timeout(within / 3);
        }
        if settings.get_application_name().is_none() {
            settings.application_name("election");
        }
        let open = match &self.config.tls {
            Some(tls) => {
                let tls = MakeRustlsConnect::new((**tls).clone());
                self.drive(server, settings.ssl_mode(SslMode::Require).connect(tls).await?)
            }
            None => self.drive(server, settings.connect(NoTls).await?),
        };
        if let (Some(_), Ok(channel)) = (&self.notifications, quoted(&self.config.schema)) {
            open.client.batch_execute(&format!("LISTEN {channel}")).await?;
        }
        Ok(open)
    }

    /// Spawns the task that does the connection's I/O.
    fn drive<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
        &self,
        server: usize,
        (client, mut connection): (Client, tokio_postgres::Connection<Socket, S>),
    ) -> Open {
        let unreplicated = Arc::<AtomicBool>::default();
        let (flag, notifications) = (unreplicated.clone(), self.notifications.clone());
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
