//! Whether the process may have enough descriptors and threads. A shortage that shows later is a panic in tokio, or looks
//! like a service that cannot be reached.

use std::{
    io::{self, stderr},
    os::fd::AsFd,
    sync::RwLock,
    thread,
};

use anyhow::{Context, Result};
use rustix::process::{Resource, getrlimit};

/// Both are enough for `elect run` as a member of an embedded group.
const DESCRIPTORS: usize = 28;
const THREADS: usize = 12;

/// Takes them all once, because the limits also count inherited descriptors and other processes' threads.
pub(crate) fn check() -> Result<()> {
    let descriptors = (0..DESCRIPTORS).map(|_| stderr().as_fd().try_clone_to_owned());
    descriptors.collect::<io::Result<Vec<_>>>().with_context(|| {
        format!(
            "cannot open {DESCRIPTORS} more files, with a limit of {}: raise `ulimit -n` or systemd's LimitNOFILE=",
            open_files()
        )
    })?;
    start_threads().with_context(|| {
        format!("cannot start {THREADS} threads: raise `ulimit -u`, systemd's TasksMax= or the container's pids limit")
    })
}

/// The limit of open files.
pub(crate) fn open_files() -> usize {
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
