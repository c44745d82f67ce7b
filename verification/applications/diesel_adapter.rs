//! The adapter for diesel-async. See `docs/guide/postgres-client.md`.

use diesel_async::{AsyncConnection, AsyncPgConnection, RunQueryDsl};
use election::{error::BoxError, postgres::Adapter};

pub struct Diesel(pub String); // the URL

impl Adapter for Diesel {
    type Connection = AsyncPgConnection;

    async fn connect(&self) -> Result<AsyncPgConnection, BoxError> {
        Ok(AsyncPgConnection::establish(&self.0).await?) // for TLS, call your pool's `custom_setup`
    }

    async fn query(connection: &mut AsyncPgConnection, sql: &str) -> Result<Vec<String>, BoxError> {
        Ok(diesel::dsl::sql::<diesel::sql_types::Text>(sql).load(connection).await?)
    }
}
