//! [`RecordFence`]: mutual exclusion between a leader's transaction and the election of the next leader.

use election_core::backend::{leader_record, next_save_sequence, should_log};
use election_core::{BoxError, LeadershipHandle, Operation, Result};

use crate::config::millis;
use crate::error::from_client;
use crate::row::{Row, bytea};
use crate::session_row::Session;
use crate::shared::Postgres;

/// Ties a transaction to a leadership: the transaction commits before the next leader is elected, or not at all.
///
/// The fence locks the leader's own row in the queue (`FOR KEY SHARE`), and the next candidate leads only when that
/// row has been deleted. If the leadership has ended in the database, the fence fails and aborts the transaction. Any
/// number of transactions can hold the fence at once, at any isolation level. No token needs to be compared or stored.
///
/// ```no_run
/// use election_core::LeadershipHandle;
/// use election_postgres::RecordFence;
/// use tokio_postgres::Client;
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
/// - Make the fence the first statement of the transaction. Rolling back to an earlier savepoint releases the lock.
/// - A transaction that holds the fence's lock (a *fenced* transaction) delays the next leader. So the
///   transaction is terminated, and its connection is closed, in three cases: the leader's session has
///   expired; half a TTL has passed since the leader resigned; or the transaction has been idle for a TTL. To
///   let its statements run for as long as they need, see [`uninterrupted`](Self::uninterrupted).
/// - A warning is logged about a transaction that has been idle for half a TTL. To find such transactions, a
///   session that has created a fence sends three more requests per TTL. Seeing another role's transactions
///   requires `GRANT pg_read_all_stats`.
/// - A role may terminate its own transactions. If the elections and the data use different roles, the election
///   role needs `GRANT pg_signal_backend`. Only a superuser can terminate a superuser's transaction, and a
///   prepared transaction (two-phase commit) is never terminated. The waiting candidates' logs and
///   `elect status` identify any transaction that still blocks the election.
/// - The fence depends only on the state in the database. It still succeeds after
///   [`check`](LeadershipHandle::check) has begun to fail, until the resignation or the expiry is committed.
/// - [`save_checkpoint`](Self::save_checkpoint) also saves the election's checkpoint in the transaction.
#[derive(Debug, Clone)]
pub struct RecordFence {
    leadership: LeadershipHandle,
    /// The schema name, quoted as an SQL identifier.
    schema: String,
    sql: String,
}

impl RecordFence {
    /// Creates a fence for a leadership. This sends no request.
    ///
    /// # Errors
    /// [`NotLeader`](election_core::ErrorKind::NotLeader) if the leadership has ended. A leadership whose
    /// work has only been asked to stop has not ended.
    /// [`InvalidConfig`](election_core::ErrorKind::InvalidConfig) if the leadership is from another backend.
    pub fn new(leadership: &LeadershipHandle) -> Result<Self> {
        let record = leader_record::<Postgres>(leadership)?;
        record.session.fence_created.notify_one();
        let schema = record.session.database.schema.clone();
        let sql = fence_sql(&schema, leadership, "");
        Ok(Self { leadership: leadership.clone(), schema, sql })
    }

    /// Lets transactions under this fence continue after the leadership has ended, which is useful for a long
    /// migration. The next leader waits for them, even if this process has died. A transaction that is idle for a
    /// TTL is still terminated.
    ///
    /// This takes effect when the transaction calls [`lock`](Self::lock) or executes [`sql`](Self::sql). Saving a
    /// checkpoint alone does not make a transaction uninterrupted.
    #[must_use]
    pub fn uninterrupted(self) -> Self {
        Self { sql: fence_sql(&self.schema, &self.leadership, ", false"), ..self }
    }

    /// Returns the fence as a statement for any client: `SELECT "election".fence('billing', 17592186044417)`. It fails
    /// with SQLSTATE `EL003` if the token is not the leader's. Outside a transaction block it protects nothing.
    #[must_use]
    pub fn sql(&self) -> &str {
        &self.sql
    }

    /// Takes the fence's lock in a transaction, so that no new leader is elected until the transaction ends.
    /// Pass `&transaction` for tokio-postgres, or `&mut transaction` for sqlx 0.9. With another client,
    /// execute [`sql`](Self::sql).
    ///
    /// # Errors
    /// [`NotLeader`](election_core::ErrorKind::NotLeader) if the leadership has ended. At isolation levels above
    /// READ COMMITTED, an ended leadership can also cause a serialization failure, which is reported as
    /// [`Timeout`](election_core::ErrorKind::Timeout).
    ///
    /// # Cancel safety
    /// If the future is dropped, roll the transaction back.
    pub async fn lock(&self, transaction: impl Transaction) -> Result<()> {
        self.execute(transaction, &self.sql, Operation::Fence).await
    }

    /// Saves the election's [checkpoint](election_core::Checkpoint) in a transaction, so that the
    /// cursor and the data commit together or not at all. It also fences the transaction, as [`lock`](Self::lock) does.
    ///
    /// ```no_run
    /// use election_postgres::RecordFence;
    /// use tokio_postgres::Client;
    ///
    /// async fn bill(client: &mut Client, fence: &RecordFence, id: i64) -> Result<(), Box<dyn std::error::Error>> {
    ///     let transaction = client.transaction().await?;
    ///     fence.save_checkpoint(&transaction, id.to_string().as_bytes()).await?;
    ///     transaction.execute("UPDATE invoices SET paid = true WHERE id = $1", &[&id]).await?;
    ///     Ok(transaction.commit().await?)
    /// }
    /// ```
    ///
    /// Other saves by this leadership wait until the transaction has ended, so do not await another save inside
    /// the transaction. If the transaction's `synchronous_commit` is `off`, this method turns it on, because a
    /// server crash could otherwise lose the save undetected.
    ///
    /// This method fails in the election of a scheduled job, because the scheduler uses that checkpoint to
    /// record its runs. In a scheduled job, use [`lock`](Self::lock) and a table of your own.
    ///
    /// # Errors
    /// The errors of [`lock`](Self::lock) and [`save_checkpoint_sql`](Self::save_checkpoint_sql), and
    /// [`Refused`](election_core::ErrorKind::Refused) if a later save of this leadership has committed, which aborts the transaction.
    ///
    /// # Cancel safety
    /// If the future is dropped, roll the transaction back.
    pub async fn save_checkpoint(&self, transaction: impl Transaction, value: &[u8]) -> Result<()> {
        self.execute(transaction, &self.save_checkpoint_sql(value)?, Operation::Checkpoint).await
    }

    /// Returns the leadership's next save as a statement for any client:
    /// `SELECT "election".save_checkpoint('billing', 17592186044417, 1, decode('37', 'hex'))`. It fails with SQLSTATE
    /// `EL003` if the token is not the leader's, with `EL008` if this save or a later one has committed, and with `EL009`
    /// in the election of a scheduled job.
    ///
    /// # Errors
    /// [`InvalidConfig`](election_core::ErrorKind::InvalidConfig) if the value has more than 4 KiB, and
    /// [`NotLeader`](election_core::ErrorKind::NotLeader) if the leadership has ended. These errors do not come from the
    /// database and so do not abort the transaction: roll it back yourself.
    pub fn save_checkpoint_sql(&self, value: &[u8]) -> Result<String> {
        let Self { leadership, schema, .. } = self;
        let (election, token, sequence) =
            (leadership.election(), leadership.token(), next_save_sequence(leadership, value)?);
        Ok(format!("SELECT {schema}.save_checkpoint('{election}', {token}, {sequence}, {})", bytea(value)))
    }

    async fn execute(&self, transaction: impl Transaction, sql: &str, operation: Operation) -> Result<()> {
        let executed = transaction.execute(sql).await;
        executed.map_err(|error| from_client(error, operation).with_election(self.leadership.election()))
    }
}

/// Warns about transactions that hold the fence's lock and have been idle for more than half as long as
/// the fence allows.
///
/// At the limit, the server closes the application's connection. This library never sees that error, and some
/// clients report only "connection closed". So the transaction must be found while it is still open. The
/// limit is one TTL, and a transaction is reported after half a TTL, so checking every third of a TTL finds
/// it in time.
pub(crate) async fn warn_about_idle_transactions(session: &Session) {
    session.fence_created.notified().await;
    let ttl = session.state.timing().ttl;
    loop {
        tokio::time::sleep(ttl / 3).await;
        let rows = match session.call(Operation::Fence, "idle_fences", &millis(ttl / 2).to_string()).await {
            Ok(rows) => rows,
            Err(error) if error.is_retryable() => continue,
            Err(error) => {
                tracing::warn!(
                    %error,
                    "cannot check for idle transactions that hold a leader's fence lock: the server may terminate them without warning"
                );
                return;
            }
        };
        for election in Row::all::<String>(rows).unwrap_or_default() {
            if should_log(&format!("idle fence of {election}")) {
                tracing::warn!(
                    %election,
                    "a fenced transaction (one that holds the leader's fence lock) is idle: after {ttl:?} (the TTL) without a statement, \
                     the server rolls it back and closes its connection. Move slow work out of the transaction, or raise `ttl`"
                );
            }
        }
    }
}

fn fence_sql(schema: &str, leadership: &LeadershipHandle, more_arguments: &str) -> String {
    format!("SELECT {schema}.fence('{}', {}{more_arguments})", leadership.election(), leadership.token())
}

/// An open transaction, for a [`RecordFence`]. The `tokio-postgres` and `sqlx` features implement this trait for
/// the transactions of those clients.
#[diagnostic::on_unimplemented(
    note = "the `sqlx` feature of `election` supports `&mut Transaction` of sqlx 0.9, and `tokio-postgres` supports `&Transaction`",
    note = "with another client or version, execute `fence.sql()` as the first statement of the transaction"
)]
pub trait Transaction: sealed::Sealed {
    /// Executes one statement, which has no parameters, in the transaction.
    ///
    /// # Errors
    /// The client's error.
    fn execute(self, sql: &str) -> impl Future<Output = Result<(), BoxError>> + Send;
}

mod sealed {
    /// Prevents implementations for other clients, whose errors would lose their SQLSTATE and be misclassified.
    pub trait Sealed {}

    #[cfg(feature = "tokio-postgres")]
    impl Sealed for &tokio_postgres::Transaction<'_> {}
    #[cfg(feature = "sqlx")]
    impl Sealed for &mut sqlx::Transaction<'_, sqlx::Postgres> {}
}

#[cfg(feature = "tokio-postgres")]
impl Transaction for &tokio_postgres::Transaction<'_> {
    async fn execute(self, sql: &str) -> Result<(), BoxError> {
        Ok(self.batch_execute(sql).await?)
    }
}

#[cfg(feature = "sqlx")]
impl Transaction for &mut sqlx::Transaction<'_, sqlx::Postgres> {
    async fn execute(self, sql: &str) -> Result<(), BoxError> {
        sqlx::Executor::execute(&mut **self, sqlx::raw_sql(sqlx::AssertSqlSafe(sql))).await?;
        Ok(())
    }
}
