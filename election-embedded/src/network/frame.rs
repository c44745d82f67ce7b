//! Length-prefixed frames: reads with a size limit, batched writes.

use std::io;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use election_core::backend::align_nearest;
use futures::StreamExt;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::codec::{FramedRead, LengthDelimitedCodec, LengthDelimitedCodecError};

use super::limits::{MIN_PROGRESS, WRITE_TIMEOUT};
use super::protocol::Sender;
use crate::host::Socket;

/// The size of the length prefix.
const HEADER: usize = size_of::<u32>();
/// The capacity of a connection's send queue, in frames.
pub(crate) const SEND_QUEUE: usize = 1024;
/// Small frames are batched into writes of up to this many bytes.
const BATCH_BYTES: usize = 16 * 1024;
/// How many bytes a member reads and discards from a rejected peer. A well-behaved peer sends less before it
/// reads the rejection, and the limit stops an unauthenticated peer from keeping the member busy.
const DRAIN_BYTES: u64 = 16 * 1024;
/// The side that opened a connection sends a `Ping` after this long without a frame.
pub(crate) const PING_AFTER: Duration = Duration::from_millis(500);
/// The side that accepted a connection sends an unsolicited `Pong` after this long without sending a frame.
/// This exceeds `PING_AFTER`, so that no extra `Pong` is sent while pings are being answered.
pub(crate) const PONG_AFTER: Duration = Duration::from_millis(700);

/// Returns the error for a peer that violates the protocol.
pub(crate) fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}

/// Decodes a message from the start of a frame.
pub(crate) fn decode<T: DeserializeOwned>(frame: &[u8]) -> io::Result<T> {
    // Debug names the cause. For truncated input, Display prints only "Pop".
    postcard::from_bytes(frame).map_err(|error| invalid(format!("malformed message: {error:?}")))
}

/// Returns the length of a message's frame, without encoding the message.
pub(crate) fn length(message: &impl Serialize) -> io::Result<usize> {
    let length = postcard::serialized_size(message).map_err(io::Error::other)?;
    Ok(HEADER + length)
}

/// Encodes a message as a frame.
pub(crate) fn encode(message: &impl Serialize) -> io::Result<Bytes> {
    let length = length(message)?;
    let mut frame = Vec::with_capacity(length);
    frame.put_u32(u32::try_from(length - HEADER).map_err(io::Error::other)?);
    postcard::to_extend(message, &mut frame).map_err(io::Error::other)?;
    Ok(frame.into())
}

/// Splits a socket. The reader rejects frames longer than `max_length` without buffering them.
pub(crate) fn split(socket: Socket, max_length: usize) -> (FrameReader, FrameWriter) {
    let (read, write) = tokio::io::split(socket);
    let codec = LengthDelimitedCodec::builder().max_frame_length(max_length).new_codec();
    (FrameReader(FramedRead::new(read, codec)), FrameWriter(write))
}

/// Reverses [`split`]. Buffered input is lost, so call this only while the peer is waiting for this side to
/// send.
pub(crate) fn unsplit(reader: FrameReader, writer: FrameWriter) -> Socket {
    reader.0.into_inner().unsplit(writer.0)
}

pub(crate) struct FrameReader(FramedRead<ReadHalf<Socket>, LengthDelimitedCodec>);

impl FrameReader {
    pub(crate) fn set_max_length(&mut self, max_length: usize) {
        self.0.decoder_mut().set_max_frame_length(max_length);
    }

    /// Returns the next frame, or `None` at the end of the stream. Times out if a period of `within` passes
    /// in which the frame neither completes nor grows by [`MIN_PROGRESS`] bytes.
    pub(crate) async fn next_frame(&mut self, within: Duration) -> io::Result<Option<BytesMut>> {
        let frame = loop {
            let buffered = self.0.read_buffer().len();
            if let Ok(frame) = timeout(within, self.0.next()).await {
                break frame;
            }
            if self.0.read_buffer().len() < buffered + MIN_PROGRESS {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "read timed out: the peer is silent"));
            }
        };
        frame.transpose().map_err(|error| {
            match error.get_ref().is_some_and(|inner| inner.is::<LengthDelimitedCodecError>()) {
                true => {
                    invalid(format!("message is larger than {} bytes", self.0.decoder().max_frame_length()))
                }
                false => error,
            }
        })
    }

    /// Like [`next_frame`](Self::next_frame), but decodes the frame.
    pub(crate) async fn next<T: DeserializeOwned>(&mut self, within: Duration) -> io::Result<Option<T>> {
        self.next_frame(within).await?.as_deref().map(decode).transpose()
    }

    /// Discards input until the peer closes the connection, or has sent [`DRAIN_BYTES`].
    pub(crate) async fn drain(&mut self) {
        tokio::io::copy(&mut self.0.get_mut().take(DRAIN_BYTES), &mut tokio::io::sink()).await.ok();
    }
}

pub(crate) struct FrameWriter(WriteHalf<Socket>);

impl FrameWriter {
    /// Writes and flushes encoded frames.
    pub(crate) async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        if bytes.is_empty() {
            return Ok(());
        }
        let write = async {
            self.0.write_all(bytes).await?;
            // TLS buffers what the socket did not accept at once.
            self.0.flush().await
        };
        let stalled = |_| io::Error::new(io::ErrorKind::TimedOut, "write timed out: the peer is not reading");
        timeout(WRITE_TIMEOUT, write).await.map_err(stalled)?
    }

    pub(crate) async fn shutdown(&mut self) -> io::Result<()> {
        self.0.shutdown().await
    }

    /// Writes the frames from `queue` in batches until the queue is closed. Writes `keepalive` whenever there
    /// was no frame to send for `idle`. `opened_by` is the side that opened the connection.
    pub(crate) async fn run(
        mut self,
        mut queue: mpsc::Receiver<Bytes>,
        keepalive: Bytes,
        idle: Duration,
        opened_by: Sender,
    ) -> io::Result<()> {
        let mut ready = Vec::new();
        let mut batch = Vec::new();
        loop {
            match timeout(align_nearest(idle), queue.recv_many(&mut ready, SEND_QUEUE)).await {
                Ok(0) => return self.shutdown().await,
                // Many tasks share a client's connection, and a write is expensive at both ends. Yield, so that other
                // runnable tasks can add their frames to this batch. Members send one message at a time, so for them
                // yielding would only add latency.
                Ok(_) if opened_by == Sender::Client => tokio::task::yield_now().await,
                Ok(_) => {}
                Err(_) => ready.push(keepalive.clone()),
            }
            while ready.len() < SEND_QUEUE
                && let Ok(frame) = queue.try_recv()
            {
                ready.push(frame);
            }
            for frame in ready.drain(..) {
                if batch.len() + frame.len() > BATCH_BYTES {
                    self.write(&batch).await?;
                    batch.clear();
                }
                if frame.len() > BATCH_BYTES {
                    self.write(&frame).await?;
                } else {
                    batch.extend_from_slice(&frame);
                }
            }
            self.write(&batch).await?;
            batch.clear();
        }
    }
}
