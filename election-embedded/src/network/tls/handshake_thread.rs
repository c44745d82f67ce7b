//! [`HandshakeThread`]: runs the server side of all TLS handshakes of a member.
//!
//! Replaying a `ClientHello` costs an attacker nothing, but costs the member a key exchange and a signature.
//! So handshakes run on a single dedicated thread, separate from the thread that answers heartbeats, and the
//! worst flood uses only one core. The thread inherits the member's priority, so under a real-time scheduling
//! policy a flood takes that core away from ordinary processes.
//!
//! Source addresses take turns on the thread, so that a flood from one address does not delay other
//! handshakes.

use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::{fmt, io};

use tokio::sync::Mutex;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::host::{MemberRuntime, host};
use crate::network::limits::HANDSHAKE_TIMEOUT;
use crate::network::principal::Principal;

/// Source addresses are hashed onto this many queues, so that no per-address state is needed.
const QUEUES: u64 = 256;

/// The handshakes from one address that wait for the thread. Tokio's mutex is fair, so each mutex is a FIFO
/// queue.
#[derive(Default)]
struct Queue {
    new: Mutex<()>,
    /// A separate queue for handshakes that have already started, so that they do not wait behind new
    /// handshakes. Under overload they would otherwise time out, and waste the work already done.
    begun: Mutex<()>,
}

pub(super) struct HandshakeThread {
    runtime: MemberRuntime,
    queues: Vec<Arc<Queue>>,
    hasher: RandomState,
}

impl HandshakeThread {
    pub(super) fn start() -> io::Result<Self> {
        let queues = (0..QUEUES).map(|_| Arc::default()).collect();
        Ok(Self { runtime: host().member_runtime("tls")?, queues, hasher: RandomState::new() })
    }

    /// Runs the handshake with a peer at the address `from`. Dropping the future aborts the handshake.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        from: IpAddr,
        handshake: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> io::Result<T> {
        let queue = self.hasher.hash_one(Principal::address(from)) % QUEUES;
        let queue = self.queues[usize::try_from(queue).map_err(io::Error::other)?].clone();
        let task = self.runtime.spawn(async move { in_turns(&queue, handshake).await });
        AbortOnDropHandle::new(task).await.map_err(io::Error::other)?
    }
}

impl fmt::Debug for HandshakeThread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HandshakeThread").finish_non_exhaustive()
    }
}

/// Awaits `work`, and waits for a turn in `queue` before each poll.
///
/// A handshake gives up its turn while it waits for its peer, so it does not block other handshakes. Fails
/// without starting `work` if the first turn comes too late to finish the handshake.
async fn in_turns<T>(queue: &Queue, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let mut work = pin!(work);
    let overloaded = |_| io::Error::new(io::ErrorKind::TimedOut, "too many TLS handshakes from this address");
    let mut turn = timeout(HANDSHAKE_TIMEOUT / 2, queue.new.lock()).await.map_err(overloaded)?;
    loop {
        // Let the handshakes at the front of the other queues run.
        tokio::task::yield_now().await;
        if let std::task::Poll::Ready(output) = futures::poll!(&mut work) {
            return output;
        }
        drop(turn);
        // The poll above has registered this task's waker, so the task resumes when `work` can make progress.
        futures::pending!();
        turn = queue.begun.lock().await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_flood_delays_neither_another_address_nor_a_handshake_that_has_begun() {
        let [flooded, other] = [(); 2].map(|()| Arc::<Queue>::default());
        let finished = Arc::new(AtomicUsize::new(0));
        // Starts a handshake that finishes when the returned sender is dropped. The returned task yields the
        // number of handshakes that finished earlier.
        let begin = |queue: &Arc<Queue>| {
            let queue = queue.clone();
            let finished = finished.clone();
            let (peer, answer) = oneshot::channel::<()>();
            let handshake = async move {
                answer.await.ok();
                Ok(finished.fetch_add(1, Ordering::SeqCst))
            };
            (peer, tokio::spawn(async move { in_turns(&queue, handshake).await.unwrap() }))
        };
        let (slow_peer, begun) = begin(&flooded);
        tokio::time::sleep(HANDSHAKE_TIMEOUT / 10).await;
        let flood: Vec<_> = (0..200).map(|_| begin(&flooded).1).collect();
        drop(slow_peer);
        let elsewhere = begin(&other).1;
        for handshake in [elsewhere, begun] {
            let ahead = handshake.await.unwrap();
            assert!(ahead < 10, "{ahead} of the flood came first");
        }
        futures::future::try_join_all(flood).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_handshake_that_has_waited_too_long_is_not_begun() {
        let queue = Queue::default();
        let _busy = queue.new.lock().await;
        let error = in_turns(&queue, async { Ok(()) }).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
