//! An in-memory disk that loses power, fills up and corrupts data, reproducibly.
//!
//! After a power loss each unsynced write is independently kept, lost or torn. Unsynced directory changes (creations,
//! renames, removals) are lost from a random point on. Synced data survives.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::data_dir::{DataFile, Directory};

/// A change to a file that is not synced yet.
#[derive(Debug, Clone)]
enum Change {
    Write { offset: usize, bytes: Vec<u8> },
    Length(usize),
}

impl Change {
    fn make(&self, file: &mut Vec<u8>) {
        match self {
            Self::Write { offset, bytes } => {
                let end = offset + bytes.len();
                if file.len() < end {
                    file.resize(end, 0);
                }
                file[*offset..end].copy_from_slice(bytes);
            }
            Self::Length(length) => file.resize(*length, 0),
        }
    }
}

#[derive(Debug, Clone, Default)]
struct File {
    /// The contents as the running process sees them.
    live: Vec<u8>,
    /// The contents if a power loss discards all of `pending`.
    synced: Vec<u8>,
    pending: Vec<Change>,
}

impl File {
    fn change(&mut self, change: Change) {
        change.make(&mut self.live);
        self.pending.push(change);
    }

    fn sync(&mut self) {
        for change in self.pending.drain(..) {
            change.make(&mut self.synced);
        }
    }

    /// Applies a power loss.
    fn survive(&mut self, rng: &mut StdRng) {
        for change in std::mem::take(&mut self.pending) {
            match (change, rng.random_range(0..3)) {
                (_, 0) => {}
                (Change::Write { offset, bytes }, 1) if !bytes.is_empty() => {
                    let cut = rng.random_range(0..bytes.len());
                    // Torn at either end: a disk may write sectors in any order.
                    let (offset, part) =
                        if rng.random() { (offset, &bytes[..cut]) } else { (offset + cut, &bytes[cut..]) };
                    Change::Write { offset, bytes: part.to_vec() }.make(&mut self.synced);
                }
                (change, _) => change.make(&mut self.synced),
            }
        }
        self.live.clone_from(&self.synced);
    }
}

type Names = BTreeMap<String, u64>;

/// The faults to inject. A step is a write, a sync or a directory change.
#[derive(Debug, Clone, Default)]
pub struct Faults {
    /// Power is lost during this step: it may take partial effect, and all later steps fail.
    pub power_loss_at: Option<u64>,
    /// From this step on, writes fail because the disk is full.
    pub full_at: Option<u64>,
    /// A deliberate bug: syncing the directory does nothing.
    pub forgets_names: bool,
    /// A deliberate bug: syncing a file does nothing.
    pub forgets_bytes: bool,
}

#[derive(Debug, Clone, Default)]
struct Inner {
    files: BTreeMap<u64, File>,
    names: Names,
    synced_names: Names,
    /// The directory after each unsynced change.
    pending_names: Vec<Names>,
    next: u64,
    steps: u64,
    refusals: u64,
    dead: bool,
    faults: Faults,
}

impl Inner {
    /// Counts a step. Returns false if power is lost during this step.
    fn step(&mut self, writes: bool) -> io::Result<bool> {
        if self.dead {
            return Err(power_loss());
        }
        self.steps += 1;
        if writes && self.faults.full_at.is_some_and(|at| self.steps >= at) {
            self.refusals += 1;
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.dead = self.faults.power_loss_at.is_some_and(|at| self.steps >= at);
        Ok(!self.dead)
    }

    fn change(&mut self, file: u64, change: Change) -> io::Result<()> {
        let alive = self.step(true)?;
        self.file(file).change(change);
        if alive { Ok(()) } else { Err(power_loss()) }
    }

    fn sync(&mut self, file: u64) -> io::Result<()> {
        if !self.step(false)? {
            return Err(power_loss());
        }
        if !self.faults.forgets_bytes {
            self.file(file).sync();
        }
        Ok(())
    }

    fn change_names(&mut self, change: impl FnOnce(&mut Names)) -> io::Result<()> {
        let alive = self.step(false)?;
        change(&mut self.names);
        self.pending_names.push(self.names.clone());
        if alive { Ok(()) } else { Err(power_loss()) }
    }

    fn file(&mut self, file: u64) -> &mut File {
        self.files.entry(file).or_default()
    }

    /// Looks up or creates a file.
    fn open(&mut self, name: &str) -> io::Result<u64> {
        if let Some(file) = self.names.get(name) {
            return Ok(*file);
        }
        self.next += 1;
        let file = self.next;
        self.change_names(|names| {
            names.insert(name.into(), file);
        })?;
        Ok(file)
    }
}

fn power_loss() -> io::Error {
    io::Error::other("power was lost")
}

/// A data directory on a simulated disk. Clones share it.
#[derive(Clone, Default)]
pub struct SimulatedDisk(Arc<Mutex<Inner>>);

impl fmt::Debug for SimulatedDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimulatedDisk").field("steps", &self.steps()).finish()
    }
}

impl SimulatedDisk {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the faults to inject, and resets the step counter.
    pub fn with(&self, faults: Faults) -> &Self {
        let mut inner = self.lock();
        inner.steps = 0;
        inner.faults = faults;
        drop(inner);
        self
    }

    /// Returns the number of steps (writes, syncs and directory changes) so far.
    pub fn steps(&self) -> u64 {
        self.lock().steps
    }

    /// Returns the number of writes that failed because the disk was full.
    pub fn refusals(&self) -> u64 {
        self.lock().refusals
    }

    /// Returns whether power has been lost.
    pub fn is_dead(&self) -> bool {
        self.lock().dead
    }

    /// Returns the disk as it is after its process is killed. All writes are visible, but a later power loss
    /// can still lose the unsynced writes.
    pub fn killed(&self) -> Self {
        let after =
            Inner { steps: 0, refusals: 0, dead: false, faults: Faults::default(), ..self.lock().clone() };
        Self(Arc::new(Mutex::new(after)))
    }

    /// Returns the disk as it is after a power loss. Writes to `self` fail from now on.
    pub fn after_power_loss(&self, seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut inner = self.lock();
        inner.dead = true;
        // A journal stores directory changes in order, so keep the oldest unsynced changes and lose the rest.
        let kept = rng.random_range(0..=inner.pending_names.len());
        let names =
            kept.checked_sub(1).map_or(&inner.synced_names, |last| &inner.pending_names[last]).clone();
        let mut files = inner.files.clone();
        files.retain(|id, _| names.values().any(|named| named == id));
        files.values_mut().for_each(|file| file.survive(&mut rng));
        let after = Inner { files, synced_names: names.clone(), names, next: inner.next, ..Inner::default() };
        Self(Arc::new(Mutex::new(after)))
    }

    /// Returns the name and contents of every file.
    pub fn files(&self) -> Vec<(String, Vec<u8>)> {
        let inner = self.lock();
        inner.names.iter().map(|(name, file)| (name.clone(), inner.files[file].live.clone())).collect()
    }

    /// Corrupts one byte of a file.
    pub fn corrupt(&self, name: &str, at: usize, change: u8) {
        let mut inner = self.lock();
        let file = inner.names[name];
        let file = inner.file(file);
        file.live[at] ^= change;
        file.synced[at] ^= change;
    }

    /// Deletes a file, bypassing the store.
    pub fn delete(&self, name: &str) {
        let mut inner = self.lock();
        inner.names.remove(name);
        inner.synced_names.remove(name);
    }
}

impl Directory for SimulatedDisk {
    fn path(&self) -> &Path {
        Path::new("/simulated")
    }

    fn len(&self, name: &str) -> io::Result<Option<u64>> {
        Ok(self.read(name)?.map(|bytes| bytes.len() as u64))
    }

    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        let inner = self.lock();
        Ok(inner.names.get(name).and_then(|file| inner.files.get(file)).map(|file| file.live.clone()))
    }

    fn write(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let mut inner = self.lock();
        let file = inner.open(name)?;
        inner.change(file, Change::Length(0))?;
        inner.change(file, Change::Write { offset: 0, bytes: bytes.to_vec() })?;
        inner.sync(file)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut inner = self.lock();
        if !inner.names.contains_key(from) {
            return Err(io::ErrorKind::NotFound.into());
        }
        inner.change_names(|names| {
            if let Some(file) = names.remove(from) {
                names.insert(to.into(), file);
            }
        })
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut inner = self.lock();
        if !inner.names.contains_key(name) {
            return Ok(());
        }
        inner.change_names(|names| {
            names.remove(name);
        })
    }

    fn sync(&self) -> io::Result<()> {
        let mut inner = self.lock();
        if !inner.step(false)? {
            return Err(power_loss());
        }
        if !inner.faults.forgets_names {
            inner.synced_names = inner.names.clone();
            inner.pending_names.clear();
        }
        Ok(())
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DataFile>> {
        let file = self.lock().open(name)?;
        Ok(Box::new(OpenFile { disk: self.clone(), file }))
    }

    /// Returns a small increment, so that a test with a few commits makes the file grow several times.
    fn growth(&self) -> usize {
        128
    }
}

#[derive(Debug)]
struct OpenFile {
    disk: SimulatedDisk,
    file: u64,
}

impl DataFile for OpenFile {
    fn write(&self, offset: usize, bytes: &[u8]) -> io::Result<()> {
        self.disk.lock().change(self.file, Change::Write { offset, bytes: bytes.to_vec() })
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.lock().sync(self.file)
    }
}
