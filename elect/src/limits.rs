//! Checks at startup that the process can get enough file descriptors and threads. A later shortage would
//! cause a panic in tokio, or look like an unreachable coordination service.

use std::{io, sync::RwLock, thread};

use anyhow::{Context, Result};

/// `DESCRIPTORS` and `THREADS` are enough for `elect run` with an embedded Raft or Paxos member.
#[cfg(unix)]
const DESCRIPTORS: usize = 28;
const THREADS: usize = 12;

/// Acquires and releases the descriptors and threads. Reading the limits is not enough, because they also
/// count inherited descriptors and the threads of other processes.
pub(crate) fn check() -> Result<()> {
    #[cfg(unix)]
    open_descriptors()?;
    start_threads().with_context(|| {
        format!("cannot start {THREADS} threads: raise `ulimit -u`, systemd's `TasksMax=` or the container's PID limit")
    })
}

#[cfg(unix)]
fn open_descriptors() -> Result<()> {
    use std::os::fd::AsFd;
    let descriptors = (0..DESCRIPTORS).map(|_| io::stderr().as_fd().try_clone_to_owned());
    descriptors.collect::<io::Result<Vec<_>>>().with_context(|| {
        format!(
            "cannot open {DESCRIPTORS} more file descriptors, because the limit is {}: raise `ulimit -n` or systemd's `LimitNOFILE=`",
            open_files()
        )
    })?;
    Ok(())
}

/// Returns `usize::MAX`, because Windows does not limit the number of open files.
#[cfg(windows)]
pub(crate) fn open_files() -> usize {
    usize::MAX
}

/// Returns the limit on open files.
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
        // Join explicitly: the scope waits only for the closures to return, not for the threads to exit.
        threads.into_iter().for_each(|thread| drop(thread.join()));
        Ok(())
    })
}
