//! [`HandleStore`]: where a coordinator records its sessions, so that another process can end them after a crash.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{env, io};

use tokio::sync::watch;

use crate::session::file::SessionFile;
use crate::session::lock_file::LockFile;
use crate::session::options::SessionOptions;
use crate::session::timing::Timing;
use crate::util::log_throttle::should_log;

/// The target of log lines about lock files. `elect` shows these, but no other `INFO` lines of this crate.
pub(crate) const LOG_TARGET: &str = "election_core::restart";

/// An `elect revoke` that is PID 1 of this process's container.
///
/// Each coordinator sends the locked descriptor of its lock file to the holder. The lock is then released only when
/// the holder has died too, which proves that the kernel has killed all processes of the container.
#[derive(Debug)]
pub struct LockHolder {
    /// The Unix socket on which the holder listens.
    pub socket: PathBuf,
    /// The holder's `--linger`, which raises [`lock_linger`](SessionOptions::lock_linger).
    pub linger: Duration,
}

impl LockHolder {
    /// The environment variable in which `elect revoke` passes the result of [`encode`](Self::encode).
    pub const VARIABLE: &str = "ELECT_LOCK_HOLDER";

    /// Returns the linger in nanoseconds, a colon, and the socket's path.
    #[must_use]
    pub fn encode(&self) -> String {
        format!("{}:{}", self.linger.as_nanos(), self.socket.display())
    }

    fn from_environment() -> Option<Self> {
        let value = env::var(Self::VARIABLE).ok()?;
        let (linger, socket) = value.split_once(':')?;
        Some(Self { socket: socket.into(), linger: Duration::from_nanos(linger.parse().ok()?) })
    }
}

/// Writes a coordinator's [session handles](super::SessionService::handle) to its lock file, which a restarted process reads,
/// and to its [session file](crate::session_file), which a supervisor reads. Both files are optional, and the default store has
/// neither. Clones share the files.
#[derive(Clone, Default)]
pub struct HandleStore {
    pub(crate) file: Option<SessionFile>,
    pub(crate) lock: Option<Arc<LockFile>>,
    /// The `--linger` of the [`LockHolder`], or zero.
    holder_linger: Duration,
    /// The handles of ended sessions that could not be removed from the service, oldest first. Only the
    /// handles are kept: on ZooKeeper, keeping a session would keep its client alive, and therefore its
    /// records.
    pub(crate) unremoved: watch::Sender<Vec<String>>,
}

impl HandleStore {
    /// Creates the store that `options` describe. If the lock file cannot be created, the store works without it.
    ///
    /// # Panics
    /// May panic outside a tokio runtime.
    #[must_use]
    pub fn new(options: &SessionOptions, backend: &str) -> Self {
        let file = options.session_file();
        let holder = LockHolder::from_environment();
        // Do not use a lock file together with a session file. A session file means that `elect` supervises
        // the work, and `elect` ends the session only after all descendant processes are dead. A released
        // lock is weaker evidence, because a live descendant may have closed its descriptor. The exception is
        // a lock that PID 1 holds: when PID 1 dies, the kernel kills every other process in its namespace.
        let proves_death = file.is_none() || std::process::id() == 1 || holder.is_some();
        let lock = options.lock_dir.as_deref().filter(|_| proves_death).and_then(|lock_dir| {
            let created = LockFile::create(lock_dir, backend).inspect_err(|error| {
                let message = "cannot create a lock file, so a restart after a crash will wait for the TTL: set `lock_dir` to a \
                               writable tmpfs, or to `off`";
                if error.kind() != io::ErrorKind::Unsupported && should_log(message) {
                    tracing::info!(target: LOG_TARGET, ?lock_dir, %error, "{message}");
                }
            });
            let lock = created.ok()?;
            if let Some(holder) = &holder
                && let Err(error) = lock.share_with(&holder.socket)
            {
                let message = "cannot pass the lock to `elect revoke`, so a restart of the container will wait for the TTL";
                if should_log(message) {
                    tracing::info!(target: LOG_TARGET, %error, "{message}");
                }
                lock.delete();
                return None;
            }
            lock.prune();
            Some(Arc::new(lock))
        });
        let holder_linger = holder.map_or(Duration::ZERO, |holder| holder.linger);
        Self { file, lock, holder_linger, unremoved: watch::Sender::default() }
    }

    /// Stores the handle of the current session. The coordinator does this after it has opened or renewed a session, so a
    /// backend needs to call it only if the handle changes at another time.
    ///
    /// A failure is only logged. If the disk is slow, this waits for at most an eighth of the attempt
    /// timeout.
    ///
    /// # Cancel safety
    /// Cancel safe: a write that has begun completes in the background.
    pub async fn store(&self, handle: String, timing: &Timing) {
        self.record(&handle, timing);
        if let Some(file) = &self.file {
            file.store(handle, timing).await;
        }
    }

    /// Like [`store`](Self::store), but does not wait for the session file.
    pub(crate) fn refresh(&self, handle: String, timing: &Timing) {
        self.record(&handle, timing);
        if let Some(file) = &self.file {
            file.refresh(handle, timing.linger);
        }
    }

    fn record(&self, handle: &str, timing: &Timing) {
        if let Some(lock) = &self.lock {
            let handles = [&self.unremoved.borrow()[..], &[handle.to_owned()]].concat();
            lock.record(timing.margin.saturating_add(timing.linger.max(self.holder_linger)), &handles);
        }
    }
}
