//! Sends the concurrent joins and withdrawals of a session as one transaction.
//!
//! A batch calls the same functions as a single request, but only for the elections whose lock it gets without waiting,
//! and only for the rows that no other transaction has locked. It skips the other writes, which are then sent alone. So
//! batches cannot deadlock, and one locked election does not hold back the others of its batch.
//!
//! `withdraw` sets `election.queue_is_locked` for the rest of the transaction, and `notify` relies on it. That stays
//! correct, because the batch holds the lock of every election that it writes to.

use election_core::backend::{BatchResponse, Batched, Batcher, RequestLimiter};
use election_core::{ElectionName, Operation, Result};

use crate::error::was_rolled_back;
use crate::row::{Row, columns};
use crate::session_row::Session;

/// The batches of one session.
#[derive(Default)]
pub(crate) struct Batches {
    /// A write is a row of `VALUES`, and its outcome is the result of the function.
    batcher: Batcher<String, Vec<Row>>,
    /// Limits the joins and withdrawals in progress, however many requests they take.
    pub(crate) limiter: RequestLimiter,
}

/// Calls `join_queue` with these arguments.
pub(crate) async fn join(session: &Session, election: &ElectionName, arguments: &str) -> Result<Vec<Row>> {
    let alone = send_alone(session, Operation::Campaign, "join_queue", arguments);
    send(session, election, format!("({arguments})"), alone).await
}

/// Calls `withdraw`. `join_pending` is the function's last argument.
pub(crate) async fn withdraw(
    session: &Session,
    election: &ElectionName,
    serial: u64,
    join_pending: bool,
) -> Result<Vec<Row>> {
    let arguments = format!("{serial}, {join_pending}");
    let alone = send_alone(session, Operation::Resign, "withdraw", &arguments);
    if join_pending {
        return alone.await;
    }
    send(session, election, format!("({serial}, '{election}', NULL, NULL::bytea, NULL)"), alone).await
}

async fn send(
    session: &Session,
    election: &ElectionName,
    row: String,
    alone: impl Future<Output = Result<Vec<Row>>>,
) -> Result<Vec<Row>> {
    match session.batches.batcher.send(election, row.len(), row, |rows| send_all(session, rows)).await {
        Batched::Alone(_in_flight) => alone.await,
        Batched::Sent(outcome) => outcome,
    }
}

async fn send_alone(
    session: &Session,
    operation: Operation,
    function: &str,
    arguments: &str,
) -> Result<Vec<Row>> {
    limited(session, session.call(operation, function, arguments)).await
}

async fn limited(session: &Session, request: impl Future<Output = Result<Vec<Row>>>) -> Result<Vec<Row>> {
    session.database.batch_limiter.run(session.database.config.session.timeout, request).await
}

async fn send_all(session: &Session, rows: Vec<String>) -> Result<BatchResponse<Vec<Row>>> {
    columns! { struct Written { result: Option<String> } }
    let Session { id, epoch, database, .. } = session;
    let (schema, rows) = (&database.schema, rows.join(", "));
    let query = format!(
        "SELECT CASE \
           WHEN NOT pg_try_advisory_xact_lock('{schema}.candidates'::regclass::oid::int, hashtext(w.election)) THEN NULL \
           WHEN w.id IS NOT NULL \
             THEN {schema}.join_queue({id}, {epoch}, w.serial, w.election, w.id, w.value, w.attributes)::text \
           WHEN EXISTS (SELECT FROM {schema}.candidates c WHERE c.session = {id} AND c.serial = w.serial FOR UPDATE SKIP LOCKED) \
             THEN ROW({schema}.withdraw({id}, {epoch}, w.serial, false))::text END \
         FROM (VALUES {rows}) w (serial, election, id, value, attributes)"
    );
    match limited(session, database.query(Operation::Campaign, None, &query)).await {
        // Even an error about the session may have been undone: a join can end the epoch for the writes that follow it.
        Err(error) if was_rolled_back(&error) => Ok(BatchResponse::Refused),
        response => {
            let written: Vec<Written> = Row::all(response.inspect_err(|error| session.end_if_lost(error))?)?;
            let results = written.iter().map(|it| it.result.as_deref().map(Row::parse).transpose());
            results.collect::<Result<_>>().map(BatchResponse::Outcomes)
        }
    }
}
