//! [`HandleStore`]: where a coordinator records its sessions, so that another process can end them after a crash.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::session::file::SessionFile;
use crate::session::lock_file::LockFile;
use crate::session::options::SessionOptions;
use crate::session::timing::Timing;
use crate::util::log_throttle::should_log;

/// The target of log lines about lock files. `elect` shows these, but no other `INFO` lines of this crate.
pub(crate) const LOG_TARGET: &str = "election_core::restart";

/// Writes a coordinator's [session handles](super::SessionService::handle) to its lock file, which a restarted process reads,
/// and to its [session file](crate::session_file), which a supervisor reads. Both files are optional, and the default store has
/// neither. Clones share the files.
#[derive(Clone, Default)]
pub struct HandleStore {
    pub(crate) file: Option<SessionFile>,
    pub(crate) lock: Option<Arc<LockFile>>,
    linger: Duration,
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
        // Do not use a lock file together with a session file. A session file means that `elect` supervises
        // the work, and `elect` ends the session only after all descendant processes are dead. A released
        // lock is weaker evidence, because a live descendant may have closed its descriptor. The exception is
        // PID 1: when it dies, the kernel kills every other process in its namespace.
        let proves_death = file.is_none() || std::process::id() == 1;
        let lock = options.lock_dir.as_deref().filter(|_| proves_death).and_then(|lock_dir| {
            let created = LockFile::create(lock_dir, backend).inspect_err(|error| {
                let message = "cannot create a lock file, so a restart after a crash will wait for the TTL: set `lock_dir` to a \
                               writable tmpfs, or to `off`";
                if error.kind() != io::ErrorKind::Unsupported && should_log(message) {
                    tracing::info!(target: LOG_TARGET, ?lock_dir, %error, "{message}");
                }
            });
            created.ok().inspect(LockFile::prune).map(Arc::new)
        });
        Self { file, lock, linger: options.lock_linger, unremoved: watch::Sender::default() }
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
            file.refresh(handle);
        }
    }

    fn record(&self, handle: &str, timing: &Timing) {
        if let Some(lock) = &self.lock {
            let handles = [&self.unremoved.borrow()[..], &[handle.to_owned()]].concat();
            lock.record(timing.margin.saturating_add(self.linger), &handles);
        }
    }
}
