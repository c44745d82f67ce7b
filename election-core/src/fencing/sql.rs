//! [`SqlFence`]: a fence in the database that is written to.

use std::fmt;

use super::Fenced;
use crate::candidate::ElectionName;
use crate::error::{Error, Kind, Operation, Result};
use crate::token::FencingToken;

/// A fence inside one SQL transaction: the check and the writes that follow commit together or not at all.
///
/// | feature | crate | fence | databases |
/// | --- | --- | --- | --- |
/// | `sqlite` | `rusqlite` 0.40 | `SqlFence::new(&tx)` | SQLite |
/// | `tokio-postgres` | `tokio-postgres` 0.7 | `SqlFence::new(&tx)` | Postgres |
/// | `sqlx` | `sqlx` 0.9 (Rust 1.94) | `SqlFence::new(&mut tx)` | Postgres, SQLite |
///
/// Create the table once, with [`CREATE_TABLE`](Self::CREATE_TABLE). Then begin every transaction in which a leader writes with
/// `check_token`. If that fails, roll back.
///
/// # In Postgres
/// It works at any isolation level (`verification/testkit/tests/servers/postgres.rs`). The fence's row stays locked until the transaction ends, so a
/// successor waits for a write that is under way. A leader that is paused or cut off within its transaction keeps that lock, by
/// default for hours: on the leaders' connections, set `idle_in_transaction_session_timeout` to about a session's lifetime.
/// Above READ COMMITTED the successor may get a serialization failure ([`Kind::Timeout`]), and has to repeat its transaction.
///
/// # Other databases
/// **MySQL** (not tried) takes `a` and `A` for the same name: declare the column
/// `VARCHAR(128) COLLATE utf8mb4_bin`. Its upsert has no `WHERE`, and a row that is set to the value it had
/// does not count as affected. So make sure that the row exists (`INSERT IGNORE … VALUES (?, 0)`); then, in
/// the transaction of the write, `SELECT token … FOR UPDATE`, refuse a token that is below it, and `UPDATE`. Set `wait_timeout`
/// for leaders that are cut off.
pub struct SqlFence<T> {
    tx: T,
}

impl SqlFence<()> {
    /// The table: one row per election.
    pub const CREATE_TABLE: &'static str = "CREATE TABLE IF NOT EXISTS election_fence (\
         election VARCHAR(128) NOT NULL PRIMARY KEY, token BIGINT NOT NULL CHECK (token >= 0))";

    /// The statement that checks and stores a token (`$2`) of an election (`$1`): it affects one row, or none if the token is too low.
    pub const CHECK_TOKEN: &'static str = "INSERT INTO election_fence (election, token) VALUES ($1, $2) \
         ON CONFLICT (election) DO UPDATE SET token = excluded.token \
         WHERE excluded.token >= election_fence.token";
}

const HIGHEST: &str = "SELECT token FROM election_fence WHERE election = $1";

impl<T> SqlFence<T> {
    /// The fence of one transaction.
    #[must_use]
    pub fn new(tx: T) -> Self {
        Self { tx }
    }
}

impl<T> fmt::Debug for SqlFence<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SqlFence").finish_non_exhaustive()
    }
}

#[cfg(feature = "sqlite")]
mod sqlite {
    use rusqlite::{Connection, ErrorCode, OptionalExtension, Transaction};

    use super::*;
    use crate::fencing::Fence;

    /// ```
    /// use election_core::fencing::{Fence, SqlFence};
    /// use election_core::{ElectionName, FencingToken};
    /// # let mut ledger = rusqlite::Connection::open_in_memory()?;
    /// # ledger.execute_batch("CREATE TABLE invoices (id TEXT, paid INTEGER); INSERT INTO invoices VALUES ('7', 0)")?;
    /// SqlFence::create_table(&ledger)?;
    ///
    /// // What a leader writes, it writes like this:
    /// # let token = FencingToken::new(41);
    /// let tx = ledger.transaction()?;
    /// SqlFence::new(&tx).check_token(&ElectionName::new("billing")?, token)?; // on Err, `tx` is rolled back
    /// tx.execute("UPDATE invoices SET paid = 1 WHERE id = '7'", [])?;
    /// tx.commit()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    impl SqlFence<&Transaction<'_>> {
        /// Creates the table if there is none.
        ///
        /// # Errors
        /// If the database refuses.
        pub fn create_table(connection: &Connection) -> Result<()> {
            connection.execute_batch(SqlFence::CREATE_TABLE).map_err(failed)
        }
    }

    impl Fence for SqlFence<&Transaction<'_>> {
        fn check_token(&mut self, election: &ElectionName, token: FencingToken) -> Result<()> {
            let column = to_column(token)?;
            // It takes the database's write lock, and keeps it until the commit.
            let mut upsert = self.tx.prepare_cached(SqlFence::CHECK_TOKEN).map_err(failed)?;
            if upsert.execute((election.as_str(), column)).map_err(failed)? > 0 {
                return Ok(());
            }
            let highest = self.highest(election)?;
            Err(fenced(election, token, highest))
        }

        fn highest(&mut self, election: &ElectionName) -> Result<Option<FencingToken>> {
            let mut select = self.tx.prepare_cached(HIGHEST).map_err(failed)?;
            let column =
                select.query_row([election.as_str()], |row| row.get(0)).optional().map_err(failed)?;
            column.map(from_column).transpose()
        }
    }

    fn failed(error: rusqlite::Error) -> Error {
        let kind = match error.sqlite_error_code() {
            Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => Kind::Timeout,
            Some(
                ErrorCode::DiskFull
                | ErrorCode::SystemIoFailure
                | ErrorCode::CannotOpen
                | ErrorCode::OutOfMemory,
            ) => Kind::Unavailable,
            Some(
                ErrorCode::PermissionDenied
                | ErrorCode::ReadOnly
                | ErrorCode::AuthorizationForStatementDenied,
            ) => Kind::PermissionDenied,
            _ => Kind::Unexpected,
        };
        refused(kind, error)
    }
}

#[cfg(feature = "tokio-postgres")]
mod tokio_postgres {
    use ::tokio_postgres::{Error as PostgresError, Transaction};

    use super::*;

    /// ```
    /// # use election_core::LeadershipHandle;
    /// # type Result<T, E = Box<dyn std::error::Error>> = std::result::Result<T, E>;
    /// use election_core::fencing::SqlFence;
    ///
    /// async fn pay(database: &mut tokio_postgres::Client, leadership: &LeadershipHandle) -> Result<()> {
    ///     let tx = database.transaction().await?;
    ///     SqlFence::new(&tx).check_token(leadership.election(), leadership.check()?).await?; // on Err, `tx` is rolled back
    ///     tx.execute("UPDATE invoices SET paid = true WHERE id = '7'", &[]).await?;
    ///     Ok(tx.commit().await?)
    /// }
    /// ```
    impl SqlFence<&Transaction<'_>> {
        /// As [`Fence::check_token`](crate::fencing::Fence::check_token). The first statement of the transaction.
        ///
        /// # Errors
        /// [`Kind::NotLeader`] with [`Fenced`] as its source if a higher token has been seen: roll back and stop. After any other
        /// error roll back, too; retry if it [is retryable](Error::is_retryable).
        ///
        /// # Cancel safety
        /// Roll back if you drop the future.
        pub async fn check_token(&mut self, election: &ElectionName, token: FencingToken) -> Result<()> {
            let column = to_column(token)?;
            if self.tx.execute(SqlFence::CHECK_TOKEN, &[&election.as_str(), &column]).await.map_err(failed)?
                > 0
            {
                return Ok(());
            }
            let highest = self.tx.query_opt(HIGHEST, &[&election.as_str()]).await.map_err(failed)?;
            Err(fenced(election, token, highest.map(|row| from_column(row.get(0))).transpose()?))
        }
    }

    fn failed(error: PostgresError) -> Error {
        let kind = error.code().map_or(Kind::Unavailable, |state| by_state(state.code()));
        refused(kind, error)
    }
}

#[cfg(feature = "sqlx")]
mod sqlx {
    use ::sqlx::{
        AssertSqlSafe, ColumnIndex, Database, Decode, Encode, Error as SqlxError, Executor, IntoArguments,
        Transaction, Type, query_scalar,
    };

    use super::*;

    impl<DB: Database> SqlFence<&mut Transaction<'_, DB>>
    where
        for<'c> &'c mut DB::Connection: Executor<'c, Database = DB>,
        DB::Arguments: IntoArguments<DB>,
        for<'q> &'q str: Encode<'q, DB> + Type<DB>,
        for<'q> i64: Encode<'q, DB> + Decode<'q, DB> + Type<DB>,
        usize: ColumnIndex<DB::Row>,
    {
        /// As [`Fence::check_token`](crate::fencing::Fence::check_token). The first statement of the transaction.
        ///
        /// # Errors
        /// [`Kind::NotLeader`] with [`Fenced`] as its source if a higher token has been seen: roll back and stop. After any other
        /// error roll back, too; retry if it [is retryable](Error::is_retryable).
        ///
        /// # Cancel safety
        /// Roll back if you drop the future.
        pub async fn check_token(&mut self, election: &ElectionName, token: FencingToken) -> Result<()> {
            let column = to_column(token)?;
            // How many rows a statement has affected is told by each database in its own way.
            let admit = AssertSqlSafe(format!("{} RETURNING token", SqlFence::CHECK_TOKEN));
            let admit = query_scalar::<_, i64>(admit).bind(election.as_str()).bind(column);
            if admit.fetch_optional(&mut **self.tx).await.map_err(failed)?.is_some() {
                return Ok(());
            }
            let highest = query_scalar(HIGHEST).bind(election.as_str());
            let highest = highest.fetch_optional(&mut **self.tx).await.map_err(failed)?;
            Err(fenced(election, token, highest.map(from_column).transpose()?))
        }
    }

    fn failed(error: SqlxError) -> Error {
        let kind = match &error {
            SqlxError::Database(error) => by_state(&error.code().unwrap_or_default()),
            SqlxError::Io(_) | SqlxError::Tls(_) | SqlxError::WorkerCrashed => Kind::Unavailable,
            _ => Kind::Unexpected,
        };
        refused(kind, error)
    }
}

/// A refusal means that there is a row, and the transaction's lock on it keeps it as it was.
fn fenced(election: &ElectionName, token: FencingToken, highest: Option<FencingToken>) -> Error {
    Error::from(Fenced { token, highest: highest.unwrap_or(token) }).election(election)
}

/// SQL's largest integer is 2^63 − 1. Nothing issues larger tokens (etcd and ZooKeeper count in signed 64
/// bits, a log index never gets there), unless an epoch was put into the topmost bit: refused, because a
/// number that wraps around would open the fence for ever.
fn to_column(token: FencingToken) -> Result<i64> {
    i64::try_from(token.get()).map_err(|_| {
        Error::new(Kind::InvalidConfig, Operation::Fence).message(format!(
            "token {token} does not fit into an SQL BIGINT (at most {}): keep the epoch below the topmost bit",
            i64::MAX
        ))
    })
}

fn from_column(column: i64) -> Result<FencingToken> {
    u64::try_from(column).map(FencingToken::new).map_err(|_| {
        Error::new(Kind::Unexpected, Operation::Fence)
            .message(format!("election_fence holds the token {column}: another program wrote it"))
    })
}

/// By SQLSTATE, which Postgres has, or by the code of SQLite.
#[cfg(any(feature = "sqlx", feature = "tokio-postgres"))]
fn by_state(code: &str) -> Kind {
    match code {
        // Serialization failure, deadlock, a lock or a statement that took too long; SQLITE_BUSY, SQLITE_BUSY_SNAPSHOT.
        "40001" | "40P01" | "55P03" | "57014" | "5" | "517" => Kind::Timeout,
        // Insufficient privilege, read-only transaction.
        "42501" | "25006" => Kind::PermissionDenied,
        // The transaction was idle for too long, and its connection closed.
        "25P03" => Kind::Unavailable,
        // Connection exceptions, insufficient resources, shutdown, system errors.
        _ if ["08", "53", "57P", "58"].iter().any(|class| code.starts_with(class)) => Kind::Unavailable,
        _ => Kind::Unexpected,
    }
}

fn refused(kind: Kind, error: impl std::error::Error + Send + Sync + 'static) -> Error {
    let message = match kind {
        Kind::Timeout => "the database was busy, or another transaction was faster: roll back and retry",
        Kind::Unavailable => "the database cannot be reached or cannot write: check it, then retry",
        Kind::PermissionDenied => "the database may not be written to: check its rights",
        _ => "the database refused the fence's statement: was its table created?",
    };
    Error::new(kind, Operation::Fence).message(message).source(error)
}
