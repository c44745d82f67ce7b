//! [`Connection`]: the state of one connection in the simulated network.

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::task::Waker;

use bytes::Bytes;
use tokio::sync::oneshot;

/// A TCP segment.
#[derive(Debug, Hash)]
pub(super) enum Segment {
    Syn,
    Accepted,
    Data(Bytes),
    /// The end of the stream.
    Fin,
    /// The sender has no such connection.
    Reset,
}

/// One end of a connection.
pub(super) struct End {
    pub(super) machine: usize,
    /// The generation of the process that owns it.
    pub(super) generation: u32,
    /// Receives whether the connection was accepted.
    pub(super) connecting: Option<oneshot::Sender<bool>>,
    /// Received and not yet read.
    pub(super) received: VecDeque<Bytes>,
    pub(super) ended: bool,
    pub(super) reset: bool,
    pub(super) reader: Option<Waker>,
    pub(super) writer: Option<Waker>,
    /// Segments in flight from this end, with their arrival times.
    pub(super) outgoing: VecDeque<(u64, Segment)>,
    /// The bytes in `outgoing`.
    pub(super) in_flight: usize,
    /// Whether it has sent a FIN.
    pub(super) shut: bool,
    /// Whether no process holds its socket.
    pub(super) dropped: bool,
}

impl End {
    pub(super) fn new(machine: usize, generation: u32) -> Self {
        Self {
            machine,
            generation,
            connecting: None,
            received: VecDeque::new(),
            ended: false,
            reset: false,
            reader: None,
            writer: None,
            outgoing: VecDeque::new(),
            in_flight: 0,
            shut: false,
            dropped: false,
        }
    }

    /// A segment sent by this end has arrived, which frees room in the send window.
    pub(super) fn acknowledge(&mut self, segment: &Segment, woken: &mut Vec<Waker>) {
        if let Segment::Data(bytes) = segment {
            self.in_flight -= bytes.len();
            woken.extend(self.writer.take());
        }
    }

    /// A segment arrives at this end.
    pub(super) fn receive(&mut self, segment: Segment, woken: &mut Vec<Waker>) {
        match segment {
            Segment::Syn => {}
            Segment::Accepted => self.connected(true),
            Segment::Data(bytes) => self.received.push_back(bytes),
            Segment::Fin => self.ended = true,
            Segment::Reset => {
                self.reset = true;
                self.connected(false);
                woken.extend(self.writer.take());
            }
        }
        woken.extend(self.reader.take());
    }

    fn connected(&mut self, accepted: bool) {
        if let Some(connecting) = self.connecting.take() {
            connecting.send(accepted).ok();
        }
    }
}

pub(super) struct Connection {
    pub(super) address: String,
    /// The client's end and the server's.
    pub(super) ends: [End; 2],
}

impl Connection {
    pub(super) fn is_over(&self) -> bool {
        self.ends.iter().all(|end| end.dropped && end.outgoing.is_empty())
    }
}

/// Adds a delivered segment and its arrival time to the digest.
pub(super) fn digest(sum: u64, id: u64, side: usize, due: u64, segment: &Segment) -> u64 {
    let mut hasher = DefaultHasher::new();
    (sum, id, side, due, segment).hash(&mut hasher);
    hasher.finish()
}
