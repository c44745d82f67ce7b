//! [`HandshakeThread`]: runs a member's side of all TLS handshakes.
//!
//! A replayed `ClientHello` costs its sender nothing, and the member a key exchange and a signature. So this work has
//! exactly one thread, which is not the one that answers heartbeats: the worst flood is then like one busy process
//! beside the member. Addresses take turns on it, so that a flood does not delay the handshakes from other addresses.

use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::{fmt, io};

use tokio::sync::Mutex;
use tokio_util::task::AbortOnDropHandle;

use crate::host::{MemberRuntime, host};
use crate::network::principal::Principal;

/// Addresses are hashed to this many queues, so that nothing is stored for an address.
const QUEUES: u64 = 256;

pub(super) struct HandshakeThread {
    runtime: MemberRuntime,
    /// Tokio's mutex is fair, so each is a queue.
    queues: Vec<Arc<Mutex<()>>>,
    hasher: RandomState,
}

impl HandshakeThread {
    pub(super) fn start() -> io::Result<Self> {
        let queues = (0..QUEUES).map(|_| Arc::default()).collect();
        Ok(Self { runtime: host().member_runtime("tls")?, queues, hasher: RandomState::new() })
    }

    /// Runs the handshake with a peer at the address `from`. Dropping the future ends it.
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

/// Awaits `work`, and passes through `queue` before each poll. While it waits for its peer, it holds up no other.
async fn in_turns<F: Future>(queue: &Mutex<()>, work: F) -> F::Output {
    let mut work = pin!(work);
    loop {
        let turn = queue.lock().await;
        // Lets the heads of the other queues run.
        tokio::task::yield_now().await;
        if let std::task::Poll::Ready(output) = futures::poll!(&mut work) {
            return output;
        }
        drop(turn);
        // The poll has registered this task's waker.
        futures::pending!();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test]
    async fn a_long_queue_and_a_silent_peer_delay_no_other() {
        let [flooded, other] = [(); 2].map(|()| Arc::new(Mutex::new(())));
        let steps = Arc::new(AtomicUsize::new(0));
        let enqueue = |queue: &Arc<Mutex<()>>| {
            let queue = queue.clone();
            let steps = steps.clone();
            tokio::spawn(
                async move { in_turns(&queue, async { steps.fetch_add(1, Ordering::SeqCst) }).await },
            )
        };
        let silent = other.clone();
        tokio::spawn(async move { in_turns(&silent, std::future::pending::<()>()).await });
        let flood: Vec<_> = (0..200).map(|_| enqueue(&flooded)).collect();
        let ahead = enqueue(&other).await.unwrap();
        assert!(ahead < 10, "{ahead} steps of the flood came first");
        futures::future::try_join_all(flood).await.unwrap();
    }
}
