//! Versioning of record names, for services where the record's value must stay readable by other clients.
//!
//! The name `worker-1` has format 1. So does `worker-1,zone=eu`, with a field added by a later version.
//! `worker-1!2` has format 2. Increment the format only for a change that could make an older version lead at
//! the same time as a newer version, or wait forever.

use crate::error::{Error, ErrorExt, ErrorKind, Operation, Result};

/// Returns the candidate's id from a record name, without any fields or format suffix.
pub fn record_id(name: &str) -> &str {
    name.split([',', '!']).next().unwrap_or(name)
}

/// Checks that this version understands the record of a candidate ahead in the queue.
///
/// # Errors
/// [`ErrorKind::Unexpected`] if the record has a newer format.
pub fn check_record_format(name: &str) -> Result<()> {
    let Some((id, rest)) = name.split_once('!') else { return Ok(()) };
    let format = record_id(rest);
    Err(Error::new(ErrorKind::Unexpected, Operation::Campaign).with_message(format!(
        "the record of candidate {id:?}, which is ahead in the queue, has format {format}, and this version reads format 1: \
         upgrade this process"
    )).into_final())
}

/// Returns the final error for stored data in a format other than 1. `what` names the data.
#[must_use]
pub fn unknown_format(what: &str, format: &str) -> Error {
    let format: String = format.chars().take(16).collect();
    let why = format!("{what} has format {format:?}, and this version reads format 1: upgrade this process");
    Error::invalid_config(why).into_final()
}
