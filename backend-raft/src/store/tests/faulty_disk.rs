//! A real directory with injectable faults: it can fill up or hang, and it counts writes and fsyncs.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use election_embedded::data_dir::{DataFile, Directory, RealDirectory};

use crate::store::Store;

/// The faults and counters of a test directory.
#[derive(Debug, Clone, Default)]
pub(crate) struct Disk {
    /// While it is set every write fails with `ENOSPC`.
    pub(crate) full: Arc<AtomicBool>,
    /// While this is locked, writes of whole files block.
    pub(crate) hangs: Arc<Mutex<()>>,
    /// While this is set, fsyncs of the log block.
    pub(crate) stalls: Arc<AtomicBool>,
    /// While this is set, reads of whole files block.
    stalls_reads: Arc<AtomicBool>,
    /// How long each fsync of the log takes at least, in milliseconds.
    pub(crate) sync_millis: Arc<AtomicU64>,
    /// The number of whole-file writes started.
    pub(crate) writes: Arc<AtomicU64>,
    /// The number of fsyncs of the log.
    pub(crate) syncs: Arc<AtomicU64>,
}

#[derive(Debug)]
struct FaultyDirectory {
    real: RealDirectory,
    disk: Disk,
}

impl Directory for FaultyDirectory {
    fn path(&self) -> &Path {
        self.real.path()
    }

    fn len(&self, name: &str) -> io::Result<Option<u64>> {
        self.real.len(name)
    }

    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        block_while(&self.disk.stalls_reads);
        self.real.read(name)
    }

    fn write(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.disk.writes.fetch_add(1, Ordering::SeqCst);
        drop(self.disk.hangs.lock());
        self.disk.check_space()?;
        self.real.write(name, bytes)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.real.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.real.remove(name)
    }

    fn sync(&self) -> io::Result<()> {
        self.real.sync()
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DataFile>> {
        let file = self.real.open(name)?;
        // Faults apply to the log only, not to the commit marker.
        Ok(if name == "log" { Box::new(FaultyFile { file, disk: self.disk.clone() }) } else { file })
    }
}

#[derive(Debug)]
struct FaultyFile {
    file: Box<dyn DataFile>,
    disk: Disk,
}

impl Disk {
    /// Opens the store of member 1 of the cluster `test` in `dir`, and returns it with the handle for
    /// injecting faults.
    pub(crate) fn open(dir: &Path) -> (Store, Self) {
        Self::open_as(1, dir)
    }

    /// Like [`open`](Self::open), for the member with the given id.
    pub(crate) fn open_as(member: u64, dir: &Path) -> (Store, Self) {
        let disk = Self::default();
        let real = RealDirectory::open(dir).unwrap();
        let directory = Arc::new(FaultyDirectory { real, disk: disk.clone() });
        (Store::on(directory, "test", member).unwrap(), disk)
    }

    fn check_space(&self) -> io::Result<()> {
        if self.full.load(Ordering::SeqCst) {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "No space left on device"));
        }
        Ok(())
    }
}

impl DataFile for FaultyFile {
    fn write(&self, offset: usize, bytes: &[u8]) -> io::Result<()> {
        self.disk.check_space()?;
        self.file.write(offset, bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.check_space()?;
        self.disk.syncs.fetch_add(1, Ordering::SeqCst);
        block_while(&self.disk.stalls);
        std::thread::sleep(Duration::from_millis(self.disk.sync_millis.load(Ordering::SeqCst)));
        self.file.sync()
    }
}

impl Disk {
    /// Makes reads hang until the result is dropped. A read that still hung after a panic would keep the test from ending.
    pub(crate) fn stall_reads(&self) -> impl Drop {
        struct Stall<'a>(&'a AtomicBool);
        impl Drop for Stall<'_> {
            fn drop(&mut self) {
                self.0.store(false, Ordering::SeqCst);
            }
        }
        self.stalls_reads.store(true, Ordering::SeqCst);
        Stall(&self.stalls_reads)
    }
}

fn block_while(flag: &AtomicBool) {
    while flag.load(Ordering::SeqCst) {
        std::thread::sleep(Duration::from_millis(1));
    }
}
