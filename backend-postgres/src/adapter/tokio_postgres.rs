//! The [`Adapter`] for tokio-postgres, and [`Client`], which is also used when connecting by URL.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use election_core::{BoxError, Error, ErrorKind, Operation};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::broadcast;
use tokio::task::AbortHandle;
use tokio_postgres::config::TargetSessionAttrs;
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
use tokio_postgres::{AsyncMessage, Config, Connection, SimpleQueryMessage, Socket};

use super::{Adapter, NOTIFICATIONS, Notifications};

/// The settings and the TLS connector with which the application connects, as in `(config, NoTls)`.
impl<T> Adapter for (Config, T)
where
    T: MakeTlsConnect<Socket, Stream: Send, TlsConnect: Send> + Clone + Send + Sync + 'static,
    <T::TlsConnect as TlsConnect<Socket>>::Future: Send,
{
    type Connection = (Client, broadcast::Receiver<String>);

    async fn connect(&self) -> Result<Self::Connection, BoxError> {
        let (mut config, tls) = self.clone();
        let connected = config.target_session_attrs(TargetSessionAttrs::ReadWrite).connect(tls).await?;
        let (sender, notifications) = broadcast::channel(NOTIFICATIONS);
        Ok((Client::drive(connected, Some(sender)), notifications))
    }

    async fn query((client, _): &mut Self::Connection, sql: &str) -> Result<Vec<String>, BoxError> {
        client.query(sql).await
    }

    async fn notification((_, notifications): &mut Self::Connection) -> Option<String> {
        notifications.recv().await.ok()
    }
}

/// A tokio-postgres client, and the task that drives its connection.
pub struct Client {
    pub(crate) inner: tokio_postgres::Client,
    pub(crate) driver: AbortHandle,
    /// Set once the server has acknowledged a commit without waiting for its synchronous standbys.
    unreplicated: Arc<AtomicBool>,
    /// The number of queries without a response, including cancelled ones.
    unanswered: AtomicUsize,
}

impl Client {
    pub(crate) fn drive<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
        (inner, mut connection): (tokio_postgres::Client, Connection<Socket, S>),
        notifications: Notifications,
    ) -> Self {
        let unreplicated = Arc::<AtomicBool>::default();
        let flag = unreplicated.clone();
        let driver = tokio::spawn(async move {
            while let Some(Ok(message)) = poll_fn(|context| connection.poll_message(context)).await {
                match (message, &notifications) {
                    // The warning about a cancelled wait for a standby arrives before the response. Match it by the
                    // server routine that raised it, because the text may be localised.
                    (AsyncMessage::Notice(notice), _) if notice.routine() == Some("SyncRepWaitForLSN") => {
                        flag.store(true, Ordering::SeqCst);
                    }
                    (AsyncMessage::Notification(notification), Some(notifications)) => {
                        // Sending fails only while there is no session, and the next session begins with a poll.
                        let _ = notifications.send(notification.payload().to_owned());
                    }
                    _ => {}
                }
            }
        });
        Self { inner, driver: driver.abort_handle(), unreplicated, unanswered: 0.into() }
    }

    /// Runs one statement and returns its rows, like [`Adapter::query`].
    pub(crate) async fn query(&self, sql: &str) -> Result<Vec<String>, BoxError> {
        self.unanswered.fetch_add(1, Ordering::Relaxed);
        let response = self.inner.simple_query(sql).await;
        self.unanswered.fetch_sub(1, Ordering::Relaxed);
        if self.unreplicated.load(Ordering::SeqCst) {
            let why = "the wait for a synchronous standby was cancelled, so a failover may lose the commit";
            return Err(Error::new(ErrorKind::Unavailable, Operation::Connect).with_message(why).into());
        }
        let rows = response?.into_iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.get(0).map(Into::into),
            _ => None,
        });
        Ok(rows.collect())
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        // The driver closes an idle connection properly. But it would wait for outstanding responses, which a partitioned
        // server never sends.
        if *self.unanswered.get_mut() > 0 {
            self.driver.abort();
        }
    }
}
