//! [`RowFence`]: makes a transaction and the election of the next leader exclude each other.

use election_core::{LeadershipHandle, Operation, Result};

use crate::config::quoted;
use crate::error::from_client;

/// Ties a transaction to a leadership: it commits before the next leader is elected, or not at all.
///
/// The fence locks the leader's own row in the queue (`FOR KEY SHARE`), and the next candidate leads only when that
/// row has been deleted. If the leadership has ended in the database, the fence fails and aborts the transaction. Any
/// number of transactions can hold it at once, at any isolation level. No token needs to be compared or stored.
///
/// ```no_run
/// use election_core::LeadershipHandle;
/// use election_postgres::{RowFence, tokio_postgres::Client};
///
/// async fn bill(client: &mut Client, leadership: &LeadershipHandle) -> Result<(), Box<dyn std::error::Error>> {
///     let transaction = client.transaction().await?;
///     RowFence::new("election")?.lock(&transaction, leadership).await?;
///     transaction.execute("UPDATE invoices SET paid = true WHERE id = 7", &[]).await?;
///     Ok(transaction.commit().await?)
/// }
/// ```
///
/// - The data must be in the same database as the election.
/// - Make it the first statement. Rolling back to a savepoint that was set before it releases the lock.
/// - An open transaction delays the next leader. The fence lowers `idle_in_transaction_session_timeout` to the TTL
///   for this transaction, so the server ends it if the leader hangs between statements. A statement that is running,
///   or was only partly sent, is not covered: set `statement_timeout` and `tcp_user_timeout` too. A prepared
///   transaction (two-phase commit) holds the lock until it is finished.
/// - Only the database decides. The fence still succeeds after [`check`](LeadershipHandle::check) has begun to fail,
///   until the resignation or the expiry is committed.
#[derive(Debug, Clone)]
pub struct RowFence {
    schema: String,
}

impl RowFence {
    /// Creates the fence for the elections in this [schema](crate::Config::schema).
    ///
    /// # Errors
    /// [`InvalidConfig`](election_core::Kind::InvalidConfig) if the name is invalid.
    pub fn new(schema: &str) -> Result<Self> {
        Ok(Self { schema: quoted(schema)? })
    }

    /// Returns the fence as a statement for any client: `SELECT "election".fence('billing', 17592186044417)`. It fails
    /// with SQLSTATE `EL003` if that token does not lead. Outside a transaction block it protects nothing.
    #[must_use]
    pub fn sql(&self, leadership: &LeadershipHandle) -> String {
        format!("SELECT {}.fence('{}', {})", self.schema, leadership.election(), leadership.token().get())
    }

    /// Fences a transaction of tokio-postgres.
    ///
    /// # Errors
    /// [`NotLeader`](election_core::Kind::NotLeader) if the leadership has ended. Above READ COMMITTED that can also
    /// show as a serialization failure, which is a [`Timeout`](election_core::Kind::Timeout).
    ///
    /// # Cancel safety
    /// If the future is dropped, roll the transaction back.
    pub async fn lock(
        &self,
        transaction: &tokio_postgres::Transaction<'_>,
        leadership: &LeadershipHandle,
    ) -> Result<()> {
        let locked = transaction.batch_execute(&self.sql(leadership)).await;
        locked
            .map_err(|error| from_client(error.into(), Operation::Fence).with_election(leadership.election()))
    }

    /// Fences a transaction of sqlx.
    ///
    /// # Errors
    /// As [`lock`](Self::lock).
    ///
    /// # Cancel safety
    /// As [`lock`](Self::lock).
    #[cfg(feature = "sqlx")]
    pub async fn lock_sqlx(
        &self,
        transaction: &mut sqlx::Transaction<'_, sqlx::Postgres>,
        leadership: &LeadershipHandle,
    ) -> Result<()> {
        use sqlx::Executor;

        let locked = transaction.execute(sqlx::raw_sql(sqlx::AssertSqlSafe(self.sql(leadership)))).await;
        let failed = |error: sqlx::Error| from_client(error.into(), Operation::Fence);
        locked.map(drop).map_err(|error| failed(error).with_election(leadership.election()))
    }
}
