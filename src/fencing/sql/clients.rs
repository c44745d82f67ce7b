//! [`SqlFence`] in the transactions of rusqlite, tokio-postgres and sqlx.

use election_core::fencing::Fenced;
use election_core::{ElectionName, Error, ErrorKind, FencingToken, Operation, Result};

use super::{SqlFence, to_column};

const HIGHEST: &str = "SELECT token FROM election_fence WHERE election = $1";

#[cfg(feature = "sqlite")]
mod sqlite {
    use rusqlite::{ErrorCode, OptionalExtension, Transaction};

    use super::*;

    /// ```
    /// use election::fencing::SqlFence;
    /// use election::{ElectionName, FencingToken};
    /// # let mut ledger = rusqlite::Connection::open_in_memory()?;
    /// # ledger.execute_batch("CREATE TABLE invoices (id TEXT, paid INTEGER); INSERT INTO invoices VALUES ('7', 0)")?;
    /// ledger.execute_batch(SqlFence::CREATE_TABLE)?;
    ///
    /// // Every write of a leader looks like this:
    /// # let token = FencingToken::new(41);
    /// let tx = ledger.transaction()?;
    /// SqlFence::new(&tx).check_token(&ElectionName::new("billing")?, token)?; // on Err, `tx` is rolled back
    /// tx.execute("UPDATE invoices SET paid = 1 WHERE id = '7'", [])?;
    /// tx.commit()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    impl SqlFence<&Transaction<'_>> {
        /// Like [`MemoryFence::check_token`](crate::fencing::MemoryFence::check_token). Call it first in the transaction.
        ///
        /// # Errors
        /// [`ErrorKind::NotLeader`], with [`Fenced`](crate::fencing::Fenced) as its cause, if the fence has
        /// seen a higher token. Roll back and stop in that case. After any other error, roll back as well,
        /// and retry the transaction if the error [is retryable](Error::is_retryable).
        pub fn check_token(&mut self, election: &ElectionName, token: FencingToken) -> Result<()> {
            let column = to_column(token)?;
            // Takes the database's write lock and holds it until the commit.
            if self.tx.execute(SqlFence::CHECK_TOKEN, (election.as_str(), column)).map_err(failed)? > 0 {
                return Ok(());
            }
            Err(fenced(election, token, self.highest(election)?.unwrap_or(token)))
        }

        /// Returns the highest token accepted in `election`.
        ///
        /// # Errors
        /// If the fence's table cannot be read.
        pub fn highest(&mut self, election: &ElectionName) -> Result<Option<FencingToken>> {
            let column = self
                .tx
                .query_row(HIGHEST, [election.as_str()], |row| row.get(0))
                .optional()
                .map_err(failed)?;
            column.map(from_column).transpose()
        }
    }

    fn failed(error: rusqlite::Error) -> Error {
        let kind = match error.sqlite_error_code() {
            Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => ErrorKind::Timeout,
            Some(
                ErrorCode::DiskFull
                | ErrorCode::SystemIoFailure
                | ErrorCode::CannotOpen
                | ErrorCode::OutOfMemory,
            ) => ErrorKind::Unavailable,
            Some(
                ErrorCode::PermissionDenied
                | ErrorCode::ReadOnly
                | ErrorCode::AuthorizationForStatementDenied,
            ) => ErrorKind::PermissionDenied,
            _ => ErrorKind::Unexpected,
        };
        database_error(kind, error)
    }
}

#[cfg(feature = "tokio-postgres")]
mod tokio_postgres {
    use ::tokio_postgres::{Error as PostgresError, SimpleQueryMessage, Transaction};

    use super::*;

    /// ```
    /// # use election::LeadershipHandle;
    /// # type Result<T, E = Box<dyn std::error::Error>> = std::result::Result<T, E>;
    /// use election::fencing::SqlFence;
    ///
    /// async fn pay(database: &mut tokio_postgres::Client, leadership: &LeadershipHandle) -> Result<()> {
    ///     let tx = database.transaction().await?;
    ///     SqlFence::new(&tx).check_token(leadership.election(), leadership.token()).await?; // on Err, `tx` is rolled back
    ///     tx.execute("UPDATE invoices SET paid = true WHERE id = '7'", &[]).await?;
    ///     Ok(tx.commit().await?)
    /// }
    /// ```
    impl SqlFence<&Transaction<'_>> {
        /// Like [`MemoryFence::check_token`](crate::fencing::MemoryFence::check_token). Call it first in the transaction.
        ///
        /// # Errors
        /// [`ErrorKind::NotLeader`], with [`Fenced`](crate::fencing::Fenced) as its cause, if the fence has
        /// seen a higher token. Roll back and stop in that case. After any other error, roll back as well,
        /// and retry the transaction if the error [is retryable](Error::is_retryable).
        ///
        /// # Cancel safety
        /// Roll back if you drop the future.
        pub async fn check_token(&mut self, election: &ElectionName, token: FencingToken) -> Result<()> {
            let sql = check_token_on_postgres(election, to_column(token)?);
            let answer = self.tx.simple_query(&sql).await.map_err(failed)?;
            if answer.iter().any(|it| matches!(it, SimpleQueryMessage::Row(row) if row.get(0) == Some("1"))) {
                return Ok(());
            }
            Err(fenced(election, token, self.highest(election).await?.unwrap_or(token)))
        }

        /// Returns the highest token accepted in `election`.
        ///
        /// # Errors
        /// If the fence's table cannot be read.
        ///
        /// # Cancel safety
        /// Roll back if you drop the future.
        pub async fn highest(&mut self, election: &ElectionName) -> Result<Option<FencingToken>> {
            let highest = self.tx.query_opt(HIGHEST, &[&election.as_str()]).await.map_err(failed)?;
            highest.map(|row| from_column(row.get(0))).transpose()
        }
    }

    fn failed(error: PostgresError) -> Error {
        let kind = error.code().map_or(ErrorKind::Unavailable, |state| classify(state.code()));
        database_error(kind, error)
    }
}

#[cfg(feature = "sqlx")]
mod sqlx {
    use ::sqlx::{
        AssertSqlSafe, ColumnIndex, Database, Decode, Encode, Error as SqlxError, Executor, IntoArguments,
        Row, Transaction, Type, query_scalar, raw_sql,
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
        /// Like [`MemoryFence::check_token`](crate::fencing::MemoryFence::check_token). Call it first in the transaction.
        ///
        /// # Errors
        /// [`ErrorKind::NotLeader`], with [`Fenced`](crate::fencing::Fenced) as its cause, if the fence has
        /// seen a higher token. Roll back and stop in that case. After any other error, roll back as well,
        /// and retry the transaction if the error [is retryable](Error::is_retryable).
        ///
        /// # Cancel safety
        /// Roll back if you drop the future.
        pub async fn check_token(&mut self, election: &ElectionName, token: FencingToken) -> Result<()> {
            let column = to_column(token)?;
            let is_postgres = match DB::NAME {
                // The `Any` driver hides the database type, so probe with a PostgreSQL statement. On SQLite
                // the statement fails without aborting the transaction.
                "Any" => (&mut **self.tx).execute("SHOW server_version").await.is_ok(),
                name => name == "PostgreSQL",
            };
            let is_accepted = if is_postgres {
                let sql = raw_sql(AssertSqlSafe(check_token_on_postgres(election, column)));
                let rows = (&mut **self.tx).fetch_all(sql).await.map_err(failed)?;
                rows.first().is_some_and(|row| matches!(row.try_get::<i64, _>(0), Ok(1)))
            } else {
                // `RETURNING`, because sqlx has no database-independent count of affected rows.
                let upsert = AssertSqlSafe(format!("{} RETURNING token", SqlFence::CHECK_TOKEN));
                let upsert = query_scalar::<_, i64>(upsert).bind(election.as_str()).bind(column);
                upsert.fetch_optional(&mut **self.tx).await.map_err(failed)?.is_some()
            };
            if is_accepted {
                return Ok(());
            }
            Err(fenced(election, token, self.highest(election).await?.unwrap_or(token)))
        }

        /// Returns the highest token accepted in `election`.
        ///
        /// # Errors
        /// If the fence's table cannot be read.
        ///
        /// # Cancel safety
        /// Roll back if you drop the future.
        pub async fn highest(&mut self, election: &ElectionName) -> Result<Option<FencingToken>> {
            let highest = query_scalar(HIGHEST).bind(election.as_str());
            let highest = highest.fetch_optional(&mut **self.tx).await.map_err(failed)?;
            highest.map(from_column).transpose()
        }
    }

    fn failed(error: SqlxError) -> Error {
        let kind = match &error {
            SqlxError::Database(error) => classify(&error.code().unwrap_or_default()),
            SqlxError::Io(_) | SqlxError::Tls(_) | SqlxError::WorkerCrashed => ErrorKind::Unavailable,
            _ => ErrorKind::Unexpected,
        };
        database_error(kind, error)
    }
}

/// Returns two SQL statements that check the token, and select 1 if it is accepted or 0 if it is rejected.
#[cfg(any(feature = "sqlx", feature = "tokio-postgres"))]
fn check_token_on_postgres(election: &ElectionName, token: i64) -> String {
    super::postgres_block(election, token, "NULL")
        + "; SELECT current_setting('election.is_accepted')::bigint"
}

fn fenced(election: &ElectionName, token: FencingToken, highest: FencingToken) -> Error {
    Error::from(Fenced { token, highest }).with_election(election)
}

fn from_column(column: i64) -> Result<FencingToken> {
    u64::try_from(column).map(FencingToken::new).map_err(|_| {
        Error::new(ErrorKind::Unexpected, Operation::Fence).with_message(format!(
            "the table `election_fence` holds the negative token {column}: another program wrote it"
        ))
    })
}

/// Classifies a Postgres SQLSTATE or an SQLite result code.
#[cfg(any(feature = "sqlx", feature = "tokio-postgres"))]
fn classify(code: &str) -> ErrorKind {
    match code {
        // Serialization failure, deadlock, lock or statement timeout; SQLITE_BUSY, SQLITE_BUSY_SNAPSHOT.
        "40001" | "40P01" | "55P03" | "57014" | "5" | "517" => ErrorKind::Timeout,
        // Insufficient privilege, read-only transaction.
        "42501" | "25006" => ErrorKind::PermissionDenied,
        // Idle-in-transaction timeout: the server closed the connection.
        "25P03" => ErrorKind::Unavailable,
        // Connection exceptions, insufficient resources, shutdown, system errors.
        _ if ["08", "53", "57P", "58"].iter().any(|class| code.starts_with(class)) => ErrorKind::Unavailable,
        _ => ErrorKind::Unexpected,
    }
}

fn database_error(kind: ErrorKind, error: impl std::error::Error + Send + Sync + 'static) -> Error {
    let message = match kind {
        ErrorKind::Timeout => {
            "the database was busy, or the transaction conflicted with another: roll back and retry"
        }
        ErrorKind::Unavailable => "the database cannot be reached or cannot write: check it, then retry",
        ErrorKind::PermissionDenied => "the database denied the write: check the permissions",
        _ => {
            "the database rejected the fence's statement: check that its table was created with `SqlFence::CREATE_TABLE`"
        }
    };
    Error::new(kind, Operation::Fence).with_message(message).with_source(error)
}
