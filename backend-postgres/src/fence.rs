//! [`RecordFence`]: makes a transaction and the election of the next leader exclude each other.

use election_core::backend::leader_record;
use election_core::{ElectionName, LeadershipHandle, Operation, Result};

use crate::backend::Postgres;
use crate::error::from_client;

/// Ties a transaction to a leadership: it commits before the next leader is elected, or not at all.
///
/// The fence locks the leader's own row in the queue (`FOR KEY SHARE`), and the next candidate leads only when that
/// row has been deleted. If the leadership has ended in the database, the fence fails and aborts the transaction. Any
/// number of transactions can hold it at once, at any isolation level. No token needs to be compared or stored.
///
/// ```no_run
/// use election_core::LeadershipHandle;
/// use election_postgres::{RecordFence, tokio_postgres::Client};
///
/// async fn bill(client: &mut Client, leadership: &LeadershipHandle) -> Result<(), Box<dyn std::error::Error>> {
///     let transaction = client.transaction().await?;
///     RecordFence::new(leadership)?.lock(&transaction).await?;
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
pub struct RecordFence {
    election: ElectionName,
    sql: String,
}

impl RecordFence {
    /// Creates the fence of a leadership. It sends no request.
    ///
    /// # Errors
    /// [`NotLeader`](election_core::Kind::NotLeader) if the leadership has ended; a graceful shutdown does not count.
    /// [`InvalidConfig`](election_core::Kind::InvalidConfig) if it was not won on PostgreSQL.
    pub fn new(leadership: &LeadershipHandle) -> Result<Self> {
        let record = leader_record::<Postgres>(leadership)?;
        let election = leadership.election().clone();
        let sql =
            format!("SELECT {}.fence('{election}', {})", record.session.database.schema, leadership.token());
        Ok(Self { election, sql })
    }

    /// Returns the fence as a statement for any client: `SELECT "election".fence('billing', 17592186044417)`. It fails
    /// with SQLSTATE `EL003` if that token does not lead. Outside a transaction block it protects nothing.
    #[must_use]
    pub fn sql(&self) -> &str {
        &self.sql
    }

    /// Fences a transaction of tokio-postgres.
    ///
    /// # Errors
    /// [`NotLeader`](election_core::Kind::NotLeader) if the leadership has ended. Above READ COMMITTED that can also
    /// show as a serialization failure, which is a [`Timeout`](election_core::Kind::Timeout).
    ///
    /// # Cancel safety
    /// If the future is dropped, roll the transaction back.
    pub async fn lock(&self, transaction: &tokio_postgres::Transaction<'_>) -> Result<()> {
        let locked = transaction.batch_execute(&self.sql).await;
        locked.map_err(|error| from_client(error.into(), Operation::Fence).with_election(&self.election))
    }

    /// Fences a transaction of sqlx.
    ///
    /// # Errors
    /// As [`lock`](Self::lock).
    ///
    /// # Cancel safety
    /// As [`lock`](Self::lock).
    #[cfg(feature = "sqlx")]
    pub async fn lock_sqlx(&self, transaction: &mut sqlx::Transaction<'_, sqlx::Postgres>) -> Result<()> {
        use sqlx::Executor;

        let locked = transaction.execute(sqlx::raw_sql(sqlx::AssertSqlSafe(self.sql.clone()))).await;
        let failed = |error: sqlx::Error| from_client(error.into(), Operation::Fence);
        locked.map(drop).map_err(|error| failed(error).with_election(&self.election))
    }
}
