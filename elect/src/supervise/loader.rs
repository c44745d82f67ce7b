//! Runs this binary through the dynamic loader, so that the kernel reports the loader as the process's executable.

use std::{
    fs::{self, File},
    io,
    os::{
        fd::{AsRawFd, RawFd},
        unix::process::CommandExt,
    },
    path::PathBuf,
    process::{Command, Stdio},
};

use rustix::{
    io::{FdFlags, fcntl_setfd},
    process::{DumpableBehavior, dumpable_behavior},
};

/// The dynamic loader, and this binary. The loader gets the binary as a descriptor, because the path would mention
/// `elect`, and may lead to another release by now.
///
/// Every new process inherits that descriptor, so drop this value as soon as its command has started.
pub(super) struct Loader {
    path: PathBuf,
    binary: File,
}

impl Loader {
    /// Returns `None` if this binary is linked statically, would lose its file capabilities, or does not run through the
    /// loader, as under a policy that forbids it.
    pub(super) fn find() -> Option<Self> {
        if dumpable_behavior() != Ok(DumpableBehavior::Dumpable) {
            return None;
        }
        let maps = fs::read_to_string("/proc/self/maps").ok()?;
        let mut files = maps.lines().filter_map(|line| line.split_whitespace().nth(5)).map(PathBuf::from);
        let path = files
            .find(|file| file.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"ld-")))?;
        let loader = Self { path, binary: File::open("/proc/self/exe").ok()? };
        fcntl_setfd(&loader.binary, FdFlags::empty()).ok()?;
        let trial = loader.command().arg("--version").stdout(Stdio::null()).stderr(Stdio::null()).status();
        trial.ok()?.success().then_some(loader)
    }

    /// Returns a `Command` that runs this binary. Pass [`descriptor`](Self::descriptor) to it, for [`Binary::inherited`].
    pub(super) fn command(&self) -> Command {
        let mut command = Command::new(&self.path);
        command.arg(path_of(self.descriptor()));
        command
    }

    pub(super) fn descriptor(&self) -> RawFd {
        self.binary.as_raw_fd()
    }
}

/// This binary, in a process that the [`Loader`] has started. `/proc/self/exe` is the loader there.
pub(super) struct Binary(File);

impl Binary {
    /// Replaces `descriptor` with one that COMMAND will not inherit.
    pub(super) fn inherited(descriptor: RawFd) -> io::Result<Self> {
        let file = File::open(path_of(descriptor))?;
        nix::unistd::close(descriptor)?;
        Ok(Self(file))
    }

    pub(super) fn command(&self) -> Command {
        let mut command = Command::new(path_of(self.0.as_raw_fd()));
        command.arg0("elect");
        command
    }
}

fn path_of(descriptor: RawFd) -> String {
    format!("/proc/self/fd/{descriptor}")
}
