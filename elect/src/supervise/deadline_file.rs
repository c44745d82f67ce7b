//! The file from which COMMAND learns whether it still leads: one line, the deadline in nanoseconds of `CLOCK_BOOTTIME`.

use std::{
    fs::{self, Permissions},
    io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use election::clock::Instant;
use tokio::{sync::watch, task::spawn_blocking};

/// The variable that holds the file's path.
pub(crate) const VARIABLE: &str = "ELECT_DEADLINE_FILE";

/// The file's path in the temporary folder of `elect run`.
pub(crate) fn path(folder: &Path) -> PathBuf {
    folder.join("leading/deadline")
}

/// Makes every later check fail. It moves the file's own folder away, so a write in progress cannot bring it back.
pub(crate) fn remove(folder: &Path) {
    let _ = fs::rename(folder.join("leading"), folder.join("ended"));
}

/// Writes the file now, and again for each deadline that is sent. A slow disk delays only the file.
pub(crate) fn keep(folder: &Path, first: Instant) -> io::Result<watch::Sender<Instant>> {
    let path = path(folder);
    let own_folder = folder.join("leading");
    fs::create_dir(&own_folder)?;
    fs::set_permissions(own_folder, Permissions::from_mode(0o711))?;
    write(&path, first)?;
    let (sender, mut deadlines) = watch::channel(first);
    tokio::spawn(async move {
        while deadlines.changed().await.is_ok() {
            let path = path.clone();
            let deadline = *deadlines.borrow_and_update();
            if let Ok(Err(error)) = spawn_blocking(move || write(&path, deadline)).await
                && deadlines.has_changed().is_ok()
            {
                tracing::warn!(%error, "cannot write {VARIABLE}: `elect check` will fail");
            }
        }
    });
    Ok(sender)
}

fn write(path: &Path, deadline: Instant) -> io::Result<()> {
    let next = path.with_extension("next");
    fs::write(&next, format!("{}\n", deadline.as_nanos()))?;
    // COMMAND may run as another user.
    fs::set_permissions(&next, Permissions::from_mode(0o644))?;
    fs::rename(next, path)
}

pub(crate) fn read(path: &Path) -> io::Result<Instant> {
    let nanos = fs::read_to_string(path)?.trim().parse();
    nanos.map(Instant::from_nanos).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}
