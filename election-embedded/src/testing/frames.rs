//! Access to the framing, for corruption tests.

use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::network::frame;
use crate::network::limits::{MAX_CLIENT_FRAME, READ_TIMEOUT};

pub use crate::network::protocol::{ClientMessage, VERSION};

/// Decodes a message.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    frame::decode(bytes)
}

/// Encodes a message as a frame.
pub fn frame(message: &impl Serialize) -> Vec<u8> {
    frame::encode(message).unwrap().to_vec()
}

/// Reads all of a client's frames, as a server does.
pub fn read_frames(bytes: &[u8]) -> Result<(), String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let read = async {
        let (mut reader, _writer) = frame::split(Box::new(io::Cursor::new(bytes.to_vec())), MAX_CLIENT_FRAME);
        while reader.next::<ClientMessage>(READ_TIMEOUT).await?.is_some() {}
        io::Result::Ok(())
    };
    runtime.block_on(read).map_err(|error| error.to_string())
}
