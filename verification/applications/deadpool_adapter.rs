//! The adapter for deadpool-postgres. See `docs/guide/postgres-client.md`.

use deadpool_postgres::{ClientWrapper, Pool};
use election::{error::BoxError, postgres::Adapter};

pub struct Deadpool(pub Pool);

impl Adapter for Deadpool {
    type Connection = ClientWrapper;

    async fn connect(&self) -> Result<ClientWrapper, BoxError> {
        Ok(deadpool::managed::Manager::create(self.0.manager()).await?)
    }

    async fn query(client: &mut ClientWrapper, sql: &str) -> Result<Vec<String>, BoxError> {
        Ok(client.query_typed(sql, &[]).await?.iter().map(|row| row.get(0)).collect())
    }
}
