//! Tests of the wire and disk encodings.

mod corruption;
mod formats;
pub(crate) mod samples;
