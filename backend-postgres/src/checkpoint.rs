//! Checkpoints: the rows of `checkpoints`.
//!
//! A save holds the fence's lock on the leader's row, and the next leader is elected only once that row is deleted. So
//! every save of a leadership has ended before its successor can load, and a load needs no lock.

use std::time::Duration;

use election_core::{Checkpoint, ElectionName, Error, FencingToken, Kind, Operation, Result};

use crate::observe;
use crate::row::{Row, bytea, literal};
use crate::session_row::Session;

const OPERATION: Operation = Operation::Checkpoint;

/// Reads the checkpoint for the leader, which holds a permit of the limiter.
pub(crate) async fn load(session: &Session, election: &ElectionName) -> Result<Checkpoint> {
    let rows = session.call(OPERATION, "read_checkpoint", &format!("'{election}'")).await?;
    session.state.valid().map_err(|loss| loss.during(OPERATION))?;
    parse(rows)
}

pub(crate) async fn save(
    session: &Session,
    election: &ElectionName,
    token: FencingToken,
    sequence: u64,
    value: &[u8],
) -> Result<()> {
    let arguments = format!("'{election}', {token}, {sequence}, {}", bytea(value));
    if Row::only(session.call(OPERATION, "try_save_checkpoint", &arguments).await?)?.flag(0)? {
        return Ok(());
    }
    let why = "an open transaction holds the checkpoint's row: commit it or roll it back, and save again";
    Err(Error::new(Kind::Timeout, OPERATION).with_message(why))
}

pub(crate) async fn read(session: &Session, election: &ElectionName) -> Result<Checkpoint> {
    let rows = session.call_limited(OPERATION, "read_checkpoint", &format!("'{election}'")).await?;
    parse(rows)
}

pub(crate) async fn names(session: &Session) -> Result<Vec<ElectionName>> {
    let rows = session.call_limited(OPERATION, "list_checkpoints", "").await?;
    Ok(rows.iter().filter_map(|row| ElectionName::new(row.get::<String>(0).ok()?).ok()).collect())
}

pub(crate) async fn remove(session: &Session, election: &ElectionName) -> Result<bool> {
    let saved =
        Row::only(session.call_limited(OPERATION, "read_checkpoint", &format!("'{election}'")).await?)?;
    let token = literal(saved.optional::<i64>(0)?);
    let sequence = literal(saved.optional::<i64>(4)?);
    let arguments = format!("'{election}', {token}, {sequence}");
    // The last candidates of a retired election may have crashed. A list waits until they have expired.
    observe::list(session, election).await?;
    Row::only(session.call_limited(OPERATION, "remove_checkpoint", &arguments).await?)?.flag(0)
}

fn parse(rows: Vec<Row>) -> Result<Checkpoint> {
    let row = Row::only(rows)?;
    let checkpoint = match row.optional(0)? {
        Some(token) => Checkpoint::new(row.bytes(1)?, FencingToken::new(token)),
        None => Checkpoint::default(),
    };
    Ok(checkpoint.stale_if(row.flag(2)?).with_epoch_age(Duration::from_millis(row.get(3)?)))
}
