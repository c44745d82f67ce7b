//! Checkpoints: the rows of `checkpoints`.
//!
//! A save locks the leader's row in `candidates`, which prevents the deletion of that row. The next leader is
//! elected only once that row is deleted. So every save of a leadership has ended before its successor can
//! load, and a load needs no lock.

use std::collections::HashMap;
use std::time::Duration;

use election_core::{Checkpoint, ElectionName, Error, ErrorKind, FencingToken, Operation, Result};

use crate::observe;
use crate::row::{Row, bytea, columns, from_hex, literal, required};
use crate::session_row::Session;

const OPERATION: Operation = Operation::Checkpoint;

columns! {
    /// The result of `read_checkpoint`.
    struct Saved { token: Option<u64>, hex: Option<String>, may_be_stale: bool, epoch_age_ms: u64, sequence: Option<i64> }
}

/// Reads the checkpoint for the leader. The caller already holds a permit from the request limiter.
pub(crate) async fn load(session: &Session, election: &ElectionName) -> Result<Checkpoint> {
    let rows = session.call(OPERATION, "read_checkpoint", &format!("'{election}'")).await?;
    session.state.valid().map_err(|loss| loss.during(OPERATION))?;
    parse(Row::only(rows)?)
}

pub(crate) async fn save(
    session: &Session,
    election: &ElectionName,
    token: FencingToken,
    sequence: u64,
    value: &[u8],
) -> Result<()> {
    let arguments = format!("'{election}', {token}, {sequence}, {}", bytea(value));
    if Row::only::<bool>(session.call(OPERATION, "try_save_checkpoint", &arguments).await?)? {
        return Ok(());
    }
    let why = "an open transaction has locked the checkpoint's row: commit or roll back, then save again";
    Err(Error::new(ErrorKind::Timeout, OPERATION).with_message(why))
}

pub(crate) async fn read(session: &Session, election: &ElectionName) -> Result<Checkpoint> {
    let rows = session.call_limited(OPERATION, "read_checkpoint", &format!("'{election}'")).await?;
    parse(Row::only(rows)?)
}

pub(crate) async fn read_many(
    session: &Session,
    elections: &[ElectionName],
) -> Result<HashMap<ElectionName, Checkpoint>> {
    columns! { struct Named { election: String, saved: Saved } }
    let Session { id, epoch, database, .. } = session;
    let mut checkpoints = HashMap::new();
    for chunk in elections.chunks(observe::ELECTIONS_PER_READ) {
        let names = Vec::from_iter(chunk.iter().map(ElectionName::as_str)).join("', '");
        let query = format!(
            "SELECT * FROM unnest(ARRAY['{names}']) election, {}.read_checkpoint({id}, {epoch}, election)",
            database.schema
        );
        for Named { election, saved } in Row::all(session.read(OPERATION, &query).await?)? {
            checkpoints.insert(ElectionName::new(election)?, parse(saved)?);
        }
    }
    Ok(checkpoints)
}

pub(crate) async fn names(session: &Session) -> Result<Vec<ElectionName>> {
    let rows = session.call_limited(OPERATION, "list_checkpoints", "").await?;
    Ok(Row::all::<String>(rows)?.into_iter().filter_map(|name| ElectionName::new(name).ok()).collect())
}

pub(crate) async fn remove(session: &Session, election: &ElectionName) -> Result<bool> {
    let saved: Saved =
        Row::only(session.call_limited(OPERATION, "read_checkpoint", &format!("'{election}'")).await?)?;
    let arguments = format!("'{election}', {}, {}", literal(saved.token), literal(saved.sequence));
    // The rows of crashed candidates would block the removal. Listing the candidates waits until such rows
    // expire.
    observe::list(session, election).await?;
    Row::only(session.call_limited(OPERATION, "remove_checkpoint", &arguments).await?)
}

fn parse(saved: Saved) -> Result<Checkpoint> {
    let checkpoint = match saved.token {
        Some(token) => Checkpoint::new(from_hex(&required(saved.hex)?)?, FencingToken::new(token)),
        None => Checkpoint::default(),
    };
    Ok(checkpoint.stale_if(saved.may_be_stale).with_epoch_age(Duration::from_millis(saved.epoch_age_ms)))
}
