//! A store in a SQLite or MariaDB table, using sqlx. See `docs/guide/own-store.md`.

use std::hash::{BuildHasher, RandomState};

use election::store::{Cell, Config, Store, StoreError, Version, async_trait};
use sqlx::{AnyConnection, AnyPool, Connection, any::AnyPoolOptions, query, query_as};

/// Creates the table. Call this once, or use a migration.
pub async fn create_table(url: &str) -> sqlx::Result<()> {
    let mut connection = AnyConnection::connect(url).await?;
    // In MariaDB, a VARCHAR would ignore case, and a BLOB would hold only 64 KiB.
    let sql = "CREATE TABLE IF NOT EXISTS election_cells (
        name VARBINARY(200) PRIMARY KEY, version BIGINT NOT NULL, value MEDIUMBLOB NOT NULL)";
    query(sql).execute(&mut connection).await?;
    if url.starts_with("sqlite:") {
        // Without WAL, a reader blocks session renewals. The setting is persistent.
        query("PRAGMA journal_mode = WAL").execute(&mut connection).await?;
    }
    connection.close().await
}

pub fn config(url: &str) -> Config {
    let url = url.to_owned();
    Config::new(move || Table::open(url.clone()))
}

struct Table(AnyPool);

impl Table {
    /// Connects. The library calls this again after each failed request.
    async fn open(url: String) -> Result<Self, StoreError> {
        // Connect directly first, because a pool hides the cause of a failure.
        AnyConnection::connect(&url).await.map_err(classify)?.close().await?;
        // SQLite has one writer at a time, and the pool's queue is fairer than its lock.
        let connections = if url.starts_with("sqlite:") { 1 } else { 4 };
        Ok(Self(AnyPoolOptions::new().max_connections(connections).connect_lazy(&url)?))
    }
}

#[async_trait]
impl Store for Table {
    async fn get(&self, key: &str) -> Result<Option<Cell>, StoreError> {
        let read = query_as("SELECT value, version FROM election_cells WHERE name = ?").bind(key.as_bytes());
        let row: Option<(Vec<u8>, i64)> = read.fetch_optional(&self.0).await.map_err(classify)?;
        Ok(row.map(|(value, version)| Cell { value, version: Version::new(version) }))
    }

    async fn swap(
        &self,
        key: &str,
        expected: Option<&Version>,
        value: Vec<u8>,
    ) -> Result<Option<Version>, StoreError> {
        // The version is random, because a counter would repeat after a restore.
        let version = RandomState::new().hash_one(key).cast_signed();
        let sql = match expected {
            None => "INSERT INTO election_cells (value, version, name) VALUES (?, ?, ?)",
            Some(_) => "UPDATE election_cells SET value = ?, version = ? WHERE name = ? AND version = ?",
        };
        let mut write = query(sql).bind(value).bind(version).bind(key.as_bytes());
        if let Some(expected) = expected {
            write = write.bind(expected.as_str().parse::<i64>()?);
        }
        match write.execute(&self.0).await {
            Ok(done) => Ok((done.rows_affected() == 1).then(|| Version::new(version))),
            Err(sqlx::Error::Database(error)) if error.is_unique_violation() => Ok(None),
            Err(error) => Err(classify(error)),
        }
    }

    async fn list(&self) -> Result<Vec<(String, Version)>, StoreError> {
        let read = query_as("SELECT name, version FROM election_cells");
        let rows: Vec<(Vec<u8>, i64)> = read.fetch_all(&self.0).await.map_err(classify)?;
        rows.into_iter().map(|(key, version)| Ok((String::from_utf8(key)?, Version::new(version)))).collect()
    }

    async fn delete(&self, key: &str) -> Result<(), StoreError> {
        let delete = query("DELETE FROM election_cells WHERE name = ?").bind(key.as_bytes());
        delete.execute(&self.0).await.map(drop).map_err(classify)
    }
}

/// Marks permanent errors as `denied` or `invalid`. The library retries all other errors.
fn classify(error: sqlx::Error) -> StoreError {
    let code = error.as_database_error().and_then(|error| error.code()).map(String::from);
    match code.as_deref() {
        Some("28000") => StoreError::denied(error), // a wrong user or password
        Some("42S02" | "1") => StoreError::invalid(error), // no such table, in MariaDB and in SQLite
        _ if matches!(error, sqlx::Error::Configuration(_)) => StoreError::invalid(error),
        _ => error.into(),
    }
}
