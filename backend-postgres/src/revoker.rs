//! Ends the session of a dead process, over one connection.

use std::time::Duration;

use election_core::backend::{Retry, Revoke, malformed_handle};
use election_core::{Backoff, Operation, Result};
use tokio::time::{Instant, sleep};

use crate::config::millis;
use crate::database::Database;
use crate::error::{NO_SCHEMA, has_code};
use crate::row::Row;

impl Revoke for Database {
    /// Session ids are random, so a match cannot be an unrelated session in another database.
    async fn exists(&self, handle: &str) -> Result<bool> {
        let (id, _) = parse(handle)?;
        let exists = has_row(self, id).await?;
        if exists {
            dry_run(self).await?;
        }
        Ok(exists)
    }

    async fn end(&self, handle: &str) -> Result<()> {
        let (id, epoch) = parse(handle)?;
        let close = format!("close_session({id}, {epoch})");
        call(self, &close).await?;
        // A transaction that holds the fence lock prevents the deletion of the session's rows in
        // `candidates`. Such a transaction can keep running after its client has died, so terminate the
        // transaction now. The next leader would do so too, but only at its next poll.
        let poll = self.config.poll_interval().min(self.config.session.timeout);
        let (until, mut backoff) = (Instant::now() + poll, Backoff::new(Duration::from_millis(1), poll / 4));
        while Instant::now() < until && has_row(self, id).await? {
            call(self, &format!("end_fences({id})")).await?;
            sleep(backoff.next_delay()).await;
            call(self, &close).await?;
        }
        Ok(())
    }
}

/// Returns the session's id and epoch.
fn parse(handle: &str) -> Result<(i64, i64)> {
    let numbers = handle.split_once(' ').and_then(|(id, epoch)| id.parse().ok().zip(epoch.parse().ok()));
    numbers.ok_or_else(malformed_handle)
}

async fn has_row(database: &Database, id: i64) -> Result<bool> {
    match call(database, &format!("sessions WHERE id = {id}")).await {
        Err(error) if has_code(&error, &NO_SCHEMA) => Ok(false),
        rows => Ok(!rows?.is_empty()),
    }
}

/// Performs a dry run: closes a dummy session with one candidate, then rolls back.
///
/// This checks that the role has the necessary permissions. It also makes the server compile and plan the
/// statements on this connection now, instead of during a failover.
async fn dry_run(database: &Database) -> Result<()> {
    let (schema, wait_ms) = (&database.schema, millis(database.config.session.timeout / 2));
    // Real session ids are positive. Using the PID keeps two concurrent dry runs from waiting for each other.
    let id = "-pg_backend_pid()";
    let sql = format!(
        "DO $$ BEGIN \
            COMMIT; SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SET LOCAL lock_timeout = {wait_ms}; \
            INSERT INTO {schema}.sessions (id, epoch, ttl_ms) VALUES ({id}, 0, 0); \
            INSERT INTO {schema}.candidates (session, serial, election, token, id, value) VALUES ({id}, 0, '', 0, '', ''); \
            PERFORM {schema}.close_session({id}, 0); \
            ROLLBACK; \
        END $$"
    );
    Retry::within(database.config.session.timeout)
        .run(|| database.run(Operation::Close, &sql))
        .await
        .map(drop)
}

/// Runs `call` with retries, because the connection may have been reset while it was idle.
async fn call(database: &Database, call: &str) -> Result<Vec<Row>> {
    Retry::within(database.config.session.timeout).run(|| database.call(Operation::Close, call)).await
}
