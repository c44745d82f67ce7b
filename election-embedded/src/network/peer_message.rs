//! The encoding of Raft and Paxos messages, which the transport carries as opaque bytes.

use std::fmt::Display;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Failure, frame};

/// Encodes the body of a [`Request::Peer`](super::Request::Peer) or of its response.
pub fn encode(message: &impl Serialize) -> Result<Bytes, Failure> {
    postcard::to_vec(message).map(Bytes::from).map_err(malformed)
}

/// Decodes what [`encode`] produced.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Failure> {
    frame::decode(bytes).map_err(|error| Failure::Forbidden { why: error.to_string() })
}

/// Returns the error for a message that violates the consensus protocol.
pub fn malformed(why: impl Display) -> Failure {
    Failure::Forbidden { why: format!("malformed message: {why}") }
}
