//! [`Pool`]: connections that belong to the application.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use tokio_postgres::{Client, SimpleQueryMessage};

use crate::error::ClientError;

/// The rows of a query, as text. `None` is NULL.
pub type Rows = Vec<Vec<Option<String>>>;

/// A client or connection pool of the application, for [`Config::with_client`](crate::Config::with_client).
///
/// It is implemented for tokio-postgres's `Client` and, with the feature `sqlx`, for `PgPool`. For deadpool or bb8,
/// wrap the pool in a type of your own whose `run` is `self.0.get().await?.run(sql).await`.
#[async_trait]
pub trait Pool: Send + Sync + 'static {
    /// Sends `sql`, which has several statements, as one message of the simple query protocol, on a connection that
    /// is not in a transaction. Returns when the server has completed all of them.
    ///
    /// # Errors
    /// The client library's error. One that does not come from the server counts as a failed connection.
    async fn run(&self, sql: &str) -> Result<Rows, ClientError>;
}

/// A [`Pool`] as a setting.
#[derive(Clone)]
pub(crate) struct SharedPool(pub(crate) Arc<dyn Pool>);

impl fmt::Debug for SharedPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Pool")
    }
}

#[async_trait]
impl Pool for Client {
    async fn run(&self, sql: &str) -> Result<Rows, ClientError> {
        let rows = self.simple_query(sql).await?.into_iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => {
                Some((0..row.len()).map(|i| row.get(i).map(Into::into)).collect())
            }
            _ => None,
        });
        Ok(rows.collect())
    }
}

#[cfg(feature = "sqlx")]
#[async_trait]
impl Pool for sqlx::PgPool {
    async fn run(&self, sql: &str) -> Result<Rows, ClientError> {
        use sqlx::Row;

        let rows = sqlx::raw_sql(sqlx::AssertSqlSafe(sql)).fetch_all(self).await?;
        let text = |row: &sqlx::postgres::PgRow| (0..row.len()).map(|i| row.try_get_unchecked(i)).collect();
        Ok(rows.iter().map(text).collect::<Result<_, sqlx::Error>>()?)
    }
}
