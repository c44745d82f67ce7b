//! The [`Adapter`] for an sqlx pool.

use std::time::Duration;

use election_core::BoxError;
use sqlx::postgres::PgListener;
use sqlx::{AssertSqlSafe, ConnectOptions, Executor, PgPool, Row, raw_sql};
use tokio::time::sleep;

use super::Adapter;

/// The library takes no connection from the pool. It opens two additional connections, with the pool's current
/// settings and its `after_connect` callback.
///
/// Closing the pool closes these connections too, so shut down workers first. Otherwise a leader cannot resign, and its
/// leadership lasts until its deadline, as after any lost connection.
impl Adapter for PgPool {
    type Connection = PgListener;

    async fn connect(&self) -> Result<PgListener, BoxError> {
        if self.is_closed() {
            return Err(sqlx::Error::PoolClosed.into());
        }
        let options = (*self.connect_options()).clone().disable_statement_logging();
        let own = self
            .options()
            .clone()
            .min_connections(0)
            .max_connections(1)
            .idle_timeout(None)
            .max_lifetime(None);
        let own = own.connect_lazy_with(options.clone());
        // A pool silently retries a server that is down or full, so also try a plain connection to get the error.
        let why = async {
            sleep(Duration::from_millis(200)).await;
            options.connect().await
        };
        let mut listener = tokio::select! {
            listener = PgListener::connect_with(&own) => listener?,
            Err(error) = why => return Err(error.into()),
        };
        listener.eager_reconnect(false);
        // Close the private pool now, because only a closed pool disconnects gracefully when its connection is
        // returned. `close` takes effect without being awaited.
        listener.ignore_pool_close_event(true);
        drop(own.close());
        Ok(listener)
    }

    async fn closed(&self) {
        // `close_event` misses a `close` that happens during the call, so check again afterwards.
        let event = self.close_event();
        if !self.is_closed() {
            event.await;
        }
    }

    async fn query(listener: &mut PgListener, sql: &str) -> Result<Vec<String>, BoxError> {
        let rows = listener.fetch_all(raw_sql(AssertSqlSafe(sql))).await?;
        Ok(rows.iter().map(|row| row.try_get(0)).collect::<Result<_, _>>()?)
    }

    async fn notification(listener: &mut PgListener) -> Option<String> {
        Some(listener.try_recv().await.ok()??.payload().into())
    }
}
