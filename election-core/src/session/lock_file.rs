//! [`LockFile`]: lets a restarted process end the sessions of its dead predecessor, instead of waiting for their TTL.
//!
//! Each coordinator creates a file, holds an exclusive `flock(2)` on it, and records its session handles in it. The kernel
//! releases the lock when the last process that has the descriptor dies. So a process that can lock the file knows that the
//! owner and its children are dead. Unlike a PID, this proof works across PID namespaces and container restarts.
//!
//! The file has one line: a CRC-32, a space, and then these fields, separated by tabs:
//!
//! 1. The *identity*: the format, the backend, the boot id, and the file's own device and inode. A copy of the file has no
//!    lock, so a file proves nothing unless its identity matches.
//! 2. How long a successor must wait before it ends the sessions, in nanoseconds.
//! 3. The session handles, if any.
//!
//! `docs/safety.md` states the assumption behind the proof.

#[cfg(test)]
mod tests;

use std::fs::{self, DirBuilder, File, Metadata};
use std::io::{self, Read};
use std::mem::ManuallyDrop;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::join_all;
use rustix::fs::FlockOperation::{NonBlockingLockExclusive, NonBlockingLockShared};
use rustix::fs::{FsWord, Mode, OFlags, flock, open, statfs};
use rustix::process::geteuid;
use tokio::time::sleep;

use crate::util::mutex::Mutex;
use crate::util::random::random;

const FORMAT: u32 = 1;
const EXTENSION: &str = "lock";
const TMPFS_MAGIC: FsWord = 0x0102_1994;

/// The maximum number of bytes that are read from a file. Real files are less than a tenth of this size.
const MAX_BYTES: u64 = 16 * 1024;

/// The delays between attempts to lock a file. A process that was just killed holds its lock until the kernel has freed its
/// memory, and its successor may start before that.
const RETRY_DELAYS_MS: [u64; 3] = [100, 200, 700];

/// How long the lock file of a dead process is kept if our service does not have the sessions that it lists.
/// The sessions may have expired. But they may also belong to another cluster, and the process that uses that
/// cluster needs the file when it restarts. The kubelet delays a restart by at most five minutes.
const KEEP_FOR: Duration = Duration::from_secs(600);

/// The maximum number of files of dead processes to keep. Each costs a request whenever a coordinator opens a
/// session.
const MAX_KEPT: usize = 64;

/// A coordinator's own lock file.
pub(crate) struct LockFile {
    path: PathBuf,
    /// The format, the backend and the boot id: the start of `identity`, which all files of this backend share.
    scope: String,
    identity: String,
    writer: File,
    /// The read-only descriptor that holds the lock, and that child processes inherit. Only
    /// [`delete`](Self::delete) closes the descriptor. If the session task ends without calling `delete`, a
    /// leadership may still be valid, so the lock is held until the process exits.
    lock: Mutex<Option<ManuallyDrop<File>>>,
}

impl LockFile {
    /// Creates and locks a new file in this user's subdirectory of `lock_dir`.
    pub(crate) fn create(lock_dir: &Path, backend: &str) -> io::Result<Self> {
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
        let scope = format!("{FORMAT} {backend} {}", boot.trim());
        let path = private_directory(lock_dir)?.join(format!("{:016x}.{EXTENSION}", random()));
        // Prune old files here, without a session, so that they do not accumulate while the service is
        // unreachable.
        let files = other_files(&path);
        if files.len() > MAX_KEPT {
            let is_dead =
                |path: &Path| open_other(path).is_some_and(|file| flock(file, NonBlockingLockShared).is_ok());
            let dead = files.iter().filter(|(path, listed)| listed.len() == 0 || is_dead(path));
            dead.skip(MAX_KEPT).for_each(|(path, _)| drop(fs::remove_file(path)));
        }
        let create = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let writer = File::from(open(&path, create, Mode::RUSR | Mode::WUSR)?);
        let locked = || {
            // Omit `CLOEXEC`, as flock(1) does: an orphaned child that still does the leader's work must keep
            // the lock.
            let lock = File::from(open(&path, OFlags::RDONLY | OFlags::NOFOLLOW, Mode::empty())?);
            flock(&lock, NonBlockingLockExclusive)?;
            let identity = identity(&scope, &lock.metadata()?);
            write(&writer, &identity, Duration::ZERO, &[])?;
            io::Result::Ok((identity, lock))
        };
        let (identity, lock) = locked().inspect_err(|_| drop(fs::remove_file(&path)))?;
        Ok(Self { path, scope, identity, writer, lock: Mutex::new(Some(ManuallyDrop::new(lock))) })
    }

    /// Records the session handles, and how long a successor must wait. A write to a tmpfs does not block.
    pub(crate) fn record(&self, wait: Duration, handles: &[String]) {
        if let Err(error) = write(&self.writer, &self.identity, wait, handles) {
            tracing::debug!(path = ?self.path, %error, "cannot write the lock file");
        }
    }

    /// Deletes the file and releases the lock. Call this only after the service has confirmed the end of all sessions.
    pub(crate) fn delete(&self) {
        let _ = fs::remove_file(&self.path);
        drop(self.lock.lock().take().map(ManuallyDrop::into_inner));
    }

    /// Calls `revoke` for each session of a dead process, and deletes the files that are no longer needed. `revoke` returns
    /// whether it has found and ended the session.
    pub(crate) async fn end_dead_sessions<F: Future<Output = bool>>(&self, revoke: impl Fn(String) -> F) {
        let revoke = &revoke;
        let files = other_files(&self.path).into_iter().map(|(path, listed)| async move {
            // Do not lock an empty file: its owner may have just created it, and be about to lock it.
            if listed.len() > 0 {
                let Some(file) = lock_if_dead(&path).await else { return };
                if let Some((wait, handles)) = self.read(file) {
                    // An action that the leader checked just before its death may still be in progress.
                    sleep(wait).await;
                    let found = join_all(handles.into_iter().map(revoke)).await;
                    if found.is_empty() || found.contains(&true) {
                        return drop(fs::remove_file(&path));
                    }
                }
            }
            let age = listed.modified().ok().and_then(|written| written.elapsed().ok());
            if age > Some(KEEP_FOR) {
                let _ = fs::remove_file(&path);
            }
        });
        join_all(files).await;
    }

    /// Returns the wait time and the session handles from a locked file. Returns `None` if the file is
    /// corrupt, is a copy, is not private to this user, or belongs to another backend or boot.
    fn read(&self, file: File) -> Option<(Duration, Vec<String>)> {
        let metadata = file.metadata().ok().filter(is_private)?;
        let mut bytes = Vec::new();
        file.take(MAX_BYTES).read_to_end(&mut bytes).ok()?;
        let text = String::from_utf8_lossy(&bytes);
        let (checksum, line) = text.split_once('\n')?.0.split_once(' ')?;
        let mut fields = line.split('\t');
        if checksum.parse() != Ok(crc32fast::hash(line.as_bytes()))
            || fields.next()? != identity(&self.scope, &metadata)
        {
            return None;
        }
        Some((Duration::from_nanos(fields.next()?.parse().ok()?), fields.map(Into::into).collect()))
    }
}

/// Creates this user's subdirectory of `lock_dir` if necessary, and checks that no other user can access it.
fn private_directory(lock_dir: &Path) -> io::Result<PathBuf> {
    // On other file systems a write could block the renewals, and a lock may not mean the same to all processes.
    if statfs(lock_dir)?.f_type != TMPFS_MAGIC {
        return Err(io::Error::other("the directory is not on a tmpfs"));
    }
    let directory = lock_dir.join(format!("election-{}", geteuid().as_raw()));
    DirBuilder::new().mode(0o700).recursive(true).create(&directory)?;
    let metadata = fs::symlink_metadata(&directory)?;
    if !metadata.is_dir() || !is_private(&metadata) {
        return Err(io::Error::other(format!("{directory:?} is not this user's directory with mode 0700")));
    }
    Ok(directory)
}

/// Lists the other lock files in the directory of `own`, most recently written first.
fn other_files(own: &Path) -> Vec<(PathBuf, Metadata)> {
    let entries =
        own.parent().and_then(|directory| fs::read_dir(directory).ok()).into_iter().flatten().flatten();
    let mut files: Vec<_> = entries.filter_map(|it| Some((it.path(), it.metadata().ok()?))).collect();
    files.retain(|(path, _)| path != own && path.extension() == Some(EXTENSION.as_ref()));
    files.sort_by_key(|(_, listed)| std::cmp::Reverse(listed.modified().ok()));
    files
}

fn open_other(path: &Path) -> Option<File> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    open(path, flags, Mode::empty()).ok().map(File::from)
}

fn is_private(metadata: &Metadata) -> bool {
    metadata.uid() == geteuid().as_raw() && metadata.mode().trailing_zeros() >= 6
}

fn identity(scope: &str, file: &Metadata) -> String {
    format!("{scope} {} {}", file.dev(), file.ino())
}

/// Overwrites the line in place, because the lock belongs to the inode. Readers ignore what remains of a longer line.
fn write(file: &File, identity: &str, wait: Duration, handles: &[String]) -> io::Result<()> {
    let line = handles.iter().fold(format!("{identity}\t{}", wait.as_nanos()), |line, it| line + "\t" + it);
    file.write_all_at(format!("{} {line}\n", crc32fast::hash(line.as_bytes())).as_bytes(), 0)
}

/// Opens and locks a file, unless its owner is alive and still holds the exclusive lock. This takes a shared
/// lock. Otherwise a second process that checks the same file would attribute our lock to a live
/// owner.
async fn lock_if_dead(path: &Path) -> Option<File> {
    let mut delays = RETRY_DELAYS_MS.into_iter();
    loop {
        if let Some(file) = Some(open_other(path)?).filter(|file| flock(file, NonBlockingLockShared).is_ok())
        {
            return Some(file);
        }
        sleep(Duration::from_millis(delays.next()?)).await;
    }
}
