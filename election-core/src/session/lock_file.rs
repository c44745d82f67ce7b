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

mod directory;
#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::fs::{self, DirBuilder, File, Metadata};
use std::io::{self, IoSlice, Read};
use std::mem::{ManuallyDrop, MaybeUninit};
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use rustix::fs::FlockOperation::NonBlockingLockExclusive;
use rustix::fs::{FsWord, Mode, OFlags, flock, open, statfs};
use rustix::net::{
    self, AddressFamily, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketAddrUnix, SocketFlags,
    SocketType,
};
use rustix::process::geteuid;
use tokio::time::sleep;

use crate::util::mutex::Mutex;
use crate::util::random::random;
use directory::Directory;

const FORMAT: u32 = 1;
const EXTENSION: &str = "lock";
const TMPFS_MAGIC: FsWord = 0x0102_1994;

/// The maximum number of bytes that are read from a file. Real files are less than a tenth of this size.
const MAX_BYTES: u64 = 16 * 1024;

/// When a coordinator looks for dead processes, counted from the start of its first session. A process that was just
/// killed holds its lock until the kernel has freed its memory, and its successor may start before that.
const SEARCH_AFTER_MS: [u64; 4] = [0, 100, 300, 1000];

/// A coordinator's own lock file.
pub(crate) struct LockFile {
    directory: Arc<Directory>,
    has_searched: AtomicBool,
    path: PathBuf,
    /// The format, the backend and the boot id: the start of `identity`, which all files of this backend share.
    scope: String,
    identity: String,
    writer: File,
    /// The read-only descriptor that holds the lock, and that child processes inherit. Only
    /// [`release`](Self::release) closes the descriptor. If the session task ends without calling `release`, a
    /// leadership may still be valid, so the lock is held until the process exits.
    lock: Mutex<Option<ManuallyDrop<File>>>,
}

impl LockFile {
    /// Creates and locks a new file in this user's subdirectory of `lock_dir`.
    pub(crate) fn create(lock_dir: &Path, backend: &str) -> io::Result<Self> {
        Self::create_in(Directory::shared(private_directory(lock_dir)?), backend)
    }

    fn create_in(directory: Arc<Directory>, backend: &str) -> io::Result<Self> {
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
        let scope = format!("{FORMAT} {backend} {}", boot.trim());
        let path = directory.path.join(format!("{:016x}.{EXTENSION}", random()));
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
        let lock = Mutex::new(Some(ManuallyDrop::new(lock)));
        directory.own.lock().insert(path.clone());
        Ok(Self { directory, has_searched: AtomicBool::new(false), path, scope, identity, writer, lock })
    }

    /// Sends the locked descriptor to the process that listens on `socket`, which then holds the lock too. Never blocks.
    pub(crate) fn share_with(&self, socket: &Path) -> io::Result<()> {
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let connection = net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
        net::connect(&connection, &SocketAddrUnix::new(socket)?)?;
        let lock = self.lock.lock();
        let descriptors = [lock.as_ref().ok_or(io::ErrorKind::NotFound)?.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if !control.push(SendAncillaryMessage::ScmRights(&descriptors)) {
            return Err(io::Error::other("the descriptor does not fit into the message"));
        }
        // A stream socket sends descriptors only together with data.
        net::sendmsg(&connection, &[IoSlice::new(&[0])], &mut control, SendFlags::NOSIGNAL)?;
        Ok(())
    }

    /// Deletes surplus files in the background. This needs no session, so that files do not accumulate while the
    /// service is unreachable.
    pub(crate) fn prune(&self) {
        tokio::spawn(self.directory.clone().dead_files());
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
        self.release();
    }

    /// Releases the lock but keeps the file, so that the next coordinator ends the recorded sessions. Call this only
    /// after all leaderships have ended.
    pub(crate) fn release(&self) {
        drop(self.lock.lock().take().map(ManuallyDrop::into_inner));
        self.directory.own.lock().remove(&self.path);
    }

    /// Calls `revoke` for each session of a dead process, and deletes the files that are no longer needed. `revoke` returns
    /// whether it has found and ended the session. Once a call has completed, later calls do nothing.
    pub(crate) async fn end_dead_sessions<F: Future<Output = bool>>(&self, revoke: impl Fn(String) -> F) {
        if self.has_searched.load(Ordering::SeqCst) {
            return;
        }
        let revoke = &revoke;
        let seen = &Mutex::new(HashSet::new());
        let searches = SEARCH_AFTER_MS.map(|after| async move {
            sleep(Duration::from_millis(after)).await;
            let mut files = self.directory.clone().dead_files().await;
            files.retain(|file| seen.lock().insert(file.path.clone()));
            join_all(files.iter().map(|file| file.end_sessions(&self.scope, revoke))).await;
        });
        join_all(searches).await;
        self.has_searched.store(true, Ordering::SeqCst);
    }
}

/// What the owner of a file has recorded.
struct Contents {
    identity: String,
    wait: Duration,
    handles: Vec<String>,
    /// Describes the file from which the other fields were read.
    metadata: Metadata,
}

impl Contents {
    /// Reads a locked file. Returns `None` if the file is corrupt, or is not private to this user.
    fn read(file: File) -> Option<Self> {
        let metadata = file.metadata().ok().filter(is_private)?;
        let mut bytes = Vec::new();
        file.take(MAX_BYTES).read_to_end(&mut bytes).ok()?;
        let text = String::from_utf8_lossy(&bytes);
        let (checksum, line) = text.split_once('\n')?.0.split_once(' ')?;
        if checksum.parse() != Ok(crc32fast::hash(line.as_bytes())) {
            return None;
        }
        let mut fields = line.split('\t');
        let identity = fields.next()?.to_owned();
        let wait = Duration::from_nanos(fields.next()?.parse().ok()?);
        Some(Self { identity, wait, handles: fields.map(Into::into).collect(), metadata })
    }

    /// Returns `false` if the file is a copy, or belongs to another backend or boot.
    fn is_in(&self, scope: &str) -> bool {
        self.identity == identity(scope, &self.metadata)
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
