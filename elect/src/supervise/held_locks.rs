//! [`HeldLocks`]: lets a restarted container end the sessions of a service that ran under `elect revoke`.

use std::time::Duration;

use anyhow::Result;
use election_core::backend::LockHolder;
use tokio::net::{UnixListener, UnixSocket};

use super::runtime_dir::RuntimeDir;

/// How many locks can be held. The kernel limits the descriptors that a user has in socket queues, typically to
/// 1024, and other programs need some of them.
const MAX_LOCKS: u32 = 128;

/// Holds the locks of the service's lock files, until this value is dropped or this process dies. Use this only as
/// PID 1: see [`LockHolder`].
///
/// The connections are never accepted. A descriptor keeps its lock while it waits in the socket's queue, whereas
/// receiving it could fail and release the lock.
pub(crate) struct HeldLocks {
    pub(crate) holder: LockHolder,
    _listener: UnixListener,
    _dir: RuntimeDir,
}

impl HeldLocks {
    pub(crate) fn listen(linger: Duration) -> Result<Self> {
        let dir = RuntimeDir::create()?;
        let holder = LockHolder { socket: dir.path().join("locks"), linger };
        let socket = UnixSocket::new_stream()?;
        socket.bind(&holder.socket)?;
        Ok(Self { holder, _listener: socket.listen(MAX_LOCKS)?, _dir: dir })
    }
}
