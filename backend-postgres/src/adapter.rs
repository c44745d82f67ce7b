//! [`Adapter`]: lets the library use the application's own PostgreSQL client.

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

/// Lets the library use the application's own client, through [`Config::with_client`](crate::Config::with_client).
///
/// It is implemented for a `PgPool` of sqlx 0.9 (feature `sqlx`), and for the pair of a `tokio_postgres::Config` and its
/// TLS connector (feature `tokio-postgres`). The guide's page `docs/guide/postgres-client.md` has the adapters for other
/// versions of sqlx, and for SeaORM, diesel-async and deadpool.
///
/// A coordinator keeps two connections: one for renewals, and one for all other requests. It replaces a
/// connection that fails or does not answer in time. Every few seconds it briefly opens a third, to
/// [check the address](crate::Config::check_address).
///
/// All methods run on the library's own runtime, so they must not block. Their futures may be dropped.
pub trait Adapter: Send + Sync + 'static {
    /// One connection of the client.
    type Connection: Send + 'static;

    /// Opens a connection to the primary. The connection must not be in a transaction.
    ///
    /// Prefer to open a new connection with the pool's settings. Taking a connection from the pool also works,
    /// but then a busy pool or a blocked runtime can make the process lose its leadership.
    ///
    /// # Errors
    /// The client's error. It is logged, so it must not contain the password.
    fn connect(&self) -> impl Future<Output = Result<Self::Connection, BoxError>> + Send;

    /// Runs one statement without parameters, and returns its rows. Each row has a single column of type `text`.
    ///
    /// **Read the response to its end**, as `fetch_all` does: the commit comes after the last row. Do not cache the
    /// statement, because most statements are unique. If the client allows it, send the statement unprepared,
    /// which works through every pooler.
    ///
    /// # Errors
    /// The client's error. The error or one of its sources must contain the server's message.
    fn query(
        connection: &mut Self::Connection,
        sql: &str,
    ) -> impl Future<Output = Result<Vec<String>, BoxError>> + Send;

    /// Waits for a notification and returns its payload, or `None` if the connection has ended. The library sends
    /// the `LISTEN` statement itself.
    ///
    /// If you do not implement this method, a handover takes up to one [`poll`](crate::Config::poll) interval. An
    /// implementation must be cancel safe.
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

/// The capacity of the notification channel. If the channel overflows, the poller polls all watches.
pub(crate) const NOTIFICATIONS: usize = 1024;

/// The channel to which a listening connection sends the payloads of its notifications.
pub(crate) type Notifications = Option<broadcast::Sender<String>>;

/// A type-erased [`Adapter`] that can be stored in a `Config`.
#[derive(Clone)]
pub(crate) struct SharedAdapter(Arc<dyn Spawn>);

/// The dyn-compatible form of [`Adapter`].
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

/// Boxes each future of an adapter. In a debug build, the code that awaits a large future would otherwise copy it
/// until the stack overflows.
struct Boxed<A>(A);

impl<A: Adapter> Adapter for Boxed<A> {
    type Connection = A::Connection;

    fn connect(&self) -> impl Future<Output = Result<Self::Connection, BoxError>> {
        Box::pin(self.0.connect())
    }

    fn query(
        connection: &mut Self::Connection,
        sql: &str,
    ) -> impl Future<Output = Result<Vec<String>, BoxError>> {
        Box::pin(A::query(connection, sql))
    }

    fn notification(connection: &mut Self::Connection) -> impl Future<Output = Option<String>> {
        Box::pin(A::notification(connection))
    }

    fn closed(&self) -> impl Future<Output = ()> {
        Box::pin(self.0.closed())
    }
}

impl SharedAdapter {
    pub(crate) fn new(adapter: impl Adapter) -> Self {
        Self(Arc::new(Boxed(adapter)))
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
