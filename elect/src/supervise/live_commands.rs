//! Counts the commands of a session that are not yet proven dead.
//!
//! The counter is a pipe that holds one byte per command, so it outlives `elect` and no cleanup job can
//! delete it. If `elect` dies, each watchdog removes a byte once its command is dead, and the watchdog that
//! removes the last byte ends the session. A watchdog that was killed never removes its byte.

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

    /// Opens another process's counter, through the `/proc` path of its [descriptor](Self::descriptor).
    pub(super) fn open(path: &str) -> Result<Self> {
        open_both_ends(path).map(Self)
    }

    pub(super) fn descriptor(&self) -> RawFd {
        self.0.as_raw_fd()
    }

    /// Increments the count. Call this before starting a watchdog.
    pub(super) fn add(&self) -> Result<()> {
        Ok(write(&self.0, &[0]).map(drop)?)
    }

    /// Decrements the count, and returns whether it reached zero. Call this when no process of a command is
    /// left.
    pub(super) fn remove(&self) -> bool {
        read(&self.0, &mut [0; 1]) == Ok(1) && ioctl_fionread(&self.0) == Ok(0)
    }
}

/// Creates a pipe, and returns a single descriptor that can both read and write it.
pub(super) fn both_ends() -> Result<OwnedFd> {
    let (reader, _writer) = pipe_with(PipeFlags::CLOEXEC)?;
    open_both_ends(&format!("/proc/self/fd/{}", reader.as_raw_fd()))
}

fn open_both_ends(pipe: &str) -> Result<OwnedFd> {
    Ok(open(pipe, OFlags::RDWR | OFlags::CLOEXEC | OFlags::NONBLOCK, Mode::empty())?)
}
