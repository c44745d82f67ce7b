//! The file that tells COMMAND whether it still leads. Its only line is the leadership's deadline, in
//! nanoseconds of `CLOCK_BOOTTIME`.

use std::{
    fs::{self, Permissions},
    io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use election::clock::Instant;

use super::checkpoint_socket;

/// The environment variable that holds the file's path.
pub(crate) const VARIABLE: &str = "ELECT_DEADLINE_FILE";

/// Delay before retrying a failed write, or a read of a missing file.
pub(super) const RETRY_AFTER: Duration = Duration::from_millis(50);

/// The name that the file's directory is renamed to when the leadership ends.
const ENDED: &str = "ended";

/// Returns the file's path. Each run of COMMAND has a different path, so a later leadership cannot make the
/// checks of an earlier run succeed again.
pub(super) fn path(temporary_dir: &Path, run: u64) -> PathBuf {
    temporary_dir.join(format!("leading-{run}/deadline"))
}

/// Returns the directory that contains only the deadline file.
pub(super) fn own_dir(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}

/// Returns the temporary directory that was passed to [`path`].
pub(super) fn temporary_dir(path: &Path) -> &Path {
    own_dir(own_dir(path))
}

/// Makes every later check fail. Renames the file's directory, so that a write in progress cannot recreate
/// the file.
pub(super) fn remove(path: &Path) {
    let _ = fs::rename(own_dir(path), temporary_dir(path).join(ENDED));
}

/// Deletes the directory that [`remove`] has renamed. Call this before the next run.
pub(super) fn forget_ended(temporary_dir: &Path) {
    let _ = fs::remove_dir_all(temporary_dir.join(ENDED));
}

pub(super) fn write(path: &Path, deadline: Instant) -> io::Result<()> {
    let next = path.with_extension("next");
    fs::write(&next, format!("{}\n", deadline.as_nanos()))?;
    // Make the file world-readable, because COMMAND may run as another user.
    fs::set_permissions(&next, Permissions::from_mode(0o644))?;
    fs::rename(next, path)
}

/// Reads the deadline. If a cleanup job has deleted the file, asks the supervisor to restore it and waits
/// briefly.
pub(crate) fn read(path: &Path) -> io::Result<Instant> {
    let has_ended = || temporary_dir(path).join(ENDED).exists();
    for _ in 0..10 {
        if path.exists() || has_ended() {
            break;
        }
        // Ignore errors: the supervisor also restores the file at the next renewal.
        let _ = checkpoint_socket::nudge();
        thread::sleep(RETRY_AFTER);
    }
    let nanos = fs::read_to_string(path)?.trim().parse();
    nanos.map(Instant::from_nanos).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}
