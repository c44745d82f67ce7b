//! A supervisor's temporary directory, which is recreated if a cleanup job deletes it.

use std::{
    env,
    fs::{self, DirBuilder, Permissions},
    io::{self, ErrorKind},
    os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread::{self, Thread},
    time::Duration,
};

use anyhow::{Context, Result};
use election::clock::Instant;
use election_core::backend::{Mutex, should_log};
use rustix::process::geteuid;
use tempfile::TempDir;

use super::deadline_file;

/// How often to check that the directory exists. A renewal or `elect check` triggers an earlier check.
const RESTORED_EVERY: Duration = Duration::from_secs(10);

/// The directory for the deadline file and, unless the URL names another path, the session file. Removed on
/// drop.
pub(crate) struct RuntimeDir {
    shared: Arc<Shared>,
    /// The thread that writes the deadline file, so that a slow disk cannot block the supervisor.
    keeper: Thread,
    /// Counts the runs of COMMAND.
    run: u64,
    _removal: TempDir,
}

/// The state of one run.
struct Shared {
    path: PathBuf,
    deadline_file: PathBuf,
    /// The deadline in nanoseconds, or 0 until the leadership begins.
    deadline: AtomicU64,
    /// Locked while directories are recreated, so that none is recreated after the run has ended.
    has_ended: Mutex<bool>,
}

impl RuntimeDir {
    pub(crate) fn create() -> Result<Self> {
        Self::in_first_parent(|_| Ok(()))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.shared.path
    }

    pub(crate) fn deadline_file(&self) -> PathBuf {
        self.shared.deadline_file.clone()
    }

    /// Prepares for the next run, if the previous run has [ended](Self::end).
    pub(crate) fn reopen(&mut self) -> Result<()> {
        if *self.shared.has_ended.lock() {
            self.run += 1;
            self.shared = Shared::new(self.shared.path.clone(), self.run);
            self.keeper = self.shared.start_keeper()?;
        }
        Ok(())
    }

    /// Writes the deadline file. If the directory has become unusable, switches to a new directory, which
    /// does not contain the session file.
    pub(crate) fn begin(&mut self, deadline: Instant) -> Result<()> {
        if self.shared.begin(deadline).is_err() {
            *self = Self::in_first_parent(|shared| shared.begin(deadline))?;
        }
        self.keeper.unpark();
        Ok(())
    }

    /// Asks the keeper thread to write a new deadline. Never blocks.
    pub(crate) fn extend(&self, deadline: Instant) {
        self.shared.deadline.store(deadline.as_nanos(), Ordering::SeqCst);
        self.keeper.unpark();
    }

    /// Asks the keeper thread to recreate the deadline file if it was deleted. Never blocks.
    pub(crate) fn restore(&self) {
        self.keeper.unpark();
    }

    /// Makes every later `elect check` fail.
    pub(crate) fn end(&self) {
        *self.shared.has_ended.lock() = true;
        deadline_file::remove(&self.shared.deadline_file);
        self.keeper.unpark();
    }

    /// Creates the directory in the first of `TMPDIR`, `/dev/shm` and `/tmp` that works.
    ///
    /// `/dev/shm` precedes `/tmp`, where each renewal would write to disk. It is also writable in a container
    /// with a read-only root file system.
    fn in_first_parent(prepare: impl Fn(&Shared) -> io::Result<()>) -> Result<Self> {
        let create = |parent: &Path| {
            let dir = tempfile::Builder::new().prefix("elect-").tempdir_in(parent)?;
            // The path must be UTF-8, because it becomes part of a URL.
            let path = dir.path().to_str().ok_or(ErrorKind::InvalidFilename)?.into();
            open_to_command(dir.path())?;
            let shared = Shared::new(path, 0);
            prepare(&shared).map(|()| (dir, shared))
        };
        let wanted = env::var_os("TMPDIR").filter(|path| !path.is_empty());
        let first = Path::new(wanted.as_deref().unwrap_or("/dev/shm".as_ref()));
        let fallback =
            |error| ["/dev/shm", "/tmp"].iter().find_map(|path| create(path.as_ref()).ok()).ok_or(error);
        let (dir, shared) = create(first).or_else(fallback).with_context(|| {
            let wanted = wanted.as_ref().map(|path| format!("{}, ", path.display())).unwrap_or_default();
            format!("cannot write to {wanted}/dev/shm or /tmp: set `TMPDIR` to a writable directory")
        })?;
        Ok(Self { keeper: shared.start_keeper()?, shared, run: 0, _removal: dir })
    }
}

impl Drop for RuntimeDir {
    fn drop(&mut self) {
        self.end();
    }
}

impl Shared {
    fn new(path: PathBuf, run: u64) -> Arc<Self> {
        let deadline_file = deadline_file::path(&path, run);
        Arc::new(Self { path, deadline_file, deadline: AtomicU64::new(0), has_ended: Mutex::new(false) })
    }

    fn start_keeper(self: &Arc<Self>) -> Result<Thread> {
        let kept = self.clone();
        let keeper = thread::Builder::new().name("runtime-dir".into()).spawn(move || kept.keep());
        Ok(keeper.context("cannot start the thread that writes the deadline file")?.thread().clone())
    }

    fn begin(&self, deadline: Instant) -> io::Result<()> {
        self.write(deadline)?;
        deadline_file::forget_ended(&self.path);
        self.deadline.store(deadline.as_nanos(), Ordering::SeqCst);
        Ok(())
    }

    fn write(&self, deadline: Instant) -> io::Result<()> {
        self.restore(&self.path)?;
        self.restore(deadline_file::own_dir(&self.deadline_file))?;
        deadline_file::write(&self.deadline_file, deadline)
    }

    fn keep(&self) {
        let mut written = 0;
        loop {
            let deadline = self.deadline.load(Ordering::SeqCst);
            let kept = if deadline == 0 {
                self.restore(&self.path)
            } else if deadline == written && self.deadline_file.exists() {
                Ok(())
            } else {
                self.write(Instant::from_nanos(deadline)).map(|()| written = deadline)
            };
            if *self.has_ended.lock() {
                return;
            }
            let failure = kept.err().filter(|_| deadline != 0);
            if let Some(error) = &failure
                && should_log("the deadline file cannot be written")
            {
                tracing::warn!(dir = ?self.path, %error, "cannot write the deadline file: `elect check` will fail");
            }
            thread::park_timeout(if failure.is_some() { deadline_file::RETRY_AFTER } else { RESTORED_EVERY });
        }
    }

    /// Creates `dir` if it is missing.
    fn restore(&self, dir: &Path) -> io::Result<()> {
        if !dir.exists() {
            let has_ended = self.has_ended.lock();
            if !*has_ended && DirBuilder::new().mode(0o700).create(dir).is_ok() {
                open_to_command(dir)?;
            }
        }
        // Check the owner: in a shared /tmp, any user can create this path once it has been deleted.
        let found = fs::symlink_metadata(dir)?;
        let is_ours = found.is_dir() && found.uid() == geteuid().as_raw();
        if is_ours { Ok(()) } else { Err(io::Error::other("another user has replaced the directory")) }
    }
}

/// Lets all users traverse the directory, because COMMAND may run as another user.
fn open_to_command(dir: &Path) -> io::Result<()> {
    fs::set_permissions(dir, Permissions::from_mode(0o711))
}
