//! Limits on frames and requests, which keep one client from starving the others. Every queue is bounded.
//!
//! | scope | limit | beyond it |
//! | --- | --- | --- |
//! | frame | size | the connection is closed |
//! | connection | requests in flight, queued response bytes | backpressure |
//! | connection | open streams | the request is refused |
//! | principal ([`Quota`]) | memory of requests and streams | the request is refused |
//! | principal | pending writes, list queries, queued response bytes | backpressure |
//! | node | pending writes | backpressure |
//!
//! [`ConnectionLimits`](super::ConnectionLimits) bounds the number of connections. The state machine bounds sessions,
//! candidacies and their values.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

/// The largest frame during the handshake, in bytes.
pub const MAX_HELLO_FRAME: usize = KIB;
/// The largest frame that a client may send, in bytes. It fits a campaign with the largest value.
pub const MAX_CLIENT_FRAME: usize = 128 * KIB;
/// The largest frame that a member may send, in bytes.
pub const MAX_MEMBER_FRAME: usize = 8 * MIB;

/// How long a handshake may take, TLS included.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// A connection is closed if no complete frame arrives for this long.
pub const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// A connection is closed if one write blocks for this long.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Requests in flight per connection.
pub const MAX_IN_FLIGHT: usize = 1024;
/// Open streams per connection.
pub const MAX_STREAMS: usize = 16 * 1024;
/// Bytes of large responses queued per connection.
pub const MAX_QUEUED_BYTES: usize = 4 * MIB;
/// Writes waiting for the log on one node. This bounds the work ahead of a renewal.
pub const MAX_PENDING_WRITES: usize = 2048;

/// Writes waiting for the log per principal.
pub const QUOTA_WRITES: usize = 256;
/// Bytes of requests in flight and open streams per principal, each counted with [`REQUEST_OVERHEAD`].
pub const QUOTA_MEMORY: usize = 128 * MIB;
/// The part of [`QUOTA_MEMORY`] that only essential requests may use: renewing, watching or closing a session, and
/// withdrawing. So a busy client keeps its sessions.
pub const QUOTA_MEMORY_RESERVE: usize = 16 * MIB;
/// The memory of the task that serves a request, in bytes.
pub const REQUEST_OVERHEAD: usize = KIB;
/// List queries in progress per principal. A list may have several MiB, and its size is unknown until it is built.
pub const QUOTA_LISTS: usize = 16;
/// Bytes of large responses queued per principal.
pub const QUOTA_QUEUED_BYTES: usize = 64 * MIB;

/// The resources that all connections of one [`Principal`](super::Principal) share. The semaphores are never closed.
#[derive(Debug)]
pub struct Quota {
    /// See [`QUOTA_WRITES`].
    pub writes: Arc<Semaphore>,
    memory: Arc<Semaphore>,
    pub(super) lists: Semaphore,
    pub(super) queued_bytes: Arc<Semaphore>,
}

impl Default for Quota {
    fn default() -> Self {
        Self {
            writes: Arc::new(Semaphore::new(QUOTA_WRITES)),
            memory: Arc::new(Semaphore::new(QUOTA_MEMORY)),
            lists: Semaphore::new(QUOTA_LISTS),
            queued_bytes: Arc::new(Semaphore::new(QUOTA_QUEUED_BYTES)),
        }
    }
}

impl Quota {
    /// Charges a request of `bytes`; `None` if it does not fit. It never waits, because that would also delay the
    /// renewals behind the request on its connection.
    pub(super) fn try_charge(&self, bytes: usize, essential: bool) -> Option<OwnedSemaphorePermit> {
        let bytes = u32::try_from(bytes + REQUEST_OVERHEAD).ok()?;
        let permit = self.memory.clone().try_acquire_many_owned(bytes).ok()?;
        (essential || self.memory.available_permits() >= QUOTA_MEMORY_RESERVE).then_some(permit)
    }
}
