//! [`SnapshotReceiver`]: reassembles the snapshot that the Raft leader sends in chunks.

use bytes::{Bytes, BytesMut};
use election_embedded::network::Failure;

use crate::raft_messages::SnapshotChunk;
use crate::types::{NodeId, SnapshotMeta, Vote};

/// Maximum snapshot size. The chunks are buffered in memory, so the sender must not be able to send an
/// unlimited amount.
const MAX_SNAPSHOT_BYTES: usize = 1024 * 1024 * 1024;

/// Buffers one snapshot at a time. A new transfer replaces an unfinished one, whose sender was deposed or has died.
#[derive(Default)]
pub(crate) struct SnapshotReceiver {
    /// Identifies the current transfer, because a chunk of an abandoned transfer can still arrive.
    transfer: Option<(NodeId, Vote, SnapshotMeta)>,
    buffer: BytesMut,
}

impl SnapshotReceiver {
    /// Adds a chunk, and returns the whole snapshot if this was the last chunk.
    pub(crate) fn receive(&mut self, from: NodeId, chunk: &SnapshotChunk) -> Result<Option<Bytes>, Failure> {
        let transfer = Some((from, chunk.vote, chunk.meta.clone()));
        if chunk.offset == 0 {
            *self = Self { transfer: transfer.clone(), buffer: BytesMut::new() };
        }
        let is_current = self.transfer == transfer;
        let received = if is_current { self.buffer.len() } else { 0 };
        if !is_current || chunk.offset != received as u64 || received + chunk.bytes.len() > MAX_SNAPSHOT_BYTES
        {
            if is_current {
                *self = Self::default();
            }
            let why = format!(
                "unexpected snapshot chunk at offset {} after {received} bytes: chunks must arrive in order, up to \
                 {MAX_SNAPSHOT_BYTES} bytes in total",
                chunk.offset
            );
            return Err(Failure::Forbidden { why });
        }
        self.buffer.extend_from_slice(&chunk.bytes);
        Ok(chunk.last.then(|| std::mem::take(self).buffer.freeze()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::samples::log_id;

    fn chunk(offset: u64, bytes: &'static [u8], last: bool) -> SnapshotChunk {
        SnapshotChunk {
            vote: Vote::new(1, 1),
            meta: SnapshotMeta::default(),
            offset,
            bytes: Bytes::from_static(bytes),
            last,
        }
    }

    #[test]
    fn chunks_are_reassembled_and_the_buffer_is_freed() {
        let mut receiver = SnapshotReceiver::default();
        assert_eq!(receiver.receive(2, &chunk(0, b"ab", false)).unwrap(), None);
        assert_eq!(receiver.receive(2, &chunk(2, b"c", true)).unwrap().unwrap().as_ref(), b"abc");
        assert!(receiver.buffer.is_empty() && receiver.buffer.capacity() == 0);
        assert_eq!(receiver.receive(2, &chunk(0, b"all", true)).unwrap().unwrap().as_ref(), b"all");
    }

    #[test]
    fn a_new_transfer_replaces_an_unfinished_one() {
        let mut receiver = SnapshotReceiver::default();
        receiver.receive(2, &chunk(0, b"of a leader that dies", false)).unwrap();
        receiver.receive(3, &chunk(0, b"ab", false)).unwrap();
        assert_eq!(receiver.buffer.len(), 2);
        // The old leader was only partitioned. Its next chunk does not disturb the new transfer.
        assert!(receiver.receive(2, &chunk(21, b"more", false)).is_err());
        assert_eq!(receiver.receive(3, &chunk(2, b"c", true)).unwrap().unwrap().as_ref(), b"abc");
    }

    #[test]
    fn a_late_chunk_of_an_abandoned_transfer_is_rejected() {
        let mut receiver = SnapshotReceiver::default();
        let newer = |offset, bytes, last| SnapshotChunk {
            meta: SnapshotMeta { last_log_id: Some(log_id(9)), ..SnapshotMeta::default() },
            ..chunk(offset, bytes, last)
        };
        receiver.receive(2, &chunk(0, b"ab", false)).unwrap();
        receiver.receive(2, &newer(0, b"AB", false)).unwrap();
        assert!(receiver.receive(2, &chunk(2, b"c", true)).is_err());
        assert_eq!(receiver.receive(2, &newer(2, b"C", true)).unwrap().unwrap().as_ref(), b"ABC");
    }

    #[test]
    fn a_chunk_out_of_order_aborts_the_transfer() {
        let mut receiver = SnapshotReceiver::default();
        receiver.receive(2, &chunk(0, b"ab", false)).unwrap();
        for offset in [1, 3, 2] {
            assert!(matches!(
                receiver.receive(2, &chunk(offset, b"c", true)),
                Err(Failure::Forbidden { .. })
            ));
        }
    }
}
