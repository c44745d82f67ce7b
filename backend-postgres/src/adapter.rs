//! [`Adapter`]: the application's own client.

mod connection;
#[cfg(feature = "sqlx")]
mod sqlx;
#[cfg(feature = "tokio-postgres")]
pub(crate) mod tokio_postgres;

use std::fmt;
use std::sync::Arc;

use election_core::BoxError;
use futures::future::BoxFuture;
use tokio::sync::broadcast;

pub(crate) use connection::{AdaptedConnection, Settings};

/// The application's own client, for [`Config::with_client`](crate::Config::with_client).
///
/// It is implemented for a `PgPool` of sqlx 0.9 (feature `sqlx`), and for the pair of a `tokio_postgres::Config` and its
/// TLS connector (feature `tokio-postgres`). The guide's page `docs/guide/postgres-client.md` has the adapters for other
/// versions of sqlx, and for SeaORM, diesel-async and deadpool.
///
/// A coordinator keeps two connections: one for renewals, and one for the rest. It replaces one that fails or does not
/// answer in time. Every few seconds it briefly opens a third, to [check the address](crate::Config::check_address).
/// All methods run on the library's own runtime, so they must not block. Their futures may be dropped.
pub trait Adapter: Send + Sync + 'static {
    /// One connection of the client.
    type Connection: Send + 'static;

    /// Opens a connection to the primary, which is not in a transaction.
    ///
    /// Open a new one with the pool's settings. To take one from the pool works too, but then a busy pool or a blocked
    /// runtime can cost the leadership.
    ///
    /// # Errors
    /// The client's error. It is logged, so it must not contain the password.
    fn connect(&self) -> impl Future<Output = Result<Self::Connection, BoxError>> + Send;

    /// Runs one statement, which has no parameters, and returns its rows. They have one column, of the type `text`.
    ///
    /// **Read the response to its end**, as `fetch_all` does: the commit comes after the last row. Do not cache the
    /// statement, because most differ. If the client can, send it without preparing it: that works through every pooler.
    ///
    /// # Errors
    /// The client's error. Its text, or that of one of its sources, must contain the server's message.
    fn query(
        connection: &mut Self::Connection,
        sql: &str,
    ) -> impl Future<Output = Result<Vec<String>, BoxError>> + Send;

    /// Waits for a notification, and returns its payload; `None` if the connection has ended. The library sends the `LISTEN`.
    ///
    /// Without this method, a handover takes up to [`poll`](crate::Config::poll). It must be cancel safe.
    fn notification(connection: &mut Self::Connection) -> impl Future<Output = Option<String>> + Send {
        let _ = connection;
        async { None }
    }

    /// Completes when the application has closed its pool. The library then closes its own connections too, so that
    /// `#[sqlx::test]`, for example, can drop the database. By default it never completes. It must be cancel safe.
    fn closed(&self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }
}

/// How many notifications may wait to be handled. If more arrive, everything is polled.
pub(crate) const NOTIFICATIONS: usize = 1024;

/// Where a connection that listens sends the payloads of its notifications.
pub(crate) type Notifications = Option<broadcast::Sender<String>>;

/// An [`Adapter`] as a setting.
#[derive(Clone)]
pub(crate) struct SharedAdapter(Arc<dyn Spawn>);

/// Hides the type of an adapter.
trait Spawn: Send + Sync {
    fn spawn(self: Arc<Self>, settings: Settings) -> AdaptedConnection;
    fn query_once<'a>(
        &'a self,
        sql: &'a str,
        schema: &'a str,
    ) -> BoxFuture<'a, Result<Vec<String>, BoxError>>;
}

impl<A: Adapter> Spawn for A {
    fn spawn(self: Arc<Self>, settings: Settings) -> AdaptedConnection {
        AdaptedConnection::spawn(self, settings)
    }

    fn query_once<'a>(
        &'a self,
        sql: &'a str,
        schema: &'a str,
    ) -> BoxFuture<'a, Result<Vec<String>, BoxError>> {
        Box::pin(connection::query_once(self, sql, schema))
    }
}

impl SharedAdapter {
    pub(crate) fn new(adapter: impl Adapter) -> Self {
        Self(Arc::new(adapter))
    }

    pub(crate) async fn query_once(&self, sql: &str, schema: &str) -> Result<Vec<String>, BoxError> {
        self.0.query_once(sql, schema).await
    }

    /// Returns a connection that is opened on first use.
    pub(crate) fn connection(&self, settings: Settings) -> AdaptedConnection {
        self.0.clone().spawn(settings)
    }
}

impl fmt::Debug for SharedAdapter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Adapter")
    }
}
