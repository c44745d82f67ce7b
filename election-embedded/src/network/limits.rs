//! Limits on frames and requests, which keep one client from starving the others. Every queue is bounded.
//!
//! A *principal* is a client's certificate name or, without TLS, its IP address.
//!
//! | scope | limit | when exceeded |
//! | --- | --- | --- |
//! | frame | size | the connection is closed |
//! | connection | requests in flight, queued response bytes | backpressure |
//! | connection | open streams | the request is refused |
//! | principal (its quota) | memory of requests and streams | the request is refused, or the stream ends |
//! | principal | pending writes, list queries, queued response bytes | backpressure |
//! | node | pending writes | backpressure |
//!
//! The server also bounds the number of connections. The state machine bounds sessions,
//! candidacies, their values and checkpoints.

use std::time::Duration;

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

/// The largest frame during the handshake, in bytes.
pub(crate) const MAX_HELLO_FRAME: usize = KIB;
/// The largest frame that a client may send, in bytes. It fits a campaign with the largest value.
pub(crate) const MAX_CLIENT_FRAME: usize = 128 * KIB;
/// The largest frame that a member may send, in bytes.
pub(crate) const MAX_MEMBER_FRAME: usize = 8 * MIB;

/// How long a handshake may take, TLS included.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// A connection is closed if this time passes without a complete frame or [`MIN_PROGRESS`] bytes of a frame.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// How many bytes of an incomplete frame must arrive per read timeout. This distinguishes a large frame on a
/// slow link from a peer that trickles bytes to keep a connection open.
pub(crate) const MIN_PROGRESS: usize = 16 * KIB;
/// A connection is closed if one write blocks for this long.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The limit of requests in flight per connection.
pub(crate) const MAX_IN_FLIGHT: usize = 1024;
/// The limit of open streams per connection.
pub(crate) const MAX_STREAMS: usize = 16 * 1024;
/// The limit of queued bytes of large responses, per connection.
pub(crate) const MAX_QUEUED_BYTES: usize = 4 * MIB;
/// The limit of writes that wait for the log on one node. This bounds the work that can precede a renewal.
pub const MAX_PENDING_WRITES: usize = 2048;

/// The limit of writes that wait for the log, per principal.
pub(crate) const QUOTA_WRITES: usize = 256;
/// The memory budget per principal (certificate name or address), in bytes. It covers requests in flight,
/// open streams, and large values that wait for a send queue. Each of these is charged its size plus
/// [`REQUEST_OVERHEAD`].
pub(crate) const QUOTA_MEMORY: usize = 128 * MIB;
/// The part of [`QUOTA_MEMORY`] that is reserved for essential requests, so that a busy client keeps its
/// sessions. The essential requests renew, watch or close a session, or withdraw a candidacy.
pub(crate) const QUOTA_MEMORY_RESERVE: usize = 16 * MIB;
/// The memory of the task that serves a request, in bytes.
pub(crate) const REQUEST_OVERHEAD: usize = KIB;
/// The additional memory of a session's watch, in bytes. Even an empty channel keeps up to four blocks of 32
/// events.
pub(crate) const SESSION_WATCH_OVERHEAD: usize = 7 * KIB;
/// The limit of concurrent list queries and readiness checks per principal. Lists are limited by count rather
/// than by size, because a list may have several MiB and its size is unknown until it is built.
pub(crate) const QUOTA_LISTS: usize = 16;
/// The limit of queued bytes of large responses, per principal.
pub(crate) const QUOTA_QUEUED_BYTES: usize = 64 * MIB;
