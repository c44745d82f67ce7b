//! The demo's own connection to the database, which creates the invoices and audits the payments.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use tokio_postgres::NoTls;

pub(crate) struct Tables {
    /// The replicas' `DATABASE_URL`.
    pub(crate) url: String,
    connection: Connection,
}

enum Connection {
    Sqlite(rusqlite::Connection),
    /// The tables are in a temporary schema, so that the demo does not touch existing data.
    Postgres {
        client: tokio_postgres::Client,
        schema: String,
    },
}

pub(crate) fn is_postgres(url: &str) -> bool {
    url.starts_with("postgres://") || url.starts_with("postgresql://")
}

impl Tables {
    pub(crate) fn on_sqlite(directory: &Path) -> Result<Self> {
        let path = directory.join("billing.sqlite");
        let connection = rusqlite::Connection::open(&path)?;
        // In this mode, the audit's reads do not block the leader's writes.
        connection.pragma_update(None, "journal_mode", "wal")?;
        Ok(Self { url: path.display().to_string(), connection: Connection::Sqlite(connection) })
    }

    pub(crate) async fn on_postgres(url: &str) -> Result<Self> {
        ensure!(is_postgres(url), "`--database` must be a URL such as postgres://user@127.0.0.1/database");
        let schema = format!("billing_demo_{}", std::process::id());
        let separator = if url.contains('?') { '&' } else { '?' };
        let url = format!("{url}{separator}options=-csearch_path%3D{schema}");
        let connected = tokio_postgres::connect(&url, NoTls).await;
        let (client, connection) = connected.context("cannot connect to the URL in `--database`")?;
        tokio::spawn(connection);
        client.batch_execute(&format!("CREATE SCHEMA {schema}")).await?;
        Ok(Self { url, connection: Connection::Postgres { client, schema } })
    }

    /// Creates the tables, with open invoices numbered from 1.
    pub(crate) async fn create_invoices(&self, count: usize) -> Result<()> {
        let rows: Vec<String> = (1..=count).map(|id| format!("({id}, 1000)")).collect();
        let schema = include_str!("../replica/schema.sql");
        let statements = format!("{schema} INSERT INTO invoices (id, cents) VALUES {}", rows.join(", "));
        match &self.connection {
            Connection::Sqlite(connection) => Ok(connection.execute_batch(&statements)?),
            Connection::Postgres { client, .. } => Ok(client.batch_execute(&statements).await?),
        }
    }

    /// Counts the rows that `SELECT * FROM {rows}` returns.
    pub(crate) async fn count(&self, rows: &str) -> Result<usize> {
        let select = format!("SELECT count(*) FROM {rows}");
        let count: i64 = match &self.connection {
            Connection::Sqlite(connection) => connection.query_row(&select, [], |row| row.get(0))?,
            Connection::Postgres { client, .. } => client.query_one(&select, &[]).await?.get(0),
        };
        Ok(count.try_into()?)
    }

    /// Removes the tables from PostgreSQL.
    pub(crate) async fn remove(self) -> Result<()> {
        if let Connection::Postgres { client, schema } = self.connection {
            let dropped = client.batch_execute(&format!("DROP SCHEMA {schema} CASCADE")).await;
            dropped.with_context(|| format!("cannot drop the schema {schema}"))?;
        }
        Ok(())
    }
}
