//! The adapter for sqlx 0.8. See `docs/guide/postgres-client.md`.

use election::{error::BoxError, postgres::Adapter};
use sqlx::{ConnectOptions, Connection, Executor, PgPool, Row, postgres::PgListener};

pub struct Sqlx(pub PgPool);

impl Adapter for Sqlx {
    type Connection = PgListener;

    async fn connect(&self) -> Result<PgListener, BoxError> {
        let options = (*self.0.connect_options()).clone().disable_statement_logging();
        options.connect().await?.close().await?; // a pool would hide the cause of a failure
        let own = self.0.options().clone().min_connections(0).connect_lazy_with(options);
        let mut listener = PgListener::connect_with(&own).await?;
        listener.eager_reconnect(false); // the library reconnects
        listener.ignore_pool_close_event(true);
        drop(own.close()); // only a closed pool ends its connection properly
        Ok(listener)
    }

    async fn query(listener: &mut PgListener, sql: &str) -> Result<Vec<String>, BoxError> {
        Ok(listener.fetch_all(sql).await?.iter().map(|row| row.get(0)).collect())
    }

    async fn notification(listener: &mut PgListener) -> Option<String> {
        Some(listener.try_recv().await.ok()??.payload().into())
    }

    async fn closed(&self) {
        self.0.close_event().await;
    }
}
