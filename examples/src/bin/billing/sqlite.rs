//! The replica's database on SQLite, so that the demo needs no server.
//!
//! SQLite has one write lock, which only its holder can release. A leader that is paused inside a transaction
//! therefore blocks its successor until it resumes, and the demo pauses leaders only while they wait for the
//! provider. On PostgreSQL, the successor's fence terminates such a transaction instead.

use anyhow::Result;
use async_trait::async_trait;
use election::LeadershipHandle;
use election::fencing::SqlFence;
use rusqlite::{Connection, OptionalExtension, Transaction};
use tokio::task::block_in_place;

use crate::replica::database::{Database, Invoice};

pub(crate) struct Sqlite {
    connection: Connection,
    leadership: LeadershipHandle,
}

impl Sqlite {
    /// Runs `queries` in a transaction, unless a newer leader has committed one.
    fn fenced<T>(&mut self, queries: impl FnOnce(&Transaction) -> rusqlite::Result<T>) -> Result<T> {
        block_in_place(|| {
            let transaction = self.connection.transaction()?;
            SqlFence::new(&transaction).check_token(self.leadership.election(), self.leadership.token())?;
            let result = queries(&transaction)?;
            transaction.commit()?;
            Ok(result)
        })
    }
}

#[async_trait]
impl Database for Sqlite {
    async fn connect(path: &str, leadership: LeadershipHandle) -> Result<Self> {
        block_in_place(|| {
            let connection = Connection::open(path)?;
            // Commits then survive a killed process, although not a power loss, and do not compete with Raft
            // for the disk.
            connection.pragma_update(None, "synchronous", "normal")?;
            connection.execute_batch(SqlFence::CREATE_TABLE)?;
            Ok(Self { connection, leadership })
        })
    }

    async fn next_due_invoice(&mut self) -> Result<Option<Invoice>> {
        let update = "UPDATE invoices SET first_attempt = coalesce(first_attempt, datetime()) WHERE id = \
            (SELECT id FROM invoices WHERE status = 'open' AND due <= datetime() ORDER BY due, id LIMIT 1) \
            RETURNING id, cents, unixepoch() - unixepoch(first_attempt)";
        let invoice = |row: &rusqlite::Row| {
            Ok(Invoice { id: row.get(0)?, cents: row.get(1)?, seconds_since_first_attempt: row.get(2)? })
        };
        self.fenced(|transaction| transaction.query_row(update, [], invoice).optional())
    }

    async fn record(&mut self, invoice: i64, status: &str, charge: Option<&str>) -> Result<()> {
        self.fenced(|transaction| {
            transaction.execute("UPDATE invoices SET status = ?1 WHERE id = ?2", (status, invoice))?;
            if let Some(charge) = charge {
                transaction.execute("INSERT INTO payments VALUES (?1, ?2)", (invoice, charge))?;
            }
            Ok(())
        })
    }

    async fn postpone(&mut self, invoice: i64) -> Result<()> {
        let update = "UPDATE invoices SET failures = failures + 1, due = datetime('now', failures || ' seconds') \
            WHERE id = ?1";
        self.fenced(|transaction| transaction.execute(update, [invoice]).map(drop))
    }
}
