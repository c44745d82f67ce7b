//! Requests that ask a candidate to yield (step down or requeue).
//!
//! The sender writes the request into the candidate's row, and the candidate's process reads it in its next poll.

use election_core::{ElectionName, Operation, Result};

use crate::row::bytea;
use crate::session_row::Session;

/// Returns the key that identifies a candidacy. The token is unsuitable, because it can repeat after a restore.
pub(crate) fn key(session: i64, serial: u64) -> String {
    format!("{session}-{serial}")
}

pub(crate) async fn send(session: &Session, election: &ElectionName, to: &str, request: &str) -> Result<()> {
    let parse = |(target, serial): (&str, &str)| target.parse::<i64>().ok().zip(serial.parse::<i64>().ok());
    // A malformed key cannot belong to any candidacy, so there is nothing to deliver.
    let Some((target, serial)) = to.split_once('-').and_then(parse) else { return Ok(()) };
    let arguments = format!("'{election}', {target}, {serial}, {}", bytea(request.as_bytes()));
    session.call_limited(Operation::Transfer, "send_request", &arguments).await.map(drop)
}
