//! Requests to yield. One is written into the candidate's row, and its owner's next poll returns it.

use election_core::{ElectionName, Operation, Result};

use crate::row::bytea;
use crate::session_row::Session;

/// Returns the key of a candidacy. Not its token, which can repeat after a restore.
pub(crate) fn key(session: i64, serial: u64) -> String {
    format!("{session}-{serial}")
}

pub(crate) async fn send(session: &Session, election: &ElectionName, to: &str, request: &str) -> Result<()> {
    let parse = |(target, serial): (&str, &str)| target.parse::<i64>().ok().zip(serial.parse::<i64>().ok());
    // No candidacy has any other key.
    let Some((target, serial)) = to.split_once('-').and_then(parse) else { return Ok(()) };
    let arguments = format!("'{election}', {target}, {serial}, {}", bytea(request.as_bytes()));
    session.call_limited(Operation::Transfer, "send_request", &arguments).await.map(drop)
}
