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
    /// Returns `None` if this binary is linked statically or unreadable, would lose its file capabilities, or does not run through the
    /// loader, as under a policy that forbids it.
    pub(super) fn find() -> Option<Self> {
        if dumpable_behavior() != Ok(DumpableBehavior::Dumpable) {
            return None;
        }
        let loader = Self { path: loader_path()?, binary: File::open("/proc/self/exe").ok()? };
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

/// Returns the file that the kernel has mapped as this process's dynamic loader.
fn loader_path() -> Option<PathBuf> {
    /// The key of the loader's address in the auxiliary vector.
    const AT_BASE: usize = 7;
    let vector = fs::read("/proc/self/auxv").ok()?;
    let words = Vec::from_iter(vector.as_chunks().0.iter().map(|word| usize::from_ne_bytes(*word)));
    let [_, address] = words.as_chunks().0.iter().find(|[key, _]| *key == AT_BASE)?;
    let maps = fs::read("/proc/self/maps").ok()?;
    let maps = String::from_utf8_lossy(&maps);
    let mapping = maps.lines().find(|line| line.starts_with(&format!("{address:08x}-")))?;
    mapping.split_whitespace().nth(5).map(PathBuf::from)
}

fn path_of(descriptor: RawFd) -> String {
    format!("/proc/self/fd/{descriptor}")
}
