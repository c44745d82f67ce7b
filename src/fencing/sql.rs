//! [`SqlFence`]: a fence stored in the SQL database that it protects.

#[cfg(any(feature = "sqlite", feature = "sqlx", feature = "tokio-postgres"))]
mod clients;

use std::fmt;

use election_core::{ElectionName, Error, ErrorKind, FencingToken, Operation, Result};

/// A token fence inside one SQL transaction: the check and the writes that follow commit together or not at all.
///
/// | feature | crate | fence | databases |
/// | --- | --- | --- | --- |
/// | none | any | execute [`postgres_sql`](Self::postgres_sql) | Postgres |
/// | `sqlite` | `rusqlite`, from 0.32 on | `SqlFence::new(&tx)` | SQLite |
/// | `tokio-postgres` | `tokio-postgres` 0.7 | `SqlFence::new(&tx)` | Postgres |
/// | `sqlx` | `sqlx` 0.9 | `SqlFence::new(&mut tx)` | Postgres, SQLite |
///
/// Create the table once, with [`CREATE_TABLE`](Self::CREATE_TABLE). Then begin every transaction of a leader with
/// `check_token`, and roll back if that fails.
///
/// # Postgres
/// The fence works at every isolation level. The election's row stays locked until the transaction ends, so a
/// new leader waits for a write that is in progress.
///
/// `check_token` terminates the transactions of earlier leaders once they are five seconds old, and closes
/// their connections. If the database role lacks the permission to do so, `check_token` fails with
/// [`ErrorKind::Timeout`], and the error's cause names the server process.
///
/// To protect a transaction from being terminated, for example a long migration, execute
/// [`CHECK_TOKEN`](Self::CHECK_TOKEN) in it directly instead of calling `check_token`. A new leader's
/// `check_token` waits five seconds for such a transaction, and then also fails with [`ErrorKind::Timeout`].
///
/// At isolation levels above READ COMMITTED, a new leader may get a serialization failure
/// ([`ErrorKind::Timeout`]) and must retry its transaction.
///
/// # MySQL
/// MySQL is not supported or tested, but a fence can be written by hand:
///
/// - Declare the election column `VARCHAR(128) COLLATE utf8mb4_bin`, because the default collation ignores case.
/// - MySQL's upsert has no `WHERE`, and an unchanged row does not count as affected. So create the row first
///   (`INSERT IGNORE … VALUES (?, 0)`). In the write transaction, run `SELECT token … FOR UPDATE`, reject a lower
///   token, and `UPDATE`.
/// - Set `wait_timeout`, to release the lock of a partitioned leader.
pub struct SqlFence<T> {
    #[allow(dead_code, reason = "read only with a client's feature")]
    tx: T,
}

impl SqlFence<()> {
    /// The statement that creates the fence's table, which has one row per election.
    pub const CREATE_TABLE: &'static str = "CREATE TABLE IF NOT EXISTS election_fence (\
         election VARCHAR(128) NOT NULL PRIMARY KEY, token BIGINT NOT NULL CHECK (token >= 0))";

    /// The statement that checks and stores a token (`$2`) of an election (`$1`). It affects one row, or none if the
    /// token is too low.
    pub const CHECK_TOKEN: &'static str = "INSERT INTO election_fence (election, token) VALUES ($1, $2) \
         ON CONFLICT (election) DO UPDATE SET token = excluded.token \
         WHERE excluded.token >= election_fence.token";

    /// Returns a single SQL statement that does what `check_token` does, for use with any Postgres client.
    ///
    /// Execute the statement first in the transaction. If the fence has seen a higher token, the statement
    /// fails with SQLSTATE `EL003`, which aborts the transaction.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidConfig`] if the token does not fit into a `BIGINT`.
    pub fn postgres_sql(election: &ElectionName, token: FencingToken) -> Result<String> {
        let rejected = "RAISE 'token % is stale, because a newer leader has written: roll back and stop', _token USING ERRCODE = 'EL003'";
        Ok(postgres_block(election, to_column(token)?, rejected))
    }
}

/// Returns a Postgres `DO` block that stores the token, or executes `rejected` if the token is too low. While
/// the block waits for the row lock, it terminates transactions that have lower tokens.
fn postgres_block(election: &ElectionName, token: i64, rejected: &str) -> String {
    // Substitution is safe from SQL injection: the name contains only `[A-Za-z0-9._-]`, and the token is a
    // number.
    include_str!("check_token.sql")
        .replace("@upsert@", &SqlFence::CHECK_TOKEN.replace("$1", "'@election@'").replace("$2", "_token"))
        .replace("@rejected@", rejected)
        .replace("@election@", election.as_str())
        .replace("@token@", &token.to_string())
}

impl<T> SqlFence<T> {
    /// Creates a fence on a transaction.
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

/// Converts a token for the `BIGINT` column. Rejects tokens above 2^63 − 1, because a wrapped number would disable the
/// fence. etcd and ZooKeeper use signed 64-bit counters, so they never issue such a token. A Raft token could
/// be that high only because of its epoch, which forms the token's high bits.
fn to_column(token: FencingToken) -> Result<i64> {
    i64::try_from(token.get()).map_err(|_| {
        Error::new(ErrorKind::InvalidConfig, Operation::Fence).with_message(format!(
            "token {token} does not fit into an SQL `BIGINT` (at most {}): configure a smaller `epoch` for the backend",
            i64::MAX
        ))
    })
}
