//! [`LiveCommands`]: how many commands of a session are not yet proven dead.
//!
//! It is a pipe with a byte for each, so it outlives `elect`, and nothing can clean it away. If `elect` dies, each watchdog
//! takes a byte once its command is dead, and the one that leaves none ends the session. The byte of a watchdog that was
//! killed stays.

use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use anyhow::Result;
use rustix::{
    fs::{Mode, OFlags, open},
    io::{ioctl_fionread, read, write},
    pipe::{PipeFlags, pipe_with},
};

pub(super) struct LiveCommands(OwnedFd);

impl LiveCommands {
    pub(super) fn new() -> Result<Self> {
        both_ends().map(Self)
    }

    /// Opens another process's, by the path of its [descriptor](Self::descriptor).
    pub(super) fn open(path: &str) -> Result<Self> {
        open_both_ends(path).map(Self)
    }

    pub(super) fn descriptor(&self) -> RawFd {
        self.0.as_raw_fd()
    }

    /// Call it before a watchdog starts.
    pub(super) fn add(&self) -> Result<()> {
        Ok(write(&self.0, &[0]).map(drop)?)
    }

    /// Call it when no process of a command is left. Returns whether that now holds for all.
    pub(super) fn remove(&self) -> bool {
        read(&self.0, &mut [0; 1]) == Ok(1) && ioctl_fionread(&self.0) == Ok(0)
    }
}

/// A new pipe, as one descriptor that reads and writes.
pub(super) fn both_ends() -> Result<OwnedFd> {
    let (reader, _writer) = pipe_with(PipeFlags::CLOEXEC)?;
    open_both_ends(&format!("/proc/self/fd/{}", reader.as_raw_fd()))
}

fn open_both_ends(pipe: &str) -> Result<OwnedFd> {
    Ok(open(pipe, OFlags::RDWR | OFlags::CLOEXEC | OFlags::NONBLOCK, Mode::empty())?)
}
