//! The invoices and payments, behind the library's fence.

use anyhow::Result;
use async_trait::async_trait;
use election::LeadershipHandle;
use election::fencing::SqlFence;
use tokio_postgres::{Client, NoTls, Transaction};

pub(crate) struct Invoice {
    pub(crate) id: i64,
    pub(crate) cents: i64,
    pub(crate) seconds_since_first_attempt: i64,
}

/// One leader's connection. Its queries fail once a newer leader has used the database.
#[async_trait]
pub(crate) trait Database: Sized + Send {
    async fn connect(url: &str, leadership: LeadershipHandle) -> Result<Self>;
    /// Returns the open invoice that has been due the longest, after storing the time of its first attempt.
    async fn next_due_invoice(&mut self) -> Result<Option<Invoice>>;
    /// Sets the invoice's final status, and records the payment if there is a `charge`.
    async fn record(&mut self, invoice: i64, status: &str, charge: Option<&str>) -> Result<()>;
    /// Moves the invoice to the back of the queue, with a delay that grows by a second with each failure.
    async fn postpone(&mut self, invoice: i64) -> Result<()>;
}

pub(crate) struct Postgres {
    client: Client,
    leadership: LeadershipHandle,
}

impl Postgres {
    /// Begins a transaction, and fails if a newer leader has committed one.
    async fn fenced(&mut self) -> Result<Transaction<'_>> {
        let transaction = self.client.transaction().await?;
        // Use `token()`, not `check()`: a leader that is shutting down must still record its last charge.
        SqlFence::new(&transaction).check_token(self.leadership.election(), self.leadership.token()).await?;
        Ok(transaction)
    }
}

#[async_trait]
impl Database for Postgres {
    async fn connect(url: &str, leadership: LeadershipHandle) -> Result<Self> {
        let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
        tokio::spawn(connection); // ends when the client is dropped
        client.batch_execute(SqlFence::CREATE_TABLE).await?;
        Ok(Self { client, leadership })
    }

    async fn next_due_invoice(&mut self) -> Result<Option<Invoice>> {
        let transaction = self.fenced().await?;
        let update = "UPDATE invoices SET first_attempt = coalesce(first_attempt, now()) WHERE id = \
            (SELECT id FROM invoices WHERE status = 'open' AND due <= now() ORDER BY due, id LIMIT 1) \
            RETURNING id, cents, extract(epoch FROM now() - first_attempt)::bigint";
        let row = transaction.query_opt(update, &[]).await?;
        transaction.commit().await?; // even if nothing has changed, because the commit stores the token
        Ok(row.map(|row| Invoice {
            id: row.get(0),
            cents: row.get(1),
            seconds_since_first_attempt: row.get(2),
        }))
    }

    async fn record(&mut self, invoice: i64, status: &str, charge: Option<&str>) -> Result<()> {
        let transaction = self.fenced().await?;
        transaction.execute("UPDATE invoices SET status = $1 WHERE id = $2", &[&status, &invoice]).await?;
        if let Some(charge) = charge {
            transaction.execute("INSERT INTO payments VALUES ($1, $2)", &[&invoice, &charge]).await?;
        }
        Ok(transaction.commit().await?)
    }

    async fn postpone(&mut self, invoice: i64) -> Result<()> {
        let transaction = self.fenced().await?;
        let update = "UPDATE invoices SET failures = failures + 1, due = now() + failures * interval '1 s' \
            WHERE id = $1";
        transaction.execute(update, &[&invoice]).await?;
        Ok(transaction.commit().await?)
    }
}
