//! What the tests with mangled bytes need of the transport.

use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::network::frame::{self, FrameReader};
use crate::network::limits::{MAX_CLIENT, SILENCE};

pub use crate::network::wire::{ClientMessage, VERSION};

/// Reads a message.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    frame::decode(bytes)
}

/// A message as it is sent.
pub fn frame(message: &impl Serialize) -> Vec<u8> {
    frame::encode(message).unwrap().to_vec()
}

/// Reads a client's bytes as a node does, to the end.
pub fn read_frames(bytes: &[u8]) -> Result<(), String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let read = async {
        let mut reader = FrameReader::new(bytes, MAX_CLIENT);
        while reader.next::<ClientMessage>(SILENCE).await?.is_some() {}
        io::Result::Ok(())
    };
    runtime.block_on(read).map_err(|error| error.to_string())
}
