//! [`Directory`]: finds the lock files of dead processes, on behalf of all coordinators of this process.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::fs::{self, File, Metadata};
use std::path::{Path, PathBuf};
use std::pin::pin;
#[cfg(test)]
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use rustix::fs::FlockOperation::NonBlockingLockShared;
use rustix::fs::{Mode, OFlags, flock, open};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::{Contents, EXTENSION};
use crate::util::mutex::Mutex;
use crate::util::runtime::Process;

/// How long the result of a scan is reused. This limits the rate of scans, however many coordinators connect.
const REUSE_FOR: Duration = Duration::from_millis(50);

/// How long one coordinator may keep the others from a file. Its service may be unreachable while theirs is not.
const TURN: Duration = Duration::from_millis(100);

/// How long the lock file of a dead process is kept if our service does not have the sessions that it lists.
/// The sessions may have expired. But they may also belong to another cluster, and the process that uses that
/// cluster needs the file when it restarts. The kubelet delays a restart by at most five minutes.
const KEEP_FOR: Duration = Duration::from_secs(600);

/// The maximum number of files of dead processes to keep. Each costs a request whenever a coordinator connects.
pub(super) const MAX_KEPT: usize = 64;

/// This user's directory of lock files.
pub(super) struct Directory {
    pub(super) path: PathBuf,
    /// The files that this process has locked, which a scan skips.
    pub(super) own: Mutex<HashSet<PathBuf>>,
    latest: tokio::sync::Mutex<Scan>,
    process: Process,
    #[cfg(test)]
    pub(super) probes: AtomicUsize,
}

#[derive(Default)]
struct Scan {
    ended: Option<Instant>,
    dead: Vec<Arc<DeadFile>>,
}

impl Directory {
    pub(super) fn new(path: PathBuf) -> Arc<Self> {
        Arc::new(Self {
            path,
            own: Mutex::default(),
            latest: tokio::sync::Mutex::default(),
            process: Process::current(),
            #[cfg(test)]
            probes: AtomicUsize::new(0),
        })
    }

    /// Returns the value that all coordinators of this process use for `path`.
    pub(super) fn shared(path: PathBuf) -> Arc<Self> {
        static IN_USE: Mutex<Vec<Weak<Directory>>> = Mutex::new(Vec::new());
        let mut in_use = IN_USE.lock();
        in_use.retain(|directory| directory.strong_count() > 0);
        // The child of a `fork` needs its own value, because it may have inherited a scan that never ends.
        let found =
            in_use.iter().filter_map(Weak::upgrade).find(|it| it.path == path && it.process.is_current());
        found.unwrap_or_else(|| {
            let directory = Self::new(path);
            in_use.push(Arc::downgrade(&directory));
            directory
        })
    }

    /// Returns the files of dead processes, and deletes surplus files and old unreadable ones.
    pub(super) async fn dead_files(self: Arc<Self>) -> Vec<Arc<DeadFile>> {
        let mut latest = self.latest.lock().await;
        if latest.ended.is_none_or(|ended| ended.elapsed() >= REUSE_FOR) {
            let directory = self.clone();
            let known = latest.dead.clone();
            // The calling thread renews the sessions, and a directory can have any number of files.
            let dead = spawn_blocking(move || directory.scan(&known)).await.unwrap_or_default();
            *latest = Scan { ended: Some(Instant::now()), dead };
        }
        latest.dead.clone()
    }

    /// `known` is the result of the previous scan. Those files need no probe, because an owner never locks its
    /// file a second time.
    fn scan(&self, known: &[Arc<DeadFile>]) -> Vec<Arc<DeadFile>> {
        let mut dead = Vec::new();
        let mut kept = 0;
        for (path, listed) in self.other_files() {
            let mut found = known.iter().find(|file| file.path == path).cloned();
            // Do not lock an empty file: its owner may have just created it, and be about to lock it.
            if found.is_none() && listed.len() > 0 {
                #[cfg(test)]
                self.probes.fetch_add(1, Ordering::SeqCst);
                let Some(file) = lock_if_dead(&path) else { continue };
                found = Contents::read(file).map(|contents| DeadFile::new(path.clone(), contents));
            }
            if kept == MAX_KEPT || (found.is_none() && is_old(&listed)) {
                let _ = fs::remove_file(&path);
            } else {
                kept += 1;
                dead.extend(found);
            }
        }
        dead
    }

    /// Lists the lock files that this process does not hold, most recently written first.
    fn other_files(&self) -> Vec<(PathBuf, Metadata)> {
        let paths = fs::read_dir(&self.path).into_iter().flatten().flatten().map(|entry| entry.path());
        let mut files: Vec<_> = paths
            .filter(|path| path.extension() == Some(EXTENSION.as_ref()) && !self.own.lock().contains(path))
            .filter_map(|path| fs::symlink_metadata(&path).ok().map(|listed| (path, listed)))
            .collect();
        files.sort_by_key(|(_, listed)| Reverse(listed.modified().ok()));
        files
    }
}

/// Opens and locks a file, unless its owner is alive and still holds the exclusive lock. This takes a shared
/// lock. Otherwise a second process that checks the same file would attribute our lock to a live owner.
fn lock_if_dead(path: &Path) -> Option<File> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(open(path, flags, Mode::empty()).ok()?);
    flock(&file, NonBlockingLockShared).ok()?;
    Some(file)
}

fn is_old(file: &Metadata) -> bool {
    file.modified().ok().and_then(|written| written.elapsed().ok()) > Some(KEEP_FOR)
}

/// The lock file of a dead process.
pub(super) struct DeadFile {
    pub(super) path: PathBuf,
    contents: Contents,
    /// When this process obtained the lock, and so learned of the death.
    found: Instant,
    /// Coordinators take turns, so that a session is ended once, and not by all of them at the same time.
    turn: tokio::sync::Mutex<()>,
    is_deleted: AtomicBool,
}

impl DeadFile {
    fn new(path: PathBuf, contents: Contents) -> Arc<Self> {
        Arc::new(Self { path, contents, found: Instant::now(), turn: ().into(), is_deleted: false.into() })
    }

    /// If the file belongs to `scope`, waits for the recorded time and calls `revoke` for each session. Deletes
    /// the file if `revoke` has found one of them, or if the file is old.
    pub(super) async fn end_sessions<F: Future<Output = bool>>(
        &self,
        scope: &str,
        revoke: impl Fn(String) -> F,
    ) {
        let is_in_scope = self.contents.is_in(scope);
        if is_in_scope {
            // An action that the leader checked just before its death may still be in progress.
            let wait = self.contents.wait.saturating_sub(self.found.elapsed());
            sleep(wait).await;
        }
        let turn = self.turn.lock().await;
        if self.is_deleted.load(Ordering::SeqCst) {
            return;
        }
        let mut end = pin!(async {
            let mut has_ended = false;
            if is_in_scope {
                let found = join_all(self.contents.handles.iter().cloned().map(revoke)).await;
                has_ended = found.is_empty() || found.contains(&true);
            }
            if has_ended || is_old(&self.contents.metadata) {
                self.is_deleted.store(true, Ordering::SeqCst);
                let path = self.path.clone();
                let _ = spawn_blocking(move || fs::remove_file(path)).await;
            }
        });
        if timeout(TURN, &mut end).await.is_err() {
            drop(turn);
            end.await;
        }
    }
}
