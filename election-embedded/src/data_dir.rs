//! The files of a data directory.
//!
//! [`Directory`] is a trait so that tests and the simulation can substitute a disk that loses power or fills
//! up. The durability guarantee of each method is part of the trait's contract.

use std::fmt::Debug;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

/// A data directory, which stays locked until this value is dropped.
pub trait Directory: Debug + Send + Sync {
    /// Returns the directory's path, for use in messages.
    fn path(&self) -> &Path;

    /// Returns the length of a file, or `None` if the file does not exist.
    fn len(&self, name: &str) -> io::Result<Option<u64>>;

    /// Returns the contents of a file as stored on disk, or `None` if the file does not exist.
    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>>;

    /// Creates or replaces a file. The contents are durable when this returns, but the directory entry is
    /// durable only after [`sync`](Self::sync).
    fn write(&self, name: &str, bytes: &[u8]) -> io::Result<()>;

    /// Renames a file atomically. An existing file named `to` is replaced, and must not be open. The rename
    /// is durable after [`sync`](Self::sync).
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file if it exists. The removal is durable after [`sync`](Self::sync).
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes all creations, renames and removals durable.
    fn sync(&self) -> io::Result<()>;

    /// Opens or creates a file for positioned writes.
    fn open(&self, name: &str) -> io::Result<Box<dyn DataFile>>;

    /// Returns the number of bytes by which the log file is extended at a time.
    fn growth(&self) -> usize {
        256 * 1024
    }
}

/// An open file.
pub trait DataFile: Debug + Send {
    /// Writes `bytes` at `offset`. The bytes survive a crash of the process, but survive a power loss only
    /// after [`sync`](Self::sync).
    fn write(&self, offset: usize, bytes: &[u8]) -> io::Result<()>;

    /// Makes all writes durable.
    fn sync(&self) -> io::Result<()>;
}

impl DataFile for File {
    #[cfg(unix)]
    fn write(&self, offset: usize, bytes: &[u8]) -> io::Result<()> {
        std::os::unix::fs::FileExt::write_all_at(self, bytes, offset as u64)
    }

    /// Seeks and then writes. A [`DataFile`] is not `Sync`, so no other thread can seek between the two
    /// calls.
    #[cfg(windows)]
    fn write(&self, offset: usize, bytes: &[u8]) -> io::Result<()> {
        let mut file = self;
        io::Seek::seek(&mut file, io::SeekFrom::Start(offset as u64))?;
        file.write_all(bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }
}

/// A data directory on the real file system.
#[derive(Debug)]
pub struct RealDirectory {
    path: PathBuf,
    /// The locked file that keeps other processes from using the directory.
    _lock: File,
}

impl RealDirectory {
    /// Creates the directory if necessary, and locks it. Fails with [`io::ErrorKind::WouldBlock`] if it is locked
    /// already.
    ///
    /// The files hold checkpoints and the secrets of sessions, so only their owner may access them.
    pub fn open(path: &Path) -> io::Result<Self> {
        let new = path.ancestors().take_while(|path| !path.as_os_str().is_empty() && !path.exists());
        let new: Vec<&Path> = new.collect();
        fs::create_dir_all(path)?;
        new.into_iter().try_for_each(sync_name)?;
        // Ignore an error: the directory may be a volume that belongs to root. Its files are still private.
        let _ = make_private(path);
        let lock = writable().truncate(true).open(path.join("lock"))?;
        lock.try_lock()?;
        Ok(Self { path: path.into(), _lock: lock })
    }
}

/// Returns the options that open a file for writing, and create it if necessary with access only for its owner.
fn writable() -> OpenOptions {
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options.write(true).create(true);
    options
}

/// Removes the permissions of the group and of other users.
#[cfg(unix)]
fn make_private(path: &Path) -> io::Result<()> {
    use std::os::unix::fs::PermissionsExt;
    let mode = fs::metadata(path)?.permissions().mode();
    // A sticky directory, such as /tmp, is meant to be shared.
    let is_shared = mode & 0o1000 != 0;
    if is_shared { Ok(()) } else { fs::set_permissions(path, fs::Permissions::from_mode(mode & !0o077)) }
}

/// On Windows, files inherit the access control list of their directory.
#[cfg(windows)]
fn make_private(_: &Path) -> io::Result<()> {
    Ok(())
}

/// Makes the directory entry of `path` durable.
fn sync_name(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    sync_directory(parent.unwrap_or(Path::new(".")))
}

#[cfg(unix)]
fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Syncs a directory. Windows opens a directory only with `FILE_FLAG_BACKUP_SEMANTICS`, and flushes only
/// handles that have write access.
#[cfg(windows)]
fn sync_directory(path: &Path) -> io::Result<()> {
    use std::os::windows::fs::OpenOptionsExt;
    const FILE_FLAG_BACKUP_SEMANTICS: u32 = 0x0200_0000;
    OpenOptions::new().write(true).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(path)?.sync_all()
}

/// Maps "not found" to `None`.
fn found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// Runs `change`. On Windows, retries for about two seconds while another program has the file open. Virus
/// scanners, indexers and backup tools briefly open files.
fn when_not_in_use<T>(change: impl Fn() -> io::Result<T>) -> io::Result<T> {
    const ACCESS_DENIED: i32 = 5;
    const SHARING_VIOLATION: i32 = 32;
    for _ in 0..100 {
        let result = change();
        let code = result.as_ref().err().and_then(io::Error::raw_os_error);
        if !(cfg!(windows) && matches!(code, Some(ACCESS_DENIED | SHARING_VIOLATION))) {
            return result;
        }
        thread::sleep(Duration::from_millis(20));
    }
    change()
}

impl Directory for RealDirectory {
    fn path(&self) -> &Path {
        &self.path
    }

    fn len(&self, name: &str) -> io::Result<Option<u64>> {
        Ok(found(fs::metadata(self.path.join(name)))?.map(|found| found.len()))
    }

    /// Reads from the disk, bypassing the page cache. After a failed fsync, Linux marks the unwritten pages
    /// as clean. A restarted member that read those pages would rely on data that the next power loss
    /// destroys (Rebello et al., "Can Applications Recover from fsync Failures?", USENIX ATC 2020).
    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        let Some(mut file) = found(File::open(self.path.join(name)))? else { return Ok(None) };
        // The file may have been restored from a backup. If another user owns it, its permissions stay as they are.
        let _ = make_private(&self.path.join(name));
        #[cfg(target_os = "linux")]
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        Ok(Some(bytes))
    }

    fn write(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let mut file = when_not_in_use(|| writable().truncate(true).open(self.path.join(name)))?;
        file.write_all(bytes)?;
        file.sync_all()
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        when_not_in_use(|| fs::rename(self.path.join(from), self.path.join(to)))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        found(when_not_in_use(|| fs::remove_file(self.path.join(name)))).map(drop)
    }

    fn sync(&self) -> io::Result<()> {
        sync_directory(&self.path)
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DataFile>> {
        let open = || writable().open(self.path.join(name));
        Ok(Box::new(when_not_in_use(open)?))
    }
}

#[cfg(all(test, windows))]
mod windows_tests {
    use std::os::windows::fs::OpenOptionsExt;

    use super::*;

    #[test]
    fn a_change_waits_for_a_scanner_but_not_forever() {
        const FILE_SHARE_READ: u32 = 1;
        let dir = tempfile::tempdir().unwrap();
        let directory = RealDirectory::open(dir.path()).unwrap();
        let scan = || {
            directory.write("new", b"new").unwrap();
            directory.write("log", b"old").unwrap();
            OpenOptions::new().read(true).share_mode(FILE_SHARE_READ).open(dir.path().join("log")).unwrap()
        };
        let changes: [fn(&RealDirectory) -> io::Result<()>; 4] = [
            |directory| directory.rename("new", "log"),
            |directory| directory.write("log", b"new"),
            |directory| directory.open("log").map(drop),
            |directory| directory.remove("log"),
        ];
        for change in changes {
            let scanner = scan();
            thread::spawn(move || {
                thread::sleep(Duration::from_millis(100));
                drop(scanner);
            });
            change(&directory).unwrap();
        }
        let _scanner = scan();
        directory.rename("new", "log").unwrap_err();
        assert_eq!(directory.read("log").unwrap().unwrap(), b"old");
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    /// Returns the number of bytes that this process has read from storage.
    fn fetched() -> u64 {
        let io = fs::read_to_string("/proc/self/io").unwrap();
        io.lines().find_map(|line| line.strip_prefix("read_bytes: ")).unwrap().parse().unwrap()
    }

    #[test]
    fn only_the_owner_can_access_new_and_existing_files() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("existing"), "").unwrap();
        for name in ["", "existing"] {
            fs::set_permissions(dir.path().join(name), fs::Permissions::from_mode(0o755)).unwrap();
        }
        let directory = RealDirectory::open(dir.path()).unwrap();
        directory.read("existing").unwrap();
        directory.write("written", b"").unwrap();
        directory.open("opened").unwrap();
        for name in ["", "existing", "written", "opened", "lock"] {
            assert_eq!(
                fs::metadata(dir.path().join(name)).unwrap().permissions().mode() & 0o077,
                0,
                "{name:?}"
            );
        }
    }

    #[test]
    fn reads_bypass_the_page_cache() {
        // Avoid the system's temporary directory, which may be a tmpfs.
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let directory = RealDirectory::open(dir.path()).unwrap();
        let bytes = vec![7; 1 << 20];
        directory.write("file", &bytes).unwrap();
        let before = fetched();
        let read = directory.read("file").unwrap().unwrap();
        assert!(read == bytes && fetched() >= before + (1 << 20), "it came from the page cache");
    }
}
