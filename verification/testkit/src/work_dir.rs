//! Temporary directories that are cleaned up even if a test process is killed.
//!
//! Dropping a [`WorkDir`] removes the directory. A killed process runs no destructors, however, and each etcd
//! server leaves 64 MB behind. So each process keeps its directories under one parent directory, in which it
//! holds a file lock. A new process first removes every parent directory whose lock is no longer held.

use std::{
    env,
    fs::{self, File},
    path::{Path, PathBuf},
    sync::OnceLock,
};

use anyhow::{Context, Result, anyhow};
use tempfile::TempDir;

/// The directory for folders saved by [`WorkDir::keep`]. It is never cleaned up.
const KEPT: &str = "kept";

/// A temporary folder, removed when dropped (unless `TESTKIT_KEEP` is set).
#[derive(Debug)]
pub struct WorkDir {
    folder: TempDir,
}

impl WorkDir {
    /// Creates a folder whose name begins with `prefix`.
    ///
    /// # Errors
    /// When the temporary folder of the system cannot be written to.
    pub fn new(prefix: &str) -> Result<Self> {
        let mut builder = tempfile::Builder::new();
        builder.prefix(prefix).disable_cleanup(env::var_os("TESTKIT_KEEP").is_some());
        let folder = builder.tempdir_in(home()?).context("cannot create a temporary folder")?;
        Ok(Self { folder })
    }

    /// Keeps the folder permanently, for later inspection, and returns its new path.
    ///
    /// # Errors
    /// When it cannot be moved there.
    pub fn keep(self) -> Result<PathBuf> {
        let root = home()?.parent().context("the folder of this process lies in another")?;
        let name = self.path().file_name().context("a folder has a name")?;
        let kept = root.join(KEPT).join(name);
        fs::create_dir_all(root.join(KEPT))?;
        fs::rename(self.folder.keep(), &kept)
            .with_context(|| format!("cannot move to {}", kept.display()))?;
        Ok(kept)
    }

    /// Where it is.
    pub fn path(&self) -> &Path {
        self.folder.path()
    }
}

/// This process's parent folder, with the lock that marks it as in use.
struct Home {
    folder: PathBuf,
    _lock: File,
}

fn home() -> Result<&'static Path> {
    static HOME: OnceLock<Result<Home, String>> = OnceLock::new();
    let place = || env::var_os("TESTKIT_DIR").map_or_else(|| on_disk(env::temp_dir()), PathBuf::from);
    match HOME.get_or_init(|| make_home(&place()).map_err(|error| format!("{error:#}"))) {
        Ok(home) => Ok(&home.folder),
        Err(message) => Err(anyhow!("{message}")),
    }
}

/// Prefers `/var/tmp` if `usual` is in memory, so that a server's fsync has a realistic cost.
fn on_disk(usual: PathBuf) -> PathBuf {
    /// `TMPFS_MAGIC` of `statfs(2)`.
    const IN_MEMORY: i64 = 0x0102_1994;
    let in_memory = rustix::fs::statfs(&usual).is_ok_and(|system| system.f_type == IN_MEMORY);
    if in_memory { "/var/tmp".into() } else { usual }
}

fn make_home(place: &Path) -> Result<Home> {
    let user = rustix::process::getuid().as_raw();
    let root = place.join(format!("election-testkit-{user}"));
    fs::create_dir_all(&root).with_context(|| format!("cannot create {}", root.display()))?;
    // Hold this lock while we create our folder and lock it, or another process could remove it as an orphan.
    let gate = File::options().create(true).append(true).open(root.join("gate"))?;
    gate.lock().context("cannot lock the folder of temporary folders")?;
    remove_orphans(&root);
    let folder = root.join(format!("{}-{:08x}", std::process::id(), rand::random::<u32>()));
    fs::create_dir(&folder)?;
    let lock = File::create(folder.join("alive"))?;
    lock.lock()?;
    Ok(Home { folder, _lock: lock })
}

/// Removes the folders of processes that have ended. What cannot be removed now is left to the next process.
fn remove_orphans(root: &Path) {
    if env::var_os("TESTKIT_KEEP").is_some() {
        return;
    }
    for entry in fs::read_dir(root).into_iter().flatten().flatten() {
        let orphan = File::open(entry.path().join("alive")).is_ok_and(|lock| lock.try_lock().is_ok());
        if orphan {
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_taken_where_the_usual_place_is_in_memory() {
        assert_eq!(on_disk("/dev/shm".into()), Path::new("/var/tmp"));
        assert_eq!(on_disk("/var/tmp".into()), Path::new("/var/tmp"));
    }

    #[test]
    fn a_kept_folder_survives_the_cleanup() {
        let folder = WorkDir::new("kept-").unwrap();
        fs::write(folder.path().join("history"), "what happened").unwrap();
        let before = folder.path().to_owned();
        let kept = folder.keep().unwrap();
        assert!(!before.exists() && !kept.starts_with(home().unwrap()));
        remove_orphans(home().unwrap().parent().unwrap());
        assert_eq!(fs::read_to_string(kept.join("history")).unwrap(), "what happened");
        fs::remove_dir_all(kept).unwrap();
    }
}
