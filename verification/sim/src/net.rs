//! [`Net`]: the simulated network, with TCP-like byte streams.
//!
//! Written bytes travel in order as segments, each with its own delay. A lost segment is retransmitted, which
//! delays that segment and all later segments. So packet loss, duplication and reordering appear only as
//! stalls. Whole requests can still be duplicated and reordered, when a client retries over another
//! connection.
//!
//! Segments on a partitioned link are retransmitted until the link heals. A machine without power does not
//! respond, whereas a machine whose process was killed responds with a reset.

mod connection;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use bytes::{Buf, Bytes};
use election_embedded::host::{Listener, Socket};
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{mpsc, oneshot};

use connection::{Connection, End, Segment};

use crate::clock::MachineClock;

/// A millisecond in nanoseconds.
pub(crate) const MILLI: u64 = 1_000_000;

/// One direction of a link.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LinkState {
    /// Nothing passes.
    pub(crate) cut: bool,
    /// The shortest and the longest delay.
    pub(crate) delay: (u64, u64),
    /// The probability that a segment is lost and retransmitted.
    pub(crate) loss: f64,
}

impl Default for LinkState {
    fn default() -> Self {
        Self { cut: false, delay: (MILLI / 20, MILLI), loss: 0.0 }
    }
}

impl LinkState {
    fn delay(&self, rng: &mut StdRng) -> u64 {
        rng.random_range(self.delay.0..=self.delay.1)
    }

    fn loses(&self, rng: &mut StdRng) -> bool {
        self.loss > 0.0 && rng.random_bool(self.loss)
    }
}

fn retransmission_delay(rng: &mut StdRng) -> u64 {
    rng.random_range(10 * MILLI..=60 * MILLI)
}

/// The accept queues of a machine, by address.
type Listeners = BTreeMap<String, mpsc::UnboundedSender<(Socket, SocketAddr)>>;

#[derive(Default)]
struct Machine {
    /// Changes with each process, to recognise the connections of an earlier one.
    generation: u32,
    powered: bool,
    listeners: Listeners,
    /// No segment arrives at this machine before this time.
    due: u64,
}

struct Inner {
    rng: StdRng,
    machines: Vec<Machine>,
    connections: BTreeMap<u64, Connection>,
    next: u64,
    /// Indexed by sender, then receiver.
    links: Vec<Vec<LinkState>>,
    digest: u64,
    delivered: u64,
    stalled: u64,
}

/// The network. Clones share it.
#[derive(Clone)]
pub(crate) struct Net(Arc<Mutex<Inner>>);

impl Net {
    pub(crate) fn new(machines: usize, seed: u64) -> Self {
        Self(Arc::new(Mutex::new(Inner {
            rng: StdRng::seed_from_u64(seed),
            machines: (0..machines).map(|_| Machine { due: u64::MAX, ..Machine::default() }).collect(),
            connections: BTreeMap::new(),
            next: 0,
            links: vec![vec![LinkState::default(); machines]; machines],
            digest: 0,
            delivered: 0,
            stalled: 0,
        })))
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the link from one machine to another.
    pub(crate) fn links(&self, from: usize, to: usize, change: impl FnOnce(&mut LinkState)) {
        change(&mut self.lock().links[from][to]);
    }

    /// The segments delivered, the retransmissions, and a digest of all traffic.
    pub(crate) fn counts(&self) -> (u64, u64, u64) {
        let inner = self.lock();
        (inner.delivered, inner.stalled, inner.digest)
    }

    /// A process starts on the machine.
    pub(crate) fn boot(&self, machine: usize) {
        let machine = &mut self.lock().machines[machine];
        machine.generation += 1;
        machine.powered = true;
        machine.listeners.clear();
    }

    /// The machine's process has ended. If the machine is still `powered`, it resets the connections.
    pub(crate) fn process_ended(&self, machine: usize, powered: bool, now: u64) {
        let mut inner = self.lock();
        let inner = &mut *inner;
        inner.machines[machine].powered = powered;
        inner.machines[machine].listeners.clear();
        inner.machines[machine].generation += 1;
        for id in inner.connections.keys().copied().collect::<Vec<_>>() {
            for side in [0, 1] {
                let end = &mut inner.conn(id).ends[side];
                if end.machine == machine && !end.dropped {
                    end.dropped = true;
                    if powered {
                        inner.send(id, side, Segment::Reset, now);
                    }
                }
            }
        }
    }

    pub(crate) fn listen(&self, machine: usize, address: &str) -> io::Result<Listener> {
        let (sender, mut accepted) = mpsc::unbounded_channel();
        let mut inner = self.lock();
        let listeners = &mut inner.machines[machine].listeners;
        if listeners.get(address).is_some_and(|listener| !listener.is_closed()) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        listeners.insert(address.to_owned(), sender);
        let incoming = stream::poll_fn(move |context| accepted.poll_recv(context)).map(Ok).boxed();
        Ok(Listener { is_loopback: false, incoming })
    }

    pub(crate) fn connect(
        &self,
        from: usize,
        address: &str,
        time: Arc<MachineClock>,
    ) -> BoxFuture<'static, io::Result<Socket>> {
        let Some(to) = machine_of(address) else {
            return Box::pin(async { Err(io::ErrorKind::AddrNotAvailable.into()) });
        };
        let (connected, answer) = oneshot::channel();
        let id = {
            let mut inner = self.lock();
            inner.next += 1;
            let id = inner.next;
            let generations = [inner.machines[from].generation, inner.machines[to].generation];
            let mut ends = [End::new(from, generations[0]), End::new(to, generations[1])];
            ends[0].connecting = Some(connected);
            // The server has no socket until the SYN arrives.
            ends[1].dropped = true;
            inner.connections.insert(id, Connection { address: address.to_owned(), ends });
            inner.send(id, 0, Segment::Syn, time.now());
            id
        };
        let socket = SimulatedSocket { net: self.clone(), id, side: 0, time };
        Box::pin(async move {
            match answer.await {
                Ok(true) => Ok(Box::new(socket) as Socket),
                _ => Err(io::ErrorKind::ConnectionRefused.into()),
            }
        })
    }

    /// Delivers the segments that have reached the machine by `now`.
    pub(crate) fn deliver(&self, machine: usize, now: u64, time: &Arc<MachineClock>) {
        let mut woken = Vec::new();
        {
            let mut inner = self.lock();
            if inner.machines[machine].due > now {
                return;
            }
            inner.machines[machine].due = u64::MAX;
            for (id, side) in inner.in_flight_to(machine) {
                inner.arrive(self, id, side, now, time, &mut woken);
            }
            inner.connections.retain(|_, conn| !conn.is_over());
        }
        // Outside the lock: a woken task may write at once.
        woken.into_iter().for_each(Waker::wake);
    }
}

/// The machine with this address. Machines are 10.0.0.1, 10.0.0.2 and so on.
pub(crate) fn machine_of(address: &str) -> Option<usize> {
    let (ip, _) = address.strip_prefix("10.0.0.")?.split_once(':')?;
    ip.parse::<usize>().ok()?.checked_sub(1)
}

/// The id that a member on that machine has.
pub(crate) fn id_of(machine: usize) -> u64 {
    machine as u64 + 1
}

/// The machine of the member with that id.
pub(crate) fn machine_of_id(id: u64) -> usize {
    id as usize - 1
}

/// The address of a machine.
pub(crate) fn address_of(machine: usize) -> String {
    format!("10.0.0.{}:7000", machine + 1)
}

impl Inner {
    fn conn(&mut self, id: u64) -> &mut Connection {
        self.connections.get_mut(&id).expect("a connection stays while an end of it does")
    }

    /// The connections with segments in flight to the machine, each with the sending side.
    fn in_flight_to(&self, machine: usize) -> Vec<(u64, usize)> {
        let sides = self.connections.iter().flat_map(|(id, conn)| [(*id, conn, 0), (*id, conn, 1)]);
        let ours = sides.filter(|(_, conn, side)| {
            conn.ends[1 - side].machine == machine && !conn.ends[*side].outgoing.is_empty()
        });
        ours.map(|(id, _, side)| (id, side)).collect()
    }

    /// Sends a segment at `now`.
    fn send(&mut self, id: u64, side: usize, segment: Segment, now: u64) {
        let Some(conn) = self.connections.get(&id) else { return };
        let (from, to) = (conn.ends[side].machine, conn.ends[1 - side].machine);
        let links = self.links[from][to];
        let mut due = now + links.delay(&mut self.rng);
        if links.loses(&mut self.rng) {
            self.stalled += 1;
            due += retransmission_delay(&mut self.rng);
        }
        self.conn(id).ends[side].outgoing.push_back((due, segment));
        self.machines[to].due = self.machines[to].due.min(due);
    }

    /// Delivers the due segments that one side of a connection has sent.
    fn arrive(
        &mut self,
        net: &Net,
        id: u64,
        side: usize,
        now: u64,
        time: &Arc<MachineClock>,
        woken: &mut Vec<Waker>,
    ) {
        loop {
            let end = &mut self.conn(id).ends[side];
            let from = end.machine;
            let Some((due, _)) = end.outgoing.front() else { return };
            let due = *due;
            let to = self.conn(id).ends[1 - side].machine;
            if due > now {
                self.machines[to].due = self.machines[to].due.min(due);
                return;
            }
            if self.links[from][to].cut || !self.machines[to].powered {
                self.stalled += 1;
                let again = now + retransmission_delay(&mut self.rng);
                self.conn(id).ends[side].outgoing[0].0 = again;
                continue;
            }
            let Some((_, segment)) = self.conn(id).ends[side].outgoing.pop_front() else { return };
            self.delivered += 1;
            self.digest = connection::digest(self.digest, id, side, due, &segment);
            self.take(net, id, side, segment, now, time, woken);
        }
    }

    #[expect(clippy::too_many_arguments, reason = "one segment, and where and when it arrives")]
    fn take(
        &mut self,
        net: &Net,
        id: u64,
        side: usize,
        segment: Segment,
        now: u64,
        time: &Arc<MachineClock>,
        woken: &mut Vec<Waker>,
    ) {
        let (from, to) = (self.conn(id).ends[side].machine, self.conn(id).ends[1 - side].machine);
        let generation = self.machines[to].generation;
        if let Segment::Syn = segment {
            let address = self.conn(id).address.clone();
            let from = SocketAddr::from(([10, 0, 0, u8::try_from(from + 1).unwrap_or(u8::MAX)], 0));
            let listener = self.machines[to].listeners.get(&address).filter(|listener| !listener.is_closed());
            if let Some(listener) = listener {
                let socket = SimulatedSocket { net: net.clone(), id, side: 1 - side, time: time.clone() };
                listener.send((Box::new(socket), from)).ok();
            }
            let accepted = listener.is_some();
            let end = &mut self.conn(id).ends[1 - side];
            end.generation = generation;
            end.dropped = !accepted;
            let answer = if accepted { Segment::Accepted } else { Segment::Reset };
            self.send(id, 1 - side, answer, now);
            return;
        }
        let conn = self.conn(id);
        conn.ends[side].acknowledge(&segment, woken);
        let end = &mut conn.ends[1 - side];
        if end.dropped || end.generation != generation {
            end.dropped = true;
            if !matches!(segment, Segment::Reset | Segment::Fin) {
                self.send(id, 1 - side, Segment::Reset, now);
            }
            return;
        }
        end.receive(segment, woken);
    }
}

/// The most bytes in flight in one direction, like a socket's buffers.
const WINDOW: usize = 256 * 1024;

/// One end of a connection, as a process sees it.
struct SimulatedSocket {
    net: Net,
    id: u64,
    side: usize,
    time: Arc<MachineClock>,
}

impl AsyncRead for SimulatedSocket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut inner = self.net.lock();
        let end = &mut inner.conn(self.id).ends[self.side];
        if let Some(bytes) = end.received.front_mut() {
            let some = bytes.len().min(buf.remaining());
            buf.put_slice(&bytes[..some]);
            bytes.advance(some);
            if bytes.is_empty() {
                end.received.pop_front();
            }
            return Poll::Ready(Ok(()));
        }
        if end.reset {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        if end.ended {
            return Poll::Ready(Ok(()));
        }
        end.reader = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl AsyncWrite for SimulatedSocket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let mut inner = self.net.lock();
        let end = &mut inner.conn(self.id).ends[self.side];
        if end.reset || end.shut {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let room = WINDOW - end.in_flight;
        if room == 0 {
            end.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let some = buf.len().min(room);
        end.in_flight += some;
        let segment = Segment::Data(Bytes::copy_from_slice(&buf[..some]));
        inner.send(self.id, self.side, segment, self.time.now());
        Poll::Ready(Ok(some))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut inner = self.net.lock();
        let end = &mut inner.conn(self.id).ends[self.side];
        if !std::mem::replace(&mut end.shut, true) {
            inner.send(self.id, self.side, Segment::Fin, self.time.now());
        }
        Poll::Ready(Ok(()))
    }
}

impl Drop for SimulatedSocket {
    fn drop(&mut self) {
        let mut inner = self.net.lock();
        // The connection may have been removed when its process ended.
        let Some(conn) = inner.connections.get_mut(&self.id) else { return };
        let end = &mut conn.ends[self.side];
        if end.dropped {
            return;
        }
        end.dropped = true;
        if !std::mem::replace(&mut end.shut, true) {
            inner.send(self.id, self.side, Segment::Fin, self.time.now());
        }
    }
}
