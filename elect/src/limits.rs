//! Whether the process may have enough descriptors and threads. A shortage that shows later is a panic in tokio, or looks
//! like a service that cannot be reached.

use std::{io, sync::RwLock, thread};

use anyhow::{Context, Result};

/// Both are enough for `elect run` as a member of an embedded group.
#[cfg(unix)]
pub(crate) const DESCRIPTORS: usize = 28;
const THREADS: usize = 12;

/// Takes them all once, because the limits also count inherited descriptors and other processes' threads.
pub(crate) fn check() -> Result<()> {
    #[cfg(unix)]
    open_descriptors()?;
    start_threads().with_context(|| {
        format!("cannot start {THREADS} threads: raise `ulimit -u`, systemd's TasksMax= or the container's pids limit")
    })
}

#[cfg(unix)]
fn open_descriptors() -> Result<()> {
    use std::os::fd::AsFd;
    let descriptors = (0..DESCRIPTORS).map(|_| io::stderr().as_fd().try_clone_to_owned());
    descriptors.collect::<io::Result<Vec<_>>>().with_context(|| {
        format!(
            "cannot open {DESCRIPTORS} more files, with a limit of {}: raise `ulimit -n` or systemd's LimitNOFILE=",
            open_files()
        )
    })?;
    Ok(())
}

/// Windows has no limit of open files.
#[cfg(windows)]
pub(crate) fn open_files() -> usize {
    usize::MAX
}

/// The limit of open files.
#[cfg(unix)]
pub(crate) fn open_files() -> usize {
    use rustix::process::{Resource, getrlimit};
    getrlimit(Resource::Nofile).current.and_then(|files| files.try_into().ok()).unwrap_or(usize::MAX)
}

fn start_threads() -> io::Result<()> {
    let gate = RwLock::new(());
    thread::scope(|scope| {
        let closed = gate.write();
        let start = |_| thread::Builder::new().spawn_scoped(scope, || drop(gate.read()));
        let threads = (0..THREADS).map(start).collect::<io::Result<Vec<_>>>()?;
        drop(closed);
        // The end of the scope would not wait until they have exited.
        threads.into_iter().for_each(|thread| drop(thread.join()));
        Ok(())
    })
}
